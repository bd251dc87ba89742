//! Tests that every parallelism layout (mesh) trains the same weights, even after a rank dies or
//! the job resumes on another mesh. `benches/meshes.py` tries all meshes.
//!
//! Tensor parallelism changes the summation order, so its weights differ slightly from a
//! single-rank run. They are identical across meshes with the same tensor-parallel degree.
//!
//! The suffix `_in_more_rounds` marks a slow test that covers additional cases.

use std::path::Path;

use crate::common::{
    CommandOutput, RunningProcess, new_scratch_dir, repo_path, run, spawn_cli, submit_local,
    weights_digest,
};
use nix::sys::signal::{Signal, kill};
use safetensors::SafeTensors;

/// Shortens the rust-lm example for CI. Intermediate checkpoints are off unless a test enables
/// them.
const SHORT_RUN_OVERRIDES: [&str; 6] = [
    "hyperparameters.width=32",
    "hyperparameters.heads=2",
    "hyperparameters.sequence_length=32",
    "stop.max_steps=12",
    "checkpoint.every_steps=0",
    "batch.global=16",
];
const GPT_OVERRIDES: &[&str] = &[];
/// A Llama whose embedding and head share weights, even if they are in different pipeline stages.
const LLAMA_OVERRIDES: &[&str] = &["hyperparameters.family=llama", "hyperparameters.tied=true"];

/// Combines the overrides for the model, the rank count and the `[parallel]` settings.
fn build_overrides<'a>(model: &[&'a str], ranks: &'a str, mesh: &[&'a str]) -> Vec<&'a str> {
    SHORT_RUN_OVERRIDES.iter().chain(model).chain([&ranks]).chain(mesh).copied().collect()
}

fn train_and_digest(model: &[&str], ranks: &str, mesh: &[&str]) -> String {
    train_on_mesh(model, ranks, mesh).0
}

/// Trains the model, and returns the digest and the values of its weights.
fn train_on_mesh(model: &[&str], ranks: &str, mesh: &[&str]) -> (String, Vec<f32>) {
    let folder = &*new_scratch_dir();
    let job = repo_path("examples/rust-lm/job.toml");
    let mut command = submit_local(&job, folder, &build_overrides(model, ranks, mesh));
    let output = run(&mut command).expect_code(0);
    (weights_digest(&output), read_weights(&output))
}

/// Reads the weights of a finished job, ordered by tensor name.
fn read_weights(output: &CommandOutput) -> Vec<f32> {
    let path = output.last_json()["model"].as_str().expect("a path").to_owned();
    let bytes = std::fs::read(path).expect("read");
    let file = SafeTensors::deserialize(&bytes).expect("tensors");

    let mut names = file.names();
    names.sort();
    let tensor_bytes = |name: &str| file.tensor(name).expect("there").data().to_vec();
    let bytes: Vec<u8> = names.into_iter().flat_map(tensor_bytes).collect();
    bytes.as_chunks::<4>().0.iter().map(|&value| f32::from_le_bytes(value)).collect()
}

fn assert_close(actual: &[f32], expected: &[f32], context: &str) {
    assert_eq!(actual.len(), expected.len());
    let differences = actual.iter().zip(expected).map(|(a, b)| (a - b).abs());
    let max_difference = differences.fold(0.0, f32::max);
    assert!(
        max_difference < 1e-5,
        "{context}: weights differ by {max_difference} from those of one rank"
    );
}

#[test]
fn any_mesh_gives_the_same_weights() {
    check_meshes([GPT_OVERRIDES, LLAMA_OVERRIDES]);
}

#[test]
fn any_mesh_gives_the_same_weights_in_more_rounds() {
    check_meshes([LLAMA_OVERRIDES, GPT_OVERRIDES]);
}

/// Compares each mesh with a single-rank run, alternating between the two models.
fn check_meshes(models: [&[&str]; 2]) {
    let meshes: [(&str, &[&str]); 8] = [
        ("resources.ranks=3", &["parallel.zero=1"]),
        ("resources.ranks=2", &["parallel.zero=2"]),
        ("resources.ranks=3", &["parallel.zero=3", "evaluate.every_steps=5"]),
        ("resources.ranks=1", &["parallel.recompute=full"]),
        (
            "resources.ranks=3",
            &[
                "parallel.pipeline=3",
                "parallel.schedule=zero-bubble",
                "parallel.recompute=selective",
            ],
        ),
        ("resources.ranks=2", &["parallel.pipeline=2", "parallel.schedule=gpipe"]),
        ("resources.ranks=2", &["parallel.pipeline=2", "parallel.schedule=interleaved"]),
        ("resources.ranks=4", &["parallel.pipeline=2", "parallel.zero=3"]),
    ];

    for (model_index, model) in models.into_iter().enumerate() {
        let expected = train_and_digest(model, "resources.ranks=1", &[]);
        for (ranks, mesh) in meshes.into_iter().skip(model_index).step_by(2) {
            assert_eq!(
                train_and_digest(model, ranks, mesh),
                expected,
                "{model:?} {ranks} {mesh:?}"
            );
        }
    }
}

