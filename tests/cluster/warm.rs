//! Tests warm restarts: a Python script is forked from a fork server that has already imported its
//! libraries. The script starts cold if forking could change its behaviour.
//!
//! A generation is one start of a job, counted from 1.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use serde_json::Value;
use worker::procfs::{ProcessStat, processes};

use crate::common::network::enter_network_namespace;
use crate::common::{
    RunningProcess, build_cli_command, cluster_up_with_slots, eventually, fetch_job_status,
    invoke_cli, new_scratch_dir, repo_path, run,
};

/// A running cluster and a directory with the test scripts.
struct WarmRestartFixture {
    cluster: RunningProcess,
    dir: PathBuf,
    code_dir: PathBuf,
}

impl WarmRestartFixture {
    fn new(folder: &Path, slots: u32) -> Self {
        let dir = folder.join("c");
        let code_dir = folder.join("code");
        fs::create_dir_all(code_dir.join("site-packages")).expect("created");
        for file in ["cases.py", "pytorch.py", "site-packages/transformers.py"] {
            fs::copy(repo_path("tests/cluster/warm").join(file), code_dir.join(file))
                .expect("copied");
        }
        Self { cluster: cluster_up_with_slots(&dir, slots, &[]), dir, code_dir }
    }

    fn run_cli(&self, line: &str) {
        run(build_cli_command(&self.dir, &Vec::from_iter(line.split_whitespace()))
            .current_dir(&self.code_dir))
        .expect_code(0);
    }

    /// Starts a case from `cases.py` as a job of the same name. Prefers the system Python, because
    /// the job may run as its project's Unix user, who must be able to execute the interpreter.
    fn start_case(&self, name: &str, flags: &str) {
        let python_path_flag = format!("-e PYTHONPATH={}/site-packages", self.code_dir.display());
        let python_prefix = if Path::new("/usr/bin/python3").exists() { "/usr/bin/" } else { "" };
        self.run_cli(&format!(
            "run -d --name {name} {python_path_flag} {flags} -- {python_prefix}python3 -u -W ignore -m cases {name}"
        ));
    }

    fn log(&self, name: &str) -> String {
        let output = invoke_cli(&self.dir, &["logs", name]);
        output.stdout + &output.stderr
    }

    /// Waits until `process_count` processes of a generation have printed their JSON reports.
    fn wait_for_reports(&self, name: &str, generation: u64, process_count: usize) -> Vec<Value> {
        eventually(&format!("generation {generation} of {name}"), || {
            let has_failed = fetch_job_status(&self.dir, name)["phase"] == "failed";
            let log = self.log(name);
            let json_lines = log.lines().filter_map(|line| Some(&line[line.find('{')?..]));
            let all_reports =
                json_lines.filter_map(|text| serde_json::from_str::<Value>(text).ok());
            let reports = Vec::from_iter(all_reports.filter(|it| it["generation"] == generation));
            assert!(reports.len() == process_count || !has_failed, "{log}");
            (reports.len() == process_count).then_some(reports)
        })
    }

    /// Returns the PIDs of the worker's `cohort-warm` children whose arguments start with `args`.
    fn find_fork_servers(&self, args: &[&str]) -> Vec<i32> {
        let is_server = |pid: &i32| {
            let cmdline = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            cmdline.starts_with(&[&["cohort-warm"], args, &[""]].concat().join("\0"))
        };
        let children = processes().filter(|(_, stat)| stat.parent == self.cluster.pid().as_raw());
        children.map(|(pid, _)| pid).filter(is_server).collect()
    }

    fn wait_for_fork_server(&self, name: &str) -> i32 {
        eventually(&format!("the server of {name}"), || {
            self.find_fork_servers(&["ready", name]).pop()
        })
    }

    /// Kills one process of a generation, and returns the first report of the next generation.
    fn restart(&self, name: &str, generation: u64, process_count: usize) -> Value {
        kill_process(parse_pid(&self.wait_for_reports(name, generation, process_count)[0]["pid"]));
        self.wait_for_reports(name, generation + 1, process_count).remove(0)
    }

