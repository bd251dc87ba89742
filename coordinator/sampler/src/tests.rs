use std::collections::BTreeSet;

use api_job::space::{Outcome, Point, Space, Trial};

use super::*;

fn search(method: Method, spaces: &[&[&str]]) -> Search {
    let spaces = spaces.iter().map(|space| Space::parse(space).unwrap()).collect();
    Search { method, seed: 7, spaces, trials: Vec::new() }
}

fn number(values: &Point, name: &str) -> f64 {
    values[name].parse().unwrap()
}

/// Runs trials, `parallel` at a time, until there are `total` or the spaces are exhausted.
fn run(search: &mut Search, total: usize, parallel: usize, mut loss: impl FnMut(&Proposal) -> f64) {
    while search.trials.len() < total {
        let proposals = propose(search, parallel);
        for proposal in &proposals {
            let (outcome, Proposal { space, values }) =
                (Outcome::Loss(loss(proposal)), proposal.clone());
            search.trials.push(Trial { space, values, outcome, is_transferred: false });
        }
        if proposals.len() < parallel {
            return;
        }
    }
}

fn best(trials: &[Trial]) -> f64 {
    trials.iter().filter_map(cube::loss).fold(f64::INFINITY, f64::min)
}

const MIXED: &[&str] = &["lr=log:1e-6..1", "depth=int:1..20", "kind=a,b,c", "unused=0..1"];

fn bowl(Proposal { values, .. }: &Proposal) -> f64 {
    let depth = (number(values, "depth") - 7.0) / 10.0;
    (number(values, "lr").log10() + 3.0).powi(2) + depth * depth + f64::from(values["kind"] != "b")
}

#[test]
fn a_bayesian_search_finds_the_minimum_beside_trials_that_fail_or_diverge() {
    let mut search = search(Method::Bayesian, &[MIXED]);
    run(&mut search, 50, 2, |it| match number(&it.values, "lr") {
        0.1.. => f64::NAN,
        ..1e-5 => 1e12,
        _ => bowl(it),
    });

    assert!(best(&search.trials) < 0.02, "{}", best(&search.trials));
    assert!(search.trials.iter().filter(|trial| cube::loss(trial).is_none()).count() < 8);
}

#[test]
fn a_minimum_in_a_corner_is_reached() {
    let mut search = search(Method::Bayesian, &[&["a=0..1", "b=0..1", "c=0..1", "d=0..1"]]);
    run(&mut search, 20, 1, |it| it.values.keys().map(|name| number(&it.values, name)).sum());
    assert!(best(&search.trials) < 0.01, "{}", best(&search.trials));
}

#[test]
fn a_search_leaves_a_local_minimum_once_it_has_converged() {
    let well = |values: &Point, centre: f64, width: f64| {
        let along = |name| (number(values, name) - centre) / width;
        (-along("x").powi(2) - along("y").powi(2)).exp()
    };

    for seed in 0..3 {
        let mut search = Search { seed, ..search(Method::Bayesian, &[&["x=0..1", "y=0..1"]]) };
        run(&mut search, 60, 1, |it| {
            -well(&it.values, 0.35, 0.25) - 2.0 * well(&it.values, 0.85, 0.08)
        });
        assert!(best(&search.trials) < -1.9, "{seed}: {}", best(&search.trials));
    }
}

#[test]
fn many_trials_are_improved_on_and_tell_what_matters() {
    let mut search = search(Method::Random, &[MIXED]);
    run(&mut search, 200, 200, bowl);
    let shares = importance(&search.spaces[0], &search.trials);
    assert_eq!([&shares[0].0, &shares[3].0], ["lr", "unused"]);
    assert!(shares[0].1 > 0.8 && shares[3].1 < 0.001, "{shares:?}");

    search.method = Method::Bayesian;
    run(&mut search, 300, 4, bowl);
    assert!(best(&search.trials[200..]) < 0.1 * best(&search.trials[..200]));
}

#[test]
fn parallel_proposals_keep_apart_and_equal_those_made_one_by_one() {
    let mut search = search(Method::Bayesian, &[&["x=0..1", "y=0..1"]]);
    run(&mut search, 8, 1, |it| (9.0 * number(&it.values, "x")).sin() + number(&it.values, "y"));

    let together = propose(&search, 5);
    for (index, one) in together.iter().enumerate() {
        assert_eq!(propose(&search, 1), std::slice::from_ref(one));
        let (values, outcome) = (one.values.clone(), Outcome::Pending);
        search.trials.push(Trial { space: 0, values, outcome, is_transferred: false });
        for other in &together[..index] {
            let along = |name| number(&one.values, name) - number(&other.values, name);
            assert!(along("x").hypot(along("y")) > 0.005, "{together:?}");
        }
    }
}

#[test]
fn every_point_of_finite_spaces_is_proposed_once_whatever_the_results() {
    let odd = [0.0, -0.0, 1.0, 1.0 + 1e-15, 1e-320, f64::MAX, f64::MIN, f64::INFINITY, f64::NAN];
    for seed in 0..18 {
        let method = [Method::Bayesian, Method::Random, Method::Grid][seed % 3];
        let spaces: [&[&str]; 3] =
            [&["a=int:log:1..9", "b=x,y,z", "c=0.5..0.5"], &["a=int:-2..2"], &[]];
        let mut search = Search { seed: seed as u64, ..search(method, &spaces) };
        let mut random = Random::new(search.seed, 0);
        run(&mut search, 100, 1 + seed % 4, |_| odd[random.below(1 + seed / 2)]);

        let points: BTreeSet<_> = search.trials.iter().map(|it| (it.space, &it.values)).collect();
        assert_eq!((search.trials.len(), points.len()), (33, 33), "{seed}");
        assert!(importance(&search.spaces[0], &search.trials).iter().all(|(_, share)| *share <= 1.0));
    }
}

#[test]
fn a_warm_start_learns_from_trials_with_other_ranges_and_parameters() {
    for is_transferred in [false, true] {
        let mut parent =
            search(Method::Random, &[&["lr=log:1e-9..1", "depth=int:1..30", "kind=a,b,d"]]);
        run(&mut parent, 60, 60, bowl);
        parent.trials.iter_mut().for_each(|trial| trial.is_transferred = is_transferred);

        let ranges = if is_transferred { &MIXED[..3] } else { MIXED };
        let mut search = Search { trials: parent.trials, ..search(Method::Bayesian, &[ranges]) };
        run(&mut search, 66, 1, bowl);
        assert!(best(&search.trials[60..]) < 0.1, "{:?}", &search.trials[60..]);
    }
}

#[test]
fn the_better_definition_gets_most_trials() {
    let mut search = search(Method::Bayesian, &[&["x=0..1"], &["x=0..1"]]);
    run(&mut search, 60, 3, |it| number(&it.values, "x").cos() - it.space as f64);
    let better = search.trials.iter().filter(|trial| trial.space == 1).count();
    assert!((33..52).contains(&better), "{better}");
}
