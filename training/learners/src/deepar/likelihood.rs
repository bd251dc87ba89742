//! DeepAR's five output distributions: losses, gradients and sampling.
//!
//! They are parameterized so that zero outputs roughly reproduce the level and spread of the
//! series' history, whatever its unit.

use std::f64::consts::{PI, TAU};

use libm::{exp, lgamma, log, log1p};
use serde::{Deserialize, Serialize};

use crate::random::SeededRng;

/// The network outputs a location, a spread and a tail weight.
pub(super) const OUTPUT_COUNT: usize = 3;
/// Keeps the loss finite for a constant series.
const MIN_SPREAD: f64 = 1e-3;
/// Keeps values away from 0 and 1, where a beta distribution has no density.
const BOUNDARY_EPSILON: f64 = 1e-6;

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
    /// Rejects a value outside the distribution's support.
    pub fn check_target(self, value: f32) -> Result<(), String> {
        let requirement = match self {
            Self::NegativeBinomial if value < 0.0 || value.fract() != 0.0 => {
                "`negative-binomial` needs non-negative whole numbers"
            }
            Self::Beta if !(0.0..=1.0).contains(&value) => "`beta` needs numbers from 0 to 1",
            _ => return Ok(()),
        };
        Err(format!("`target` contains {value}, but the likelihood {requirement}"))
    }

    /// Returns the distribution's parameters, each with its derivative with respect to its network
    /// output.
    fn parameters(self, outputs: &[f32], scaling: Scaling) -> [(f64, f64); OUTPUT_COUNT] {
        let Scaling { centre, scale } = scaling;
        let location = f64::from(outputs[0]);
        let (spread, slope) = softplus(outputs[1].into());
        let spread = spread + MIN_SPREAD;

        match self {
            Self::Gaussian | Self::DeterministicL1 => {
                [(location, 1.0), (spread, slope), (0.0, 0.0)]
            }
            // More than 2 degrees of freedom give a finite variance.
            Self::StudentT => {
                let (degrees_of_freedom, derivative) = softplus(outputs[2].into());
                [(location, 1.0), (spread, slope), (2.0 + degrees_of_freedom, derivative)]
            }
            // The parameters are the mean and r, where the variance is mean + mean² / r.
            Self::NegativeBinomial => {
                let (mean, derivative) = softplus(location + centre / scale);
                let ratio = centre / scale;
                let r = (ratio * ratio).max(1.0) / (spread * spread);
                [
                    (scale * (mean + BOUNDARY_EPSILON), scale * derivative),
                    (r, -2.0 * r / spread * slope),
                    (0.0, 0.0),
                ]
            }
            // The parameters are the mean and the concentration (the sum of both shape parameters).
            Self::Beta => {
                let centre = centre.clamp(0.001, 0.999);
                // The derivative of softplus is the sigmoid.
                let (_, mean) = softplus(location + log(centre / (1.0 - centre)));
                let concentration =
                    (centre * (1.0 - centre) / (scale * scale)).clamp(1.0, 1e6) / (spread * spread);
                let mean =
                    (mean.clamp(BOUNDARY_EPSILON, 1.0 - BOUNDARY_EPSILON), mean * (1.0 - mean));
                [mean, (concentration, -2.0 * concentration / spread * slope), (0.0, 0.0)]
            }
        }
    }

    /// Returns the negative log-likelihood of `value`, and overwrites `outputs` with its gradient.
    pub fn loss(self, outputs: &mut [f32], scaling: Scaling, value: f32) -> f64 {
        let parameters = self.parameters(outputs, scaling);
        let [mean, spread, degrees_of_freedom] = parameters.map(|(value, _)| value);
        let y = f64::from(value);
        let error = (y - scaling.centre) / scaling.scale - mean;

        let (loss, gradient) = match self {
            Self::DeterministicL1 => (error.abs(), [-error.signum(), 0.0, 0.0]),
            Self::Gaussian => {
                let z = error / spread;
                let loss = 0.5 * (z * z + log(TAU * spread * spread));
                (loss, [-z / spread, (1.0 - z * z) / spread, 0.0])
            }
            Self::StudentT => {
                let z = error / spread;
                let half_degrees = 0.5 * degrees_of_freedom;
                let tail = log1p(z * z / degrees_of_freedom);
                let weight = (degrees_of_freedom + 1.0) / (degrees_of_freedom + z * z);
                let constant = lgamma(half_degrees) - lgamma(half_degrees + 0.5);
                let loss = constant
                    + 0.5 * log(PI * degrees_of_freedom * spread * spread)
                    + (half_degrees + 0.5) * tail;
                let spread_term = 1.0 - weight * z * z;
                let degrees_gradient = digamma(half_degrees) - digamma(half_degrees + 0.5)
                    + tail
                    + spread_term / degrees_of_freedom;
                (loss, [-weight * z / spread, spread_term / spread, 0.5 * degrees_gradient])
            }
            Self::NegativeBinomial => {
                let r = spread;
                let ratio = log1p(mean / spread);
                let constant = lgamma(r) + lgamma(y + 1.0) - lgamma(y + r);
                let r_gradient = digamma(r) - digamma(y + r) + ratio + (y - mean) / (r + mean);
                let loss = constant + r * ratio + y * log1p(r / mean);
                (loss, [(r + y) / (r + mean) - y / mean, r_gradient, 0.0])
            }
            Self::Beta => {
                let y = y.clamp(BOUNDARY_EPSILON, 1.0 - BOUNDARY_EPSILON);
                let concentration = spread;
                let a = mean * concentration;
                let b = (1.0 - mean) * concentration;
                let log_y = log(y);
                let log_complement = log1p(-y);
                let loss = lgamma(a) + lgamma(b)
                    - lgamma(concentration)
                    - (a - 1.0) * log_y
                    - (b - 1.0) * log_complement;
                let a_gradient = digamma(a) - log_y;
                let b_gradient = digamma(b) - log_complement;
                (
                    loss,
                    [
                        concentration * (a_gradient - b_gradient),
                        mean * a_gradient + (1.0 - mean) * b_gradient - digamma(concentration),
                        0.0,
                    ],
                )
            }
        };

        for ((output, gradient), (_, slope)) in outputs.iter_mut().zip(gradient).zip(parameters) {
            *output = (gradient * slope) as f32;
        }
        loss
    }

    pub fn sample(self, outputs: &[f32], scaling: Scaling, rng: &mut SeededRng) -> f32 {
        let [mean, spread, degrees_of_freedom] =
            self.parameters(outputs, scaling).map(|(value, _)| value);
        // The rejection samplers would never terminate on non-finite parameters.
        if !(mean + spread + degrees_of_freedom).is_finite() {
            return f32::NAN;
        }

        let denormalize = |noise: f64| scaling.centre + scaling.scale * (mean + spread * noise);
        let value = match self {
            Self::DeterministicL1 => denormalize(0.0),
            Self::Gaussian => denormalize(rng.normal()),
            Self::StudentT => denormalize(
                rng.normal()
                    * (0.5 * degrees_of_freedom / sample_gamma(0.5 * degrees_of_freedom, rng))
                        .sqrt(),
            ),
            Self::NegativeBinomial => {
                sample_poisson(sample_gamma(spread, rng) * mean / spread, rng)
            }
            Self::Beta => match [mean, 1.0 - mean].map(|share| sample_gamma(share * spread, rng)) {
                [0.0, 0.0] => f64::from(rng.uniform() < mean),
                [a, b] => a / (a + b),
            },
        };
        value as f32
    }
}

