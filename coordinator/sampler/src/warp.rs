//! Monotone transformations of the losses. Without them, a few diverged trials would hide the
//! differences between the good ones. The Gaussian process uses the transformation with the highest
//! likelihood.

pub struct Warped {
    pub losses: Vec<f64>,
    /// The log Jacobian of the transformation, which makes likelihoods comparable.
    pub log_slope: f64,
}

/// Returns the scaled losses, and the logarithms of their distances to bounds below and above them.
/// The losses must not all be equal.
pub fn candidates(losses: &[f64]) -> Vec<Warped> {
    let best = losses.iter().copied().fold(f64::INFINITY, f64::min);
    let worst = losses.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let scaled: Vec<_> = losses.iter().map(|loss| (loss - best) / (worst - best)).collect();

    let mut gaps: Vec<_> = scaled.iter().copied().filter(|gap| *gap > 0.0).collect();
    gaps.sort_by(f64::total_cmp);
    let typical = gaps.get(gaps.len() / 2).map_or(1.0, |gap| gap.max(1e-100));

    let logarithm = |sign: f64, end: f64, offset: f64| {
        let logarithms = scaled.iter().map(|loss| (sign * (loss - end) + offset).ln());
        Warped {
            log_slope: -logarithms.clone().sum::<f64>(),
            losses: logarithms.map(|logarithm| sign * logarithm).collect(),
        }
    };

    let offsets = std::iter::successors(Some(typical * 0.3), |offset| Some(offset * 3.0));
    let below = offsets
        .take_while(|offset| *offset < 3.0)
        .take(10)
        .map(|offset| logarithm(1.0, 0.0, offset));
    let above = [0.1, 0.3, 1.0].into_iter().map(|offset| logarithm(-1.0, 1.0, offset));
    below.chain(above).chain([Warped { losses: scaled.clone(), log_slope: 0.0 }]).collect()
}
