use std::collections::BTreeSet;

use api_job::space::{ParameterValues, SampledTrial, SearchSpace, TrialOutcome};

use super::*;

fn new_search(method: SamplingMethod, spaces: &[&[&str]]) -> SearchState {
    let spaces = spaces.iter().map(|space| SearchSpace::parse(space).unwrap()).collect();
    SearchState { method, seed: 7, spaces, trials: Vec::new() }
}

fn numeric_value(values: &ParameterValues, name: &str) -> f64 {
    values[name].parse().unwrap()
}

/// Runs trials, `parallel` at a time, until there are `total` or the spaces are exhausted.
fn run_trials(
    search: &mut SearchState,
    total: usize,
    parallel: usize,
    mut loss: impl FnMut(&Proposal) -> f64,
) {
    while search.trials.len() < total {
        let proposals = propose(search, parallel);
        for proposal in &proposals {
            let outcome = TrialOutcome::Loss(loss(proposal));
            let Proposal { space, values } = proposal.clone();
            search.trials.push(SampledTrial { space, values, outcome, is_transferred: false });
        }
        if proposals.len() < parallel {
            return;
        }
    }
}

fn best_loss(trials: &[SampledTrial]) -> f64 {
    trials.iter().filter_map(cube::finite_loss).fold(f64::INFINITY, f64::min)
}

const MIXED_SPACE: &[&str] = &["lr=log:1e-6..1", "depth=int:1..20", "kind=a,b,c", "unused=0..1"];

fn quadratic_loss(Proposal { values, .. }: &Proposal) -> f64 {
    let depth = (numeric_value(values, "depth") - 7.0) / 10.0;
    (numeric_value(values, "lr").log10() + 3.0).powi(2)
        + depth * depth
        + f64::from(values["kind"] != "b")
}

#[test]
fn bayesian_search_finds_the_minimum_despite_failed_or_diverged_trials() {
    let mut search = new_search(SamplingMethod::Bayesian, &[MIXED_SPACE]);
    run_trials(&mut search, 50, 2, |it| match numeric_value(&it.values, "lr") {
        0.1.. => f64::NAN,
        ..1e-5 => 1e12,
        _ => quadratic_loss(it),
    });

    assert!(best_loss(&search.trials) < 0.02, "{}", best_loss(&search.trials));
    assert!(search.trials.iter().filter(|trial| cube::finite_loss(trial).is_none()).count() < 8);
}

#[test]
fn a_minimum_in_a_corner_is_reached() {
    let mut search =
        new_search(SamplingMethod::Bayesian, &[&["a=0..1", "b=0..1", "c=0..1", "d=0..1"]]);
    run_trials(&mut search, 20, 1, |it| {
        it.values.keys().map(|name| numeric_value(&it.values, name)).sum()
    });
    assert!(best_loss(&search.trials) < 0.01, "{}", best_loss(&search.trials));
}

#[test]
fn a_search_leaves_a_local_minimum_once_it_has_converged() {
    let gaussian_well = |values: &ParameterValues, centre: f64, width: f64| {
        let offset = |name| (numeric_value(values, name) - centre) / width;
        (-offset("x").powi(2) - offset("y").powi(2)).exp()
    };

    for seed in 0..3 {
        let mut search =
            SearchState { seed, ..new_search(SamplingMethod::Bayesian, &[&["x=0..1", "y=0..1"]]) };
        run_trials(&mut search, 60, 1, |it| {
            -gaussian_well(&it.values, 0.35, 0.25) - 2.0 * gaussian_well(&it.values, 0.85, 0.08)
        });
        assert!(best_loss(&search.trials) < -1.9, "{seed}: {}", best_loss(&search.trials));
    }
}

