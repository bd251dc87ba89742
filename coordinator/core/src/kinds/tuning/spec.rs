//! The specification of a hyperparameter search (a tuning job).

use std::cmp::Ordering;

use api::schema::MetricDirection;
use api::space::{SamplingMethod, SearchSpace};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Trial;
use crate::kinds::child::SageMakerRequest;

/// Maximum number of trials in one search.
pub const MAX_TRIALS: u32 = 10_000;
/// Maximum number of trials that run at the same time.
pub const MAX_PARALLEL_TRIALS: u32 = 200;
/// Maximum number of job definitions.
pub const MAX_DEFINITIONS: usize = 10;
/// Maximum number of searches that a warm start learns from.
pub const MAX_WARM_START_PARENTS: usize = 5;

/// The specification of a search, which cannot change after creation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TuningSpec {
    /// The jobs or commands that the trials run.
    pub definitions: Vec<TrialDefinition>,
    /// Whether small or large values of the objective are better.
    pub direction: MetricDirection,
    /// How trials are chosen.
    #[serde(default)]
    pub strategy: SearchStrategy,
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
    pub resource: HyperbandResource,
    /// The criteria for ending the search early.
    #[serde(default)]
    pub completion: CompletionCriteria,
    /// Earlier searches to learn from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warm_start: Option<WarmStart>,
    /// The SageMaker request that created the search.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl TuningSpec {
    /// Creates a Bayesian search that runs one trial at a time.
    pub fn new(definitions: Vec<TrialDefinition>, direction: MetricDirection, trials: u32) -> Self {
        Self {
            definitions,
            direction,
            strategy: SearchStrategy::default(),
            trials,
            parallel: 1,
            seed: None,
            early_stopping: false,
            resource: HyperbandResource::default(),
            completion: CompletionCriteria::default(),
            warm_start: None,
            request: None,
        }
    }

    /// Converts an objective value to a loss, for which smaller is better.
    pub fn to_loss(&self, objective: f64) -> f64 {
        if self.direction == MetricDirection::Maximize { -objective } else { objective }
    }

    /// Orders trials best first. Trials that were stopped early come after the others, and those
    /// without a value come last.
    pub fn compare_trials(&self, left: &Trial, right: &Trial) -> Ordering {
        let tier = |trial: &Trial| {
            (trial.value().is_none(), trial.value().is_some() && trial.was_stopped_early)
        };
        // Adding 0.0 turns -0.0 into 0.0, which `total_cmp` would otherwise order differently.
        let loss = |trial: &Trial| trial.value().map_or(0.0, |value| self.to_loss(value) + 0.0);
        let by_tier = tier(left).cmp(&tier(right));
        by_tier.then(loss(left).total_cmp(&loss(right))).then(left.number.cmp(&right.number))
    }

    /// Returns the number of trials that the search runs unless it ends early.
    pub fn planned_trials(&self) -> u32 {
        let space_sizes =
            self.definitions.iter().map(|it| it.space.point_count().unwrap_or(u64::MAX));
        space_sizes.fold(0, u64::saturating_add).min(self.trials.into()) as u32
    }

    /// Returns the objective's name, or all names if the definitions differ.
    pub fn objective_name(&self) -> String {
        let mut names: Vec<_> = self.definitions.iter().map(|it| it.objective.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names.join(" or ")
    }
}

/// A program or algorithm, and the hyperparameters to search for it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrialDefinition {
    /// A name that distinguishes this definition. May be empty if it is the only one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The metric whose last value is the result of a trial.
    pub objective: String,
    /// The hyperparameter ranges.
    pub space: SearchSpace,
    /// The job, command or request that each trial runs.
    pub template: TrialTemplate,
}

/// A trial without the values of its parameters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrialTemplate {
    /// A job or a command (a user program). In a job, each trial sets hyperparameters or keys such
    /// as `batch.global`. In a command, it fills in `{name}` in the arguments and variables. Each
    /// trial gets its own name.
    Workload(Box<WorkloadSpec>),
    /// A `CreateTrainingJob` request. Each trial sets its `HyperParameters`, and appends the trial
    /// number and an eight-digit hash to its `TrainingJobName`.
    Request(SageMakerRequest),
}

/// How trials are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SearchStrategy {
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

api::impl_display_via_serde!(SearchStrategy);

impl SearchStrategy {
    /// Returns the sampling method for this strategy.
    pub fn sampling_method(self) -> SamplingMethod {
        match self {
            Self::Bayesian => SamplingMethod::Bayesian,
            Self::Random | Self::Hyperband => SamplingMethod::Random,
            Self::Grid => SamplingMethod::Grid,
        }
    }
}

/// Hyperband's resource: how many times a trial has reported the objective, usually once per epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HyperbandResource {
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
pub struct CompletionCriteria {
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
    pub max_time: Option<TimeSpan>,
}

/// Earlier searches to learn from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmStart {
    /// The ids of the earlier searches, which must have ended.
    pub parents: Vec<String>,
    /// Whether the earlier searches used different data or code, so that their results only guide
    /// the sampler. Otherwise their trials count as results of this search.
    #[serde(default)]
    pub is_transfer: bool,
}
