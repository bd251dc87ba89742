//! Chooses initial centres with greedy k-means++ (Arthur and Vassilvitskii, 2007) on the sample.
//!
//! Candidates are drawn in proportion to their squared distance from the existing centres, and the
//! one that lowers the loss most becomes a centre. Each round picks several centres from one matrix
//! product.

use ops::{sum_pairs_by, vectorized};
use rayon::prelude::*;

use super::centres::Centres;
use super::plan::{KMeansPlan, RowSelection};
use crate::geometry::{overflow_message, transpose};
use crate::{LaneExecutor, LearnError, SeededRng};

/// Returns how many centres the next round adds.
fn centres_per_round(chosen_count: usize, k: usize) -> usize {
    (1 + chosen_count / 6).min(32).min(k - chosen_count)
}

/// Returns the number of rounds needed to choose `k` centres.
pub(super) fn round_count(k: usize) -> u64 {
    let next = |&chosen_count: &usize| {
        Some(chosen_count + centres_per_round(chosen_count, k))
            .filter(|&chosen_count| chosen_count < k)
    };
    std::iter::successors(Some(0), next).count() as u64
}

/// Chooses the next centres, and updates each sample row's squared distance to its nearest centre.
pub(super) fn run_round(
    plan: &KMeansPlan,
    trial: u64,
    chosen_count: usize,
    nearest_distances: &mut [f32],
    lanes: &mut LaneExecutor<'_>,
) -> Result<Vec<f32>, LearnError> {
    let mut rng = SeededRng::new(plan.seed, "seeding", &[trial, chosen_count as u64]);
    let new_centre_count = centres_per_round(chosen_count, plan.settings.k);
    if chosen_count == 0 {
        nearest_distances.fill(f32::MAX);
    }

    let mut total = 0.0;
    let cumulative = nearest_distances.iter().map(|&nearest| {
        total += f64::from(nearest);
        total
    });
    let cumulative: Vec<f64> = cumulative.collect();

    let draw = |_| {
        let threshold = rng.uniform() * total;
        cumulative.partition_point(|&sum| sum <= threshold).min(nearest_distances.len() - 1)
    };
    // Draw only one candidate for the first centre. Picking the best of many would make every trial
    // (restart) begin with the same centre.
    let candidate_rows: Vec<usize> =
        (0..if chosen_count == 0 { 1 } else { 4 * new_centre_count + 4 }).map(draw).collect();

    let candidates = Centres::new(plan.sample_points(&candidate_rows), plan.features());
    let search = candidates.search(&plan.origin);
    let distances = lanes.gather(|lane| {
        let mut distances = Vec::new();
        plan.for_each_block(RowSelection::Sample, lane, |block| {
            distances.extend(search.distances(block))
        })?;
        Ok(distances)
    })?;
    let distances = transpose(&distances.concat(), candidate_rows.len());
    if !distances.iter().all(|distance| distance.is_finite()) {
        return Err(overflow_message().into());
    }

    let mut remaining_candidates: Vec<(&[f32], usize)> =
        distances.chunks(nearest_distances.len()).zip(candidate_rows).collect();
    let mut selected_rows = Vec::new();
    let smaller = |a: f32, b: f32| if b < a { b } else { a };
    for _ in 0..new_centre_count {
        let loss = |(candidate_distances, _): &(&[f32], _)| {
            vectorized!(sum_pairs_by(nearest_distances, candidate_distances, smaller))
        };
        let losses: Vec<f32> = remaining_candidates.par_iter().with_min_len(16).map(loss).collect();
        let best = (0..remaining_candidates.len()).min_by(|&a, &b| losses[a].total_cmp(&losses[b]));
        let (candidate_distances, row) =
            remaining_candidates.remove(best.expect("more candidates than centres"));
        nearest_distances
            .iter_mut()
            .zip(candidate_distances)
            .for_each(|(nearest, &distance)| *nearest = smaller(*nearest, distance));
        selected_rows.push(row);
    }
    Ok(plan.sample_points(&selected_rows))
}
