//! Tests how workers replace the ranks of user programs. Each change of ranks starts a new
//! generation, and a spare is a standby process. The test program, `ranks.py`, does not need
//! PyTorch.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::common::{
    CommandOutput, cluster_up_with_slots, eventually, fetch_job_status, invoke_cli,
    invoke_cli_json, new_scratch_dir, repo_path, spawn_cli,
};

/// A cluster directory, and a world-readable folder with the test program.
struct TestEnvironment {
    cluster_dir: PathBuf,
    code_dir: PathBuf,
}

impl TestEnvironment {
    fn new(folder: &Path) -> Self {
        let code_dir = folder.join("code");
        fs::create_dir(&code_dir).expect("created");
        fs::copy(repo_path("tests/cluster/ranks.py"), code_dir.join("ranks.py")).expect("copied");
        for path in [folder, &code_dir] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("opened");
        }
        Self { cluster_dir: folder.join("c"), code_dir }
    }

    fn run_ok(&self, line: &str) -> CommandOutput {
        invoke_cli(&self.cluster_dir, &Vec::from_iter(line.split(' '))).expect_code(0)
    }

    /// Starts the job `name`, which runs until [`Self::finish_and_check_outputs`] is called.
    fn start_training(&self, run_command: &str, name: &str) {
        let code_dir = self.code_dir.display();
        self.run_ok(&format!(
            "{run_command} --detach --name {name} -- /usr/bin/python3 {code_dir}/ranks.py train {code_dir}/{name}"
        ));
    }

    /// Waits for a process to log `text`, and returns the PID of the first to do so.
    fn wait_for_pid(&self, name: &str, text: &str) -> i32 {
        eventually(text, || {
            let log = invoke_cli(&self.cluster_dir, &["logs", name]).stdout;
            log.split_once(&format!(" {text}"))?.0.rsplit([' ', '\n']).next()?.parse().ok()
        })
    }

    /// Returns the PIDs of the two ranks of a generation.
    fn wait_for_rank_pids(&self, name: &str, generation: u32) -> [i32; 2] {
        [0, 1].map(|rank| self.wait_for_pid(name, &format!("is r{rank} of g{generation}")))
    }

    fn wait_for_phase(&self, name: &str, phase: &str) {
        eventually(phase, || {
            let job_status = fetch_job_status(&self.cluster_dir, name);
            assert_ne!(job_status["phase"], "failed", "{job_status}");
            (job_status["phase"] == phase).then_some(())
        });
    }

    /// Lets the job finish. Checks that the results come from `rank_pids`, and that the file
    /// written by `replaced_pid` was preserved.
    fn finish_and_check_outputs(&self, name: &str, rank_pids: [i32; 2], replaced_pid: i32) {
        fs::write(self.code_dir.join(name), "").expect("written");
        self.wait_for_phase(name, "succeeded");

        let files = self.code_dir.with_file_name(name);
        let model = self.code_dir.join(format!("{name}-model"));
        self.run_ok(&format!("download {name} --output {}", files.display()));
        for file in rank_pids
            .map(|pid| format!("ended-{pid}"))
            .into_iter()
            .chain([format!("begun-{replaced_pid}")])
        {
            assert!(files.join("output").join(&file).exists(), "{file} of `{name}` is lost");
        }

        self.run_ok(&format!("export {name} --format files --output {}", model.display()));
        assert_eq!(
            fs::read_to_string(model.join("weights")).expect("exported"),
            rank_pids[0].to_string()
        );
        assert_eq!(
            fetch_job_status(&self.cluster_dir, name)["metrics"]["writer"],
            f64::from(rank_pids[0])
        );
    }

    /// Kills a process once its output file is in the store.
    fn kill_after_upload(&self, name: &str, pid: i32) {
        eventually("its file is saved", || {
            let manifests = fs::read_dir(
                self.cluster_dir.join(format!("store/jobs/{name}/files/trees/g1/hosts")),
            )
            .ok()?;
            let mut manifests =
                manifests.flatten().flat_map(|manifest| fs::read_to_string(manifest.path()));
            manifests.any(|manifest| manifest.contains(&format!("begun-{pid}"))).then_some(())
        });
        kill(Pid::from_raw(pid), Signal::SIGKILL).expect("it runs");
    }
}

