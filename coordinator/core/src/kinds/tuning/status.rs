//! The status of a hyperparameter search and its trials.

use std::collections::BTreeMap;

use api::ids::ModelId;
use api::records::{Phase, RecordRef};
use api::space::{self, ParameterValues};
use api::tracking::Number;
use serde::{Deserialize, Serialize};

/// The state of a search.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TuningStatus {
    /// The phase. A search succeeds if it ends by itself with a best trial.
    pub phase: Phase,
    /// A sentence on what the search is doing or why it ended.
    pub reason: String,
    /// A problem that does not stop the search.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The seed in use.
    pub seed: u64,
    /// The number of trials in each state.
    pub counts: TrialCounts,
    /// The best trial that was not stopped early. If there is none, the best stopped trial.
    pub best: Option<Trial>,
    /// The id and best trial of the best warm-start parent, if the parents had the same data and
    /// code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub best_of_parents: Option<(String, Trial)>,
    /// The recent and unfinished trials. The others are in [`super::TrialPage`] records.
    pub trials: Vec<Trial>,
    /// The number of trial pages.
    #[serde(rename = "pages")]
    pub page_count: u32,
    /// Why the search starts no more trials.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "end")]
    pub end_reason: Option<SearchEndReason>,
    /// When `end_reason` was set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decided_ms: Option<u64>,
    /// When the search ended.
    pub ended_ms: Option<u64>,
    /// One entry per improvement: (the number of trials that had ended, the new best value).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub improvements: Vec<(u32, f64)>,
    /// The metric names that trials reported. Cleared once a trial reports the objective.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_metrics: Vec<String>,
    /// Recent trials' losses at each rung, a point where early stopping compares trials. Rung `n`
    /// is a trial's `n`th report of the objective.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rungs: BTreeMap<u64, Vec<f64>>,
}

impl TuningStatus {
    /// Returns the number of trials that have ended since the best value last improved.
    pub fn trials_since_improvement(&self) -> u32 {
        self.improvements.last().map_or(0, |(finished_at_improvement, _)| {
            self.counts.finished_count() - finished_at_improvement
        })
    }
}

/// The number of trials in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrialCounts {
    /// All trials so far.
    pub created: u32,
    /// Trials whose program succeeded.
    pub succeeded: u32,
    /// Trials that failed or could not start.
    pub failed: u32,
    /// Trials that were stopped for any reason.
    pub stopped: u32,
    /// Ended trials that reported the objective, even as NaN or before a failure.
    #[serde(rename = "reported")]
    pub with_objective: u32,
    /// Trials that have a [`Trial::value`].
    #[serde(rename = "measured")]
    pub with_usable_value: u32,
}

impl TrialCounts {
    /// Returns the number of trials that have ended.
    pub fn finished_count(&self) -> u32 {
        self.succeeded + self.failed + self.stopped
    }

    /// Returns the number of trials that have not ended.
    pub fn running_count(&self) -> u32 {
        self.created - self.finished_count()
    }
}

/// Why a search starts no more trials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SearchEndReason {
    /// The maximum number of trials was started.
    Trials,
    /// Every combination was tried.
    Exhausted,
    /// A trial reached the target value.
    Target,
    /// Too many trials in a row brought no improvement.
    Patience,
    /// The best value has converged.
    Convergence,
    /// The time limit was reached.
    Time,
    /// A user stopped the search.
    Stopped,
    /// The search cannot continue, for this reason.
    Error(String),
}

/// A run with a single set of hyperparameter values.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trial {
    /// The trial number, starting at 1.
    pub number: u32,
    /// The name of the trial's run. It may contain uppercase letters if it is a SageMaker job name.
    pub name: String,
    /// An index into `TuningSpec::definitions`. Each definition has its own search space and
    /// objective.
    pub definition: usize,
    /// The hyperparameter values, as passed to the program.
    pub parameters: ParameterValues,
    /// The trial's job or command. `None` if it does not exist yet or was rejected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<RecordRef>,
    /// Queued, running, or a terminal phase.
    pub phase: Phase,
    /// Why the trial failed, was stopped, or has no value.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The objective's last value, once the trial has ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objective: Option<Number>,
    /// The model that the trial registered. SageMaker jobs write theirs to S3 instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelId>,
    /// When the trial was proposed.
    pub created_ms: u64,
    /// When the trial was submitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submitted_ms: Option<u64>,
    /// When the trial first ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// When the trial ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Whether the search, an early stopping rule or a user stopped the trial. False for a trial
    /// that stopped at its own time or resource limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_cut_short")]
    pub was_stopped_early: bool,
    /// The last Hyperband rung that the trial reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rung: Option<u64>,
}

impl Trial {
    /// Returns the objective, if it is finite and the trial did not fail.
    pub fn value(&self) -> Option<f64> {
        let objective = self.objective.filter(|_| self.phase != Phase::Failed)?.0;
        objective.is_finite().then_some(objective)
    }

    /// Converts the trial to the sampler's representation.
    pub fn to_sampler_trial(&self, spec: &super::TuningSpec) -> space::SampledTrial {
        let outcome = match self.value() {
            _ if self.ended_ms.is_none() => space::TrialOutcome::Pending,
            Some(value) => space::TrialOutcome::Loss(spec.to_loss(value)),
            None => space::TrialOutcome::Failed,
        };
        let values = self.parameters.clone();
        space::SampledTrial { space: self.definition, values, outcome, is_transferred: false }
    }
}
