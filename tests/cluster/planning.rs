//! The choices that Cohort makes for a job before it trains, and its warnings about large models
//! and settings without effect.

use std::path::Path;

use serde_json::Value;

use crate::common::{
    CommandOutput, build_cli_command, cluster_up_with_slots, invoke_cli_json, new_scratch_dir, run,
    with_overrides,
};

const JOB: &str = "name = 'a'\nalgorithm = 'transformer'\nchannels.train.uri = 'text.txt'\n\
    hyperparameters = { layers = 1, width = 16, heads = 2, sequence_length = 8 }\n\
    batch.global = 24\nstop.max_steps = 2\n";
const LLAMA_70B: &str = "hyperparameters={ family = 'llama', layers = 80, width = 8192, heads = 64, \
    key_value_heads = 8, mlp_width = 28672, vocabulary = 128256, sequence_length = 4096 }";

fn run_with_job(folder: &Path, args: &[&str], overrides: &[&str]) -> CommandOutput {
    let job = folder.join("job.toml");
    std::fs::write(&job, JOB).expect("written");
    std::fs::write(folder.join("text.txt"), "let x = 1;\n".repeat(200)).expect("written");

    let args = [args, &[job.to_str().expect("UTF-8"), "--json"]].concat();
    let command = build_cli_command(&folder.join("cluster"), &args);
    run(&mut with_overrides(command, overrides)).expect_code(0)
}

#[test]
fn chosen_lanes_are_printed_and_kept() {
    let folder = &*new_scratch_dir();
    let chosen = run_with_job(folder, &["submit", "--local"], &["resources.ranks=9"]);
    assert!(chosen.stderr.contains("chose batch.lanes = 24"), "{}", chosen.stderr);
    let digest = chosen.last_json()["sha256"].clone();
    assert!(digest.is_string());

    // On one rank, a new job would get the default lanes.
    let resumed = run_with_job(folder, &["submit", "--local", "--resume"], &[]);
    assert_eq!(resumed.last_json()["sha256"], digest);

    let explicit = run_with_job(&new_scratch_dir(), &["submit", "--local"], &["batch.lanes=24"]);
    assert_eq!(explicit.last_json()["sha256"], digest);
}

#[test]
fn a_resumed_auto_plan_keeps_its_tensor_size_or_warns() {
    let folder = &*new_scratch_dir();
    run_with_job(folder, &["submit", "--local"], &["resources.ranks=2", "parallel.tensor=2"]);
    let resume_on = |ranks: &str| {
        let args = ["submit", "--local", "--resume"];
        run_with_job(folder, &args, &["parallel.plan=auto", ranks]).stderr
    };

    // A new job would get `tensor = 1`.
    let stderr = resume_on("resources.ranks=4");
    assert!(stderr.contains("keeps its parallel.tensor = 2"), "{stderr}");

    let stderr = resume_on("resources.ranks=1");
    assert!(stderr.contains("warning: `a` ran with parallel.tensor = 2"), "{stderr}");
}

#[test]
fn plan_counts_the_traffic_of_405b_on_1024_gpus() {
    let overrides = [
        LLAMA_70B,
        "hyperparameters.layers=126",
        "hyperparameters.width=16384",
        "hyperparameters.heads=128",
        "hyperparameters.mlp_width=53248",
        "batch.global=1024",
        "resources.precision=f32",
        "parallel.zero=3",
    ];
    let output = run_with_job(&new_scratch_dir(), &["plan", "--hosts", "128"], &overrides);
    let plan: Value = serde_json::from_str(&output.stdout).expect("JSON");

    // Two gathers and one scatter each send the f32 weights over 128 links.
    let expected_bytes = 3.0 * 128.0 * 4.0 * plan["parameters"].as_f64().expect("a number");
    let bytes = plan["given"]["traffic"]["between_hosts"].as_f64().expect("a number");
    assert!((bytes / expected_bytes - 1.0).abs() < 0.02, "{bytes}, expected {expected_bytes}");
}