#[test]
fn replacing_a_rank_preserves_the_files_of_a_survivor_on_the_same_host() {
    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let _cluster_process = cluster_up_with_slots(&environment.cluster_dir, 6, &[]);
    for (name, flag) in [("plain", ""), ("instances", " --sagemaker"), ("stops", "")] {
        environment.start_training(&format!("run --ranks 2{flag}"), name);
    }

    for name in ["plain", "instances"] {
        let [victim, survivor] = environment.wait_for_rank_pids(name, 1);
        environment.kill_after_upload(name, victim);
        let rank_pids = environment.wait_for_rank_pids(name, 2);
        assert!(rank_pids.contains(&survivor) && !rank_pids.contains(&victim), "{rank_pids:?}");
        environment.finish_and_check_outputs(name, rank_pids, victim);
    }

    // A stopped job must not register a model, although its ranks write to the model folder and
    // exit with 0.
    environment.wait_for_rank_pids("stops", 1);
    let stacks = environment.run_ok("flight stops --stacks").stdout;
    assert!(stacks.contains("ranks.py"), "{stacks}");
    environment.run_ok("stop stops");
    environment.wait_for_phase("stops", "stopped");
    assert!(
        !invoke_cli_json(&environment.cluster_dir, &["models"])
            .expect_code(0)
            .stdout
            .contains("stops")
    );
}

#[test]
fn a_process_that_joins_a_survivor_on_its_host_gets_one_thread() {
    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let _cluster_process = cluster_up_with_slots(&environment.cluster_dir, 2, &[]);
    environment.start_training("run --ranks 1..2", "a");

    environment.kill_after_upload("a", environment.wait_for_rank_pids("a", 1)[0]);
    environment.wait_for_pid("a", "waits");
    let log = environment.run_ok("logs a").stdout;
    assert!(log.contains("waits with OMP_NUM_THREADS=1."), "{log}");

    // The job has saved only plain files, which are not listed as checkpoints.
    for line in ["checkpoints a", "checkpoint verify a"] {
        let output = environment.run_ok(line);
        assert_eq!(output.stdout.trim(), "no checkpoints");
        assert!(output.stderr.contains("`cluster download a`"), "{}", output.stderr);
    }
}

#[test]
fn a_spare_takes_over_and_a_drained_rank_hands_over_with_roles_on() {
    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let _cluster_process = cluster_up_with_slots(&environment.cluster_dir, 1, &["--workers", "3"]);
    environment.run_ok("user add ada --administrator");
    environment.run_ok(&format!("project add a --folder {}", environment.code_dir.display()));
    environment.run_ok("roles on --strict=false");

    environment.start_training("--project a run --ranks 2 --spares 1 --env STALE=1", "mine");
    let [victim, survivor] = environment.wait_for_rank_pids("mine", 1);
    let spare = environment.wait_for_pid("mine", "waits");
    environment.kill_after_upload("mine", victim);
    let rank_pids = environment.wait_for_rank_pids("mine", 2);
    assert!(rank_pids.contains(&survivor) && rank_pids.contains(&spare), "{rank_pids:?}");

    let rank = rank_pids.iter().position(|pid| *pid == survivor).expect("it is there");
    let rank_placements = &fetch_job_status(&environment.cluster_dir, "mine")["gang"];
    environment
        .run_ok(&format!("drain {}", rank_placements[rank]["worker"].as_str().expect("a worker")));
    let rank_pids = environment.wait_for_rank_pids("mine", 3);
    assert!(rank_pids.contains(&spare) && !rank_pids.contains(&survivor), "{rank_pids:?}");
    environment.finish_and_check_outputs("mine", rank_pids, survivor);
}

