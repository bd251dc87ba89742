//! The five distributions of a value: their losses with gradients, and samples.
//!
//! Outputs of 0 give about the level and the spread of the series' past, whatever its unit.

use std::f64::consts::{PI, TAU};

use libm::{exp, lgamma, log, log1p};
use serde::{Deserialize, Serialize};

use crate::random::Random;

/// The outputs of the network: location, spread, and the weight of the tails.
pub(super) const OUTPUTS: usize = 3;
/// The least spread, so that a constant series has a finite loss.
const SPREAD_MIN: f64 = 1e-3;
/// A beta distribution has no density at 0 and 1.
const EDGE: f64 = 1e-6;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Likelihood {
    #[serde(rename = "student-T")]
    StudentT,
    Gaussian,
    NegativeBinomial,
    Beta,
    #[serde(rename = "deterministic-L1")]
    DeterministicL1,
}

/// The network sees `(value - centre) / scale`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scaling {
    pub centre: f64,
    pub scale: f64,
}

impl Likelihood {
    /// Refuses a value that the distribution cannot have.
    pub fn check(self, value: f32) -> Result<(), String> {
        let expected = match self {
            Self::NegativeBinomial if value < 0.0 || value.fract() != 0.0 => {
                "`negative-binomial` needs whole numbers from 0"
            }
            Self::Beta if !(0.0..=1.0).contains(&value) => "`beta` needs numbers from 0 to 1",
            _ => return Ok(()),
        };
        Err(format!("`target` holds {value}, but the likelihood {expected}"))
    }

    /// The parameters of the distribution, and the derivative of each by its output.
    fn parameters(self, outputs: &[f32], scaling: Scaling) -> [(f64, f64); OUTPUTS] {
        let (Scaling { centre, scale }, location) = (scaling, f64::from(outputs[0]));
        let (spread, slope) = softplus(outputs[1].into());
        let spread = spread + SPREAD_MIN;
        match self {
            Self::Gaussian | Self::DeterministicL1 => {
                [(location, 1.0), (spread, slope), (0.0, 0.0)]
            }
            // More than 2 degrees of freedom give a finite variance.
            Self::StudentT => {
                let (freedom, change) = softplus(outputs[2].into());
                [(location, 1.0), (spread, slope), (2.0 + freedom, change)]
            }
            // The mean, and the r of the variance mean + mean² / r.
            Self::NegativeBinomial => {
                let ((mean, change), ratio) = (softplus(location + centre / scale), centre / scale);
                let r = (ratio * ratio).max(1.0) / (spread * spread);
                [
                    (scale * (mean + EDGE), scale * change),
                    (r, -2.0 * r / spread * slope),
                    (0.0, 0.0),
                ]
            }
            // The mean, and the sum of the two shapes.
            Self::Beta => {
                let centre = centre.clamp(0.001, 0.999);
                let (_, mean) = softplus(location + log(centre / (1.0 - centre)));
                let sum =
                    (centre * (1.0 - centre) / (scale * scale)).clamp(1.0, 1e6) / (spread * spread);
                let mean = (mean.clamp(EDGE, 1.0 - EDGE), mean * (1.0 - mean));
                [mean, (sum, -2.0 * sum / spread * slope), (0.0, 0.0)]
            }
        }
    }

    /// The negative log-likelihood of a value. The outputs are replaced by its gradient.
    pub fn loss(self, outputs: &mut [f32], scaling: Scaling, value: f32) -> f64 {
        let parameters = self.parameters(outputs, scaling);
        let ([mean, spread, freedom], y) = (parameters.map(|(value, _)| value), f64::from(value));
        let error = (y - scaling.centre) / scaling.scale - mean;
        let (loss, gradient) = match self {
            Self::DeterministicL1 => (error.abs(), [-error.signum(), 0.0, 0.0]),
            Self::Gaussian => {
                let z = error / spread;
                let loss = 0.5 * (z * z + log(TAU * spread * spread));
                (loss, [-z / spread, (1.0 - z * z) / spread, 0.0])
            }
            Self::StudentT => {
                let (z, half) = (error / spread, 0.5 * freedom);
                let (tail, weight) = (log1p(z * z / freedom), (freedom + 1.0) / (freedom + z * z));
                let constant = lgamma(half) - lgamma(half + 0.5);
                let loss =
                    constant + 0.5 * log(PI * freedom * spread * spread) + (half + 0.5) * tail;
                let narrow = 1.0 - weight * z * z;
                let by_freedom = digamma(half) - digamma(half + 0.5) + tail + narrow / freedom;
                (loss, [-weight * z / spread, narrow / spread, 0.5 * by_freedom])
            }
            Self::NegativeBinomial => {
                let (r, ratio) = (spread, log1p(mean / spread));
                let constant = lgamma(r) + lgamma(y + 1.0) - lgamma(y + r);
                let by_r = digamma(r) - digamma(y + r) + ratio + (y - mean) / (r + mean);
                let loss = constant + r * ratio + y * log1p(r / mean);
                (loss, [(r + y) / (r + mean) - y / mean, by_r, 0.0])
            }
            Self::Beta => {
                let (y, sum) = (y.clamp(EDGE, 1.0 - EDGE), spread);
                let (a, b, low, high) = (mean * sum, (1.0 - mean) * sum, log(y), log1p(-y));
                let loss = lgamma(a) + lgamma(b) - lgamma(sum) - (a - 1.0) * low - (b - 1.0) * high;
                let (by_a, by_b) = (digamma(a) - low, digamma(b) - high);
                (loss, [sum * (by_a - by_b), mean * by_a + (1.0 - mean) * by_b - digamma(sum), 0.0])
            }
        };
        for ((output, gradient), (_, slope)) in outputs.iter_mut().zip(gradient).zip(parameters) {
            *output = (gradient * slope) as f32;
        }
        loss
    }

