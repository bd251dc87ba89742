//! Tests the built-in models on GPU meshes (combinations of data, tensor and pipeline parallelism).
//! Losses must match the CPU's, the host may sync only once per step, and recovery from a killed
//! rank must be bit-identical. The mock NCCL blocks each call until its peers make it too, so
//! misordered collectives fail here.

use std::path::Path;

use nix::sys::signal::{Signal, kill};

use super::TinyModel::{self, Cnn, Gpt, Llama};
use super::{GpuCall, assert_near, losses, read_traces};
use crate::common::{RunningProcess, invoke_cli, new_scratch_dir, run, weights_digest};
use crate::meshes::assert_at_most_one_step_redone;

/// The number of steps in the job from [`TinyModel::write_job`].
const STEPS: usize = 3;

/// Expands a mesh description such as `4 pipeline=2 zero=1` into `--set` overrides. The number is
/// the rank count, and keys without a table belong to `[parallel]`.
pub fn mesh_overrides(mesh: &str) -> Vec<String> {
    let to_override = |word: &str| match word {
        _ if word.contains('.') => word.to_owned(),
        _ if word.contains('=') => format!("parallel.{word}"),
        ranks => format!("resources.ranks={ranks}"),
    };
    mesh.split(' ').map(to_override).collect()
}

fn start_job(model: TinyModel, mesh: &str, folder: &Path) -> RunningProcess {
    let overrides = mesh_overrides(mesh);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    RunningProcess::start(&mut model.on_gpu(folder, &overrides))
}

/// Trains on each mesh. Meshes with ordered reductions and the same tensor-parallel size must
/// produce bit-identical weights.
fn check_training(model: TinyModel, meshes: &[&str]) {
    let expected = losses(&run(&mut model.on_cpu(&new_scratch_dir(), &[])).expect_code(0));
    assert!(expected.len() == STEPS + 1 && expected[0] != expected[1], "{expected:?}");

    // The reference digests without and with tensor parallelism.
    let mut digests = [None, None];
    for mesh in meshes {
        let folder = &*new_scratch_dir();
        let label = format!("{model:?} on {mesh}");
        eprintln!("{label}");
        let output = start_job(model, mesh, folder).finish().expect_code(0);
        assert_eq!(output.last_json()["restarts"], 0, "{label}: {output:?}");

        let tolerance = if mesh.contains("bf16") { 1e-2 } else { 1e-4 };
        assert_near(&losses(&output), &expected, tolerance, &label);
        check_calls(folder, mesh, &label);

        if !mesh.contains("relaxed") {
            let digest = weights_digest(&output);
            let digest_index = usize::from(mesh.contains("tensor"));
            assert_eq!(*digests[digest_index].get_or_insert(digest.clone()), digest, "{label}");
        }
    }
}

/// Checks the syncs and collectives in each rank's GPU trace.
fn check_calls(folder: &Path, mesh: &str, label: &str) {
    let log = invoke_cli(&folder.join("cluster"), &["logs", "tiny"]).expect_code(0).stdout;
    assert!(log.contains("model written") && !log.contains("on the CPU"), "{label}: {log}");

    let is_update = |call: &GpuCall| call.kind == "launch" && call.name == "adamw";
    let mut rank_traces = read_traces(folder);
    rank_traces.retain(|calls| calls.iter().filter(|call| is_update(call)).count() >= STEPS);
    assert_eq!(
        format!("resources.ranks={}", rank_traces.len()),
        mesh_overrides(mesh)[0],
        "{label}"
    );

    for calls in &rank_traces {
        // Consider only the calls between the first and last optimizer update, which excludes
        // loading and saving the state.
        let first = calls.iter().position(is_update);
        let last = calls.iter().rposition(is_update);
        let steps = &calls[first.expect("an update")..last.expect("an update")];
        for step in steps.split(is_update) {
            let count = |kind: &str| step.iter().filter(|call| call.kind == kind).count();
            assert!(count("wait") <= 1 && count("download") <= 1, "{label}: {step:#?}");
        }

        let collectives: Vec<&GpuCall> =
            steps.iter().filter(|call| call.kind == "exchange").collect();
        assert_eq!(collectives.is_empty(), rank_traces.len() == 1, "{label}");
        // Stream 1 is the communication stream.
        assert!(collectives.iter().all(|call| call.stream == "1"), "{label}: {collectives:#?}");
        let is_unordered = collectives.iter().any(|call| call.name.contains("Reduce"));
        assert_eq!(is_unordered, mesh.contains("relaxed"), "{label}: {collectives:#?}");
    }
}

