//! A simulation of the whole control plane. A seed expands to a list of steps (see `steps.txt`):
//! requests of every kind, worker and task activity, and faults. `world` executes the steps, and
//! `audit` checks every commit against an independent model. Then the faults stop, and the cluster
//! must settle.
//!
//! A failure prints its seed and the shortest list of steps that was found to fail in the same way.
//! `docs/reference/tests.md` lists the variables that choose the seeds, or replay such a list.

mod audit;
mod dice;
mod plan;
mod reach;
mod shrink;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;

use self::plan::Grammar;
use self::reach::Reach;
use self::shrink::Failure;
use self::world::World;

/// The number of seeds between two progress lines.
const SHOWN: u64 = 250;
/// The most step lists to try when shrinking one failure.
const TRIES: u64 = 1_000;

#[test]
fn every_theme_keeps_the_invariants_and_comes_to_rest() {
    let grammar = Grammar::read();
    let seeds = 0..grammar.themes();
    run(&grammar, seeds, 1).check_all_kinds();
}

#[test]
fn gangs_keep_the_invariants_in_more_rounds() {
    let grammar = Grammar::read();
    let seeds = (0..).filter(|seed| grammar.theme(*seed) == "$gangs").take(100);
    run(&grammar, seeds, 1).check_gangs();
}

#[test]
fn the_steps_of_former_failures_pass() {
    let found = [
        include_str!("found/deletion_waits_for_the_index.txt"),
        include_str!("found/place_is_given_away.txt"),
    ];
    for text in found {
        let (story, outcome) = shrink::tell(&plan::parse(text));
        assert!(outcome.is_ok(), "{story}");
    }
}

#[test]
#[ignore = "benches/simulation.sh runs it"]
fn many_seeds() {
    let grammar = Grammar::read();
    if let Some(path) = std::env::var_os("SIMULATION_STEPS") {
        let text = std::fs::read_to_string(path).expect("a file with steps");
        let (story, outcome) = shrink::tell(&plan::parse(&text));
        println!("{story}");
        return assert!(outcome.is_ok(), "the steps fail");
    }

    let first = number("SIMULATION_FIRST").unwrap_or(0);
    let seeds = first..first + number("SIMULATION_SEEDS").unwrap_or(10_000);
    let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
    let reach = run(&grammar, seeds, number("SIMULATION_THREADS").unwrap_or(cores));

    if reach.seeds() >= reach::MANY {
        reach.check_all_kinds();
        reach.check_gangs();
        reach.check_rare();
    }
}

#[test]
fn one_seed_gives_the_same_log_twice_and_its_steps_can_be_read_back() {
    let steps = Grammar::read().plan(0);
    let log = |steps| {
        let mut world = World::new(false);
        world.play(steps);
        world.shell.log
    };

    let printed: String = steps.iter().map(|step| format!("{step}\n")).collect();
    assert!(log(&steps) == log(&plan::parse(&printed)));
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var_os(variable)?;
    Some(text.to_string_lossy().parse().unwrap_or_else(|_| panic!("{variable} is not a number")))
}

/// Runs the seeds and returns their coverage. For each failure class, the lowest failing seed is
/// shrunk.
fn run(grammar: &Grammar, seeds: impl Iterator<Item = u64> + Send, threads: u64) -> Reach {
    let seeds = Mutex::new(seeds);
    let found = Mutex::new((Reach::default(), BTreeMap::<String, Vec<(u64, Failure)>>::new()));
    let next = || seeds.lock().expect("not poisoned").next();
    let work = || {
        while let Some(seed) = next() {
            let outcome = shrink::attempt(&grammar.plan(seed));
            let (reach, failures) = &mut *found.lock().expect("not poisoned");
            match outcome {
                Ok(reached) => reach.merge(&reached),
                Err(failure) => {
                    println!("seed {seed} ({}) fails: {failure:.300}", grammar.theme(seed));
                    failures.entry(failure.class()).or_default().push((seed, failure));
                }
            }
            reach.add("seeds", 1);
            if reach.seeds() % SHOWN == 0 {
                println!("{} seeds played", reach.seeds());
            }
        }
    };

    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let (reach, failures) = found.into_inner().expect("not poisoned");
    println!("{reach}");

    let first_per_class =
        failures.values().filter_map(|class| class.iter().min_by_key(|(seed, _)| *seed));
    for (seed, failure) in first_per_class {
        let tries = number("SIMULATION_TRIES").unwrap_or(TRIES);
        if tries > 0 {
            let steps = shrink::shrink(grammar.plan(*seed), failure, tries);
            println!("# seed {seed}, in {} steps\n{}", steps.len(), shrink::tell(&steps).0);
        }
    }

    let failed: Vec<u64> = failures.values().flatten().map(|(seed, _)| *seed).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    reach
}
