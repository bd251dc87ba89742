//! Warm restarts: a Python program is forked from a process that has imported its libraries, unless that could change it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde_json::Value;
use worker::procfs::{Stat, processes};

use crate::common::network::own_network;
use crate::common::{
    Running, ask, command, eventually, repository, run, scratch, status, up_with_slots,
};

/// A cluster, and a folder with the programs.
struct Site {
    up: Running,
    dir: PathBuf,
    code: PathBuf,
}

impl Site {
    fn new(folder: &Path, slots: u32) -> Self {
        let (dir, code) = (folder.join("c"), folder.join("code"));
        fs::create_dir_all(code.join("site-packages")).expect("created");
        for file in ["cases.py", "pytorch.py", "site-packages/transformers.py"] {
            fs::copy(repository("tests/cluster/warm").join(file), code.join(file)).expect("copied");
        }
        Self { up: up_with_slots(&dir, slots, &[]), dir, code }
    }

    fn does(&self, line: &str) {
        run(command(&self.dir, &Vec::from_iter(line.split_whitespace())).current_dir(&self.code))
            .expect_code(0);
    }

    /// Runs `cases.py` under the name of its case. The user of a project can reach this Python.
    fn case(&self, name: &str, flags: &str) {
        let library = format!("-e PYTHONPATH={}/site-packages", self.code.display());
        let python = if Path::new("/usr/bin/python3").exists() { "/usr/bin/" } else { "" };
        self.does(&format!(
            "run -d --name {name} {library} {flags} -- {python}python3 -u -W ignore -m cases {name}"
        ));
    }

    fn log(&self, name: &str) -> String {
        let found = ask(&self.dir, &["logs", name]);
        found.stdout + &found.stderr
    }

    /// What so many processes of a generation have printed.
    fn facts(&self, name: &str, generation: u64, count: usize) -> Vec<Value> {
        eventually(&format!("generation {generation} of {name}"), || {
            let has_failed = status(&self.dir, name)["phase"] == "failed";
            let log = self.log(name);
            let texts = log.lines().filter_map(|line| Some(&line[line.find('{')?..]));
            let all = texts.filter_map(|text| serde_json::from_str::<Value>(text).ok());
            let found = Vec::from_iter(all.filter(|it| it["generation"] == generation));
            assert!(found.len() == count || !has_failed, "{log}");
            (found.len() == count).then_some(found)
        })
    }

    /// The worker's children whose command line begins so.
    fn servers(&self, words: &[&str]) -> Vec<i32> {
        let is_server = |pid: &i32| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.starts_with(&[&["cohort-warm"], words, &[""]].concat().join("\0"))
        };
        let children = processes().filter(|(_, stat)| stat.parent == self.up.pid().as_raw());
        children.map(|(pid, _)| pid).filter(is_server).collect()
    }

    fn server(&self, name: &str) -> i32 {
        eventually(&format!("the server of {name}"), || self.servers(&["ready", name]).pop())
    }

    /// Kills a process of a generation, and returns the first one of the next.
    fn restart(&self, name: &str, generation: u64, count: usize) -> Value {
        strike(pid(&self.facts(name, generation, count)[0]["pid"]));
        self.facts(name, generation + 1, count).remove(0)
    }

    fn expect_line(&self, name: &str, line: &str) {
        let log = self.log(name);
        assert!(log.contains(line), "no `{line}` in: {log}");
    }

    fn end(&self, name: &str) -> Value {
        eventually(&format!("the end of {name}"), || {
            let found = status(&self.dir, name);
            ["succeeded", "failed", "stopped"]
                .iter()
                .any(|it| found["phase"] == *it)
                .then_some(found)
        })
    }
}

fn pid(value: &Value) -> i32 {
    value.as_i64().expect("a process") as i32
}

fn strike(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("killed");
}

fn wait_until_gone(pid: i32) {
    eventually("its end", || Stat::of(pid).is_none_or(|stat| !stat.is_alive()).then_some(()));
}

#[test]
fn a_warm_process_is_limited_signalled_and_cleaned_up_like_a_cold_one() {
    let folder = &*scratch();
    let mut site = Site::new(folder, 4);
    // Each start has its own overlay on data in the store.
    let data = site.dir.join("store/imported/data");
    fs::create_dir_all(&data).expect("created");
    fs::write(data.join("first"), "").expect("written");
    site.case("plain", &format!("--data SHARED={}", data.display()));
    site.case("failing", "");
    // The program and its server together have more.
    site.case("greedy", "--memory 200MiB -e LIBRARY_MIB=120");
    site.case("orphan", "");

    let server = site.server("plain");
    let second = site.restart("plain", 1, 1);
    assert_eq!(second["is_warm"], true, "{}", site.log("plain"));
    site.expect_line("plain", "cluster: warm start, with transformers imported in advance");
    let third = site.restart("plain", 2, 1);
    assert_eq!((&third["is_warm"], site.server("plain")), (&true.into(), server));
    wait_until_gone(pid(&second["detached"]));
    site.does("stop plain");
    site.end("plain");
    site.expect_line("plain", "asked to stop");
    [server, pid(&third["pid"]), pid(&third["detached"])].into_iter().for_each(wait_until_gone);

    for (name, reason) in [("failing", "code 1: ValueError: a mistake"), ("greedy", "200")] {
        let server = site.server(name);
        assert_eq!(site.restart(name, 1, 1)["is_warm"], true, "{}", site.log(name));
        let ended = site.end(name);
        assert!(ended["reason"].as_str().is_some_and(|it| it.contains(reason)), "{ended}");
        wait_until_gone(server);
    }

    let server = site.server("orphan");
    let warm = site.restart("orphan", 1, 1);
    site.up.kill();
    [server, pid(&warm["pid"])].into_iter().for_each(wait_until_gone);
    strike(pid(&warm["detached"]));
}