/// With several microbatches per lane, tied embeddings are sensitive to the order of the passes.
#[test]
fn blockwise_rounds_and_bf16_gathers_give_the_same_weights() {
    let job = ["batch.microbatch=1", "resources.precision=bf16", "stop.max_steps=3"];
    let model = [LLAMA_OVERRIDES, &job].concat();
    let expected = train_and_digest(&model, "resources.ranks=1", &[]);

    for (ranks, mesh) in [("resources.ranks=3", &["parallel.zero=2"][..]), SHARD_GROUPS] {
        assert_eq!(train_and_digest(&model, ranks, mesh), expected, "{ranks} {mesh:?}");
    }
}

/// One rank stacks its lanes, three ranks stack parts of them, and a pipeline stacks nothing.
#[test]
fn stacked_lanes_and_bf16_gradients_give_the_same_weights() {
    let job = ["hyperparameters.dropout=0.1", "stop.max_steps=4"];
    let pipeline = ["parallel.pipeline=2"];
    let f32_digest = train_and_digest(&job, "resources.ranks=2", &pipeline);
    assert_eq!(train_and_digest(&job, "resources.ranks=1", &[]), f32_digest);

    let job = [&job[..], &["parallel.gradient_precision=bf16"]].concat();
    let expected = train_and_digest(&job, "resources.ranks=2", &pipeline);
    assert_ne!(expected, f32_digest);
    for (ranks, mesh) in [
        ("resources.ranks=1", &[][..]),
        ("resources.ranks=2", &["parallel.zero=1", "parallel.recompute=full"]),
        ("resources.ranks=3", &[]),
        ("resources.ranks=3", &["parallel.zero=2"]),
        SHARD_GROUPS,
    ] {
        assert_eq!(train_and_digest(&job, ranks, mesh), expected, "{ranks} {mesh:?}");
    }
}

#[test]
fn tensor_parallelism_gives_nearly_the_same_weights() {
    const GROUPED_QUERY_LLAMA: &[&str] = &[
        "hyperparameters.family=llama",
        "hyperparameters.heads=4",
        "hyperparameters.key_value_heads=2",
    ];
    check_tensor_parallel_meshes(&[GROUPED_QUERY_LLAMA]);
}

#[test]
fn tensor_parallelism_gives_nearly_the_same_weights_in_more_rounds() {
    check_tensor_parallel_meshes(&[GPT_OVERRIDES, LLAMA_OVERRIDES]);
}

fn check_tensor_parallel_meshes(models: &[&[&str]]) {
    let meshes: [(&str, &[&str]); 3] = [
        ("resources.ranks=2", &["parallel.tensor=2", "evaluate.every_steps=5"]),
        ("resources.ranks=4", &["parallel.tensor=2", "parallel.pipeline=2"]),
        ("resources.ranks=4", &["parallel.tensor=2", "parallel.zero=3"]),
    ];

    for &model in models {
        let (_, expected) = train_on_mesh(model, "resources.ranks=1", &[]);
        let mut first_digest = None;
        for (ranks, mesh) in meshes {
            let context = format!("{model:?} {ranks} {mesh:?}");
            let (digest, weights) = train_on_mesh(model, ranks, mesh);
            assert_close(&weights, &expected, &context);
            assert_eq!(*first_digest.get_or_insert(digest.clone()), digest, "{context}");
        }
    }
}

fn start_job(folder: &Path, ranks: &str, mesh: &[&str]) -> RunningProcess {
    let job = repo_path("examples/rust-lm/job.toml");
    RunningProcess::start(&mut submit_local(
        &job,
        folder,
        &build_overrides(LLAMA_OVERRIDES, ranks, mesh),
    ))
}

/// Follows a job from `previous_step` to `final_step`, and asserts that it never rewinds by more
/// than one step.
pub fn assert_at_most_one_step_redone(
    job_process: &mut RunningProcess,
    mut previous_step: u64,
    final_step: u64,
) {
    job_process.wait_for("the last step", |event| {
        let step =
            event["step"].as_u64().filter(|_| event["event"] == "step").unwrap_or(previous_step);
        assert!(step + 1 >= previous_step, "from step {previous_step} back to {step}");
        previous_step = step;
        step == final_step
    });
}

/// The override for the rank count, and the overrides for `[parallel]`.
type Mesh<'a> = (&'a str, &'a [&'a str]);
const TENSOR_PARALLEL: Mesh<'_> = ("resources.ranks=2", &["parallel.tensor=2"]);
const SHARD_GROUPS: Mesh<'_> =
    ("resources.ranks=4", &["parallel.zero=3", "parallel.shard_group=2", "parallel.copies=false"]);

