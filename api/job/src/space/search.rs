//! The input and output of the hyperparameter sampler.

use serde::{Deserialize, Serialize};

use super::{ParameterValues, SearchSpace};

/// How the next point is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SamplingMethod {
    /// By a model of the results so far.
    Bayesian,
    /// Independently of the results.
    Random,
    /// Every combination once. No parameter may be continuous.
    Grid,
}

/// The result of a trial so far.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialOutcome {
    /// The trial is unfinished. New proposals avoid its neighborhood.
    Pending,
    /// The trial ended without a finite objective, which counts as a bad result.
    Failed,
    /// The objective, negated if higher is better.
    Loss(f64),
}

/// A point that was proposed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SampledTrial {
    /// The index of the trial's search space.
    pub space: usize,
    /// The trial's parameter values. A trial inherited from an earlier search (a warm start) may
    /// lack values, or have values outside the ranges.
    pub values: ParameterValues,
    /// The trial's result.
    pub outcome: TrialOutcome,
    /// Whether the trial ran with different data or code. It still guides the search, but its point
    /// may be tried again.
    pub is_transferred: bool,
}

/// The state of a search.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SearchState {
    /// How points are chosen.
    pub method: SamplingMethod,
    /// The random seed. Equal seeds and trials give equal proposals.
    pub seed: u64,
    /// One search space per job definition.
    pub spaces: Vec<SearchSpace>,
    /// All trials so far, with those of a warm start first.
    pub trials: Vec<SampledTrial>,
}

/// A point to try.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The index of the point's search space.
    pub space: usize,
    /// A value for each parameter of that space.
    pub values: ParameterValues,
}
