//! Tests the private working folders of trials and scheduled runs: which version of a file stays,
//! and what the jobs that a run starts can see.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    CommandOutput, RunningProcess, ScratchDir, build_cli_command, cluster_up_with_slots,
    eventually, fetch_job_status, invoke_cli, invoke_cli_ok, new_scratch_dir, run,
};

/// `await FILE` polls for a file, and `start` runs a job from within a run.
const SHELL_PRELUDE: &str = r#"
await() { until [ -e "$1" ]; do sleep 0.05; done; }
start() { "$COHORT_PROGRAM" --dir ../cluster run "$@"; }
"#;

/// A cluster, and the user's working directory next to it.
struct TestEnvironment {
    _cluster_process: RunningProcess,
    cluster_dir: PathBuf,
    folder: ScratchDir,
}

impl TestEnvironment {
    /// Starts a cluster, and writes `script` to `script.sh` in the user's folder.
    fn new(script: &str) -> Self {
        let folder = new_scratch_dir();
        let cluster_dir = folder.join("cluster");
        fs::create_dir(folder.join("user")).expect("created");
        // All runs share this folder, with or without an overlay.
        fs::create_dir(folder.join("signals")).expect("created");
        fs::write(folder.join("user/script.sh"), format!("{SHELL_PRELUDE}{script}"))
            .expect("written");
        Self { _cluster_process: cluster_up_with_slots(&cluster_dir, 4, &[]), cluster_dir, folder }
    }

    /// Runs a script in the user's folder, and returns its output with whitespace collapsed.
    fn run_shell(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        let output = run(shell.args(["-ec", script]).current_dir(self.folder.join("user")));
        Vec::from_iter(output.expect_code(0).stdout.split_whitespace()).join(" ")
    }

    fn run_cli(&self, line: &str) -> CommandOutput {
        let args = Vec::from_iter(line.split(' '));
        run(build_cli_command(&self.cluster_dir, &args).current_dir(self.folder.join("user")))
            .expect_code(0)
    }

    /// Runs `script.sh` as a hyperparameter search named `s`, with the parameter `x` as `$1`.
    fn tune(&self, options: &str) -> CommandOutput {
        self.run_cli(&format!(
            "tune --name s --strategy grid --metric score=score(.) {options} -- sh -ex script.sh {{x}}"
        ))
    }

    /// Waits for a job to finish, asserts that it succeeded, and returns its log.
    fn expect_success(&self, job: &str) -> String {
        let final_status = eventually("the end of the run", || {
            let exists = invoke_cli(&self.cluster_dir, &["job", job]).code == 0;
            exists
                .then(|| fetch_job_status(&self.cluster_dir, job))
                .filter(|it| it["ended_ms"].is_u64())
        });
        let log = invoke_cli(&self.cluster_dir, &["logs", job]).stdout;
        assert_eq!(final_status["phase"], "succeeded", "{log}");
        log
    }
}

#[test]
fn the_best_trial_wins_a_file_conflict_and_other_versions_are_saved_and_listed() {
    let environment = TestEnvironment::new("test ! -e best; echo $1 > best; echo score$1");
    let stderr = environment.tune("--param x=2,1,3 --minimize score").stderr;

    assert_eq!(environment.run_shell("cat best ../cluster/working/*/kept/s-t00[13]/best"), "1 2 3");
    for expected in ["the version from `s-t002`", "kept/s-t001/best", "kept/s-t003/best"] {
        assert!(stderr.contains(expected), "{stderr}");
    }

    environment.run_shell("rm best");
    environment.run_cli("rerun s-t001 --name again --follow");
    let tags = |job| environment.run_cli(&format!("--json job {job}")).last_json()["tags"].clone();
    assert_eq!(tags("again")["trial"], "1");
    assert_eq!(tags("again"), tags("s-t001"));
}

#[test]
fn a_detached_search_leaves_the_best_overwritten_file_and_the_last_updated_one() {
    let environment = TestEnvironment::new(
        "echo $1 > model; cat model; echo $1 > draft; mv draft renamed
         sum=$(cat sum); echo $((sum + $1)) > sum; echo score$1; test $1 != 9",
    );
    environment.run_shell("echo 0 | tee model renamed sum");
    environment.tune("--detach --param x=2,5,9,3 --maximize score");
    environment.expect_success("s-t004");

    assert_eq!(environment.run_shell("cat model renamed sum"), "5 5 19");
}

#[test]
fn a_restarted_trial_finds_its_own_checkpoint() {
    let environment = TestEnvironment::new(
        "if [ ! -e saved ]; then echo $1 > saved; test $1 = 1; fi
         test $(cat saved) = $1; echo score$1",
    );
    environment.tune("--param x=1,2 --minimize score --retries 1");
    environment.expect_success("s-t002");

    assert_eq!(environment.run_shell("cat saved"), "1");
}

#[test]
fn a_trial_does_not_see_the_new_files_of_other_trials() {
    let environment = TestEnvironment::new(
        "test ! -e done; test ! -e result; echo $1 > result; touch done; echo score$1",
    );
    environment.tune("--param x=1,2 --minimize score");
    environment.expect_success("s-t002");
}

#[test]
fn a_scheduled_run_and_its_jobs_pass_files_both_ways() {
    let environment = TestEnvironment::new(
        "echo a > rows; echo before >> log; echo 1 > temporary; mkdir out; rm result; test ! -e fresh
         echo 'test ! -e result; cat rows | tee result fresh > out/x; echo job >> log' > job.sh
         start -- sh -e job.sh
         test $(cat result fresh out/x | tr -d '\\n') = aaa
         echo b > rows; rm temporary result
         start -- sh -e job.sh
         test $(cat result fresh out/x | tr -d '\\n') = bbb
         echo after >> log",
    );
    environment.run_shell("echo old | tee result log");
    environment.run_cli("schedule run --name nightly --every 1d -- sh -ex script.sh");
    invoke_cli_ok(&environment.cluster_dir, "schedule trigger nightly");
    let log = environment.expect_success("nightly");

    assert!(!log.contains("warning") && !log.contains("not deleted"), "{log}");
    assert_eq!(
        environment.run_shell("cat rows result out/x log"),
        "b b b old before job job after"
    );
    assert_eq!(environment.run_shell("ls"), "fresh job.sh log out result rows script.sh");
}

#[test]
fn a_job_is_rejected_if_it_would_read_a_file_from_another_trial() {
    if lacks_user_namespaces() {
        return;
    }

    let environment = TestEnvironment::new(
        "echo $1 > config
         if [ $1 = 1 ]; then start -- grep 1 config; touch ../signals/started; await ../signals/tried
         else await ../signals/started
             start -- cat config 2> ../signals/said || true; touch ../signals/tried
         fi; echo score$1",
    );
    environment.tune("--param x=1,2 --minimize score --parallel 2");

    let stderr = environment.run_shell("cat ../signals/said");
    assert!(
        stderr.contains("error: this run") && stderr.contains("another run still uses"),
        "{stderr}"
    );
    assert_eq!(environment.run_shell("cat config"), "1");
}
