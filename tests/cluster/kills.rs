//! Tests that the final weights are bit-identical after many rank failures. Ranks are killed at
//! random while the world size varies between 1 and 8. `benches/kills.py` runs a longer version.
//!
//! A seed decides which ranks die and when. To repeat a run, set `COHORT_SEED`.

use std::collections::BTreeSet;
use std::path::Path;

use crate::common::{
    CommandOutput, GenerationAndRank, RunningProcess, new_scratch_dir, repo_path, submit_local,
    weights_digest, write_small_job,
};
use chaos::Random;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

/// Trains for more than ten epochs without checkpoints, so a new rank can only get its state from
/// the other ranks.
const OVERRIDES: [&str; 4] = [
    "checkpoint.every_steps=0",
    "evaluate.every_steps=0",
    "recovery.max_failures=50",
    "stop.max_steps=400",
];
/// How many ranks to kill simultaneously in each round. The seed decides the order of the rounds.
const KILLS_PER_ROUND: [usize; 5] = [1, 1, 1, 2, MAX_RANKS - 1];
const MAX_RANKS: usize = 8;
const MAX_STEPS_BETWEEN_KILLS: u64 = 20;

#[test]
fn a_transformer_is_bit_identical_after_kills() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    assert_same_weights_after_kills(&job, folder, &[]);
}

#[test]
fn an_image_classifier_is_bit_identical_after_kills() {
    let folder = &*new_scratch_dir();
    assert_same_weights_after_kills(
        &repo_path("examples/digits/job.toml"),
        folder,
        &["stop.max_epochs=99"],
    );
}

fn assert_same_weights_after_kills(job: &Path, folder: &Path, extra_overrides: &[&str]) {
    let seed = std::env::var("COHORT_SEED").map_or(1, |text| text.parse().expect("a number"));
    println!("COHORT_SEED={seed}");

    let start = |name: &str, ranks: &str| {
        let overrides = [&OVERRIDES[..], extra_overrides, &[ranks]].concat();
        RunningProcess::start(&mut submit_local(job, &folder.join(name), &overrides))
    };
    let baseline = start("undisturbed", "resources.ranks=1").finish().expect_code(0);

    let mut chaos_job = ChaosJob {
        process: start("disturbed", "resources.ranks={ min = 1, max = 8 }"),
        rng: Random::new(seed),
        state: ObservedJobState::default(),
    };
    let mut rounds = KILLS_PER_ROUND.to_vec();
    while !rounds.is_empty() {
        let round_index = chaos_job.rng.below(rounds.len() as u64) as usize;
        chaos_job.kill_ranks(rounds.remove(round_index));
    }

    let (output, state) = chaos_job.finish();
    let size_range = (state.world_sizes.first(), state.world_sizes.last());
    assert_eq!(size_range, (Some(&1), Some(&MAX_RANKS)), "{:?}", state.world_sizes);
    assert_eq!(weights_digest(&output), weights_digest(&baseline), "COHORT_SEED={seed}");

    let result = output.last_json();
    let expected = baseline.last_json();
    // A regroup is a restart in which the surviving ranks keep their state.
    assert_eq!(result["restarts"], result["regroups"], "never from the beginning: {result}");
    // The job fails if an epoch does not use each sample exactly once.
    assert!(expected["samples"]["epochs_verified"].as_u64() >= Some(3), "{expected}");
    assert_eq!(result["samples"], expected["samples"], "the sample ledger");
}

/// The job's state, as reconstructed from its events.
#[derive(Default)]
struct ObservedJobState {
    /// The generation in the latest status event. Each change of ranks starts a new generation.
    generation: u64,
    /// The job's processes, identified by the generation and rank with which they were started.
    gang: Vec<GenerationAndRank>,
    is_running: bool,
    step: u64,
    /// Every world size that the job has had.
    world_sizes: BTreeSet<usize>,
}

impl ObservedJobState {
    fn record_event(&mut self, event: &Value) {
        if event["event"] == "step" {
            self.step = event["step"].as_u64().expect("a step");
        }
        if event["event"] != "status" {
            return;
        }

        self.generation = event["generation"].as_u64().expect("a generation");
        self.is_running = event["phase"] == "running";
        let to_task = |placement: &Value| {
            let current_task =
                (self.generation, placement["rank"].as_u64().expect("a rank") as u32);
            let started_as = &placement["started_as"];
            match (started_as["generation"].as_u64(), started_as["rank"].as_u64()) {
                (Some(generation), Some(rank)) => (generation, rank as u32),
                _ => current_task,
            }
        };
        self.gang = event["gang"].as_array().into_iter().flatten().map(to_task).collect();
        if !self.gang.is_empty() {
            self.world_sizes.insert(self.gang.len());
        }
    }
}

/// A job whose ranks are killed.
struct ChaosJob {
    process: RunningProcess,
    rng: Random,
    state: ObservedJobState,
}

impl ChaosJob {
    /// Waits for some steps and kills `count` ranks at the same time.
    ///
    /// Ranks that are still joining are never killed. Their replacements would be delayed by ten
    /// seconds, and the job would finish first.
    fn kill_ranks(&mut self, count: usize) {
        let Self { process, rng, state } = self;
        let previous_generation = state.generation;
        let mut members = loop {
            process.wait_for("ranks that run", |event| {
                state.record_event(event);
                // At least one rank with the training state must survive.
                state.is_running
                    && state.generation > previous_generation
                    && state.gang.len() > count
            });

            let kill_step = state.step + rng.between(1, MAX_STEPS_BETWEEN_KILLS);
            process.wait_for("a step", |event| {
                state.record_event(event);
                state.step >= kill_step
            });

            let tasks = process.tasks().into_iter();
            let members = tasks.filter(|(task, _)| state.gang.contains(task));
            let members: Vec<Pid> = members.map(|(_, pid)| pid).collect();
            // The events may predate the latest kills, so check the live processes too.
            if members.len() > count {
                break members;
            }
        };

        for _ in 0..count {
            let victim = members.swap_remove(rng.below(members.len() as u64) as usize);
            kill(victim, Signal::SIGKILL).expect("it runs");
        }
    }

    fn finish(mut self) -> (CommandOutput, ObservedJobState) {
        let state = &mut self.state;
        self.process.wait_for("its end", |event| {
            state.record_event(event);
            event["event"] == "status" && event["phase"] == "succeeded"
        });
        (self.process.finish().expect_code(0), self.state)
    }
}
