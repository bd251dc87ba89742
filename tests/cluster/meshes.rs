//! However the ranks divide the work and the state among them, the weights are the same, also after
//! the death of ranks and after a restart with another division. `benches/meshes.py` tries all meshes.
//! Ranks that divide matrices add numbers in another order, so their weights differ a little from
//! those of one rank. They are the same for every mesh with as many of these ranks.

use std::path::Path;

use crate::common::{
    Finished, Running, repository, run, scratch, start, submit_local, weights_digest,
};
use nix::sys::signal::{Signal, kill};
use safetensors::SafeTensors;

/// The example rust-lm, shortened for CI. There is no checkpoint before the end unless a test asks for it.
const SHORT: [&str; 6] = [
    "hyperparameters.width=32",
    "hyperparameters.heads=2",
    "hyperparameters.sequence_length=32",
    "stop.max_steps=12",
    "checkpoint.every_steps=0",
    "batch.global=16",
];
const GPT: &[&str] = &[];
/// Llama with the weights of the embedding also in the head, which is in another pipeline stage.
const LLAMA: &[&str] = &["hyperparameters.family=llama", "hyperparameters.tied=true"];

/// The job on a mesh: the number of ranks, then settings of `[parallel]`.
fn sets<'a>(model: &[&'a str], ranks: &'a str, mesh: &[&'a str]) -> Vec<&'a str> {
    SHORT.iter().chain(model).chain([&ranks]).chain(mesh).copied().collect()
}

fn digest(model: &[&str], ranks: &str, mesh: &[&str]) -> String {
    trained(model, ranks, mesh).0
}

/// The digest of the weights, and the weights.
fn trained(model: &[&str], ranks: &str, mesh: &[&str]) -> (String, Vec<f32>) {
    let folder = &*scratch();
    let job = repository("examples/rust-lm/job.toml");
    let mut command = submit_local(&job, folder, &sets(model, ranks, mesh));
    let finished = run(&mut command).expect_code(0);
    (weights_digest(&finished), weights(&finished))
}

/// The weights of a finished job, in the order of their names.
fn weights(finished: &Finished) -> Vec<f32> {
    let path = finished.last_json()["model"].as_str().expect("a path").to_owned();
    let bytes = std::fs::read(path).expect("read");
    let file = SafeTensors::deserialize(&bytes).expect("tensors");
    let mut names = file.names();
    names.sort();
    let tensor = |name: &str| file.tensor(name).expect("there").data().to_vec();
    let bytes: Vec<u8> = names.into_iter().flat_map(tensor).collect();
    bytes.as_chunks::<4>().0.iter().map(|&value| f32::from_le_bytes(value)).collect()
}

fn assert_close(found: &[f32], expected: &[f32], what: &str) {
    assert_eq!(found.len(), expected.len());
    let distances = found.iter().zip(expected).map(|(a, b)| (a - b).abs());
    let largest = distances.fold(0.0, f32::max);
    assert!(largest < 1e-5, "{what}: weights differ by {largest} from those of one rank");
}

#[test]
fn any_mesh_gives_the_same_weights() {
    check_meshes([GPT, LLAMA]);
}

#[test]
fn any_mesh_gives_the_same_weights_in_more_rounds() {
    check_meshes([LLAMA, GPT]);
}

/// Trains the two models in turns.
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
    for (first, model) in models.into_iter().enumerate() {
        let expected = digest(model, "resources.ranks=1", &[]);
        for (ranks, mesh) in meshes.into_iter().skip(first).step_by(2) {
            assert_eq!(digest(model, ranks, mesh), expected, "{model:?} {ranks} {mesh:?}");
        }
    }
}

#[test]
fn ranks_that_divide_matrices_give_nearly_the_same_weights() {
    const GROUPED: &[&str] = &[
        "hyperparameters.family=llama",
        "hyperparameters.heads=4",
        "hyperparameters.key_value_heads=2",
    ];
    check_divided_matrices(&[GROUPED]);
}

#[test]
fn ranks_that_divide_matrices_give_nearly_the_same_weights_in_more_rounds() {
    check_divided_matrices(&[GPT, LLAMA]);
}

fn check_divided_matrices(models: &[&[&str]]) {
    let meshes: [(&str, &[&str]); 3] = [
        ("resources.ranks=2", &["parallel.tensor=2", "evaluate.every_steps=5"]),
        ("resources.ranks=4", &["parallel.tensor=2", "parallel.pipeline=2"]),
        ("resources.ranks=4", &["parallel.tensor=2", "parallel.zero=3"]),
    ];
    for &model in models {
        let (_, expected) = trained(model, "resources.ranks=1", &[]);
        let mut first = None;
        for (ranks, mesh) in meshes {
            let what = format!("{model:?} {ranks} {mesh:?}");
            let (digest, weights) = trained(model, ranks, mesh);
            assert_close(&weights, &expected, &what);
            assert_eq!(*first.get_or_insert(digest.clone()), digest, "{what}");
        }
    }
}