#[test]
fn plan_warns_if_no_host_can_serve_the_model() {
    let args = ["plan", "--hosts", "128", "--gpus", "1"];
    let output = run_with_job(&new_scratch_dir(), &args, &[LLAMA_70B, "batch.global=128"]);
    let plan: Value = serde_json::from_str(&output.stdout).expect("JSON");

    assert_eq!(plan["lanes"], 128);
    assert_eq!(plan["warnings"][0]["kind"], "gpu-memory");
    assert_eq!(plan["recommended"]["traffic"]["inside_hosts"], 0);
    assert!(output.stderr.contains("warning: serving `a` in bf16 needs"), "{}", output.stderr);
}

#[test]
fn an_ignored_sharded_setting_is_accepted_with_a_warning() {
    let warns = |overrides: &[&str]| {
        let output = run_with_job(&new_scratch_dir(), &["plan"], overrides);
        output.stderr.contains("output.sharded = false has no effect on `a`")
    };

    assert!(warns(&["output.sharded=false", "output.dtype=bf16"]));
    assert!(warns(&["output.sharded=false", "output.shard_size=1GB"]));
    assert!(!warns(&["output.sharded=false", "output.dtype=f32"]));
    assert!(!warns(&["output.dtype=bf16"]));
}

#[test]
fn settings_that_others_make_ineffective_get_a_warning() {
    let warnings = |overrides: &[&str]| {
        let output = run_with_job(&new_scratch_dir(), &["submit", "--local"], overrides);
        let lines = output.stderr.lines().filter(|line| line.starts_with("warning: `"));
        lines.filter_map(|line| line.split('`').nth(1)).collect::<Vec<_>>().join(" ")
    };

    let settings = ["hyperparameters.momentum=0.5", "stop.max_skips=77"];
    assert_eq!(warnings(&settings), "stop.max_skips momentum");
    let conditions = ["hyperparameters.optimizer=sgd", "stop.divergence=skip"];
    assert_eq!(warnings(&[settings, conditions].concat()), "");
}

#[test]
fn the_records_of_files_keep_their_ignored_settings() {
    let folder = &*new_scratch_dir();
    let cluster_dir = folder.join("cluster");
    let _cluster = cluster_up_with_slots(&cluster_dir, 2, &[]);
    let reported = |kind: &str, name: &str| {
        let record = invoke_cli_json(&cluster_dir, &["get", kind, name]).expect_code(0).last_json();
        let settings = record["ignored_settings"].as_array().into_iter().flatten();
        settings.filter_map(|setting| setting["name"].as_str()).collect::<Vec<_>>().join(" ")
    };

    let momentum = ["hyperparameters.momentum=0.5"];
    run_with_job(folder, &["submit", "--follow"], &momentum);
    assert_eq!(reported("job", "a"), "momentum");
    let log = invoke_cli_json(&cluster_dir, &["logs", "a"]).expect_code(0).stdout;
    assert!(log.contains("`momentum` has no effect: it needs optimizer = sgd"), "{log}");

    // The momentum applies to some trials of a search that varies the optimizer.
    for (name, range, expected) in
        [("rates", "learning_rate=0.1,0.2", "momentum"), ("kinds", "optimizer=sgd,adamw", "")]
    {
        let options = ["tune", "--name", name, "--minimize", "train:loss", "--param", range];
        let warnings = run_with_job(folder, &options, &momentum).stderr;
        assert_eq!(warnings.contains("warning: `momentum`"), !expected.is_empty(), "{warnings}");
        assert_eq!(reported("tuning", name), expected);
    }

    let pipeline = folder.join("flow.toml");
    for (step_keys, expected) in [
        (
            "retry-backoff = 3\njob.stop.max_skips = 7",
            "steps.fit.retry-backoff steps.fit.stop.max_skips",
        ),
        ("retry-backoff = 3\nretries = 1", ""),
    ] {
        let text = format!("[steps.fit]\njob.file = 'job.toml'\n{step_keys}\n");
        std::fs::write(&pipeline, text).expect("written");
        invoke_cli_json(&cluster_dir, &["pipeline", "save", pipeline.to_str().expect("UTF-8")])
            .expect_code(0);
        assert_eq!(reported("pipeline", "flow"), expected);
    }
}
