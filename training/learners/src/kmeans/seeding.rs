//! The first centres, by greedy k-means++ (Arthur and Vassilvitskii, 2007) on the sample.
//!
//! Candidates are drawn in proportion to their squared distance from the centres so far, and the one that lowers the loss
//! most becomes a centre. A round takes several centres from one matrix product.

use ops::{sum_of_pairs, vectorized};
use rayon::prelude::*;

use super::centres::Centres;
use super::plan::{Plan, Rows};
use crate::geometry::{too_large, transposed};
use crate::{Lanes, LearnError, Random};

/// The number of centres that the next round adds to `chosen` ones.
fn picks(chosen: usize, k: usize) -> usize {
    (1 + chosen / 6).min(32).min(k - chosen)
}

/// The number of rounds for `k` centres.
pub(super) fn rounds(k: usize) -> u64 {
    let next = |&chosen: &usize| Some(chosen + picks(chosen, k)).filter(|&chosen| chosen < k);
    std::iter::successors(Some(0), next).count() as u64
}

/// Returns further centres. `gaps` are the squared distances of the sample from its nearest centres, and are updated.
pub(super) fn round(
    plan: &Plan,
    (trial, chosen): (u64, usize),
    gaps: &mut [f32],
    lanes: &mut Lanes<'_>,
) -> Result<Vec<f32>, LearnError> {
    let mut random = Random::new(plan.seed, "seeding", &[trial, chosen as u64]);
    let picks = picks(chosen, plan.settings.k);
    if chosen == 0 {
        gaps.fill(f32::MAX);
    }
    let mut total = 0.0;
    let running = gaps.iter().map(|&gap| {
        total += f64::from(gap);
        total
    });
    let running: Vec<f64> = running.collect();
    let draw = |_| {
        let point = random.unit() * total;
        running.partition_point(|&sum| sum <= point).min(gaps.len() - 1)
    };
    // The best first centre would be the same in every trial.
    let drawn: Vec<usize> = (0..if chosen == 0 { 1 } else { 4 * picks + 4 }).map(draw).collect();

    let candidates = Centres::new(plan.points(Rows::Sample, &drawn)?, plan.features());
    let search = candidates.search(&plan.origin);
    let distances = lanes.gather(|lane| {
        let mut distances = Vec::new();
        plan.visit(Rows::Sample, lane, |block| distances.extend(search.distances(block)))?;
        Ok(distances)
    })?;
    let distances = transposed(&distances.concat(), drawn.len());
    if !distances.iter().all(|distance| distance.is_finite()) {
        return Err(too_large().into());
    }

    let mut left: Vec<(&[f32], usize)> = distances.chunks(gaps.len()).zip(drawn).collect();
    let mut taken = Vec::new();
    let smaller = |a: f32, b: f32| if b < a { b } else { a };
    for _ in 0..picks {
        let loss = |(own, _): &(&[f32], _)| vectorized!(sum_of_pairs(gaps, own, smaller));
        let losses: Vec<f32> = left.par_iter().with_min_len(16).map(loss).collect();
        let best = (0..left.len()).min_by(|&a, &b| losses[a].total_cmp(&losses[b]));
        let (own, row) = left.remove(best.expect("more candidates than centres"));
        gaps.iter_mut().zip(own).for_each(|(gap, &own)| *gap = smaller(*gap, own));
        taken.push(row);
    }
    plan.points(Rows::Sample, &taken)
}
