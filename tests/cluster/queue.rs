//! Tests priorities, quotas and host labels. The scheduling decisions have separate golden scripts,
//! named `queue_*`.

use crate::common::{
    cluster_up_with_config, eventually, fetch_job_status, invoke_cli, invoke_cli_json,
    new_scratch_dir, spawn_cli, submit, train_reference_digest, write_small_job,
};

#[test]
fn a_preempted_job_checkpoints_and_finishes_with_identical_weights() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nmax_failures = 0\n");
    // Only the preemption writes a checkpoint before the end.
    let overrides = ["stop.max_steps=200", "checkpoint.every_steps=0", "queue.host_labels.zone=a"];
    let expected_digest = train_reference_digest(&job, folder, &overrides[..2]);
    let (_cluster_process, dir) =
        cluster_up_with_config(folder, "[worker]\nlabels = { zone = \"a\" }\n", 2);
    let mut job_process = submit(&job, &dir, &overrides);
    job_process.wait_for_step(1);

    let release_file = folder.join("go");
    let wait_script = format!("until [ -e '{}' ]; do sleep 0.05; done", release_file.display());
    let urgent_job =
        spawn_cli(&dir, &["run", "--name", "urgent", "--priority", "5", "sh", "-c", &wait_script]);
    eventually("the job to wait", || {
        let queue_table = invoke_cli(&dir, &["queue"]).expect_code(0).stdout;
        queue_table.contains("needs 2 slots on hosts with `zone=a`, 1 of 2 free").then_some(())
    });
    let first_waiting = &invoke_cli_json(&dir, &["queue"]).last_json()["waiting"][0];
    assert_eq!(
        (&first_waiting["name"], &first_waiting["cause"]),
        (&"small".into(), &"capacity".into())
    );

    std::fs::write(release_file, "").expect("written");
    urgent_job.finish().expect_code(0);
    job_process.finish().expect_code(0);

    let status = fetch_job_status(&dir, "small");
    assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
    let counts = [&status["preemptions"], &status["failures"], &status["goodput"]["steps_redone"]];
    assert_eq!(counts, [1, 0, 0], "{status}");
    let text = invoke_cli(&dir, &["job", "small"]).stdout;
    assert!(text.contains("preempted for `urgent`, which has a higher priority"), "{text}");
    assert!(text.contains("training continues from step"), "{text}");

    let text = invoke_cli(&dir, &["project", "add", "lab", "--cpus", "1"]).expect_code(0).stderr;
    assert!(text.contains("warning: `default` has no quota"), "{text}");
    let over_quota_run =
        invoke_cli(&dir, &["run", "--project", "lab", "--name", "wide", "--ranks", "2", "true"]);
    let text = over_quota_run.expect_code(2).stderr;
    assert!(text.contains("`wide` needs 2 CPUs, but project `lab` has a quota of 1"), "{text}");
}

#[test]
fn an_endpoint_uses_no_default_slot_and_a_queued_step_reports_its_reason() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let mut cluster_process = spawn_cli(&dir, &["up", "--port", "0"]);
    let slots = cluster_process.wait_for("up", |event| event["event"] == "up")["slots"]
        .as_u64()
        .expect("slots");

    submit(&write_small_job(folder, ""), &dir, &["stop.max_steps=1"]).finish().expect_code(0);
    invoke_cli(&dir, &["deploy", "small"]).expect_code(0);
    let workers = invoke_cli(&dir, &["workers"]).stdout;
    assert!(workers.contains(&format!("0 of {slots}")), "{workers}");
    invoke_cli(&dir, &["run", "--ranks", &slots.to_string(), "true"]).expect_code(0);

    let file = folder.join("pipeline.toml");
    let ranks = slots + 1;
    let steps = format!("name = \"wide\"\n[steps.all.run]\ncommand = \"true\"\nranks = {ranks}\n");
    std::fs::write(&file, steps).expect("written");
    let output =
        invoke_cli_json(&dir, &["pipeline", "run", file.to_str().expect("UTF-8"), "--detach"]);
    let run_id = output.expect_code(0).last_json()["run"].as_str().expect("an id").to_owned();

    let wait_reason = format!("queued: needs {ranks} slots, but the cluster has only {slots}");
    eventually("the step to say why it waits", || {
        invoke_cli(&dir, &["pipeline", "show", &run_id]).stdout.contains(&wait_reason).then_some(())
    });

    let wait_reason = wait_reason.trim_start_matches("queued: ");
    for args in [&["pipeline", "runs"][..], &["get", "pipeline-run"]] {
        assert!(invoke_cli(&dir, args).stdout.contains(wait_reason), "{args:?}");
        assert!(
            invoke_cli_json(&dir, args).last_json()["wait_reason"]
                .to_string()
                .contains(wait_reason),
            "{args:?}"
        );
    }

    let event = spawn_cli(&dir, &["follow", &run_id, "--json"])
        .wait_for("a reason", |it| it["event"] == "waiting");
    assert!(event["step"] == "all" && event["reason"].to_string().contains(wait_reason), "{event}");
}

#[test]
fn a_job_behind_the_queue_head_reports_its_wait_reason() {
    let folder = &*new_scratch_dir();
    let (_cluster_process, dir) = cluster_up_with_config(folder, "", 1);
    for name in ["busy", "first"] {
        invoke_cli(&dir, &["run", "--detach", "--name", name, "sleep", "600"]).expect_code(0);
    }

    let mut job_process = submit(&write_small_job(folder, ""), &dir, &[]);
    let wait_reason = "needs 1 slot; `first` is first in line";
    job_process.wait_for("a reason", |it| it["event"] == "waiting" && it["reason"] == wait_reason);
    for args in [&["jobs"][..], &["job", "small"]] {
        assert!(invoke_cli(&dir, args).stdout.contains(wait_reason), "{args:?}");
        assert_eq!(invoke_cli_json(&dir, args).last_json()["wait_reason"], wait_reason, "{args:?}");
    }
}