    fn assert_log_contains(&self, name: &str, line: &str) {
        let log = self.log(name);
        assert!(log.contains(line), "no `{line}` in: {log}");
    }

    fn wait_for_exit(&self, name: &str) -> Value {
        eventually(&format!("the end of {name}"), || {
            let job_status = fetch_job_status(&self.dir, name);
            ["succeeded", "failed", "stopped"]
                .iter()
                .any(|it| job_status["phase"] == *it)
                .then_some(job_status)
        })
    }
}

fn parse_pid(value: &Value) -> i32 {
    value.as_i64().expect("a process") as i32
}

fn kill_process(pid: i32) {
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("killed");
}

fn wait_until_gone(pid: i32) {
    eventually("its end", || {
        ProcessStat::read(pid).is_none_or(|stat| !stat.is_alive()).then_some(())
    });
}

#[test]
fn a_warm_process_is_limited_signalled_and_cleaned_up_like_a_cold_one() {
    let folder = &*new_scratch_dir();
    let mut fixture = WarmRestartFixture::new(folder, 4);
    // Each start gets its own overlay of the data in the store.
    let data = fixture.dir.join("store/imported/data");
    fs::create_dir_all(&data).expect("created");
    fs::write(data.join("first"), "").expect("written");
    fixture.start_case("plain", &format!("--data SHARED={}", data.display()));
    fixture.start_case("failing", "");
    // The script and its fork server together exceed this memory limit.
    fixture.start_case("greedy", "--memory 200MiB -e LIBRARY_MIB=120");
    fixture.start_case("orphan", "");

    let server_pid = fixture.wait_for_fork_server("plain");
    // Here and below, the two numbers are the generation to kill and its process count.
    let second_report = fixture.restart("plain", 1, 1);
    assert_eq!(second_report["is_warm"], true, "{}", fixture.log("plain"));
    fixture
        .assert_log_contains("plain", "cluster: warm start, with transformers imported in advance");

    let third_report = fixture.restart("plain", 2, 1);
    assert_eq!(
        (&third_report["is_warm"], fixture.wait_for_fork_server("plain")),
        (&true.into(), server_pid)
    );
    wait_until_gone(parse_pid(&second_report["detached"]));

    fixture.run_cli("stop plain");
    fixture.wait_for_exit("plain");
    fixture.assert_log_contains("plain", "asked to stop");
    [server_pid, parse_pid(&third_report["pid"]), parse_pid(&third_report["detached"])]
        .into_iter()
        .for_each(wait_until_gone);

    for (name, reason) in [("failing", "code 1: ValueError: a mistake"), ("greedy", "200")] {
        let server_pid = fixture.wait_for_fork_server(name);
        assert_eq!(fixture.restart(name, 1, 1)["is_warm"], true, "{}", fixture.log(name));
        let final_status = fixture.wait_for_exit(name);
        assert!(
            final_status["reason"].as_str().is_some_and(|it| it.contains(reason)),
            "{final_status}"
        );
        wait_until_gone(server_pid);
    }

    let server_pid = fixture.wait_for_fork_server("orphan");
    let warm_report = fixture.restart("orphan", 1, 1);
    fixture.cluster.kill();
    [server_pid, parse_pid(&warm_report["pid"])].into_iter().for_each(wait_until_gone);
    kill_process(parse_pid(&warm_report["detached"]));
}

