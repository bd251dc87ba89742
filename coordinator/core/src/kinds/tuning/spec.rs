//! The specification of a hyperparameter search (a tuning job).

use std::cmp::Ordering;

use api::schema::Direction;
use api::space::{Method, Space};
use api::spec::Spec;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Trial;
use crate::kinds::child::Request;

/// Maximum number of trials in one search.
pub const TRIALS_MAX: u32 = 10_000;
/// Maximum number of trials that run at the same time.
pub const PARALLEL_MAX: u32 = 200;
/// Maximum number of job definitions.
pub const DEFINITIONS_MAX: usize = 10;
/// Maximum number of searches that a warm start learns from.
pub const PARENTS_MAX: usize = 5;

/// The specification of a search, which cannot change after creation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TuningSpec {
    /// The jobs or commands that the trials run.
    pub definitions: Vec<Definition>,
    /// Whether small or large values of the objective are better.
    pub direction: Direction,
    /// How trials are chosen.
    #[serde(default)]
    pub strategy: Strategy,
    /// Maximum number of trials. A finite space can end the search earlier.
    pub trials: u32,
    /// Maximum number of trials that run at the same time.
    pub parallel: u32,
    /// A seed that makes the trials reproducible. `None` picks one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// Stops trials by the median rule. Hyperband has a rule of its own.
    #[serde(default)]
    pub early_stopping: bool,
    /// Hyperband's resource range.
    #[serde(default)]
    pub resource: Resource,
    /// The criteria for ending the search early.
    #[serde(default)]
    pub completion: Completion,
    /// Earlier searches to learn from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_start: Option<WarmStart>,
    /// The SageMaker request that created the search.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl TuningSpec {
    /// Creates a Bayesian search that runs one trial at a time.
    pub fn new(definitions: Vec<Definition>, direction: Direction, trials: u32) -> Self {
        Self {
            definitions,
            direction,
            strategy: Strategy::default(),
            trials,
            parallel: 1,
            seed: None,
            early_stopping: false,
            resource: Resource::default(),
            completion: Completion::default(),
            warm_start: None,
            request: None,
        }
    }

    /// Converts an objective value to a loss, for which smaller is better.
    pub fn loss(&self, objective: f64) -> f64 {
        if self.direction == Direction::Maximize { -objective } else { objective }
    }

    /// Orders trials best first. Trials that were cut short come after the others, and those
    /// without a value come last.
    pub fn order(&self, one: &Trial, other: &Trial) -> Ordering {
        let class = |it: &Trial| (it.value().is_none(), it.value().is_some() && it.is_cut_short);
        let loss = |it: &Trial| it.value().map_or(0.0, |value| self.loss(value) + 0.0);
        let by_class = class(one).cmp(&class(other));
        by_class.then(loss(one).total_cmp(&loss(other))).then(one.number.cmp(&other.number))
    }

    /// Returns the number of trials that the search runs unless it ends early.
    pub fn total(&self) -> u32 {
        let points = self.definitions.iter().map(|it| it.space.count().unwrap_or(u64::MAX));
        points.fold(0, u64::saturating_add).min(self.trials.into()) as u32
    }

    /// Returns the objective's name, or all names if the definitions differ.
    pub fn objective(&self) -> String {
        let mut names: Vec<_> = self.definitions.iter().map(|it| it.objective.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names.join(" or ")
    }
}

/// A program or algorithm, and the hyperparameters to search for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definition {
    /// A name that distinguishes this definition. May be empty if it is the only one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The metric whose last value is the result of a trial.
    pub objective: String,
    /// The hyperparameter ranges.
    pub space: Space,
    /// The job, command or request that each trial runs.
    pub template: Template,
}

/// A trial without the values of its parameters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Template {
    /// A job, whose hyperparameters or keys such as `batch.global` are set, or a command with `{name}` in its arguments
    /// or variables. Its name is replaced.
    Workload(Box<Spec>),
    /// A `CreateTrainingJob`, whose `HyperParameters` are set. `-001-` and eight digits are added to its
    /// `TrainingJobName`.
    Request(Request),
}

/// How trials are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Strategy {
    /// Chooses points with a model of the results so far.
    #[default]
    Bayesian,
    /// Chooses points at random.
    Random,
    /// Tries every combination once.
    Grid,
    /// Chooses points at random, and lets only the best third continue at each rung.
    Hyperband,
}

api::displayed_as_written!(Strategy);

impl Strategy {
    /// Returns the sampling method for this strategy.
    pub fn method(self) -> Method {
        match self {
            Self::Bayesian => Method::Bayesian,
            Self::Random | Self::Hyperband => Method::Random,
            Self::Grid => Method::Grid,
        }
    }
}

/// Hyperband's resource: how often a trial has reported the objective, which is usually once per epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Resource {
    /// The first rung. `None` means 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<u64>,
    /// The resource of a full trial; a trial that exceeds it is stopped. `None` lets trials end by
    /// themselves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<u64>,
}

/// The criteria that end a search before its last trial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Completion {
    /// Ends the search when a trial reaches this value. Running trials are stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<f64>,
    /// Ends the search after this many trials in a row without improvement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patience: Option<u32>,
    /// Ends the search once the best value has improved by less than 1 % over many trials.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub convergence: bool,
    /// Ends the search this long after its creation. Running trials are stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_time: Option<Span>,
}

/// Earlier searches to learn from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmStart {
    /// The ids of the earlier searches, which must have ended.
    pub parents: Vec<String>,
    /// Whether the parents used different data or code, so that their results only guide the
    /// search. Otherwise they count as its own.
    #[serde(default)]
    pub is_transfer: bool,
}
