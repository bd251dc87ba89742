//! Tracks the trials in one search space, and picks the method that proposes its next point.

use std::collections::BTreeSet;

use api_job::space::{ParameterValues, SampledTrial, SamplingMethod, SearchSpace, TrialOutcome};

use crate::cube::{self, Observation, UnitCube};
use crate::gaussian_process::{GaussianProcess, MAX_GP_SAMPLES};
use crate::random::SplitMix64;
use crate::{acquisition, basins, tpe};

/// How many random points are drawn before falling back to enumerating untried ones.
const MAX_RANDOM_DRAWS: usize = 32;

pub struct Study<'a> {
    cube: UnitCube<'a>,
    /// The number of points in the space. `None` if it is continuous.
    size: Option<u64>,
    seed: u64,
    /// The finished trials. A failed trial gets the worst loss of the others.
    samples: Vec<Observation>,
    pending: Vec<Vec<f64>>,
    /// The keys of the points that must not be proposed again.
    tried_points: BTreeSet<Vec<u64>>,
    /// The combinations before this one have been tried.
    next_combination: u64,
    /// The Gaussian process, fitted once for all proposals.
    process: Option<GaussianProcess>,
}

impl<'a> Study<'a> {
    pub fn new<'t>(
        space: &'a SearchSpace,
        trials: impl Iterator<Item = &'t SampledTrial> + Clone,
        seed: u64,
        space_index: usize,
    ) -> Self {
        let mut study = Self {
            cube: UnitCube::new(space),
            size: space.point_count().ok(),
            // Invert the index, so that this stream differs from the per-trial streams 0, 1, 2 and
            // so on.
            seed: SplitMix64::new(seed, !(space_index as u64)).next_u64(),
            samples: Vec::new(),
            pending: Vec::new(),
            tried_points: BTreeSet::new(),
            next_combination: 0,
            process: None,
        };

        let worst_loss =
            trials.clone().filter_map(cube::finite_loss).reduce(f64::max).unwrap_or(f64::INFINITY);
        for trial in trials {
            let point = study.mark_tried(&trial.values, trial.is_transferred);
            match trial.outcome {
                TrialOutcome::Pending => study.pending.push(point),
                _ => study.samples.push(Observation {
                    point,
                    loss: cube::finite_loss(trial).unwrap_or(worst_loss),
                }),
            }
        }
        study
    }

    pub fn trial_count(&self) -> usize {
        self.samples.len() + self.pending.len()
    }

    pub fn is_exhausted(&self) -> bool {
        self.size.is_some_and(|size| self.tried_points.len() as u64 >= size)
    }

    /// Returns whether the first Latin hypercube is still incomplete.
    pub fn is_in_initial_design(&self) -> bool {
        self.trial_count() < self.initial_design_size()
    }

    pub fn best_loss(&self) -> f64 {
        self.samples.iter().map(|sample| sample.loss).fold(f64::INFINITY, f64::min)
    }

    /// Proposes a point and marks it as pending. The space must not be exhausted.
    pub fn propose(&mut self, method: SamplingMethod, rng: &mut SplitMix64) -> ParameterValues {
        let first_choice = match method {
            SamplingMethod::Bayesian => Some(self.bayesian_candidate(rng)),
            SamplingMethod::Grid if self.size.is_some() => None,
            SamplingMethod::Grid | SamplingMethod::Random => Some(self.cube.random_point(rng)),
        };

        let draws = first_choice.map(|first| {
            let others =
                std::iter::repeat_with(|| self.cube.random_point(rng)).take(MAX_RANDOM_DRAWS);
            std::iter::once(first).chain(others).map(|point| self.cube.to_parameters(&point))
        });
        let untried_draw = draws.into_iter().flatten().find(|values| self.is_new(values));
        let values = untried_draw.unwrap_or_else(|| self.first_untried());

        // `false`: the point is not transferred from another search.
        let point = self.mark_tried(&values, false);
        if let Some(process) = &mut self.process {
            process.add_pending(&point);
        }
        self.pending.push(point);
        values
    }

    fn initial_design_size(&self) -> usize {
        (self.cube.axes.len() + 3).min(12)
    }

    fn bayesian_candidate(&mut self, rng: &mut SplitMix64) -> Vec<f64> {
        let best_loss = self.best_loss();
        let has_distinct_losses = self.samples.iter().any(|sample| sample.loss > best_loss);
        if self.is_in_initial_design()
            || self.samples.len() < self.initial_design_size() / 2
            || !has_distinct_losses
        {
            return self.latin_hypercube(rng);
        }

        if self.samples.len() > MAX_GP_SAMPLES || self.trial_count() > 2 * MAX_GP_SAMPLES {
            self.process = None;
            return tpe::propose(&self.cube, &self.samples, &self.pending, &self.tried_points, rng);
        }

        let process = self.process.get_or_insert_with(|| {
            let mut process = basins::fit(&self.cube, &self.samples);
            self.pending.iter().for_each(|point| process.add_pending(point));
            process
        });
        acquisition::maximize(&self.cube, process, &self.tried_points, rng)
    }

    /// Returns the next Latin hypercube point. Each group of consecutive trials has one point in
    /// every slice of every axis.
    fn latin_hypercube(&self, rng: &mut SplitMix64) -> Vec<f64> {
        let size = self.initial_design_size();
        let mut permutation_rng = SplitMix64::new(self.seed, (self.trial_count() / size) as u64);
        self.cube.snapped_point(|_| {
            let mut slices: Vec<_> = (0..size).collect();
            permutation_rng.shuffle(&mut slices);
            (slices[self.trial_count() % size] as f64 + rng.uniform()) / size as f64
        })
    }

    fn first_untried(&mut self) -> ParameterValues {
        loop {
            let values = self.cube.nth_combination(self.next_combination);
            // Stop at the end even without a new point. A continuous range can be so narrow that
            // all its values have been tried.
            if self.is_new(&values) || self.next_combination >= self.size.unwrap_or(0) {
                return values;
            }
            self.next_combination += 1;
        }
    }

    fn is_new(&self, values: &ParameterValues) -> bool {
        !self.tried_points.contains(&cube::point_key(&self.cube.locate(values, false).0))
    }

    fn mark_tried(&mut self, values: &ParameterValues, is_transferred: bool) -> Vec<f64> {
        let (point, is_in_space) = self.cube.locate(values, is_transferred);
        if is_in_space {
            self.tried_points.insert(cube::point_key(&point));
        }
        point
    }
}