#[test]
fn the_gpt_trains_on_meshes() {
    let meshes = [
        "1",
        "2",
        "3",
        "3 zero=2",
        "2 pipeline=2 schedule=gpipe recompute=full",
        "3 pipeline=3 schedule=zero-bubble",
        "3 determinism=relaxed",
        "3 zero=3 determinism=relaxed",
        "4 zero=1 shard_group=2",
        "2 tensor=2 determinism=relaxed",
    ];
    check_training(Gpt, &meshes);
}

/// With tied embeddings, the first and last pipeline stages share weights.
#[test]
fn the_llama_trains_on_meshes() {
    let meshes = [
        "3 zero=3",
        "6 pipeline=2 schedule=interleaved zero=1",
        "3 pipeline=3 schedule=1f1b",
        "8 pipeline=2 schedule=interleaved zero=3 shard_group=2",
        "2 tensor=2",
        "8 tensor=2 pipeline=2 schedule=zero-bubble zero=3 recompute=selective",
    ];
    check_training(Llama, &meshes);
}

#[test]
fn the_cnn_trains_on_meshes() {
    check_training(Cnn, &["3 zero=3", "4 pipeline=2"]);
}

/// The bf16 weights come either from the optimizer or, if the weights are sharded, from a cast on
/// each rank. Both paths must give the same bits.
#[test]
fn every_model_trains_in_bf16() {
    let check_in_bf16 = |model, meshes: &[&str]| {
        let meshes =
            Vec::from_iter(meshes.iter().map(|mesh| format!("{mesh} resources.precision=bf16")));
        check_training(model, &meshes.iter().map(String::as_str).collect::<Vec<_>>());
    };

    check_in_bf16(Gpt, &["1", "3 zero=3", "3 pipeline=3 schedule=zero-bubble", "2 tensor=2"]);
    check_in_bf16(Llama, &["2", "4 pipeline=2 zero=1 recompute=full", "2 tensor=2"]);
    check_in_bf16(Cnn, &["1", "2 zero=2"]);
}

#[test]
fn bf16_gradients_give_the_same_weights_on_any_mesh() {
    let meshes = ["1", "3", "2 zero=2", "4 zero=1 shard_group=2"];
    let meshes = meshes.map(|mesh| format!("{mesh} gradient_precision=bf16"));
    check_training(Gpt, &meshes.each_ref().map(String::as_str));
}

#[test]
fn frozen_matrices_stay_in_bf16() {
    let folder = &*new_scratch_dir();
    let sizes = ["hyperparameters.width=64", "hyperparameters.mlp_width=1024"];
    let base_run = run(&mut Llama.on_cpu(&folder.join("base"), &sizes)).expect_code(0);
    let base_dir = crate::lora::model_folder(&base_run);

    let base_override = format!("model.from={}", base_dir.display());
    let overrides = [
        &sizes[..],
        &[&base_override, "hyperparameters.lora_rank=2", "hyperparameters.lora_dropout=0.1"],
    ]
    .concat();
    let expected = losses(&run(&mut Llama.on_cpu(&folder.join("cpu"), &overrides)).expect_code(0));

    let [f32_bytes, bf16_bytes] = ["f32", "bf16"].map(|precision| {
        let folder = folder.join(precision);
        let precision_override = format!("resources.precision={precision}");
        let output =
            run(&mut Llama.on_gpu(&folder, &[&overrides[..], &[&precision_override]].concat()))
                .expect_code(0);
        assert_near(&losses(&output), &expected, 1e-2, precision);
        let calls = read_traces(&folder).into_iter().flatten();
        calls.filter(|call| call.name == "adamw").map(|call| call.live_bytes).max().expect("steps")
    });

    let weights_bytes =
        std::fs::metadata(base_dir.join("model.safetensors")).expect("a model").len();
    assert!(
        f32_bytes - bf16_bytes > weights_bytes * 45 / 100,
        "{f32_bytes} and {bf16_bytes} bytes, with {weights_bytes}"
    );
}