#[test]
fn script_starts_cold_and_logs_why_when_forking_is_unsafe() {
    let folder = &*new_scratch_dir();
    let fixture = WarmRestartFixture::new(folder, 11);
    fixture.start_case("off", "--cold");
    fixture.start_case("patched", "");
    fixture.start_case("by-rank", "--ranks 2");
    for name in ["seeded", "changing", "steady", "resuming", "upgraded", "lost"] {
        fixture.start_case(name, "");
    }
    let assert_cold_restart = |name: &str, generation, process_count, line: &str| {
        assert_eq!(
            fixture.restart(name, generation, process_count)["is_warm"],
            false,
            "{}",
            fixture.log(name)
        );
        fixture.assert_log_contains(name, line);
    };

    // These scripts compute an environment variable. A warm start is allowed only after a second
    // start has computed the same value.
    for name in ["changing", "steady"] {
        fixture.wait_for_fork_server(name);
        assert_cold_restart(name, 1, 1, "cold start, because the script computes LIBRARY_MODE");
        assert_eq!(fixture.log(name).matches("generation 2 begins").count(), 1);
    }
    fixture.wait_for_fork_server("resuming");
    assert_cold_restart(
        "resuming",
        1,
        1,
        "restarting cold, because the program sets LIBRARY_MODE to another value",
    );
    assert_eq!(fixture.restart("steady", 2, 1)["is_warm"], true, "{}", fixture.log("steady"));

    // A forked process survives the death of its fork server.
    let server_pid = fixture.wait_for_fork_server("lost");
    assert_eq!(fixture.restart("lost", 1, 1)["is_warm"], true);
    kill_process(server_pid);
    wait_until_gone(server_pid);
    assert_cold_restart(
        "lost",
        2,
        1,
        "cold start, because the process with its preloaded libraries has exited",
    );

    fixture.wait_for_fork_server("upgraded");
    let library = fixture.code_dir.join("site-packages/transformers.py");
    fs::write(&library, fs::read_to_string(&library).expect("read") + "NEW = 1\n")
        .expect("written");
    assert_cold_restart("upgraded", 1, 1, "site-packages/transformers.py has changed");
    fixture.wait_for_fork_server("upgraded");
    assert_eq!(fixture.restart("upgraded", 2, 1)["is_warm"], true);

    fixture.start_case("shadowed", "--shared-folder");
    assert_cold_restart(
        "changing",
        2,
        1,
        "cold start, because the program sets LIBRARY_MODE to a new value",
    );
    assert_cold_restart(
        "patched",
        1,
        1,
        "replaces `time.monotonic` before it imports `transformers`",
    );
    assert_cold_restart("seeded", 1, 1, "the import of `transformers` draws from `random`");
    assert_cold_restart(
        "by-rank",
        1,
        2,
        "cold start, because LIBRARY_MODE differs between the ranks",
    );
    assert_eq!(fixture.find_fork_servers(&["ready", "off"]), [0; 0]);
    assert_eq!(fixture.restart("off", 1, 1)["is_warm"], false);

    fixture.wait_for_fork_server("shadowed");
    fs::copy(&library, fixture.code_dir.join("transformers.py")).expect("copied");
    assert_cold_restart("shadowed", 1, 1, "code/transformers.py shadows an imported library");
    fixture.cluster.stop();
}

#[test]
fn fork_server_runs_as_the_project_user_when_roles_are_on() {
    assert_warm_restart_after("roles on --strict=false");
}

#[test]
fn with_strict_roles_a_restart_is_still_warm() {
    let Some(_network) = enter_network_namespace() else { return };
    assert_warm_restart_after("roles on --strict");
}

fn assert_warm_restart_after(roles_command: &str) {
    let folder = &*new_scratch_dir();
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755)).expect("opened");
    let fixture = WarmRestartFixture::new(folder, 1);
    fixture.run_cli("user add ada --administrator");
    fixture.run_cli(&format!("project add a --folder {}", fixture.code_dir.display()));
    fixture.run_cli(roles_command);
    fixture.start_case("plain", "--project a");

    let server_pid = fixture.wait_for_fork_server("plain");
    let cold_report = fixture.wait_for_reports("plain", 1, 1).remove(0);
    let warm_report = fixture.restart("plain", 1, 1);
    assert_eq!(
        (&warm_report["is_warm"], &warm_report["user"]),
        (&true.into(), &cold_report["user"]),
        "{}",
        fixture.log("plain")
    );

    let proc_status = fs::read_to_string(format!("/proc/{server_pid}/status")).expect("it runs");
    assert!(proc_status.contains(&format!("Uid:\t{}\t", cold_report["user"])), "{proc_status}");
    assert!(!geteuid().is_root() || cold_report["user"] != 0);
    fixture.cluster.stop();
}

