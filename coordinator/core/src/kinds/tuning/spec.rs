//! What a tuning job is asked to search.

use std::cmp::Ordering;

use api::schema::Direction;
use api::space::{Method, Space};
use api::spec::Spec;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Trial;
use crate::kinds::child::Request;

/// Most trials of one search.
pub const TRIALS_MAX: u32 = 10_000;
/// Most of them at the same time.
pub const PARALLEL_MAX: u32 = 200;
/// Most job definitions.
pub const DEFINITIONS_MAX: usize = 10;
/// Most searches that a warm start learns from.
pub const PARENTS_MAX: usize = 5;

/// A search. It cannot be changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TuningSpec {
    /// What its trials run.
    pub definitions: Vec<Definition>,
    /// Whether small or large values of the objective are better.
    pub direction: Direction,
    /// How trials are chosen.
    #[serde(default)]
    pub strategy: Strategy,
    /// Most trials. A finite space can end the search earlier.
    pub trials: u32,
    /// Most trials at the same time.
    pub parallel: u32,
    /// The same seed gives the same trials; absent: any seed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
    /// Stops trials by the median rule. Hyperband has a rule of its own.
    #[serde(default)]
    pub early_stopping: bool,
    /// For Hyperband.
    #[serde(default)]
    pub resource: Resource,
    /// What ends the search before its last trial.
    #[serde(default)]
    pub completion: Completion,
    /// The searches that it learns from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_start: Option<WarmStart>,
    /// The request of SageMaker's API that created it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl TuningSpec {
    /// A Bayesian search, one trial at a time.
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

    /// The objective as a number for which smaller is better.
    pub fn loss(&self, objective: f64) -> f64 {
        if self.direction == Direction::Maximize { -objective } else { objective }
    }

    /// The better trial is less. Those that were cut short come after the others, and those without a value last.
    pub fn order(&self, one: &Trial, other: &Trial) -> Ordering {
        let class = |it: &Trial| (it.value().is_none(), it.value().is_some() && it.is_cut_short);
        let loss = |it: &Trial| it.value().map_or(0.0, |value| self.loss(value) + 0.0);
        let by_class = class(one).cmp(&class(other));
        by_class.then(loss(one).total_cmp(&loss(other))).then(one.number.cmp(&other.number))
    }

    /// The number of its trials, unless it ends early.
    pub fn total(&self) -> u32 {
        let points = self.definitions.iter().map(|it| it.space.count().unwrap_or(u64::MAX));
        points.fold(0, u64::saturating_add).min(self.trials.into()) as u32
    }

    /// The name of the objective, or the names if its definitions differ in it.
    pub fn objective(&self) -> String {
        let mut names: Vec<_> = self.definitions.iter().map(|it| it.objective.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names.join(" or ")
    }
}

/// A program or algorithm, and the hyperparameters of it that are searched.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definition {
    /// Tells it from the other definitions. It may be empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The metric whose last value is the result of a trial.
    pub objective: String,
    /// The ranges.
    pub space: Space,
    /// What a trial runs.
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
    /// By a model of the results so far.
    #[default]
    Bayesian,
    /// At random.
    Random,
    /// Every combination once.
    Grid,
    /// At random, and only the best third continues at each rung.
    Hyperband,
}

api::displayed_as_written!(Strategy);

impl Strategy {
    /// What the sampler does for it.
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
    /// The first rung; absent: 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min: Option<u64>,
    /// What a whole trial uses. A trial that goes on is stopped. Absent: trials end by themselves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max: Option<u64>,
}

/// What ends a search before its last trial.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Completion {
    /// A trial has this value or a better one. Those that run are stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<f64>,
    /// So many trials in a row have not improved the best value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patience: Option<u32>,
    /// The best value has improved by less than 1 % for a long time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub convergence: bool,
    /// So much time has passed since its creation. Trials that run are stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_time: Option<Span>,
}

/// Earlier searches to learn from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmStart {
    /// Their ids. They must have ended.
    pub parents: Vec<String>,
    /// They had other data or code, so their values only guide the search. Otherwise they count like its own.
    #[serde(default)]
    pub is_transfer: bool,
}
