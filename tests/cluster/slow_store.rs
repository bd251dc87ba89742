//! Tests checkpointing to a slow object store, using a proxy that delays the S3 server's responses.

use crate::common::moto::{self, MockS3Server, PausableProxy};
use crate::common::{
    cluster_up, fetch_job_status, invoke_cli, new_scratch_dir, submit, train_reference_digest,
    write_small_job,
};
use serde_json::Value;

#[test]
fn job_reports_that_it_is_waiting_for_the_store() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("stalled");
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let proxy = PausableProxy::start(&server.address);
    let config = moto::write_s3_config(folder, &proxy.address, "stalled");
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &["--config", config.to_str().expect("UTF-8")]);

    let mut job_process = submit(&job, &dir, &["stop.max_steps=100000"]);
    job_process.wait_for("a checkpoint", |event| !event["checkpoint"]["step"].is_null());

    proxy.set_paused(true);
    job_process.wait_for("why it waits", |event| event["reason"] == "waiting for the store");
    assert_eq!(fetch_job_status(&dir, "small")["reason"], "waiting for the store");

    proxy.set_paused(false);
    job_process.wait_for("it trains again", |event| event["reason"] == "training with 1 rank");
    invoke_cli(&dir, &["stop", "small"]).expect_code(0);
}

#[test]
fn checkpoint_is_skipped_while_the_previous_one_is_uploading() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("slow");
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let overrides = ["stop.max_steps=600", "checkpoint.when_behind=\"skip\""];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let proxy = PausableProxy::start(&server.address);
    let config = moto::write_s3_config(folder, &proxy.address, "slow");
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &["--config", config.to_str().expect("UTF-8")]);
    let mut job_process = submit(&job, &dir, &overrides);
    let checkpoint_step = |event: &Value| event["checkpoint"]["step"].as_u64();
    job_process.wait_for("a checkpoint", |event| checkpoint_step(event).is_some());

    proxy.set_paused(true);
    // These steps would never complete if training blocked on the store.
    let step_event = job_process.wait_for("a step", |event| event["event"] == "step");
    let stall_step = step_event["step"].as_u64().expect("a step");
    job_process.wait_for_step(stall_step + 40);

    proxy.set_paused(false);
    let next_checkpoint = job_process.wait_for("a checkpoint after that", |event| {
        checkpoint_step(event) > Some(stall_step + 40)
    });
    assert_eq!(
        (&next_checkpoint["restarts"], &next_checkpoint["failures"]),
        (&0.into(), &0.into()),
        "{next_checkpoint}"
    );
    job_process.finish().expect_code(0);

    assert_eq!(fetch_job_status(&dir, "small")["model"]["sha256"], expected_digest.as_str());
    let logs = invoke_cli(&dir, &["logs", "small", "--rank", "0"]).expect_code(0).stdout;
    let skip_message = "checkpoint skipped, the previous one is still being written";
    assert!(logs.contains(skip_message), "{logs}");
    let verify_output = invoke_cli(&dir, &["checkpoint", "verify", "small"]).expect_code(0).stdout;
    assert!(verify_output.contains("step 600: ok"), "{verify_output}");
}