#[test]
fn pytorch_behaves_the_same_warm_and_cold() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: warm restarts of PyTorch: COHORT_TEST_PYTHON is not set");
    };

    let folder = &*new_scratch_dir();
    let fixture = WarmRestartFixture::new(folder, 2);
    fixture.run_cli(&format!(
        "run -d --name same --shared-folder --ranks 2 -- {python} pytorch.py --and more"
    ));

    let mut cold_reports = fixture.wait_for_reports("same", 1, 2);
    fixture.wait_for_fork_server("same");
    fixture.restart("same", 1, 2);
    let mut warm_reports = fixture.wait_for_reports("same", 2, 2);
    assert_eq!(fixture.wait_for_exit("same")["phase"], "succeeded");

    let log = fixture.log("same");
    let warm_starts =
        log.lines().filter(|it| it.contains("warm start") && it.contains("lightning"));
    assert_eq!(warm_starts.count(), 2, "{log}");

    for reports in [&mut cold_reports, &mut warm_reports] {
        reports.sort_by_key(|it| it["same"]["rank"].as_u64());
    }
    for rank in 0..2 {
        assert_eq!(cold_reports[rank]["same"], warm_reports[rank]["same"]);
        assert!(log.contains(&format!("rank {rank} has ended")), "{log}");
        let unclosed_file = fs::read_to_string(fixture.code_dir.join(format!("unclosed-{rank}")));
        assert_eq!(unclosed_file.expect("written"), "written");
    }

    for generator in ["random", "numpy", "torch"] {
        assert_ne!(
            warm_reports[0]["drawn"][generator], warm_reports[1]["drawn"][generator],
            "{generator}"
        );
    }
    fixture.cluster.stop();
}

/// Runs a scenario of `scenarios.py`, which starts its own cluster. `python_variable` names the
/// Python environment that the scenario needs, if any.
fn run_scenario(name: &str, python_variable: Option<&str>) {
    let python = python_variable.map_or(Some("python3".into()), crate::sagemaker::find_python);
    let Some(python) = python else { return };

    let folder = &*new_scratch_dir();
    let mut command = std::process::Command::new(python);
    command.arg("-B").arg(repo_path("tests/cluster/warm/scenarios.py"));
    command.arg(crate::common::binary_under_test()).arg(folder).arg(name);
    eprint!("{}", run(&mut command).expect_code(0).stdout);
}

#[test]
fn a_fork_sees_the_image_and_opt_ml_of_its_own_start() {
    run_scenario("mounts", None);
}

#[test]
fn images_and_opt_ml_restart_warm_without_root() {
    run_scenario("rootless", None);
}

#[test]
fn a_fork_has_the_files_of_a_fresh_import_or_starts_cold() {
    run_scenario("files", None);
}

#[test]
fn an_estimator_of_the_sdk_restarts_warm() {
    run_scenario("estimator", Some("COHORT_TEST_SAGEMAKER"));
}

#[test]
fn torchrun_and_its_processes_restart_warm() {
    run_scenario("torchrun", Some("COHORT_TEST_PYTHON"));
}

#[test]
fn a_standby_host_starts_warm_without_having_run_the_script() {
    run_scenario("standby", None);
}

#[test]
fn a_hardware_error_uses_no_retry_but_a_cuda_assertion_does() {
    run_scenario("hardware", None);
}

#[test]
fn a_stop_waits_only_while_a_save_makes_progress() {
    run_scenario("saving", None);
}
