//! A Gaussian process with a Matérn 5/2 kernel and a length scale for each parameter.
//!
//! The length scales and the noise are maximum a posteriori estimates. Given those, the best
//! constant mean and the best variance have closed forms.

use crate::cholesky::{Cholesky, dot};
use crate::cube::{Observation, UnitCube};
use crate::warp::{self, WarpedLosses};

/// A fit takes cubic time, so tree-structured Parzen estimators (`tpe.rs`) take over after this
/// many samples.
pub const MAX_GP_SAMPLES: usize = 150;
/// The minimum noise, as a fraction of the variance. Less would make the covariance matrix
/// singular.
const MIN_NOISE: f64 = 1e-12;

struct Kernel {
    is_categorical: Vec<bool>,
    /// 5 / length², for each coordinate.
    weights: Vec<f64>,
    noise: f64,
}

impl Kernel {
    /// Creates a kernel from `log_params`: the log length scales, followed by the log noise.
    fn new(cube: &UnitCube, log_params: &[f64]) -> Self {
        let coordinates = log_params.len() - 1;
        Self {
            is_categorical: (0..coordinates).map(|axis| cube.is_categorical(axis)).collect(),
            weights: log_params[..coordinates].iter().map(|it| 5.0 * (-2.0 * it).exp()).collect(),
            noise: log_params[coordinates].exp() + MIN_NOISE,
        }
    }

    /// Returns each coordinate's contribution to the squared distance.
    fn squared_distance_terms(&self, a: &[f64], b: &[f64]) -> impl Iterator<Item = f64> {
        let axes = self.weights.iter().zip(&self.is_categorical);
        a.iter().zip(b).zip(axes).map(|((a, b), (weight, &is_categorical))| {
            weight * if is_categorical { f64::from(a != b) } else { (a - b) * (a - b) }
        })
    }

    fn distance(&self, a: &[f64], b: &[f64]) -> f64 {
        self.squared_distance_terms(a, b).sum::<f64>().sqrt()
    }

    fn correlation(&self, a: &[f64], b: &[f64]) -> f64 {
        let distance = self.distance(a, b);
        (1.0 + distance + distance * distance / 3.0) * (-distance).exp()
    }
}

/// A fitted Gaussian process. Predictions are in units of its standard deviation, with a prior mean
/// of 0.
pub struct GaussianProcess {
    kernel: Kernel,
    points: Vec<Vec<f64>>,
    factor: Cholesky,
    /// The weight of each sample in the predicted mean. Pending points have none.
    weights: Vec<f64>,
}

impl GaussianProcess {
    /// Fits a process to `samples`, whose losses must not all be equal.
    pub fn fit(cube: &UnitCube, samples: &[Observation]) -> Self {
        let warps = warp::candidates(&samples.iter().map(|it| it.loss).collect::<Vec<_>>());

        // The `(mean, standard deviation)` of a normal prior for each log parameter: a length scale
        // per axis, one for the coordinate that marks trials from other searches, and finally the
        // noise.
        let log_length_prior = (0.2 * (cube.axes.len() as f64).sqrt()).ln();
        let prior =
            |axis| if cube.is_categorical(axis) { (0.7, 0.7) } else { (log_length_prior, 0.5) };
        let priors: Vec<_> = (0..=cube.axes.len()).map(prior).chain([(-9.0, 4.0)]).collect();
        let mut log_params: Vec<_> = priors.iter().map(|&(mean, _)| mean).collect();

        // Maximize the posterior with 16 rounds of Rprop, in which a step grows while the slope
        // keeps its sign.
        let mut steps: Vec<f64> = priors.iter().map(|&(_, deviation)| 0.3 * deviation).collect();
        for round in 0..16 {
            let gradient = Self::new(Kernel::new(cube, &log_params), samples, &warps)
                .log_likelihood_gradient();
            for (i, (mean, deviation)) in priors.iter().enumerate() {
                let slope = gradient[i] - (log_params[i] - mean) / (deviation * deviation);
                if round > 0 {
                    steps[i] *= if slope * steps[i] > 0.0 { 1.2 } else { 0.5 };
                }
                steps[i] = steps[i].copysign(slope);
                if slope != 0.0 {
                    log_params[i] += steps[i].clamp(-deviation, *deviation);
                }
            }
        }

        Self::new(Kernel::new(cube, &log_params), samples, &warps)
    }

