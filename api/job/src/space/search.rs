//! What the sampler is asked, and what it answers.

use serde::{Deserialize, Serialize};

use super::{Point, Space};

/// How the next point is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// By a model of the results so far.
    Bayesian,
    /// Independently of the results.
    Random,
    /// Every combination once. No parameter may be continuous.
    Grid,
}

/// What is known about a trial.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It has not ended. Proposals keep away from it.
    Pending,
    /// It has ended without a finite objective. It counts as a bad result.
    Failed,
    /// The objective, negated if higher is better.
    Loss(f64),
}

/// A point that was proposed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Trial {
    /// The index of its space.
    pub space: usize,
    /// After a warm start, values may be missing or outside the ranges.
    pub values: Point,
    /// Its result.
    pub outcome: Outcome,
    /// Whether it ran with other data or code. It guides the search, and its point may be tried again.
    pub is_transferred: bool,
}

/// The state of a search.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Search {
    /// How points are chosen.
    pub method: Method,
    /// The same seed and the same trials give the same proposals.
    pub seed: u64,
    /// One for each job definition.
    pub spaces: Vec<Space>,
    /// All trials so far, with those of a warm start first.
    pub trials: Vec<Trial>,
}

/// A point to try.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// The index of its space.
    pub space: usize,
    /// A value for each parameter of that space.
    pub values: Point,
}
