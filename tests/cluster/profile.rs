//! Tests `cluster profile`, and the figures that show how well a job uses its GPUs.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::common::{
    RunningProcess, assert_output_contains, build_cli_command, cluster_up, eventually,
    fetch_job_status, invoke_cli, invoke_cli_line, invoke_cli_ok, new_scratch_dir, submit,
    train_reference_digest, write_small_job,
};
use crate::gpu::{TinyModel, with_gpus};

const RUN_FOREVER: &str = "stop.max_steps=1000000";

/// Profiles two steps of a job. Returns the summary, and the events of the trace.
fn profile(dir: &Path, job: &str, extra_args: &[&str]) -> (Value, Vec<Value>) {
    let file = dir.with_file_name("trace.json");
    let args =
        ["profile", job, "--json", "--steps", "2", "--output", file.to_str().expect("UTF-8")];
    let summary = invoke_cli(dir, &[&args[..], extra_args].concat()).expect_code(0).last_json();
    let trace: Value = serde_json::from_slice(&std::fs::read(file).expect("a file")).expect("JSON");
    (summary, trace["traceEvents"].as_array().expect("events").clone())
}

fn span_names<'a>(events: &'a [Value], track: &str) -> BTreeSet<&'a str> {
    let spans = events.iter().filter(|event| event["cat"] == track);
    spans.filter_map(|span| span["name"].as_str()).collect()
}

fn stop(dir: &Path, job: &str) -> Value {
    invoke_cli(dir, &["stop", job]).expect_code(0);
    eventually("the job stops", || {
        Some(fetch_job_status(dir, job)).filter(|status| status["phase"] == "stopped")
    })
}

#[test]
fn a_cpu_job_records_its_phases_without_a_restart_and_keeps_its_bits() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let _cluster = cluster_up(dir, &["--workers", "1"]);
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    // With a constant rate, the job's last step can be chosen after the profile.
    let constant_rate = ["hyperparameters.schedule=constant", "hyperparameters.warmup_steps=0"];
    let mut job_events = submit(&job, dir, &[&constant_rate[..], &[RUN_FOREVER]].concat());
    assert!(job_events.wait_for_step(1)["gpu"].is_null());
    eventually("the job runs", || {
        (fetch_job_status(dir, "small")["phase"] == "running").then_some(())
    });

    let (summary, events) = profile(dir, "small", &[]);
    for rank in [0, 1] {
        assert_eq!(summary["ranks"][rank]["rank"], rank, "{summary}");
        assert_eq!(summary["ranks"][rank]["steps"], 2, "{summary}");
    }
    let phases = span_names(&events, "host");
    assert!(phases.is_superset(&["load data", "compute", "update"].into()), "{phases:?}");
    assert!(span_names(&events, "compute").is_empty());

    let (summary, _) = profile(dir, "small", &["--rank", "1"]);
    assert_eq!(summary["ranks"].as_array().map(Vec::len), Some(1), "{summary}");
    assert_eq!(summary["ranks"][0]["rank"], 1, "{summary}");
    let no_rank = invoke_cli_line(dir, "profile small --rank 2").expect_code(3);
    assert_output_contains(&no_rank, "its ranks are 0 to 1");
    let no_folder = invoke_cli_line(dir, "profile small --output missing/a.json").expect_code(2);
    assert_output_contains(&no_folder, "no such folder");

    let status = stop(dir, "small");
    assert_eq!(status["restarts"], 0, "{status}");
    let not_running = invoke_cli_line(dir, "profile small").expect_code(4);
    assert_output_contains(&not_running, "only a running job can be profiled");

    let last_step = status["checkpoint"]["step"].as_u64().expect("a checkpoint") + 1;
    let max_steps = format!("stop.max_steps={last_step}");
    invoke_cli_ok(dir, &format!("resume small --set {max_steps}"));
    let digest = eventually("the job finishes", || {
        fetch_job_status(dir, "small")["model"]["sha256"].as_str().map(str::to_owned)
    });
    let overrides = [&constant_rate[..], &[&*max_steps]].concat();
    assert_eq!(digest, train_reference_digest(&job, folder, &overrides));
}

#[test]
fn programs_unknown_jobs_and_too_many_steps_are_rejected() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let _cluster = cluster_up(dir, &["--workers", "1"]);

    invoke_cli_ok(dir, "run --detach --name program -- sleep 1000");
    let program = invoke_cli_line(dir, "profile program").expect_code(4);
    assert_output_contains(&program, "only jobs of built-in algorithms");
    invoke_cli_line(dir, "profile unknown").expect_code(3);
    invoke_cli_line(dir, "profile program --steps 21").expect_code(2);
}

#[test]
fn a_gpu_job_shows_its_speed_and_memory_and_records_its_kernels() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let mut up = build_cli_command(dir, &["up", "--json", "--port", "0", "--workers", "1"]);
    let mut cluster = RunningProcess::start(with_gpus(up.args(["--slots", "2"]), folder, 2));
    cluster.wait_for("up", |event| event["event"] == "up");
    let overrides = ["resources.device=cuda", "resources.ranks=2", RUN_FOREVER];
    let mut job_events = submit(&TinyModel::Gpt.write_job(folder), dir, &overrides);

    // Two layers of width 16 have 6,144 weights, and the output layer has 16 for each of 256 bytes.
    let flops_per_token = 6.0 * (6_144.0 + 16.0 * 256.0) + 6.0 * 2.0 * 16.0 * 8.0;
    let step = job_events.wait_for_step(1);
    let number = |value: &Value| value.as_f64().unwrap_or_else(|| panic!("{step}"));
    let gpu = &step["gpu"];
    let expected_tflops = number(&step["tokens_per_second"]) * flops_per_token / 2.0 / 1e12;
    assert!((number(&gpu["tflops"]) / expected_tflops - 1.0).abs() < 1e-9, "{step}");
    assert!(gpu["peak_fraction"].is_null(), "the mock has no known peak: {step}");
    assert!((1.0..number(&gpu["total_memory_bytes"])).contains(&number(&gpu["memory_bytes"])));
    eventually("the job runs", || {
        (fetch_job_status(dir, "tiny")["phase"] == "running").then_some(())
    });

    let (summary, events) = profile(dir, "tiny", &[]);
    let kernels = summary["ranks"][1]["kernels"].as_array().expect("kernels");
    assert!(kernels.iter().any(|kernel| kernel["track"] == "compute"), "{summary}");
    assert!(events.iter().any(|event| event["args"]["flops"].is_u64()));
    let exchanges = span_names(&events, "communication");
    assert!(exchanges.iter().any(|name| name.starts_with("NCCL")), "{exchanges:?}");

    let status = stop(dir, "tiny");
    assert_eq!(status["restarts"], 0, "{status}");
    assert!(status["gpu"]["tflops"].is_f64(), "{status}");
    let details = invoke_cli_ok(dir, "job tiny").stdout;
    assert!(details.contains("TFLOP/s per GPU, GPU memory"), "{details}");
    eventually("the metrics are stored", || {
        invoke_cli_ok(dir, "metrics tiny --json").stdout.contains("train:gpu_tflops").then_some(())
    });
}