    /// Builds the process for a fixed kernel, using the warp (monotone transformation of the
    /// losses) with the highest likelihood.
    fn new(kernel: Kernel, samples: &[Observation], warps: &[WarpedLosses]) -> Self {
        let mut process =
            Self { kernel, points: Vec::new(), factor: Cholesky::default(), weights: Vec::new() };
        samples.iter().for_each(|sample| process.push(&sample.point, process.kernel.noise));

        let count = samples.len() as f64;
        let whitened_ones = process.factor.solve(vec![1.0; samples.len()]);
        let score_warp = |warped: &WarpedLosses| {
            let mut residuals = process.factor.solve(warped.losses.clone());
            let mean = dot(&whitened_ones, &residuals) / dot(&whitened_ones, &whitened_ones);
            residuals
                .iter_mut()
                .zip(&whitened_ones)
                .for_each(|(residual, one)| *residual -= mean * one);
            let deviation = (dot(&residuals, &residuals) / count).sqrt();
            residuals.iter_mut().for_each(|residual| *residual /= deviation);
            (warped.log_jacobian - count * deviation.ln(), residuals)
        };

        if let Some((_, residuals)) =
            warps.iter().map(score_warp).max_by(|a, b| a.0.total_cmp(&b.0))
        {
            process.weights = process.factor.solve_transposed(residuals);
        }
        process
    }

    fn push(&mut self, point: &[f64], noise: f64) {
        self.factor.push(self.correlations(point), 1.0 + noise, noise);
        self.points.push(point.to_vec());
    }

    /// Returns the gradient of the log likelihood with respect to the kernel's log parameters.
    fn log_likelihood_gradient(&self) -> Vec<f64> {
        let mut gradient = vec![0.0; self.kernel.weights.len()];
        let mut noise_gradient = 0.0;
        for (i, row) in self.factor.inverse().iter().enumerate() {
            // Entry (i, j) of `ααᵀ - K⁻¹`, where `α` is `self.weights` and `K` is the covariance
            // matrix.
            let excess = |j: usize| self.weights[i] * self.weights[j] - row[j];
            noise_gradient += 0.5 * excess(i) * self.kernel.noise;
            for j in 0..i {
                let a = &self.points[i];
                let b = &self.points[j];
                let distance = self.kernel.distance(a, b);
                let factor = excess(j) * (1.0 + distance) * (-distance).exp() / 3.0;
                let squares = self.kernel.squared_distance_terms(a, b);
                gradient
                    .iter_mut()
                    .zip(squares)
                    .for_each(|(slope, square)| *slope += factor * square);
            }
        }

        gradient.push(noise_gradient);
        gradient
    }

    fn correlations(&self, point: &[f64]) -> Vec<f64> {
        self.points.iter().map(|other| self.kernel.correlation(point, other)).collect()
    }

    /// Adds a pending trial as if it had returned the predicted loss. This removes the uncertainty
    /// at that point without changing any predicted mean.
    pub fn add_pending(&mut self, point: &[f64]) {
        self.push(point, self.kernel.noise.min(1e-6));
        self.weights.push(0.0);
    }

    pub fn correlation(&self, a: &[f64], b: &[f64]) -> f64 {
        self.kernel.correlation(a, b)
    }

    /// Returns the observed points, followed by the pending ones.
    pub fn points(&self) -> &[Vec<f64>] {
        &self.points
    }

    pub fn mean(&self, point: &[f64]) -> f64 {
        dot(&self.correlations(point), &self.weights)
    }

    /// Returns the predicted mean and standard deviation.
    pub fn predict(&self, point: &[f64]) -> (f64, f64) {
        let correlations = self.correlations(point);
        let mean = dot(&correlations, &self.weights);
        let whitened_correlations = self.factor.solve(correlations);
        (mean, (1.0 - dot(&whitened_correlations, &whitened_correlations)).max(1e-16).sqrt())
    }
}
