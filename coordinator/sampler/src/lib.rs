//! Proposes the hyperparameters of the next trials. All functions are pure.
//!
//! A Bayesian search starts with a Latin hypercube, continues with a Gaussian process, and changes to
//! tree-structured Parzen estimators (TPE) when there are too many trials for that.

#![forbid(unsafe_code)]

mod acquisition;
mod basins;
mod cholesky;
mod cube;
mod gaussian_process;
mod importance;
mod random;
mod study;
#[cfg(test)]
mod tests;
mod tpe;
mod warp;

use api_job::space::{Method, Proposal, Search};

pub use importance::importance;
use random::Random;
use study::Study;

/// Returns the next `count` points, or fewer if all others have been tried. Requesting them one by
/// one gives the same points, provided each is added as a pending trial.
pub fn propose(search: &Search, count: usize) -> Vec<Proposal> {
    let trials_of = |index| search.trials.iter().filter(move |trial| trial.space == index);
    let mut studies: Vec<_> = (search.spaces.iter().enumerate())
        .map(|(index, space)| Study::new(space, trials_of(index), search.seed, index))
        .collect();

    let mut proposals = Vec::new();
    while proposals.len() < count {
        let mut random = Random::new(search.seed, (search.trials.len() + proposals.len()) as u64);
        let Some(space) = choose(&studies, search.method, &mut random) else { break };
        let values = studies[space].propose(search.method, &mut random);
        proposals.push(Proposal { space, values });
    }
    proposals
}

/// Chooses the space for the next trial. Spaces take turns until a Bayesian search has finished its
/// initial design in all of them. After that, each space gets half as many trials as the next
/// better one.
fn choose(studies: &[Study], method: Method, random: &mut Random) -> Option<usize> {
    let mut open: Vec<_> = (0..studies.len()).filter(|&i| !studies[i].is_exhausted()).collect();
    if method != Method::Bayesian {
        return open.into_iter().min_by_key(|&i| studies[i].trials());
    }

    let starting = open.iter().copied().filter(|&i| studies[i].is_starting());
    starting.min_by_key(|&i| studies[i].trials()).or_else(|| {
        random.shuffle(&mut open);
        open.sort_by(|&a, &b| studies[a].best().total_cmp(&studies[b].best()));
        let share = random.uniform() * (1.0 - 0.5_f64.powi(open.len() as i32));
        open.get(-(1.0 - share).log2() as usize).or(open.last()).copied()
    })
}