#[test]
fn an_invalid_report_fails_the_job_with_a_reason() {
    const HELLO: &str = r#"{"hello":"rank"}"#;
    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let _cluster_process = cluster_up_with_slots(&environment.cluster_dir, 1, &[]);
    let script = environment.code_dir.join("ranks.py");
    let send = |flags: &[&str], lines: &[&str]| {
        let program = ["--", "python3", script.to_str().expect("UTF-8"), "send"];
        invoke_cli(&environment.cluster_dir, &[&["run"], flags, &program, lines].concat())
    };

    for (flags, hello, reason) in [
        (&[][..], "hi", "expected a first line"),
        (&["--env", "TORCHELASTIC_ERROR_FILE=x"], HELLO, "a launcher"),
    ] {
        let response = send(flags, &["1", hello]).expect_code(0).stdout;
        assert!(response.contains("refused") && response.contains(reason), "{response}");
    }

    let report_line = |generation: u32, report: &str| {
        format!("{{\"generation\":{generation},\"report\":{{\"report\":{report}}}}}\n")
    };
    let checkpoint =
        r#""checkpoint","step":1,"generation":1,"manifest_key":"a","manifest_digest":"","bytes":1"#;
    for (repeat_count, text, reason) in [
        ("1", "{".to_owned(), "not a report"),
        ("600000", "x".to_owned(), "more than 524288 bytes"),
        ("1", report_line(1, checkpoint), "only its worker may send"),
        ("1", report_line(9, r#""running","step":0"#), "a report of g9"),
        ("1", report_line(1, r#""running","step":18446744073709551615"#), "the limit is"),
        (
            "1",
            report_line(1, r#""listening","address":"127.0.0.2:1","fingerprint":"""#),
            "must listen on 127.0.0.1",
        ),
        ("65", report_line(1, r#""running","step":0"#), "more than 64 state reports"),
    ] {
        let output = send(&[], &["1", HELLO, repeat_count, &text]);
        assert!(output.code != 0 && output.stderr.contains(reason), "{reason}: {output:?}");
    }
}

#[test]
fn repeated_crashes_do_not_fail_a_job_that_saves_checkpoints() {
    // Each script kills itself 7 times. The first makes progress by saving a checkpoint on SIGTERM,
    // and the second by reporting progress to its worker.
    const SAVES_CHECKPOINT_SCRIPT: &str = r#"[ $COHORT_GENERATION = 8 ] && exit; ready=$CLUSTER_MODEL_DIR/ready
        if [ $RANK = 0 ]; then until [ -e $ready ]; do sleep 0.01; done; kill -9 $$; fi
        trap 'sleep 0.02; echo $COHORT_GENERATION > $CLUSTER_CHECKPOINT_DIR/n; exit' TERM; touch $ready; while :; do sleep 0.01; done"#;
    const REPORTS_PROGRESS_SCRIPT: &str = r#"[ $COHORT_GENERATION = 8 ] && exit; python3 $0 send 1 '{"hello":"progress"}'; kill -9 $$"#;

    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let _cluster_process = cluster_up_with_slots(&environment.cluster_dir, 2, &[]);
    let script = environment.code_dir.join("ranks.py");
    for (rank_count, shell_script) in
        [("2", SAVES_CHECKPOINT_SCRIPT), ("1", REPORTS_PROGRESS_SCRIPT)]
    {
        let run_args = [
            "run",
            "--ranks",
            rank_count,
            "--",
            "sh",
            "-c",
            shell_script,
            script.to_str().expect("UTF-8"),
        ];
        invoke_cli(&environment.cluster_dir, &run_args).expect_code(0);
    }
}

#[test]
fn a_local_run_has_a_slot_for_its_spare() {
    let folder = &*new_scratch_dir();
    let environment = TestEnvironment::new(folder);
    let code_dir = environment.code_dir.display();
    let line = format!(
        "run --local --spares 1 -- /usr/bin/python3 {code_dir}/ranks.py train {code_dir}/done"
    );

    let mut job_process = spawn_cli(&environment.cluster_dir, &Vec::from_iter(line.split(' ')));
    job_process.wait_for("the spare", |line| line.to_string().contains(" waits with "));
    fs::write(environment.code_dir.join("done"), "").expect("written");
    job_process.finish().expect_code(0);
}