#[test]
fn large_search_improves_and_ranks_parameter_importance() {
    let mut search = new_search(SamplingMethod::Random, &[MIXED_SPACE]);
    run_trials(&mut search, 200, 200, quadratic_loss);
    let shares = importance(&search.spaces[0], &search.trials);
    assert_eq!([&shares[0].0, &shares[3].0], ["lr", "unused"]);
    assert!(shares[0].1 > 0.8 && shares[3].1 < 0.001, "{shares:?}");

    search.method = SamplingMethod::Bayesian;
    run_trials(&mut search, 300, 4, quadratic_loss);
    assert!(best_loss(&search.trials[200..]) < 0.1 * best_loss(&search.trials[..200]));
}

#[test]
fn parallel_proposals_are_spread_out_and_match_sequential_ones() {
    let mut search = new_search(SamplingMethod::Bayesian, &[&["x=0..1", "y=0..1"]]);
    run_trials(&mut search, 8, 1, |it| {
        (9.0 * numeric_value(&it.values, "x")).sin() + numeric_value(&it.values, "y")
    });

    let batch = propose(&search, 5);
    for (index, proposal) in batch.iter().enumerate() {
        assert_eq!(propose(&search, 1), std::slice::from_ref(proposal));
        let values = proposal.values.clone();
        let outcome = TrialOutcome::Pending;
        search.trials.push(SampledTrial { space: 0, values, outcome, is_transferred: false });
        for other in &batch[..index] {
            let offset =
                |name| numeric_value(&proposal.values, name) - numeric_value(&other.values, name);
            assert!(offset("x").hypot(offset("y")) > 0.005, "{batch:?}");
        }
    }
}

#[test]
fn every_point_of_finite_spaces_is_proposed_once_whatever_the_results() {
    let edge_case_losses =
        [0.0, -0.0, 1.0, 1.0 + 1e-15, 1e-320, f64::MAX, f64::MIN, f64::INFINITY, f64::NAN];
    for seed in 0..18 {
        let method =
            [SamplingMethod::Bayesian, SamplingMethod::Random, SamplingMethod::Grid][seed % 3];
        let spaces: [&[&str]; 3] =
            [&["a=int:log:1..9", "b=x,y,z", "c=0.5..0.5"], &["a=int:-2..2"], &[]];
        let mut search = SearchState { seed: seed as u64, ..new_search(method, &spaces) };
        let mut rng = SplitMix64::new(search.seed, 0);
        run_trials(&mut search, 100, 1 + seed % 4, |_| edge_case_losses[rng.below(1 + seed / 2)]);

        let points: BTreeSet<_> = search.trials.iter().map(|it| (it.space, &it.values)).collect();
        // The three spaces have 27, 5 and 1 points.
        assert_eq!((search.trials.len(), points.len()), (33, 33), "{seed}");
        assert!(
            importance(&search.spaces[0], &search.trials).iter().all(|(_, share)| *share <= 1.0)
        );
    }
}

#[test]
fn a_warm_start_learns_from_trials_with_other_ranges_and_parameters() {
    for is_transferred in [false, true] {
        let mut parent = new_search(
            SamplingMethod::Random,
            &[&["lr=log:1e-9..1", "depth=int:1..30", "kind=a,b,d"]],
        );
        run_trials(&mut parent, 60, 60, quadratic_loss);
        parent.trials.iter_mut().for_each(|trial| trial.is_transferred = is_transferred);

        let ranges = if is_transferred { &MIXED_SPACE[..3] } else { MIXED_SPACE };
        let mut search = SearchState {
            trials: parent.trials,
            ..new_search(SamplingMethod::Bayesian, &[ranges])
        };
        run_trials(&mut search, 66, 1, quadratic_loss);
        assert!(best_loss(&search.trials[60..]) < 0.1, "{:?}", &search.trials[60..]);
    }
}

#[test]
fn the_better_definition_gets_most_trials() {
    let mut search = new_search(SamplingMethod::Bayesian, &[&["x=0..1"], &["x=0..1"]]);
    run_trials(&mut search, 60, 3, |it| numeric_value(&it.values, "x").cos() - it.space as f64);
    let better_space_trials = search.trials.iter().filter(|trial| trial.space == 1).count();
    assert!((33..52).contains(&better_space_trials), "{better_space_trials}");
}
