//! The programs of commands as ranks: what their workers do while processes come and go. `ranks.py` needs no PyTorch.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::{
    Finished, ask, ask_json, eventually, repository, scratch, start, status, up_with_slots,
};

/// A cluster, and a folder with the program that every user may read.
struct Site {
    dir: PathBuf,
    code: PathBuf,
}

impl Site {
    fn new(folder: &Path) -> Self {
        let code = folder.join("code");
        fs::create_dir(&code).expect("created");
        fs::copy(repository("tests/cluster/ranks.py"), code.join("ranks.py")).expect("copied");
        for path in [folder, &code] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("opened");
        }
        Self { dir: folder.join("c"), code }
    }

    fn does(&self, line: &str) -> Finished {
        ask(&self.dir, &Vec::from_iter(line.split(' '))).expect_code(0)
    }

    /// Starts the command `name`. It ends with [`Self::finish`].
    fn train(&self, start: &str, name: &str) {
        let code = self.code.display();
        self.does(&format!(
            "{start} --detach --name {name} -- /usr/bin/python3 {code}/ranks.py train {code}/{name}"
        ));
    }

    /// The first process that has printed this.
    fn process(&self, name: &str, text: &str) -> i32 {
        eventually(text, || {
            let log = ask(&self.dir, &["logs", name]).stdout;
            log.split_once(&format!(" {text}"))?.0.rsplit([' ', '\n']).next()?.parse().ok()
        })
    }

    /// The processes of the two ranks of a generation.
    fn ranks(&self, name: &str, generation: u32) -> [i32; 2] {
        [0, 1].map(|rank| self.process(name, &format!("is r{rank} of g{generation}")))
    }

    fn wait(&self, name: &str, phase: &str) {
        eventually(phase, || {
            let found = status(&self.dir, name);
            assert_ne!(found["phase"], "failed", "{found}");
            (found["phase"] == phase).then_some(())
        });
    }

    /// Ends the training. Checks that the results are those of the last `ranks`, and that `gone` has left its file.
    fn finish(&self, name: &str, ranks: [i32; 2], gone: i32) {
        fs::write(self.code.join(name), "").expect("written");
        self.wait(name, "succeeded");
        let (files, model) =
            (self.code.with_file_name(name), self.code.join(format!("{name}-model")));
        self.does(&format!("download {name} --output {}", files.display()));
        for file in
            ranks.map(|pid| format!("ended-{pid}")).into_iter().chain([format!("begun-{gone}")])
        {
            assert!(files.join("output").join(&file).exists(), "{file} of `{name}` is lost");
        }
        self.does(&format!("export {name} --format files --output {}", model.display()));
        assert_eq!(
            fs::read_to_string(model.join("weights")).expect("exported"),
            ranks[0].to_string()
        );
        assert_eq!(status(&self.dir, name)["metrics"]["writer"], f64::from(ranks[0]));
    }

    /// Kills a process when its file is in the store.
    fn kill(&self, name: &str, pid: i32) {
        eventually("its file is saved", || {
            let trees =
                fs::read_dir(self.dir.join(format!("store/jobs/{name}/files/trees/g1/hosts")))
                    .ok()?;
            let mut trees = trees.flatten().flat_map(|tree| fs::read_to_string(tree.path()));
            trees.any(|tree| tree.contains(&format!("begun-{pid}"))).then_some(())
        });
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("it runs");
    }
}

#[test]
fn a_rank_is_replaced_beside_a_survivor_that_keeps_its_files() {
    let folder = &*scratch();
    let site = Site::new(folder);
    let _up = up_with_slots(&site.dir, 6, &[]);
    for (name, flag) in [("plain", ""), ("instances", " --sagemaker"), ("stops", "")] {
        site.train(&format!("run --ranks 2{flag}"), name);
    }
    for name in ["plain", "instances"] {
        let [first, survivor] = site.ranks(name, 1);
        site.kill(name, first);
        let ranks = site.ranks(name, 2);
        assert!(ranks.contains(&survivor) && !ranks.contains(&first), "{ranks:?}");
        site.finish(name, ranks, first);
    }
    // Its ranks exit with 0, and have written to the folder of the model.
    site.ranks("stops", 1);
    let stacks = site.does("flight stops --stacks").stdout;
    assert!(stacks.contains("ranks.py"), "{stacks}");
    site.does("stop stops");
    site.wait("stops", "stopped");
    assert!(!ask_json(&site.dir, &["models"]).expect_code(0).stdout.contains("stops"));
}

#[test]
fn a_process_that_joins_a_survivor_on_its_host_gets_one_thread() {
    let folder = &*scratch();
    let site = Site::new(folder);
    let _up = up_with_slots(&site.dir, 2, &[]);
    site.train("run --ranks 1..2", "a");
    site.kill("a", site.ranks("a", 1)[0]);
    site.process("a", "waits");
    let log = site.does("logs a").stdout;
    assert!(log.contains("waits with OMP_NUM_THREADS=1."), "{log}");
    // It has saved only files.
    for line in ["checkpoints a", "checkpoint verify a"] {
        let said = site.does(line);
        assert_eq!(said.stdout.trim(), "no checkpoints");
        assert!(said.stderr.contains("`cluster download a`"), "{}", said.stderr);
    }
}

