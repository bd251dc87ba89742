//! Tests the training step of a single rank on a GPU: optimizers, precisions, checkpoints and
//! failures.

use std::path::Path;
use std::process::Command;

use super::{
    GpuCall, TinyModel, assert_near, events_of_kind, losses, read_traces, with_gpus,
    with_mock_libraries,
};
use crate::common::{build_cli_command, new_scratch_dir, run, weights_digest};

/// Counts the rank's calls of one kind between consecutive launches of `optimizer_kernel`.
fn calls_per_step(traces: &[Vec<GpuCall>], optimizer_kernel: &str, kind: &str) -> Vec<usize> {
    let is_update = |call: &GpuCall| call.kind == "launch" && call.name == optimizer_kernel;
    let rank_calls = traces.iter().find(|calls| calls.iter().any(is_update)).expect("a rank");
    let count = |calls: &[GpuCall]| calls.iter().filter(|call| call.kind == kind).count();
    let counts: Vec<_> = rank_calls.split(is_update).map(count).collect();
    counts[1..counts.len() - 1].to_vec()
}

#[test]
fn sgd_with_dropout_and_microbatches_matches_the_cpu_and_syncs_once_per_step() {
    let folder = &*new_scratch_dir();
    let overrides = [
        "hyperparameters.optimizer=sgd",
        "hyperparameters.momentum=0.9",
        "hyperparameters.learning_rate=0.3",
        "hyperparameters.clip_norm=0.5",
        "hyperparameters.dropout=0.2",
        "batch.lanes=2",
        "batch.microbatch=1",
        "evaluate.every_steps=2",
    ];

    let expected =
        run(&mut TinyModel::Gpt.on_cpu(&folder.join("processor"), &overrides)).expect_code(0);
    let actual = run(&mut TinyModel::Gpt.on_gpu(folder, &overrides)).expect_code(0);
    assert_near(&losses(&actual), &losses(&expected), 1e-4, "losses");
    for field in ["accuracy", "gradient_norm"] {
        let [actual, expected] = [&actual, &expected].map(|job| {
            Vec::from_iter(
                events_of_kind(job, "step").iter().filter_map(|step| step[field].as_f64()),
            )
        });
        assert_near(&actual, &expected, 1e-4, field);
    }

    // The validation before the third step adds one sync.
    let traces = read_traces(folder);
    assert_eq!(calls_per_step(&traces, "sgd", "wait"), [1, 2]);
    assert_eq!(calls_per_step(&traces, "sgd", "download"), [1, 2]);
    assert_eq!(
        calls_per_step(&traces, "sgd", "copy"),
        [0, 0],
        "the state and the logits change in place"
    );
}

#[test]
fn tf32_and_bf16_stay_close_to_f32_and_resuming_is_bit_identical() {
    let folder = &*new_scratch_dir();
    let train = |name: &str, precision: &str, steps: u32| {
        let overrides = [
            &format!("resources.precision={precision}"),
            &format!("stop.max_steps={steps}"),
            "hyperparameters.schedule=constant",
            "batch.lanes=1",
        ];
        run(&mut TinyModel::Llama.on_gpu(&folder.join(name), &overrides)).expect_code(0)
    };

    let [full_precision, tf32, bf16] =
        ["f32", "tf32", "bf16"].map(|precision| train(precision, precision, 3));
    assert_near(&losses(&tf32), &losses(&full_precision), 3e-3, "tf32");
    assert_near(&losses(&bf16), &losses(&full_precision), 3e-2, "bf16");
    assert_ne!(losses(&tf32), losses(&full_precision));
    assert!(losses(&bf16) != losses(&full_precision) && losses(&bf16) != losses(&tf32));

    train("resumed", "bf16", 2);
    let resume_args = ["--json", "resume", "tiny", "--local", "--set", "stop.max_steps=3"];
    let mut resume = build_cli_command(&folder.join("resumed/cluster"), &resume_args);
    assert_fails_without_gpu(
        build_cli_command(&folder.join("resumed/cluster"), &resume_args),
        folder,
    );

    let mut resume_on_cpu = build_cli_command(&folder.join("resumed/cluster"), &resume_args);
    let rejection = run(resume_on_cpu.args(["--set", "resources.device=cpu"])).expect_code(4);
    assert!(rejection.stderr.contains("parallel.determinism = \"relaxed\""), "{rejection:?}");

    let resumed_run = run(with_gpus(&mut resume, folder, 1)).expect_code(0);
    assert_eq!(weights_digest(&resumed_run), weights_digest(&bf16));
}

