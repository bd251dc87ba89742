//! The final weights depend only on the job. They are the same with any number of ranks, and after
//! the death of a rank or of all processes. These tests use the data of the examples.

use std::path::PathBuf;

use crate::common::{Running, repository, run, scratch, start, submit_local, weights_digest};
use nix::sys::signal::{Signal, kill};

/// The example rust-lm, shortened for CI. It must still run when a test kills one of its processes.
const RUST_LM: [&str; 6] = [
    "hyperparameters.width=32",
    "hyperparameters.heads=2",
    "hyperparameters.sequence_length=32",
    "stop.max_steps=80",
    "checkpoint.every_steps=5",
    "batch.global=16",
];

fn rust_lm() -> PathBuf {
    repository("examples/rust-lm/job.toml")
}

fn sets(ranks: u32) -> Vec<String> {
    let ranks = format!("resources.ranks={ranks}");
    RUST_LM.iter().map(|&s| s.to_owned()).chain([ranks]).collect()
}

fn digest_with(ranks: u32) -> String {
    let folder = &*scratch();
    let sets = sets(ranks);
    let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
    let mut command = submit_local(&rust_lm(), &folder.join("run"), &sets);
    weights_digest(&run(&mut command).expect_code(0))
}

#[test]
fn any_number_of_ranks_and_any_death_give_the_same_weights() {
    let expected = digest_with(1);
    for ranks in [2, 3, 4] {
        assert_eq!(digest_with(ranks), expected, "{ranks} ranks");
    }
    assert_eq!(digest_after_killing_a_rank(), expected, "a rank killed mid-run");
    assert_eq!(digest_after_killing_everything(), expected, "everything killed, then resumed");
}

fn digest_after_killing_a_rank() -> String {
    let folder = &*scratch();
    let sets = sets(2);
    let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
    let mut running = Running::start(&mut submit_local(&rust_lm(), folder, &sets));
    running.wait_for_step(12);
    let ranks = running.ranks();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    kill(ranks[1].1, Signal::SIGKILL).expect("killed");
    let finished = running.finish().expect_code(0);
    let last = finished.last_json();
    assert_eq!(last["restarts"], 1, "one restart: {last}");
    assert_eq!(last["generation"], 2, "one new generation: {last}");
    assert_eq!(last["first_cause"]["rank"], 1, "the killed rank is named: {last}");
    assert_eq!(last["first_cause"]["cause"]["signal"], 9, "with its signal: {last}");
    weights_digest(&finished)
}

fn digest_after_killing_everything() -> String {
    let folder = &*scratch();
    let sets = sets(2);
    let sets: Vec<&str> = sets.iter().map(String::as_str).collect();
    let mut running = Running::start(&mut submit_local(&rust_lm(), folder, &sets));
    // Checkpoints are written in the background, so wait until one is committed.
    let committed = running.wait_for_checkpoint(15);
    assert_eq!(running.ranks().len(), 2);
    running.kill_all();
    let mut resumed = start(folder, &["resume", "rust-lm", "--local"]);
    let first = resumed.wait_for("a step", |event| event["event"] == "step");
    assert!(first["step"].as_u64() > Some(committed), "resumed from a checkpoint: {first}");
    weights_digest(&resumed.finish().expect_code(0))
}

/// Some gradients are large enough to be reduced by themselves. With 6 lanes, three ranks use `all_reduce`, and two use
/// `reduce_lanes`.
#[test]
fn large_matrices_give_the_same_weights_on_any_number_of_ranks_in_both_precisions() {
    let train = |precision: &str, ranks: u32, threads: u32| {
        let folder = &*scratch();
        let mut sets = sets(ranks);
        sets.push(format!("resources.precision={precision}"));
        sets.push(format!("resources.threads_per_rank={threads}"));
        let larger = [
            "hyperparameters.width=384",
            "hyperparameters.layers=1",
            "batch.global=12",
            "batch.lanes=6",
            "stop.max_steps=4",
        ];
        let sets: Vec<&str> = sets.iter().map(String::as_str).chain(larger).collect();
        let mut running = Running::start(&mut submit_local(&rust_lm(), folder, &sets));
        let last = running
            .wait_for("the last step", |event| event["event"] == "step" && event["step"] == 4);
        (weights_digest(&running.finish().expect_code(0)), last["loss"].as_f64().expect("a loss"))
    };
    let [exact, rounded] = ["f32", "bf16"].map(|precision| {
        let expected = train(precision, 1, 1);
        assert_eq!(train(precision, 2, 2), expected, "{precision}, 2 ranks");
        assert_eq!(train(precision, 3, 1), expected, "{precision}, 3 ranks");
        expected
    });
    assert_ne!(exact.0, rounded.0, "bf16 rounds");
    assert!((exact.1 - rounded.1).abs() < 0.01, "losses {} and {}", exact.1, rounded.1);
}

#[test]
fn the_image_classifier_gives_the_same_weights_on_any_number_of_ranks() {
    let digest = |ranks: u32| {
        let folder = &*scratch();
        let ranks = format!("resources.ranks={ranks}");
        let sets = [ranks.as_str(), "stop.max_steps=10", "stop.max_epochs=1"];
        let job = repository("examples/digits/job.toml");
        weights_digest(&run(&mut submit_local(&job, folder, &sets)).expect_code(0))
    };
    let expected = digest(1);
    for ranks in [2, 3, 5, 8] {
        assert_eq!(digest(ranks), expected, "{ranks} ranks");
    }
}
