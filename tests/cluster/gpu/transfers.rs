//! Tests how the state gets to a GPU and back: initial weights, checkpoints and restores.

use super::{GpuCall, TinyModel, events_of_kind, read_traces, with_gpus};
use crate::common::{build_cli_command, invoke_cli, new_scratch_dir, run, weights_digest};

const JOB: [&str; 3] =
    ["resources.precision=bf16", "hyperparameters.schedule=constant", "batch.lanes=1"];

fn is_update(call: &GpuCall) -> bool {
    call.kind == "launch" && call.name == "adamw"
}

#[test]
fn checkpoints_run_beside_the_next_step_and_hold_their_own_step() {
    let folder = &*new_scratch_dir();
    let overrides = [&JOB[..], &["checkpoint.every_steps=1", "stop.max_steps=3"]].concat();
    let saving = run(&mut TinyModel::Llama.on_gpu(folder, &overrides)).expect_code(0);
    assert_eq!(events_of_kind(&saving, "checkpoint").len(), 3);

    let traces = read_traces(folder);
    let calls = traces.iter().find(|calls| calls.iter().any(is_update)).expect("a rank");
    let second_step = calls.split(is_update).nth(1).expect("steps");
    let count = |kind: &str, stream: &str| {
        second_step.iter().filter(|call| call.kind == kind && call.stream == stream).count()
    };
    assert_eq!(count("download", "2"), 3, "the weights and both moments: {second_step:#?}");
    assert_eq!([count("wait", "0"), count("download", "-")], [1, 1], "only for the loss");
    let state_bytes =
        second_step.iter().find(|call| call.kind == "download").expect("copies").bytes;
    let copies_state = |call: &GpuCall| call.kind == "copy" && call.bytes >= 2 * state_bytes;
    assert!(!second_step.iter().any(copies_state), "the update changes the state in place");

    // The checkpoint of step 2 was copied during step 3, but has the weights of a job that ends at 2.
    let short_folder = &folder.join("short");
    let overrides = [&JOB[..], &["stop.max_steps=2"]].concat();
    let short = run(&mut TinyModel::Llama.on_gpu(short_folder, &overrides)).expect_code(0);
    let file = folder.join("step2.safetensors");
    let export = ["--json", "checkpoint", "export", "tiny", "--step", "2", "--output"];
    let export = [&export[..], &[file.to_str().expect("UTF-8")]].concat();
    let exported = invoke_cli(&folder.join("cluster"), &export).expect_code(0);
    assert_eq!(exported.last_json()["sha256"], short.last_json()["sha256"]);

    // A host that cannot pin memory restores and saves the same bits.
    let resume_args = ["--json", "resume", "tiny", "--local", "--set", "stop.max_steps=3"];
    let mut resume = build_cli_command(&short_folder.join("cluster"), &resume_args);
    let resumed = run(with_gpus(&mut resume, short_folder, 1).env("STANDIN_NO_REGISTERING", "1"));
    assert_eq!(weights_digest(&resumed.expect_code(0)), weights_digest(&saving));
}

#[test]
fn a_new_job_uploads_no_state_and_logs_its_start() {
    let folder = &*new_scratch_dir();
    run(&mut TinyModel::Llama.on_gpu(folder, &JOB)).expect_code(0);

    let traces = read_traces(folder);
    let calls = traces.iter().find(|calls| calls.iter().any(is_update)).expect("a rank");
    let is_checkpoint_copy = |call: &&GpuCall| call.kind == "download" && call.stream == "2";
    let weight_bytes = calls.iter().find(is_checkpoint_copy).expect("a checkpoint").bytes;
    let first_fill = calls.iter().position(|call| call.name == "sample_values").expect("weights");
    let is_state_upload = |call: &GpuCall| call.kind == "upload" && call.bytes >= weight_bytes;
    assert!(!calls[first_fill..].iter().any(is_state_upload));

    let log = invoke_cli(&folder.join("cluster"), &["logs", "tiny"]).expect_code(0).stdout;
    assert_eq!(log.matches("until the first step was done: GPU ").count(), 1, "{log}");
}