fn started(folder: &Path, ranks: &str, mesh: &[&str]) -> Running {
    let job = repository("examples/rust-lm/job.toml");
    Running::start(&mut submit_local(&job, folder, &sets(LLAMA, ranks, mesh)))
}

/// Follows a job from step `last` to step `end`. At most one step may be computed again.
pub fn expect_no_step_back(running: &mut Running, mut last: u64, end: u64) {
    running.wait_for("the last step", |event| {
        let step = event["step"].as_u64().filter(|_| event["event"] == "step").unwrap_or(last);
        assert!(step + 1 >= last, "from step {last} back to {step}");
        last = step;
        step == end
    });
}

/// A number of ranks, and settings of `[parallel]`.
type Mesh<'a> = (&'a str, &'a [&'a str]);
const DIVIDED: Mesh<'_> = ("resources.ranks=2", &["parallel.tensor=2"]);

#[test]
fn a_lost_rank_costs_at_most_one_step_although_it_had_the_only_part() {
    let stages: Mesh<'_> = ("resources.ranks=2", &["parallel.pipeline=2"]);
    lose_a_rank(("resources.ranks=1", &[]), &[("resources.ranks=3", &["parallel.zero=3"]), stages]);
    lose_a_rank(DIVIDED, &[DIVIDED]);
}

#[test]
fn a_lost_rank_costs_at_most_one_step_in_more_rounds() {
    let four = "resources.ranks=4";
    lose_a_rank(("resources.ranks=1", &[]), &[(four, &["parallel.pipeline=2", "parallel.zero=1"])]);
    lose_a_rank(DIVIDED, &[(four, &["parallel.tensor=2", "parallel.zero=3"])]);
}

/// Each of the meshes loses a rank, and ends with the weights of an undisturbed job on `reference`.
fn lose_a_rank(reference: Mesh<'_>, meshes: &[Mesh<'_>]) {
    const STEPS: &[&str] = &["stop.max_steps=150"];
    let expected = &digest(LLAMA, reference.0, &[STEPS, reference.1].concat());
    for (ranks, mesh) in meshes {
        let folder = &*scratch();
        let mut running = started(folder, ranks, &[STEPS, mesh].concat());
        running.wait_for_step(10);
        let victim = running.ranks().pop().expect("ranks run");
        kill(victim.1, Signal::SIGKILL).expect("killed");
        expect_no_step_back(&mut running, 10, 150);
        let finished = running.finish().expect_code(0);
        assert_eq!(finished.last_json()["restarts"], 1, "{finished:?}");
        assert_eq!(weights_digest(&finished), *expected, "{ranks} {mesh:?}");
    }
}

#[test]
fn a_checkpoint_is_restored_on_another_mesh() {
    let stages: Mesh<'_> = ("resources.ranks=2", &["parallel.pipeline=2"]);
    change_meshes(&[(("resources.ranks=3", &["parallel.zero=3"]), stages)]);
}

#[test]
fn a_checkpoint_is_restored_on_another_mesh_in_more_rounds() {
    change_meshes(&[
        (DIVIDED, ("resources.ranks=1", &["parallel.tensor=1"])),
        (("resources.ranks=2", &["parallel.zero=1"]), DIVIDED),
    ]);
}

fn change_meshes(changes: &[(Mesh<'_>, Mesh<'_>)]) {
    const STEPS: &[&str] = &["stop.max_steps=80", "checkpoint.every_steps=5"];
    let (digest, expected) = trained(LLAMA, "resources.ranks=1", STEPS);
    for &((ranks, mesh), (other_ranks, other)) in changes {
        let folder = &*scratch();
        let mut running = started(folder, ranks, &[STEPS, mesh].concat());
        running.wait_for_step(10);
        // The settings of a job can change only when it is stopped.
        running.signal(Signal::SIGINT);
        assert_eq!(running.finish().last_json()["state"], "stopped");
        let changes = [&[other_ranks, "parallel.zero=0"], other].concat();
        let changes = changes.into_iter().flat_map(|change| ["--set", change]);
        let resume: Vec<&str> =
            ["resume", "rust-lm", "--local"].into_iter().chain(changes).collect();
        let finished = start(folder, &resume).finish().expect_code(0);
        assert_close(&weights(&finished), &expected, &format!("{mesh:?}, then {other:?}"));
        let is_divided = [mesh, other].concat().contains(&"parallel.tensor=2");
        assert!(is_divided || weights_digest(&finished) == digest, "{mesh:?}, then {other:?}");
    }
}