#[test]
fn a_spare_takes_over_and_a_drained_rank_hands_over_with_roles_on() {
    let folder = &*scratch();
    let site = Site::new(folder);
    let _up = up_with_slots(&site.dir, 1, &["--workers", "3"]);
    site.does("user add ada --administrator");
    site.does(&format!("project add a --folder {}", site.code.display()));
    site.does("roles on");
    site.train("--project a run --ranks 2 --spares 1 --env STALE=1", "mine");
    let ([first, survivor], spare) = (site.ranks("mine", 1), site.process("mine", "waits"));
    site.kill("mine", first);
    let ranks = site.ranks("mine", 2);
    assert!(ranks.contains(&survivor) && ranks.contains(&spare), "{ranks:?}");
    let rank = ranks.iter().position(|pid| *pid == survivor).expect("it is there");
    let gang = &status(&site.dir, "mine")["gang"];
    site.does(&format!("drain {}", gang[rank]["worker"].as_str().expect("a worker")));
    let ranks = site.ranks("mine", 3);
    assert!(ranks.contains(&spare) && !ranks.contains(&survivor), "{ranks:?}");
    site.finish("mine", ranks, survivor);
}

#[test]
fn what_is_no_report_of_a_program_ends_it_with_the_reason() {
    const HELLO: &str = r#"{"hello":"rank"}"#;
    let folder = &*scratch();
    let site = Site::new(folder);
    let _up = up_with_slots(&site.dir, 1, &[]);
    let script = site.code.join("ranks.py");
    let send = |flags: &[&str], lines: &[&str]| {
        let program = ["--", "python3", script.to_str().expect("UTF-8"), "send"];
        ask(&site.dir, &[&["run"], flags, &program, lines].concat())
    };
    for (flags, hello, reason) in [
        (&[][..], "hi", "expected a first line"),
        (&["--env", "TORCHELASTIC_ERROR_FILE=x"], HELLO, "a launcher"),
    ] {
        let answer = send(flags, &["1", hello]).expect_code(0).stdout;
        assert!(answer.contains("refused") && answer.contains(reason), "{answer}");
    }
    let line = |generation: u32, report: &str| {
        format!("{{\"generation\":{generation},\"report\":{{\"report\":{report}}}}}\n")
    };
    let checkpoint =
        r#""checkpoint","step":1,"generation":1,"manifest_key":"a","manifest_digest":"","bytes":1"#;
    for (count, text, reason) in [
        ("1", "{".to_owned(), "not a report"),
        ("600000", "x".to_owned(), "more than 524288 bytes"),
        ("1", line(1, checkpoint), "only its worker may send"),
        ("1", line(9, r#""running","step":0"#), "a report of g9"),
        ("1", line(1, r#""running","step":18446744073709551615"#), "the limit is"),
        (
            "1",
            line(1, r#""listening","address":"127.0.0.2:1","fingerprint":"""#),
            "must on 127.0.0.1",
        ),
        ("65", line(1, r#""running","step":0"#), "more than 64 reports"),
    ] {
        let ended = send(&[], &["1", HELLO, count, &text]);
        assert!(ended.code != 0 && ended.stderr.contains(reason), "{reason}: {ended:?}");
    }
}

#[test]
fn quick_kills_do_not_end_a_program_that_saves_checkpoints() {
    // Each kills itself 7 times. The second process of the first saves a checkpoint when it is told to end.
    const FILES: &str = r#"[ $COHORT_GENERATION = 8 ] && exit; ready=$CLUSTER_MODEL_DIR/ready
        if [ $RANK = 0 ]; then until [ -e $ready ]; do sleep 0.01; done; kill -9 $$; fi
        trap 'sleep 0.02; echo $COHORT_GENERATION > $CLUSTER_CHECKPOINT_DIR/n; exit' TERM; touch $ready; while :; do sleep 0.01; done"#;
    const TELLS: &str = r#"[ $COHORT_GENERATION = 8 ] && exit; python3 $0 send 1 '{"hello":"progress"}'; kill -9 $$"#;
    let folder = &*scratch();
    let site = Site::new(folder);
    let _up = up_with_slots(&site.dir, 2, &[]);
    let script = site.code.join("ranks.py");
    for (ranks, text) in [("2", FILES), ("1", TELLS)] {
        let run =
            ["run", "--ranks", ranks, "--", "sh", "-c", text, script.to_str().expect("UTF-8")];
        ask(&site.dir, &run).expect_code(0);
    }
}

#[test]
fn a_local_run_has_room_for_its_spare() {
    let folder = &*scratch();
    let site = Site::new(folder);
    let code = site.code.display();
    let line =
        format!("run --local --spares 1 -- /usr/bin/python3 {code}/ranks.py train {code}/done");
    let mut run = start(&site.dir, &Vec::from_iter(line.split(' ')));
    run.wait_for("the spare", |line| line.to_string().contains(" waits with "));
    fs::write(site.code.join("done"), "").expect("written");
    run.finish().expect_code(0);
}