/// Returns log(1 + e^x) and its derivative.
fn softplus(x: f64) -> (f64, f64) {
    let exp_neg_abs = exp(-x.abs());
    (x.max(0.0) + log1p(exp_neg_abs), if x < 0.0 { exp_neg_abs } else { 1.0 } / (1.0 + exp_neg_abs))
}

/// Returns the derivative of `lgamma`, for positive `x`.
fn digamma(mut x: f64) -> f64 {
    let mut sum = 0.0;
    while (0.0..6.0).contains(&x) {
        sum -= 1.0 / x;
        x += 1.0;
    }
    let inverse_square = 1.0 / (x * x);
    sum + log(x)
        - 0.5 / x
        - inverse_square * (1.0 / 12.0 - inverse_square * (1.0 / 120.0 - inverse_square / 252.0))
}

/// Samples a gamma distribution with the method of Marsaglia and Tsang (2000).
fn sample_gamma(shape: f64, rng: &mut SeededRng) -> f64 {
    if shape < 1.0 {
        return sample_gamma(shape + 1.0, rng) * libm::pow(rng.uniform(), 1.0 / shape);
    }

    let d = shape - 1.0 / 3.0;
    loop {
        let x = rng.normal();
        let root = 1.0 + x / (9.0 * d).sqrt();
        let v = root * root * root;
        if v > 0.0 && log(rng.uniform()) < 0.5 * x * x + d * (1.0 - v + log(v)) {
            return d * v;
        }
    }
}

/// Samples a Poisson distribution. Large means use transformed rejection (Hörmann, 1993), and huge
/// ones a normal approximation.
fn sample_poisson(mean: f64, rng: &mut SeededRng) -> f64 {
    if mean < 10.0 {
        let limit = exp(-mean);
        let mut product = rng.uniform();
        let mut count = 0.0;
        while product > limit {
            product *= rng.uniform();
            count += 1.0;
        }
        return count;
    } else if !(0.0..1e7).contains(&mean) {
        return libm::round(mean + mean.sqrt() * rng.normal());
    }

    let b = 0.931 + 2.53 * mean.sqrt();
    let a = 0.02483 * b - 0.059;
    let height = 1.1239 + 1.1328 / (b - 3.4);
    loop {
        let u = rng.uniform() - 0.5;
        let v = rng.uniform();
        let edge = 0.5 - u.abs();
        let count = libm::floor((2.0 * a / edge + b) * u + mean + 0.43);
        let log_density = count * log(mean) - mean - lgamma(count + 1.0);
        if count >= 0.0 && log(v * height / (a / (edge * edge) + b)) <= log_density {
            return count;
        }
    }
}
