//! Tests that a host that fails its health check gets no tasks until it is repaired.

use std::path::Path;

use crate::common::{
    self, RunningProcess, eventually, free_ports, invoke_cli_json, new_scratch_dir, spawn_cli,
    submit, write_small_job,
};
use nix::sys::signal::Signal;
use serde_json::Value;

/// Writes a `cluster.toml` with spot and on-demand prices for the worker.
fn write_config(folder: &Path) -> std::path::PathBuf {
    let port = free_ports(1)[0];
    let text = format!(
        "[cluster]\ndir = \"{0}/cluster\"\ntoken_file = \"{0}/token\"\n\
         [coordinator]\nmembers = [{{ node = 1, address = \"127.0.0.1:{port}\" }}]\n\
         [store]\nuri = \"file://{0}/store\"\n\
         [worker]\nname = \"w1\"\nslots = 1\nmarket = \"spot\"\nprice_per_hour = 3600.0\n\
         on_demand_price_per_hour = 14400.0\n",
        folder.display(),
    );

    std::fs::write(folder.join("token"), "0123456789abcdef0123456789abcdef").expect("written");
    let path = folder.join("cluster.toml");
    std::fs::write(&path, text).expect("written");
    path
}

#[test]
fn a_host_that_lost_its_data_folder_gets_no_ranks_until_it_is_repaired() {
    let folder = &*new_scratch_dir();
    let config = write_config(folder);
    let run_cli = |args: &[&str]| invoke_cli_json(&config, args);
    let coordinator = spawn_cli(&config, &["coordinator"]);
    let worker = spawn_cli(&config, &["worker"]);

    let worker_status = || {
        let listing = run_cli(&["workers"]);
        (listing.code == 0 && !listing.stdout.is_empty()).then(|| listing.last_json())
    };
    let worker_in_state = |state: &str| worker_status().filter(|status| status["state"] == state);
    eventually("the worker", || worker_in_state("attached"));

    let mut job_events = submit(&write_small_job(folder, ""), &config, &["stop.max_steps=300"]);
    job_events.wait_for_step(5);

    // Simulate a host that restarts without its data disk.
    worker.signal(Signal::SIGSTOP);
    job_events.wait_for("it is lost", |event| {
        let reason = event["reason"].as_str().unwrap_or_default();
        event["phase"] == "queued" && reason.contains("no message from `w1`")
    });
    let data_dir = folder.join("cluster/worker-w1");
    let moved_dir = folder.join("aside");
    std::fs::rename(&data_dir, &moved_dir).expect("moved");
    std::fs::write(&data_dir, "no folder").expect("written");
    worker.signal(Signal::SIGCONT);

    let unhealthy_worker = eventually("its check fails", || worker_in_state("unhealthy"));
    let reason = unhealthy_worker["reason"].as_str().expect("a reason");
    assert!(reason.contains("the data folder"), "{unhealthy_worker}");
    assert!(reason.contains("Not a directory"), "{unhealthy_worker}");
    assert!(reason.contains("it was lost: no message from `w1`"), "{unhealthy_worker}");
    assert!(!reason.contains("the self-test"), "all other checks pass: {unhealthy_worker}");

    let queued_status = job_events.wait_for("the job waits for it", |event| {
        let reason = event["reason"].as_str().unwrap_or_default();
        event["phase"] == "queued"
            && reason.contains("waiting for slots: `w1` failed its health check")
    });
    assert_eq!(queued_status["generation"], 1, "{queued_status}");
    assert_eq!(
        worker_in_state("unhealthy").map(|status| status["used"].clone()),
        Some(Value::from(0))
    );

    // After the repair, the worker gets tasks again.
    std::fs::remove_file(&data_dir).expect("removed");
    std::fs::rename(&moved_dir, &data_dir).expect("moved");
    job_events.finish().expect_code(0);
    assert_eq!(worker_status().expect("listed")["state"], "attached");

    let job = run_cli(&["job", "small"]).expect_code(0).last_json();
    let history = job["status"]["history"].as_array().expect("a history");
    let assert_history_contains = |text: &str| {
        let has_text = |entry: &Value| entry["text"].as_str().is_some_and(|t| t.contains(text));
        assert!(history.iter().any(has_text), "{text}: {history:#?}");
    };
    assert_history_contains("the host of `w1` failed its check: the data folder");
    assert_history_contains("the host of `w1` passed its check");

    // A slot of this host costs 1 per second, and 4 at the on-demand price.
    let cost = &job["cost"];
    let seconds = cost["spot_rank_seconds"].as_f64().expect("a number");
    let amount_paid = cost["paid"].as_f64().expect("a number");
    assert!(seconds > 0.0 && (amount_paid / seconds - 1.0).abs() < 1e-6, "{cost}");
    assert!((cost["saved_percent"].as_f64().expect("a number") - 75.0).abs() < 1e-6, "{cost}");
    assert_eq!(cost["unpriced_rank_seconds"], 0.0, "{cost}");
    let job_summary = common::invoke_cli(&config, &["job", "small"]).expect_code(0);
    assert!(job_summary.stdout.contains("saved, 75.0 %"), "{job_summary:?}");

    [worker, coordinator].into_iter().for_each(RunningProcess::stop);
}
