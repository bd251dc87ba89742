//! Proposes the hyperparameters of the next trials. All functions are pure.
//!
//! A Bayesian search starts with a Latin hypercube (its *initial design*) and continues with a
//! Gaussian process. Once there are too many trials to fit one, it switches to tree-structured
//! Parzen estimators (TPE).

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

use api_job::space::{Proposal, SamplingMethod, SearchState};

pub use importance::importance;
use random::SplitMix64;
use study::Study;

/// Returns the next `count` points, or fewer if all others have been tried. Requesting them one by
/// one gives the same points, provided each is added as a pending trial.
pub fn propose(search: &SearchState, count: usize) -> Vec<Proposal> {
    let trials_of = |index| search.trials.iter().filter(move |trial| trial.space == index);
    let mut studies: Vec<_> = (search.spaces.iter().enumerate())
        .map(|(index, space)| Study::new(space, trials_of(index), search.seed, index))
        .collect();

    let mut proposals = Vec::new();
    while proposals.len() < count {
        let mut rng = SplitMix64::new(search.seed, (search.trials.len() + proposals.len()) as u64);
        let Some(space) = choose_space(&studies, search.method, &mut rng) else { break };
        let values = studies[space].propose(search.method, &mut rng);
        proposals.push(Proposal { space, values });
    }
    proposals
}

/// Chooses the space for the next trial. Spaces take turns until a Bayesian search has finished its
/// initial design in all of them. After that, each space gets half as many trials as the next
/// better one.
fn choose_space(studies: &[Study], method: SamplingMethod, rng: &mut SplitMix64) -> Option<usize> {
    let mut candidates: Vec<_> =
        (0..studies.len()).filter(|&i| !studies[i].is_exhausted()).collect();
    if method != SamplingMethod::Bayesian {
        return candidates.into_iter().min_by_key(|&i| studies[i].trial_count());
    }

    let in_initial_design =
        candidates.iter().copied().filter(|&i| studies[i].is_in_initial_design());
    in_initial_design.min_by_key(|&i| studies[i].trial_count()).or_else(|| {
        rng.shuffle(&mut candidates);
        candidates.sort_by(|&a, &b| studies[a].best_loss().total_cmp(&studies[b].best_loss()));
        // Sample an index from a truncated geometric distribution, by inverting its CDF.
        let quantile = rng.uniform() * (1.0 - 0.5_f64.powi(candidates.len() as i32));
        candidates.get(-(1.0 - quantile).log2() as usize).or(candidates.last()).copied()
    })
}