    pub fn sample(self, outputs: &[f32], scaling: Scaling, random: &mut Random) -> f32 {
        let [mean, spread, freedom] = self.parameters(outputs, scaling).map(|(value, _)| value);
        // The loops below would not end.
        if !(mean + spread + freedom).is_finite() {
            return f32::NAN;
        }
        let unscaled = |noise: f64| scaling.centre + scaling.scale * (mean + spread * noise);
        let value = match self {
            Self::DeterministicL1 => unscaled(0.0),
            Self::Gaussian => unscaled(random.normal()),
            Self::StudentT => {
                unscaled(random.normal() * (0.5 * freedom / gamma(0.5 * freedom, random)).sqrt())
            }
            Self::NegativeBinomial => poisson(gamma(spread, random) * mean / spread, random),
            Self::Beta => match [mean, 1.0 - mean].map(|share| gamma(share * spread, random)) {
                [0.0, 0.0] => f64::from(random.unit() < mean),
                [a, b] => a / (a + b),
            },
        };
        value as f32
    }
}

/// log(1 + e^x), and its derivative.
fn softplus(x: f64) -> (f64, f64) {
    let small = exp(-x.abs());
    (x.max(0.0) + log1p(small), if x < 0.0 { small } else { 1.0 } / (1.0 + small))
}

/// The derivative of `lgamma`, for positive numbers.
fn digamma(mut x: f64) -> f64 {
    let mut sum = 0.0;
    while (0.0..6.0).contains(&x) {
        (sum, x) = (sum - 1.0 / x, x + 1.0);
    }
    let square = 1.0 / (x * x);
    sum + log(x) - 0.5 / x - square * (1.0 / 12.0 - square * (1.0 / 120.0 - square / 252.0))
}

/// Marsaglia and Tsang (2000).
fn gamma(shape: f64, random: &mut Random) -> f64 {
    if shape < 1.0 {
        return gamma(shape + 1.0, random) * libm::pow(random.unit(), 1.0 / shape);
    }
    let d = shape - 1.0 / 3.0;
    loop {
        let x = random.normal();
        let root = 1.0 + x / (9.0 * d).sqrt();
        let v = root * root * root;
        if v > 0.0 && log(random.unit()) < 0.5 * x * x + d * (1.0 - v + log(v)) {
            return d * v;
        }
    }
}

/// Large means by transformed rejection (Hörmann, 1993). Huge ones are as good as normal.
fn poisson(mean: f64, random: &mut Random) -> f64 {
    if mean < 10.0 {
        let (limit, mut product, mut count) = (exp(-mean), random.unit(), 0.0);
        while product > limit {
            (product, count) = (product * random.unit(), count + 1.0);
        }
        return count;
    } else if !(0.0..1e7).contains(&mean) {
        return libm::round(mean + mean.sqrt() * random.normal());
    }
    let b = 0.931 + 2.53 * mean.sqrt();
    let (a, height) = (0.02483 * b - 0.059, 1.1239 + 1.1328 / (b - 3.4));
    loop {
        let (u, v) = (random.unit() - 0.5, random.unit());
        let edge = 0.5 - u.abs();
        let count = libm::floor((2.0 * a / edge + b) * u + mean + 0.43);
        let density = count * log(mean) - mean - lgamma(count + 1.0);
        if count >= 0.0 && log(v * height / (a / (edge * edge) + b)) <= density {
            return count;
        }
    }
}
