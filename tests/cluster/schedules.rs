//! Tests schedules, and checks that the control plane survives its Raft leader being killed.

use std::process::Command;

use serde_json::json;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    cluster_up, eventually, invoke_cli, invoke_cli_json, new_scratch_dir, repo_path, run,
    write_small_job,
};
use crate::sagemaker::find_python;

#[test]
fn scheduled_runs_create_model_versions_and_are_deleted_with_the_schedule() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up(dir, &[]);
    let job = write_small_job(folder, "");
    let submit_schedule = |extra_args: &[&str]| {
        let job = job.to_str().expect("UTF-8");
        invoke_cli(
            dir,
            &[&["schedule", "submit", job, "--set", "stop.max_steps=2"], extra_args].concat(),
        )
    };

    for (invalid_args, expected_error) in [
        (["--cron", "0 25 * * *", "--time-zone", "UTC"], "`0 25 * * *` is invalid"),
        (["--cron", "0 0 31 4 *", "--time-zone", "UTC"], "matches no time"),
        (["--cron", "@daily", "--time-zone", "America/New York"], "`America/New_York`?"),
    ] {
        let stderr = submit_schedule(&invalid_args).expect_code(2).stderr;
        assert!(stderr.contains(expected_error) && stderr.lines().count() == 1, "{stderr}");
    }

    let create_output =
        submit_schedule(&["--cron", "@yearly", "--time-zone", "Asia/Kolkata"]).expect_code(0);
    assert!(create_output.stdout.contains("-01-01T00:00:00+05:30"), "{create_output:?}");
    let not_found_error = invoke_cli(dir, &["logs", "Small"]).expect_code(3).stderr;
    assert!(not_found_error.contains("did you mean the schedule `small`?"), "{not_found_error}");

    assert!(submit_schedule(&["--every", "1s"]).stderr.contains("--update"));
    let update_output = submit_schedule(&["--every", "1s", "--update"]).expect_code(0);
    assert!(update_output.stdout.contains("+05:30"), "it keeps its time zone: {update_output:?}");
    let count_versions = || invoke_cli_json(dir, &["models"]).stdout.lines().count();
    eventually("two versions", || (count_versions() >= 2).then_some(()));

    let stop_hint = invoke_cli(dir, &["stop", "@small"]).expect_code(0).stdout;
    assert!(stop_hint.contains("`cluster stop small --kind schedule`"), "{stop_hint}");
    invoke_cli(dir, &["schedule", "stop", "small"]).expect_code(0);
    let final_status = eventually("its end", || {
        let status = invoke_cli_json(dir, &["schedule", "list"]).last_json()["status"].clone();
        (status["phase"] == "stopped").then_some(status)
    });

    let runs = invoke_cli_json(dir, &["jobs", "--tag", "schedule=small"]);
    assert_eq!(final_status["runs"], runs.stdout.lines().count(), "{runs:?}");
    assert_eq!(runs.last_json()["parent"], json!({ "kind": "schedule", "id": "small" }));
    assert!(invoke_cli(dir, &["schedule", "show", "small"]).stdout.contains("@small "));

    invoke_cli(dir, &["schedule", "delete", "small"]).expect_code(0);
    assert_eq!(invoke_cli_json(dir, &["schedule", "list"]).stdout, "");
    assert_eq!(invoke_cli_json(dir, &["jobs"]).stdout, "");
    assert!(count_versions() >= 2);
}

#[test]
fn nothing_is_lost_or_repeated_when_leaders_are_killed() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let mut benchmark = Command::new(python);
    benchmark
        .arg(repo_path("benches/faults/leader_kills.py"))
        .args([env!("CARGO_BIN_EXE_cluster"), "1"]);
    let output = run(&mut benchmark).expect_code(0);
    assert!(output.stdout.starts_with("2 kills; "), "{output:?}");
}

#[test]
fn no_trial_or_step_is_lost_or_repeated_when_leaders_are_killed() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let mut benchmark = Command::new(python);
    benchmark.arg("-B").arg(repo_path("benches/faults/search_kills.py"));
    let output = run(benchmark.args([env!("CARGO_BIN_EXE_cluster"), "1"])).expect_code(0);
    assert!(output.stdout.starts_with("1 kills; 8 trials"), "{output:?}");
}
