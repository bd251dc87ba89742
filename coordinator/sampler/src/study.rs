//! Tracks the trials in one search space, and picks the method that proposes its next point.

use std::collections::BTreeSet;

use api_job::space::{Method, Outcome, Point, Space, Trial};

use crate::cube::{self, Cube, Sample};
use crate::gaussian_process::{GaussianProcess, SAMPLES_MAX};
use crate::random::Random;
use crate::{acquisition, basins, tpe};

/// How many random points are drawn before falling back to enumerating untried ones.
const DRAWS_MAX: usize = 32;

pub struct Study<'a> {
    cube: Cube<'a>,
    /// The number of points in the space. `None` if it is continuous.
    size: Option<u64>,
    seed: u64,
    /// The finished trials. A failed trial gets the worst loss of the others.
    samples: Vec<Sample>,
    pending: Vec<Vec<f64>>,
    /// The keys of the points that must not be proposed again.
    tried: BTreeSet<Vec<u64>>,
    /// The combinations before this one have been tried.
    next_combination: u64,
    /// The Gaussian process, fitted once for all proposals.
    process: Option<GaussianProcess>,
}

impl<'a> Study<'a> {
    pub fn new<'t>(
        space: &'a Space,
        trials: impl Iterator<Item = &'t Trial> + Clone,
        seed: u64,
        index: usize,
    ) -> Self {
        let mut study = Self {
            cube: Cube::new(space),
            size: space.count().ok(),
            seed: Random::new(seed, !(index as u64)).next(),
            samples: Vec::new(),
            pending: Vec::new(),
            tried: BTreeSet::new(),
            next_combination: 0,
            process: None,
        };

        let worst = trials.clone().filter_map(cube::loss).reduce(f64::max).unwrap_or(f64::INFINITY);
        for trial in trials {
            let point = study.mark(&trial.values, trial.is_transferred);
            match trial.outcome {
                Outcome::Pending => study.pending.push(point),
                _ => study.samples.push(Sample { point, loss: cube::loss(trial).unwrap_or(worst) }),
            }
        }
        study
    }

    pub fn trials(&self) -> usize {
        self.samples.len() + self.pending.len()
    }

    pub fn is_exhausted(&self) -> bool {
        self.size.is_some_and(|size| self.tried.len() as u64 >= size)
    }

    /// Returns whether the first Latin hypercube is still incomplete.
    pub fn is_starting(&self) -> bool {
        self.trials() < self.start_size()
    }

    pub fn best(&self) -> f64 {
        self.samples.iter().map(|sample| sample.loss).fold(f64::INFINITY, f64::min)
    }

    /// Proposes a point and marks it as pending. The space must not be exhausted.
    pub fn propose(&mut self, method: Method, random: &mut Random) -> Point {
        let wanted = match method {
            Method::Bayesian => Some(self.promising(random)),
            Method::Grid if self.size.is_some() => None,
            Method::Grid | Method::Random => Some(self.cube.random(random)),
        };

        let draws = wanted.map(|first| {
            let others = std::iter::repeat_with(|| self.cube.random(random)).take(DRAWS_MAX);
            std::iter::once(first).chain(others).map(|point| self.cube.values(&point))
        });
        let drawn = draws.into_iter().flatten().find(|values| self.is_new(values));
        let values = drawn.unwrap_or_else(|| self.first_untried());

        let point = self.mark(&values, false);
        if let Some(process) = &mut self.process {
            process.expect(&point);
        }
        self.pending.push(point);
        values
    }

    fn start_size(&self) -> usize {
        (self.cube.axes.len() + 3).min(12)
    }

    fn promising(&mut self, random: &mut Random) -> Vec<f64> {
        let best = self.best();
        let has_contrast = self.samples.iter().any(|sample| sample.loss > best);
        if self.is_starting() || self.samples.len() < self.start_size() / 2 || !has_contrast {
            return self.latin_hypercube(random);
        }

        if self.samples.len() > SAMPLES_MAX || self.trials() > 2 * SAMPLES_MAX {
            self.process = None;
            return tpe::propose(&self.cube, &self.samples, &self.pending, &self.tried, random);
        }

        let process = self.process.get_or_insert_with(|| {
            let mut process = basins::fit(&self.cube, &self.samples);
            self.pending.iter().for_each(|point| process.expect(point));
            process
        });
        acquisition::maximize(&self.cube, process, &self.tried, random)
    }

    /// Each group of consecutive trials has one point in every slice of every axis.
    fn latin_hypercube(&self, random: &mut Random) -> Vec<f64> {
        let size = self.start_size();
        let mut order = Random::new(self.seed, (self.trials() / size) as u64);
        self.cube.point(|_| {
            let mut slices: Vec<_> = (0..size).collect();
            order.shuffle(&mut slices);
            (slices[self.trials() % size] as f64 + random.uniform()) / size as f64
        })
    }

    fn first_untried(&mut self) -> Point {
        loop {
            let values = self.cube.nth(self.next_combination);
            // A continuous range can be so narrow that all its numbers have been tried.
            if self.is_new(&values) || self.next_combination >= self.size.unwrap_or(0) {
                return values;
            }
            self.next_combination += 1;
        }
    }

    fn is_new(&self, values: &Point) -> bool {
        !self.tried.contains(&cube::bits(&self.cube.locate(values, false).0))
    }

    fn mark(&mut self, values: &Point, is_transferred: bool) -> Vec<f64> {
        let (point, is_own) = self.cube.locate(values, is_transferred);
        if is_own {
            self.tried.insert(cube::bits(&point));
        }
        point
    }
}
