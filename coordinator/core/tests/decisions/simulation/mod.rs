//! A simulation of the whole control plane. A seed selects a theme (a family of scenarios in
//! `steps.txt`) and expands to a list of steps: requests of every kind, worker and task activity,
//! and faults. `world` executes the steps, and `audit` checks every commit against an independent
//! model. Then the faults stop, and the cluster must reach a stable state.
//!
//! A failure prints its seed and the shortest list of steps that was found to fail in the same way.
//! `docs/reference/tests.md` lists the variables that choose the seeds, or replay such a list.

mod audit;
mod coverage;
mod plan;
mod rng;
mod shrink;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;

use self::coverage::Coverage;
use self::plan::StepGrammar;
use self::shrink::SimulationFailure;
use self::world::World;

/// The number of seeds between two progress lines.
const PROGRESS_INTERVAL: u64 = 250;
/// Maximum number of step lists to try when shrinking a failure.
const MAX_SHRINK_ATTEMPTS: u64 = 1_000;

#[test]
fn every_theme_keeps_the_invariants_and_settles() {
    let grammar = StepGrammar::load();
    let seeds = 0..grammar.theme_count();
    // One seed per theme, on one thread.
    run_seeds(&grammar, seeds, 1).check_all_kinds();
}

#[test]
fn gangs_theme_keeps_the_invariants_in_more_rounds() {
    let grammar = StepGrammar::load();
    let seeds = (0..).filter(|seed| grammar.theme(*seed) == "$gangs").take(100);
    run_seeds(&grammar, seeds, 1).check_gang_events();
}

#[test]
fn store_themes_keep_the_invariants_in_more_rounds() {
    let grammar = StepGrammar::load();
    let is_store_theme = |seed: &u64| ["$streams", "$sharing"].contains(&grammar.theme(*seed));
    let seeds = (0..).filter(is_store_theme).take(24);
    run_seeds(&grammar, seeds, 1).check_store_events();
}

#[test]
fn regression_step_lists_pass() {
    let regressions = [
        include_str!("found/deletion_waits_for_the_index.txt"),
        include_str!("found/place_is_given_away.txt"),
        include_str!("found/project_has_archived_records.txt"),
        include_str!("found/two_updates_share_slots.txt"),
        include_str!("found/worker_returns_before_a_commit.txt"),
        include_str!("found/worker_returns_to_a_deposed_leader.txt"),
    ];
    for text in regressions {
        let (transcript, outcome) = shrink::run_with_transcript(&plan::parse(text));
        assert!(outcome.is_ok(), "{transcript}");
    }
}

#[test]
#[ignore = "benches/faults/simulation.sh runs it"]
fn many_seeds() {
    let grammar = StepGrammar::load();
    if let Some(path) = std::env::var_os("SIMULATION_STEPS") {
        let text = std::fs::read_to_string(path).expect("a file with steps");
        let (transcript, outcome) = shrink::run_with_transcript(&plan::parse(&text));
        println!("{transcript}");
        return assert!(outcome.is_ok(), "the steps fail");
    }

    let first_seed = env_number("SIMULATION_FIRST").unwrap_or(0);
    let seeds = first_seed..first_seed + env_number("SIMULATION_SEEDS").unwrap_or(10_000);
    let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
    let coverage = run_seeds(&grammar, seeds, env_number("SIMULATION_THREADS").unwrap_or(cores));

    if coverage.seed_count() >= coverage::FULL_COVERAGE_SEEDS {
        coverage.check_all_kinds();
        coverage.check_gang_events();
        coverage.check_store_events();
        coverage.check_rare_events();
    }
}

#[test]
fn replaying_printed_steps_gives_the_same_log() {
    let steps = StepGrammar::load().generate_steps(0);
    let raft_log_for = |steps| {
        // `false`: do not record a transcript.
        let mut world = World::new(false);
        world.run_steps(steps);
        world.harness.log
    };

    let printed_steps: String = steps.iter().map(|step| format!("{step}\n")).collect();
    assert!(raft_log_for(&steps) == raft_log_for(&plan::parse(&printed_steps)));
}

fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var_os(variable)?;
    Some(text.to_string_lossy().parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Runs the seeds and returns their coverage. For each failure class, the lowest failing seed is
/// shrunk.
fn run_seeds(
    grammar: &StepGrammar,
    seeds: impl Iterator<Item = u64> + Send,
    threads: u64,
) -> Coverage {
    let seeds = Mutex::new(seeds);
    let results =
        Mutex::new((Coverage::default(), BTreeMap::<String, Vec<(u64, SimulationFailure)>>::new()));
    let next_seed = || seeds.lock().expect("not poisoned").next();
    let worker_loop = || {
        while let Some(seed) = next_seed() {
            let outcome = shrink::run_steps(&grammar.generate_steps(seed));
            let (coverage, failures) = &mut *results.lock().expect("not poisoned");
            match outcome {
                Ok(seed_coverage) => coverage.merge(&seed_coverage),
                Err(failure) => {
                    println!("seed {seed} ({}) fails: {failure:.300}", grammar.theme(seed));
                    failures.entry(failure.class()).or_default().push((seed, failure));
                }
            }
            coverage.add("seeds", 1);
            if coverage.seed_count() % PROGRESS_INTERVAL == 0 {
                println!("{} seeds played", coverage.seed_count());
            }
        }
    };

    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(worker_loop))));
    let (coverage, failures) = results.into_inner().expect("not poisoned");
    println!("{coverage}");

    let first_per_class =
        failures.values().filter_map(|class| class.iter().min_by_key(|(seed, _)| *seed));
    for (seed, failure) in first_per_class {
        let max_attempts = env_number("SIMULATION_TRIES").unwrap_or(MAX_SHRINK_ATTEMPTS);
        if max_attempts > 0 {
            let steps = shrink::shrink(grammar.generate_steps(*seed), failure, max_attempts);
            println!(
                "# seed {seed}, in {} steps\n{}",
                steps.len(),
                shrink::run_with_transcript(&steps).0
            );
        }
    }

    let failed_seeds: Vec<u64> = failures.values().flatten().map(|(seed, _)| *seed).collect();
    assert!(failed_seeds.is_empty(), "these seeds fail: {failed_seeds:?}");
    coverage
}
