//! `cluster run --recover`: unchanged programs for Hugging Face's Trainer and Lightning. They are in `recover/programs.py`.

use std::process::Command;

use crate::common::{self, eventually, repository, scratch, start, up_with_slots};

fn python() -> Option<String> {
    let python = std::env::var("COHORT_TEST_PYTHON").ok();
    if python.is_none() {
        eprintln!("SKIPPED: Trainer and Lightning: COHORT_TEST_PYTHON is not set");
    }
    python
}

fn script(name: &str) -> String {
    repository("tests/cluster/recover").join(name).display().to_string()
}

/// Runs `cases.py` as a command, which gives it the hooks.
fn cases(library: &str) {
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let up = up_with_slots(&dir, 1, &[]);
    let (script, results) = (script("cases.py"), folder.display().to_string());
    let run = ["run", "--recover", "--cold", "--env", "OMP_NUM_THREADS=1", "--", &python];
    let ended = common::ask(&dir, &[&run[..], &[&script, &results, library]].concat());
    assert!(ended.expect_code(0).stdout.contains("passed: early_stopping_keeps_its_count"));
    up.stop();
}

#[test]
fn with_trainer_every_interruption_ends_as_an_undisturbed_run() {
    cases("trainer");
}

#[test]
fn with_lightning_every_interruption_ends_as_an_undisturbed_run() {
    cases("lightning");
}

#[test]
fn with_two_hosts_training_survives_kills_and_a_stop_and_continues_on_one() {
    let Some(python) = python() else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let up = up_with_slots(&dir, 1, &["--workers", "2"]);
    let (script, results) = (script("programs.py"), folder.join("results").display().to_string());
    let faults = r#"{"trainer": {"forward 2": [0, "kill"]},
        "lightning": {"forward 3": [1, "kill"], "forward 8": [0, "stop"]}}"#;
    let run = ["run", "--name", "a", "--recover", "--ranks", "1..2", "--", &python];
    let mut running = start(&dir, &[&run[..], &[&script, &results, faults]].concat());
    eventually("both kills are survived", || {
        (folder.join("results/lightning/forward 8").exists() || !running.is_running()).then_some(())
    });
    common::ask(&dir, &["stop", "a"]).expect_code(0);
    let stopped = running.finish();
    let output = format!("{}{}", stopped.stdout, stopped.stderr);
    assert!(stopped.code != 0 && !output.contains("Traceback"), "{output}");
    assert!(output.contains("--recover: saved step 2 after"), "{output}");
    common::ask(&dir, &["drain", "w2"]).expect_code(0);
    let resumed = common::ask(&dir, &["resume", "a", "--attach"]).expect_code(0);
    let kept = "keeps the global batch of 4 on 1 process: the accumulation is 2 instead of 1";
    assert!(format!("{}{}", resumed.stdout, resumed.stderr).contains(kept), "{resumed:?}");
    up.stop();
    common::run(Command::new(&python).args([&script, &results])).expect_code(0);
}

#[test]
fn a_program_without_a_trainer_is_told_that_nothing_recovers() {
    let folder = &*scratch();
    let dir = folder.join("c");
    let up = up_with_slots(&dir, 2, &[]);
    let helper = "import subprocess, sys; subprocess.run([sys.executable, '-c', ''])";
    let run = ["run", "--recover", "--ranks", "2", "--", "python3", "-c", helper];
    let ended = common::ask(&dir, &run).expect_code(0);
    let output = format!("{}{}", ended.stdout, ended.stderr);
    assert_eq!(output.matches("--recover has no effect").count(), 1, "{output}");
    up.stop();
}
