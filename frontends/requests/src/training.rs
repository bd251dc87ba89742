//! Builds the pipeline that trains a model on a table, registers it, and optionally deploys and monitors it.
//!
//! This file decides the parameters, the steps and their order. `cluster train` renders them as a file that users can
//! edit (`file.rs`), and the console as a specification (`definition.rs`).

mod definition;
mod file;

use api::Name;
use coordinator_core::kinds::pipeline::{Branch, ParameterType};
use python::automl::{AutoMlRequest, DEFAULT_TIME_LIMIT_SECONDS};
use serde_json::{Value, json};

/// The percentage of requests that the endpoint captures for its monitor.
const CAPTURE_PERCENT: u32 = 100;

/// Builds a training pipeline.
#[derive(Debug)]
pub struct TrainingPipeline<'a> {
    /// The name of the pipeline, its model group and its endpoint.
    pub name: &'a Name,
    /// The training data and options.
    pub training: &'a AutoMlRequest,
    /// Whether a model that passes the quality check is deployed.
    pub deploys: bool,
}

impl TrainingPipeline<'_> {
    /// Returns whether the pipeline creates a drift monitor. There is none for data from a database
    /// (no `data_uri`), which cannot be a baseline. There is none for a forecast (`horizon`)
    /// either, because the dates in its requests always drift.
    pub fn has_monitor(&self) -> bool {
        self.deploys && self.training.data_uri.is_some() && self.training.horizon.is_none()
    }

    fn steps(&self) -> impl Iterator<Item = TrainingStep> {
        TrainingStep::ALL.into_iter().filter(|step| match step {
            TrainingStep::Train | TrainingStep::Register => true,
            TrainingStep::CheckQuality | TrainingStep::Reject | TrainingStep::Deploy => {
                self.deploys
            }
            TrainingStep::Monitor => self.has_monitor(),
        })
    }

    /// Lists all parameters except `data`, whose default depends on where the pipeline is saved.
    fn numeric_parameters(&self) -> Vec<NumericParameter> {
        let mut parameters = Vec::new();
        let mut add = |name, value_type, default| {
            parameters.push(NumericParameter { name, value_type, default })
        };

        if let Some(seconds) = time_limit_seconds(self.training) {
            add("seconds", ParameterType::Integer, json!(seconds));
        }
        if let Some(trials) = self.training.max_trials {
            add("trials", ParameterType::Integer, json!(trials));
        }
        if self.deploys {
            add("min_gain", ParameterType::Float, json!(self.training.min_gain()));
        }

        parameters
    }
}

struct NumericParameter {
    name: &'static str,
    value_type: ParameterType,
    default: Value,
}

#[derive(Clone, Copy)]
enum TrainingStep {
    Train,
    Register,
    CheckQuality,
    Reject,
    Deploy,
    Monitor,
}

impl TrainingStep {
    const ALL: [Self; 6] = [
        Self::Train,
        Self::Register,
        Self::CheckQuality,
        Self::Reject,
        Self::Deploy,
        Self::Monitor,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Train => "train",
            Self::Register => "register",
            Self::CheckQuality => "good",
            Self::Reject => "refuse",
            Self::Deploy => "deploy",
            Self::Monitor => "monitor",
        }
    }

    /// Returns the step that must finish first, even though this step uses none of its results.
    fn predecessor(self) -> Option<Self> {
        match self {
            Self::CheckQuality => Some(Self::Register),
            Self::Monitor => Some(Self::Deploy),
            _ => None,
        }
    }

    /// Returns the quality check outcome that this step requires.
    fn branch(self) -> Option<Branch> {
        let outcome = match self {
            Self::Deploy => true,
            Self::Reject => false,
            _ => return None,
        };

        Some(Branch { step: Self::CheckQuality.name().into(), outcome })
    }
}

/// Returns whether a generated pipeline can have a step with this name.
pub fn is_generated_step(name: &str) -> bool {
    TrainingStep::ALL.iter().any(|step| step.name() == name)
}

/// Returns the training time limit, if there is one.
pub fn time_limit_seconds(training: &AutoMlRequest) -> Option<u64> {
    training
        .time_limit_seconds
        .or(training.max_trials.is_none().then_some(DEFAULT_TIME_LIMIT_SECONDS))
}
