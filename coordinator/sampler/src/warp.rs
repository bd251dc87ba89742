//! Monotone transformations of the losses. Without them, a few diverged trials would hide the
//! differences between the good ones. The Gaussian process uses the transformation with the highest
//! likelihood.

pub struct WarpedLosses {
    pub losses: Vec<f64>,
    /// The log Jacobian of the transformation, which makes likelihoods comparable.
    pub log_jacobian: f64,
}

/// Returns the candidate transformations. One only scales the losses to [0, 1]. Each of the others
/// takes the logarithm of their distance to a bound just below or above that range. The losses must
/// not all be equal.
pub fn candidates(losses: &[f64]) -> Vec<WarpedLosses> {
    let best = losses.iter().copied().fold(f64::INFINITY, f64::min);
    let worst = losses.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let scaled_losses: Vec<_> = losses.iter().map(|loss| (loss - best) / (worst - best)).collect();

    let mut gaps: Vec<_> = scaled_losses.iter().copied().filter(|gap| *gap > 0.0).collect();
    gaps.sort_by(f64::total_cmp);
    let median_gap = gaps.get(gaps.len() / 2).map_or(1.0, |gap| gap.max(1e-100));

    // `sign` is 1 for a bound `offset` below `bound`, and -1 for a bound `offset` above it.
    let log_warp = |sign: f64, bound: f64, offset: f64| {
        let logarithms = scaled_losses.iter().map(|loss| (sign * (loss - bound) + offset).ln());
        WarpedLosses {
            log_jacobian: -logarithms.clone().sum::<f64>(),
            losses: logarithms.map(|logarithm| sign * logarithm).collect(),
        }
    };

    let offsets = std::iter::successors(Some(median_gap * 0.3), |offset| Some(offset * 3.0));
    let lower_bound_warps = offsets
        .take_while(|offset| *offset < 3.0)
        .take(10)
        .map(|offset| log_warp(1.0, 0.0, offset));
    let upper_bound_warps = [0.1, 0.3, 1.0].into_iter().map(|offset| log_warp(-1.0, 1.0, offset));
    lower_bound_warps
        .chain(upper_bound_warps)
        .chain([WarpedLosses { losses: scaled_losses.clone(), log_jacobian: 0.0 }])
        .collect()
}