#[test]
fn a_program_starts_cold_where_a_fork_could_change_it_and_says_why() {
    let folder = &*scratch();
    let site = Site::new(folder, 11);
    site.case("off", "--cold");
    site.case("patched", "");
    site.case("by-rank", "--ranks 2");
    for name in ["seeded", "changing", "steady", "resuming", "upgraded", "lost"] {
        site.case(name, "");
    }
    let cold = |name: &str, generation, count, line: &str| {
        assert_eq!(site.restart(name, generation, count)["is_warm"], false, "{}", site.log(name));
        site.expect_line(name, line);
    };

    // A computed value is trusted when a second start has repeated it.
    for name in ["changing", "steady"] {
        site.server(name);
        cold(name, 1, 1, "cold start, because the script computes LIBRARY_MODE");
        assert_eq!(site.log(name).matches("generation 2 begins").count(), 1);
    }
    site.server("resuming");
    cold("resuming", 1, 1, "again cold, because the program sets LIBRARY_MODE to another value");
    assert_eq!(site.restart("steady", 2, 1)["is_warm"], true, "{}", site.log("steady"));

    // A warm program outlives its server.
    let server = site.server("lost");
    assert_eq!(site.restart("lost", 1, 1)["is_warm"], true);
    strike(server);
    wait_until_gone(server);
    cold("lost", 2, 1, "cold start, because the process with its imported libraries has ended");

    site.server("upgraded");
    let library = site.code.join("site-packages/transformers.py");
    fs::write(&library, fs::read_to_string(&library).expect("read") + "NEW = 1\n")
        .expect("written");
    cold("upgraded", 1, 1, "site-packages/transformers.py has changed");
    site.server("upgraded");
    assert_eq!(site.restart("upgraded", 2, 1)["is_warm"], true);

    site.case("shadowed", "--shared-folder");
    cold("changing", 2, 1, "cold start, because the program sets LIBRARY_MODE to a new value");
    cold("patched", 1, 1, "replaces `time.monotonic` before it imports `transformers`");
    cold("seeded", 1, 1, "the import of `transformers` draws from `random`");
    cold("by-rank", 1, 2, "cold start, because LIBRARY_MODE differs between the ranks");
    assert_eq!(site.servers(&["ready", "off"]), [0; 0]);
    assert_eq!(site.restart("off", 1, 1)["is_warm"], false);

    site.server("shadowed");
    fs::copy(&library, site.code.join("transformers.py")).expect("copied");
    cold("shadowed", 1, 1, "code/transformers.py has the name of an imported library");
    site.up.stop();
}

#[test]
fn with_roles_on_the_server_is_of_the_project() {
    restarts_warm_after("roles on");
}

#[test]
fn with_strict_roles_a_restart_is_still_warm() {
    let Some(_network) = own_network() else { return };
    restarts_warm_after("roles on --strict");
}

fn restarts_warm_after(line: &str) {
    let folder = &*scratch();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let site = Site::new(folder, 1);
    site.does("user add ada --administrator");
    site.does(&format!("project add a --folder {}", site.code.display()));
    site.does(line);
    site.case("plain", "--project a");
    let server = site.server("plain");
    let (cold, warm) = (site.facts("plain", 1, 1).remove(0), site.restart("plain", 1, 1));
    assert_eq!(
        (&warm["is_warm"], &warm["user"]),
        (&true.into(), &cold["user"]),
        "{}",
        site.log("plain")
    );
    let rights = fs::read_to_string(format!("/proc/{server}/status")).expect("it runs");
    assert!(rights.contains(&format!("Uid:\t{}\t", cold["user"])), "{rights}");
    assert!(!geteuid().is_root() || cold["user"] != 0);
    site.up.stop();
}

#[test]
fn pytorch_behaves_the_same_warm_and_cold() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: warm restarts of PyTorch: COHORT_TEST_PYTHON is not set");
    };
    let folder = &*scratch();
    let site = Site::new(folder, 2);
    site.does(&format!(
        "run -d --name same --shared-folder --ranks 2 -- {python} pytorch.py --and more"
    ));
    let mut cold = site.facts("same", 1, 2);
    site.server("same");
    site.restart("same", 1, 2);
    let mut warm = site.facts("same", 2, 2);
    assert_eq!(site.end("same")["phase"], "succeeded");
    let log = site.log("same");
    let warm_starts =
        log.lines().filter(|it| it.contains("warm start") && it.contains("lightning"));
    assert_eq!(warm_starts.count(), 2, "{log}");
    for all in [&mut cold, &mut warm] {
        all.sort_by_key(|it| it["same"]["rank"].as_u64());
    }
    for rank in 0..2 {
        assert_eq!(cold[rank]["same"], warm[rank]["same"]);
        assert!(log.contains(&format!("rank {rank} has ended")), "{log}");
        let unclosed = fs::read_to_string(site.code.join(format!("unclosed-{rank}")));
        assert_eq!(unclosed.expect("written"), "written");
    }
    for generator in ["random", "numpy", "torch"] {
        assert_ne!(warm[0]["drawn"][generator], warm[1]["drawn"][generator], "{generator}");
    }
    site.up.stop();
}