#[test]
fn fp8_stays_close_to_bf16_and_has_the_same_bits_on_any_ranks() {
    let folder = &*new_scratch_dir();
    let train = |precision: &str, layout: &str| {
        let overrides = [
            &format!("resources.precision={precision}"),
            "hyperparameters.width=32",
            "hyperparameters.mlp_width=48",
            "batch.lanes=2",
            "batch.microbatch=1",
        ];
        let overrides = [&overrides[..], &Vec::from_iter(layout.split_whitespace())].concat();
        let folder = folder.join(format!("{precision}{}", layout.len()));
        run(&mut TinyModel::Llama.on_gpu(&folder, &overrides)).expect_code(0)
    };

    let [bf16, fp8] = ["bf16", "fp8"].map(|precision| train(precision, ""));
    assert_near(&losses(&fp8), &losses(&bf16), 3e-2, "fp8");
    assert_ne!(losses(&fp8), losses(&bf16));
    for layout in ["resources.ranks=2 parallel.zero=3", "resources.ranks=2 parallel.pipeline=2"] {
        assert_eq!(weights_digest(&train("fp8", layout)), weights_digest(&fp8), "{layout}");
    }
}

/// Asserts that on a host without GPUs the command fails instead of waiting for one.
fn assert_fails_without_gpu(mut local_command: Command, folder: &Path) {
    let stderr = run(with_mock_libraries(&mut local_command, folder).env("STANDIN_GPUS", "0"))
        .expect_code(2)
        .stderr;
    assert!(stderr.contains("finds no GPU") && stderr.lines().count() == 1, "{stderr}");
}

#[test]
fn a_local_pipeline_is_rejected_if_a_step_needs_a_missing_gpu() {
    let folder = &*new_scratch_dir();
    let file = TinyModel::Gpt.write_job(folder).with_file_name("tiny.toml");
    let step = "[steps.train.job]\nfile = 'job.toml'\nresources.device = 'cuda'\n";
    std::fs::write(&file, step).expect("written");
    let args = ["pipeline", "run", file.to_str().expect("UTF-8"), "--local"];
    assert_fails_without_gpu(build_cli_command(&folder.join("cluster"), &args), folder);
}

#[test]
fn an_out_of_memory_job_fails_without_retrying_and_suggests_a_fix() {
    let folder = &*new_scratch_dir();
    // The training state fits, but the first activation takes 64 MiB.
    let overrides = [
        "hyperparameters.width=256",
        "batch.lanes=1",
        "batch.global=8192",
        "parallel.recompute=full",
    ];

    let output = run(TinyModel::Gpt.on_gpu(folder, &overrides).env("STANDIN_MEMORY_MIB", "64"));
    let last_event = output.expect_code(7).last_json();
    let reason = last_event["reason"].as_str().expect("a reason");
    assert!(reason.contains("the GPU is out of memory: 64 MiB more were needed"), "{last_event}");
    assert!(reason.contains("lower batch.microbatch") && !reason.contains('\n'), "{last_event}");
    assert!(reason.contains("bf16") && !reason.contains("recompute"), "{last_event}");

    let is_rank =
        |calls: &&Vec<GpuCall>| calls.iter().any(|call| call.name.contains("optimizer.cu"));
    assert_eq!(read_traces(folder).iter().filter(is_rank).count(), 1, "it is not retried");
}
