//! Programs from before runs had private folders: they pass files to each other, and need no flag for it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{
    Finished, Running, Scratch, ask, command, does, eventually, run, scratch, status, up_with_slots,
};

/// `await FILE` polls for a file, and `start` runs a job from within a run.
const PRELUDE: &str = r#"
await() { until [ -e "$1" ]; do sleep 0.05; done; }
start() { "$COHORT_PROGRAM" --dir ../cluster run "$@"; }
"#;

/// A cluster, and the user's folder beside it.
struct Site {
    _up: Running,
    dir: PathBuf,
    folder: Scratch,
}

impl Site {
    /// `script` becomes `script.sh`.
    fn new(script: &str) -> Self {
        let folder = scratch();
        let dir = folder.join("cluster");
        fs::create_dir(folder.join("user")).expect("created");
        fs::write(folder.join("user/script.sh"), format!("{PRELUDE}{script}")).expect("written");
        Self { _up: up_with_slots(&dir, 4, &[]), dir, folder }
    }

    /// Runs a script in the user's folder, and returns the words of its output.
    fn shell(&self, script: &str) -> String {
        let mut shell = Command::new("sh");
        let ran = run(shell.args(["-ec", script]).current_dir(self.folder.join("user")));
        Vec::from_iter(ran.expect_code(0).stdout.split_whitespace()).join(" ")
    }

    fn cluster(&self, line: &str) -> Finished {
        let words = Vec::from_iter(line.split(' '));
        run(command(&self.dir, &words).current_dir(self.folder.join("user"))).expect_code(0)
    }

    /// Runs the script as the search `s`, with the parameter `x` as `$1`.
    fn tune(&self, options: &str) -> Finished {
        self.cluster(&format!(
            "tune --name s --strategy grid --metric score=score(.) {options} -- sh -ex script.sh {{x}}"
        ))
    }

    /// Returns its log.
    fn expect_success(&self, job: &str) -> String {
        let ended = eventually("the end of the run", || {
            let exists = ask(&self.dir, &["job", job]).code == 0;
            exists.then(|| status(&self.dir, job)).filter(|it| it["ended_ms"].is_u64())
        });
        let log = ask(&self.dir, &["logs", job]).stdout;
        assert_eq!(ended["phase"], "succeeded", "{log}");
        log
    }
}

#[test]
fn the_best_trials_file_wins_and_the_others_are_kept_and_named() {
    let site = Site::new("test ! -e best; echo $1 > best; echo score$1");
    let said = site.tune("--param x=2,1,3 --minimize score").stderr;

    assert_eq!(site.shell("cat best ../cluster/working/*/kept/s-t00[13]/best"), "1 2 3");
    for text in ["the version of `s-t002`", "kept/s-t001/best", "kept/s-t003/best"] {
        assert!(said.contains(text), "{said}");
    }

    site.shell("rm best");
    site.cluster("rerun s-t001 --name again --follow");
    let tags = |job| site.cluster(&format!("--json job {job}")).last_json()["tags"].clone();
    assert_eq!(tags("again")["trial"], "1");
    assert_eq!(tags("again"), tags("s-t001"));
}

#[test]
fn a_detached_search_leaves_the_best_overwritten_file_and_the_last_updated_one() {
    let site = Site::new(
        "echo $1 > model; cat model; echo $1 > draft; mv draft renamed
         sum=$(cat sum); echo $((sum + $1)) > sum; echo score$1; test $1 != 9",
    );
    site.shell("echo 0 | tee model renamed sum");
    site.tune("--detach --param x=2,5,9,3 --maximize score");
    site.expect_success("s-t004");

    assert_eq!(site.shell("cat model renamed sum"), "5 5 19");
}

#[test]
fn a_trial_that_starts_again_finds_its_own_checkpoint() {
    let site = Site::new(
        "if [ ! -e saved ]; then echo $1 > saved; test $1 = 1; fi
         test $(cat saved) = $1; echo score$1",
    );
    site.tune("--param x=1,2 --minimize score --retries 1");
    site.expect_success("s-t002");

    assert_eq!(site.shell("cat saved"), "1");
}

#[test]
fn trials_that_wait_for_a_marker_get_the_data_but_no_checkpoint() {
    let site = Site::new(
        "if [ $1 = 1 ]; then
             mkdir data; echo rows > data/x.csv; echo 1 > last.pt; echo 1 >> log; touch data/ready
             await ../received
         else
             await data/ready; touch ../received
             test $(cat data/x.csv) = rows; test ! -e last.pt; echo $1 >> log
         fi; echo score$1",
    );
    site.shell("touch log");
    let said = site.tune("--param x=1,2,3 --minimize score --parallel 2").stderr;

    for trial in ["s-t002", "s-t003"] {
        let log = site.expect_success(trial);
        assert!(log.contains("does not get `last.pt` from `s-t001`"), "{log}");
    }
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(site.shell("ls data; cat data/x.csv last.pt; sort log"), "ready x.csv rows 1 1 2 3");
}

#[test]
fn a_trial_that_looks_once_gets_nothing() {
    // The wait for `first` shows that the worker has had time to pass `done`, too.
    let site = Site::new(
        "test ! -e done
         if [ $1 = 1 ]; then touch -d yesterday first; else await first; fi
         test ! -e done; test ! -e result
         echo $1 > result; touch done; echo score$1",
    );
    site.tune("--param x=1,2 --minimize score");
    site.expect_success("s-t002");
}

#[test]
fn a_marker_comes_and_goes_for_a_trial_that_lists_the_folder() {
    let site = Site::new(
        "if [ $1 = 1 ]; then touch lock; await ../seen; rm lock; else
             until ls | grep lock; do sleep 0.05; done; touch ../seen
             while [ -e lock ]; do sleep 0.05; done
         fi; echo score$1",
    );
    site.tune("--param x=1,2 --minimize score --parallel 2");
    site.expect_success("s-t002");

    assert_eq!(site.shell("ls"), "script.sh");
}

#[test]
fn a_scheduled_run_and_its_jobs_pass_files_both_ways() {
    let site = Site::new(
        "echo a > rows; echo before >> log; echo 1 > temporary; mkdir out; rm result; test ! -e fresh
         echo 'test ! -e result; cat rows | tee result fresh > out/x; echo job >> log' > job.sh
         start -- sh -e job.sh
         test $(cat result fresh out/x | tr -d '\\n') = aaa
         echo b > rows; rm temporary result
         start -- sh -e job.sh
         test $(cat result fresh out/x | tr -d '\\n') = bbb
         echo after >> log",
    );
    site.shell("echo old | tee result log");
    site.cluster("schedule run --name nightly --every 1d -- sh -ex script.sh");
    does(&site.dir, "schedule trigger nightly");
    let log = site.expect_success("nightly");

    assert!(!log.contains("warning") && !log.contains("not deleted"), "{log}");
    assert_eq!(site.shell("cat rows result out/x log"), "b b b old before job job after");
    assert_eq!(site.shell("ls"), "fresh job.sh log out result rows script.sh");
}

#[test]
fn a_job_is_refused_if_it_would_read_the_file_of_another_trial() {
    let site = Site::new(
        "echo $1 > config
         if [ $1 = 1 ]; then start -- grep 1 config; touch ../started; await ../tried
         else await ../started; start -- cat config 2> ../said || true; touch ../tried
         fi; echo score$1",
    );
    site.tune("--param x=1,2 --minimize score --parallel 2");

    let said = site.shell("cat ../said");
    assert!(said.contains("error: this run") && said.contains("another run still uses"), "{said}");
    assert_eq!(site.shell("cat config"), "1");
}