/// Runs a Llama without computing, and returns the GPU calls of each process and the model's size.
fn trace_dry_run(folder: &Path, overrides: &[String]) -> (Vec<Vec<GpuCall>>, u64) {
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    let mut command = Llama.on_gpu(folder, &overrides);
    // The worker's self-test needs real results, and stays below this much GPU memory.
    command.env("STANDIN_DRY_ABOVE_MIB", "33");
    let output = run(&mut command).expect_code(0);

    let model_file = crate::lora::model_folder(&output).join("model.safetensors");
    (read_traces(folder), std::fs::metadata(model_file).expect("a model").len())
}

#[test]
fn zero_exchanges_gradients_and_weights_once_for_all_lanes() {
    let job = "2 batch.global=8 batch.lanes=8 hyperparameters.width=256 hyperparameters.layers=4 \
               hyperparameters.validation_fraction=0";
    for (mesh, expected_models) in [
        ("zero=1", 1.5),
        ("zero=2", 1.5),
        ("zero=3", 2.0),
        ("zero=3 resources.precision=bf16", 1.5),
    ] {
        let overrides = mesh_overrides(&format!("{job} {mesh}"));
        let (traces, model_bytes) = trace_dry_run(&new_scratch_dir(), &overrides);

        let messages = traces.iter().flatten().filter(|call| call.kind == "traffic");
        let sent_bytes: u64 = messages.map(|call| call.bytes).sum();
        let models_per_rank_and_step = sent_bytes as f64 / model_bytes as f64 / (2 * STEPS) as f64;
        assert!(
            (models_per_rank_and_step - expected_models).abs() < 0.1,
            "{mesh}: {models_per_rank_and_step}"
        );
    }
}

#[test]
fn a_job_that_fits_only_with_flat_collectives_keeps_its_bits() {
    let overrides = [
        "resources.ranks=2",
        "parallel.zero=3",
        "hyperparameters.width=64",
        "batch.global=128",
        "batch.lanes=8",
        "recovery.max_failures=0",
        "stop.max_steps=1",
    ];
    let folder = &*new_scratch_dir();
    let unlimited = run(&mut Gpt.on_gpu(folder, &overrides)).expect_code(0);
    assert_eq!(unlimited.last_json()["generation"], 1);

    let peak_bytes = read_traces(folder).iter().flatten().map(|call| call.live_bytes).max();
    let smaller_mib = (peak_bytes.expect("calls") - (512 << 10)) >> 20;
    let mut command = Gpt.on_gpu(&folder.join("limited"), &overrides);
    let limited = run(command.env("STANDIN_MEMORY_MIB", smaller_mib.to_string())).expect_code(0);

    assert!(limited.stdout.contains("collectives that need less memory"), "{limited:?}");
    assert_eq!(weights_digest(&limited), weights_digest(&unlimited));
}

#[test]
fn zero_3_shards_frozen_weights() {
    const CUBLAS_WORKSPACE_BYTES: u64 = 32 << 20;
    let folder = &*new_scratch_dir();
    let job = [
        "hyperparameters.layers=32",
        "hyperparameters.width=128",
        "hyperparameters.sequence_length=4",
        "hyperparameters.validation_fraction=0.05",
        "stop.max_steps=2",
    ];
    let base_run = run(&mut Llama.on_cpu(&folder.join("base"), &job)).expect_code(0);

    let mut overrides = mesh_overrides("4 zero=3 hyperparameters.lora_rank=1");
    overrides.extend(job.map(String::from));
    overrides.push(format!("model.from={}", crate::lora::model_folder(&base_run).display()));
    let (traces, model_bytes) = trace_dry_run(&folder.join("lora"), &overrides);

    let percent_held =
        |call: &GpuCall| call.live_bytes.saturating_sub(CUBLAS_WORKSPACE_BYTES) * 100 / model_bytes;
    let updates = traces.iter().flatten().filter(|call| call.name == "adamw");
    let between_steps = updates.map(percent_held).max().expect("steps");
    assert!(between_steps < 40, "{between_steps} % of the model");

    // The peak adds a few gathered blocks and the activations, but never the whole model.
    let peak = traces.iter().flatten().map(percent_held).max().expect("calls");
    assert!(peak < 70, "{peak} % of the model");
}

