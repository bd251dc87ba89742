//! Tests that the final weights depend only on the job. They are identical for any number of ranks,
//! and after one rank or all processes are killed. The tests use the example datasets.

use std::path::PathBuf;

use crate::common::{
    RunningProcess, new_scratch_dir, repo_path, run, spawn_cli, submit_local, weights_digest,
};
use nix::sys::signal::{Signal, kill};

/// Shortens the rust-lm example for CI, but leaves it long enough to be killed mid-run.
const RUST_LM_OVERRIDES: [&str; 6] = [
    "hyperparameters.width=32",
    "hyperparameters.heads=2",
    "hyperparameters.sequence_length=32",
    "stop.max_steps=80",
    "checkpoint.every_steps=5",
    "batch.global=16",
];

fn rust_lm_job() -> PathBuf {
    repo_path("examples/rust-lm/job.toml")
}

fn overrides_for_ranks(ranks: u32) -> Vec<String> {
    let ranks = format!("resources.ranks={ranks}");
    RUST_LM_OVERRIDES.iter().map(|&s| s.to_owned()).chain([ranks]).collect()
}

fn digest_with_ranks(ranks: u32) -> String {
    let folder = &*new_scratch_dir();
    let overrides = overrides_for_ranks(ranks);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    let mut command = submit_local(&rust_lm_job(), &folder.join("run"), &overrides);
    weights_digest(&run(&mut command).expect_code(0))
}

#[test]
fn weights_do_not_depend_on_rank_count_or_crashes() {
    let expected = digest_with_ranks(1);
    for ranks in [2, 3, 4] {
        assert_eq!(digest_with_ranks(ranks), expected, "{ranks} ranks");
    }
    assert_eq!(digest_after_killing_a_rank(), expected, "a rank killed mid-run");
    assert_eq!(digest_after_killing_everything(), expected, "everything killed, then resumed");
}

fn digest_after_killing_a_rank() -> String {
    let folder = &*new_scratch_dir();
    let overrides = overrides_for_ranks(2);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    let mut training = RunningProcess::start(&mut submit_local(&rust_lm_job(), folder, &overrides));

    training.wait_for_step(12);
    let ranks = training.ranks();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    kill(ranks[1].1, Signal::SIGKILL).expect("killed");

    let output = training.finish().expect_code(0);
    let result = output.last_json();
    assert_eq!(result["restarts"], 1, "one restart: {result}");
    assert_eq!(result["generation"], 2, "one new generation: {result}");
    assert_eq!(result["first_cause"]["rank"], 1, "the killed rank is named: {result}");
    assert_eq!(result["first_cause"]["cause"]["signal"], 9, "with its signal: {result}");
    weights_digest(&output)
}

fn digest_after_killing_everything() -> String {
    let folder = &*new_scratch_dir();
    let overrides = overrides_for_ranks(2);
    let overrides: Vec<&str> = overrides.iter().map(String::as_str).collect();
    let mut training = RunningProcess::start(&mut submit_local(&rust_lm_job(), folder, &overrides));

    // Checkpoints are written in the background, so wait until one is committed.
    let checkpoint_step = training.wait_for_checkpoint(15);
    assert_eq!(training.ranks().len(), 2);
    training.kill_all();

    let mut resumed_run = spawn_cli(folder, &["resume", "rust-lm", "--local"]);
    let first_step = resumed_run.wait_for("a step", |event| event["event"] == "step");
    assert!(
        first_step["step"].as_u64() > Some(checkpoint_step),
        "resumed from a checkpoint: {first_step}"
    );
    weights_digest(&resumed_run.finish().expect_code(0))
}

/// Some gradients are large enough to be reduced individually. With 6 lanes (fixed slices of the
/// batch), three ranks use `all_reduce` and two ranks use `reduce_lanes`.
#[test]
fn large_matrices_give_the_same_weights_on_any_number_of_ranks_in_both_precisions() {
    // Returns (weights digest, final loss).
    let train = |precision: &str, ranks: u32, threads: u32| {
        let folder = &*new_scratch_dir();
        let mut overrides = overrides_for_ranks(ranks);
        overrides.push(format!("resources.precision={precision}"));
        overrides.push(format!("resources.threads_per_rank={threads}"));
        let large_model_overrides = [
            "hyperparameters.width=384",
            "hyperparameters.layers=1",
            "batch.global=12",
            "batch.lanes=6",
            "stop.max_steps=4",
        ];
        let overrides: Vec<&str> =
            overrides.iter().map(String::as_str).chain(large_model_overrides).collect();

        let mut training =
            RunningProcess::start(&mut submit_local(&rust_lm_job(), folder, &overrides));
        let last_step = training
            .wait_for("the last step", |event| event["event"] == "step" && event["step"] == 4);
        (
            weights_digest(&training.finish().expect_code(0)),
            last_step["loss"].as_f64().expect("a loss"),
        )
    };

    let [f32_result, bf16_result] = ["f32", "bf16"].map(|precision| {
        let expected = train(precision, 1, 1);
        assert_eq!(train(precision, 2, 2), expected, "{precision}, 2 ranks");
        assert_eq!(train(precision, 3, 1), expected, "{precision}, 3 ranks");
        expected
    });
    assert_ne!(f32_result.0, bf16_result.0, "bf16 rounds");
    assert!(
        (f32_result.1 - bf16_result.1).abs() < 0.01,
        "losses {} and {}",
        f32_result.1,
        bf16_result.1
    );
}

#[test]
fn the_image_classifier_gives_the_same_weights_on_any_number_of_ranks() {
    let digest = |ranks: u32| {
        let folder = &*new_scratch_dir();
        let ranks = format!("resources.ranks={ranks}");
        let overrides = [ranks.as_str(), "stop.max_steps=10", "stop.max_epochs=1"];
        let job = repo_path("examples/digits/job.toml");
        weights_digest(&run(&mut submit_local(&job, folder, &overrides)).expect_code(0))
    };

    let expected = digest(1);
    for ranks in [2, 3, 5, 8] {
        assert_eq!(digest(ranks), expected, "{ranks} ranks");
    }
}