#[test]
fn shard_groups_recover_without_copies_and_resume_on_another_mesh() {
    check_rank_loss(("resources.ranks=1", &[]), &[SHARD_GROUPS]);

    let one_group: Mesh<'_> = ("resources.ranks=3", &["parallel.zero=1", "parallel.shard_group=3"]);
    check_mesh_changes(&[(SHARD_GROUPS, one_group)]);
}

#[test]
fn losing_the_sole_owner_of_a_shard_costs_at_most_one_step() {
    let pipeline_mesh: Mesh<'_> = ("resources.ranks=2", &["parallel.pipeline=2"]);
    check_rank_loss(
        ("resources.ranks=1", &[]),
        &[("resources.ranks=3", &["parallel.zero=3"]), pipeline_mesh],
    );
    check_rank_loss(TENSOR_PARALLEL, &[TENSOR_PARALLEL]);
}

#[test]
fn a_lost_rank_costs_at_most_one_step_in_more_rounds() {
    let four_ranks = "resources.ranks=4";
    check_rank_loss(
        ("resources.ranks=1", &[]),
        &[(four_ranks, &["parallel.pipeline=2", "parallel.zero=1"])],
    );
    check_rank_loss(TENSOR_PARALLEL, &[(four_ranks, &["parallel.tensor=2", "parallel.zero=3"])]);
}

/// Kills a rank on each mesh, and checks that the final weights match an uninterrupted job on
/// `reference`.
fn check_rank_loss(reference: Mesh<'_>, meshes: &[Mesh<'_>]) {
    const STEP_OVERRIDES: &[&str] = &["stop.max_steps=150"];
    let expected =
        &train_and_digest(LLAMA_OVERRIDES, reference.0, &[STEP_OVERRIDES, reference.1].concat());

    for (ranks, mesh) in meshes {
        let folder = &*new_scratch_dir();
        let mut job_process = start_job(folder, ranks, &[STEP_OVERRIDES, mesh].concat());
        job_process.wait_for_step(10);

        let victim = job_process.ranks().pop().expect("ranks run");
        kill(victim.1, Signal::SIGKILL).expect("killed");
        assert_at_most_one_step_redone(&mut job_process, 10, 150);

        let output = job_process.finish().expect_code(0);
        assert_eq!(output.last_json()["restarts"], 1, "{output:?}");
        assert_eq!(weights_digest(&output), *expected, "{ranks} {mesh:?}");
    }
}

#[test]
fn a_checkpoint_is_restored_on_another_mesh() {
    let pipeline_mesh: Mesh<'_> = ("resources.ranks=2", &["parallel.pipeline=2"]);
    check_mesh_changes(&[(("resources.ranks=3", &["parallel.zero=3"]), pipeline_mesh)]);
}

#[test]
fn a_checkpoint_is_restored_on_another_mesh_in_more_rounds() {
    check_mesh_changes(&[
        (TENSOR_PARALLEL, ("resources.ranks=1", &["parallel.tensor=1"])),
        (("resources.ranks=2", &["parallel.zero=1"]), TENSOR_PARALLEL),
    ]);
}

fn check_mesh_changes(changes: &[(Mesh<'_>, Mesh<'_>)]) {
    const STEP_OVERRIDES: &[&str] = &["stop.max_steps=80", "checkpoint.every_steps=5"];
    let (expected_digest, expected_weights) =
        train_on_mesh(LLAMA_OVERRIDES, "resources.ranks=1", STEP_OVERRIDES);

    for &((ranks, mesh), (new_ranks, new_mesh)) in changes {
        let folder = &*new_scratch_dir();
        let mut job_process = start_job(folder, ranks, &[STEP_OVERRIDES, mesh].concat());
        job_process.wait_for_step(10);

        // The settings of a job can change only when it is stopped.
        job_process.signal(Signal::SIGINT);
        assert_eq!(job_process.finish().last_json()["state"], "stopped");

        let overrides = [&[new_ranks, "parallel.zero=0"], new_mesh].concat();
        let override_args = overrides.into_iter().flat_map(|change| ["--set", change]);
        let resume_args: Vec<&str> =
            ["resume", "rust-lm", "--local"].into_iter().chain(override_args).collect();
        let output = spawn_cli(folder, &resume_args).finish().expect_code(0);

        assert_close(
            &read_weights(&output),
            &expected_weights,
            &format!("{mesh:?}, then {new_mesh:?}"),
        );
        let is_tensor_parallel = [mesh, new_mesh].concat().contains(&"parallel.tensor=2");
        assert!(
            is_tensor_parallel || weights_digest(&output) == expected_digest,
            "{mesh:?}, then {new_mesh:?}"
        );
    }
}