#[test]
fn sharded_frozen_weights_give_the_same_adapter() {
    let folder = &*new_scratch_dir();
    let base_run = run(&mut Llama.on_cpu(&folder.join("base"), &[])).expect_code(0);
    let base_override = format!("model.from={}", crate::lora::model_folder(&base_run).display());
    let job = [base_override.as_str(), "hyperparameters.lora_rank=2", "resources.precision=bf16"];

    for uses_gpu in [false, true] {
        let [whole, sharded] = ["resources.ranks=1", "resources.ranks=3"].map(|ranks| {
            let folder = &*new_scratch_dir();
            let overrides = [&job[..], &[ranks, "parallel.zero=3"]].concat();
            let mut command = if uses_gpu {
                Llama.on_gpu(folder, &overrides)
            } else {
                Llama.on_cpu(folder, &overrides)
            };
            weights_digest(&run(&mut command).expect_code(0))
        });
        assert_eq!(sharded, whole, "on a GPU: {uses_gpu}");
    }
}

/// Kills one rank on each mesh, and checks that the job still produces the weights of an
/// uninterrupted run.
fn check_recovery(model: TinyModel, steps: u64, precision: &str, meshes: &[&str]) {
    let job_settings =
        format!("stop.max_steps={steps} checkpoint.every_steps=7 evaluate.every_steps=11");
    let job_settings = format!("{job_settings} resources.precision={precision}");
    let folder = &*new_scratch_dir();
    let baseline = start_job(model, &format!("1 {job_settings}"), folder).finish();
    let expected = weights_digest(&baseline.expect_code(0));

    for mesh in meshes {
        let folder = &*new_scratch_dir();
        let mut process = start_job(model, &format!("{mesh} {job_settings}"), folder);
        process.wait_for_step(2);
        kill(process.ranks().pop().expect("ranks run").1, Signal::SIGKILL).expect("killed");

        assert_at_most_one_step_redone(&mut process, 2, steps);
        let output = process.finish().expect_code(0);
        let last_event = output.last_json();
        // A regroup is a restart in which the surviving ranks keep their processes.
        assert_eq!([&last_event["restarts"], &last_event["regroups"]], [1, 1], "{output:?}");
        assert_eq!(weights_digest(&output), expected, "{model:?} on {mesh}");
    }
}

#[test]
fn recovery_from_a_killed_rank_is_bit_identical() {
    check_recovery(Llama, 30, "f32", &["3", "4 pipeline=2 zero=3"]);
    check_recovery(Gpt, 30, "f32", &["3 zero=2"]);
    check_recovery(Cnn, 60, "f32", &["3"]);
}

#[test]
fn recovery_from_a_killed_rank_is_bit_identical_in_bf16() {
    check_recovery(Gpt, 30, "bf16", &["3", "2 pipeline=2"]);
}

#[test]
#[ignore = "takes many minutes: see Longer checks in docs/reference/tests.md"]
fn every_model_trains_on_every_mesh() {
    let schedules = ["gpipe", "1f1b", "interleaved", "zero-bubble"];
    for model in [Gpt, Llama, Cnn] {
        let mut meshes = vec!["1".to_owned(), "1 recompute=full".to_owned()];
        for tensor in if model == Cnn { 1..=1 } else { 1..=2 } {
            let tensor_setting = if tensor > 1 { " tensor=2" } else { "" };
            // Prefer three data-parallel ranks, which split the batch unevenly. Larger meshes use
            // two, to fit the 8 mock GPUs.
            let mut add_mesh = |stages: u32, zero: u32, extra_settings: &str| {
                let ranks = stages * tensor * if stages * tensor > 2 { 2 } else { 3 };
                meshes.push(format!(
                    "{ranks} pipeline={stages} zero={zero}{tensor_setting} {extra_settings}"
                ));
            };
            for zero in 0..=3 {
                add_mesh(1, zero, "recompute=selective");
                schedules.iter().for_each(|name| add_mesh(2, zero, &format!("schedule={name}")));
            }
            add_mesh(1, 0, "determinism=relaxed");
            add_mesh(2, 1, "determinism=relaxed");
        }

        check_training(model, &meshes.iter().map(String::as_str).collect::<Vec<_>>());
    }
}
