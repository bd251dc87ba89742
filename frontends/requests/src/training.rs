//! Builds the pipeline that trains a model on a table, registers it, and optionally deploys and monitors it.
//!
//! This file decides the parameters, the steps and their order. `cluster train` renders them as a file that users can
//! edit (`file.rs`), and the console as a specification (`definition.rs`).

mod definition;
mod file;

use api::Name;
use coordinator_core::kinds::pipeline::{Branch, Type};
use python::automl::{SECONDS_DEFAULT, Training};
use serde_json::{Value, json};

/// The percentage of requests that the endpoint captures for its monitor.
const CAPTURE_PERCENT: u32 = 100;

/// The builder of a training pipeline.
#[derive(Debug)]
pub struct TrainingPipeline<'a> {
    /// The name of the pipeline, its model group and its endpoint.
    pub name: &'a Name,
    /// The data and the options of the training.
    pub training: &'a Training,
    /// Whether a model that passes the quality check is deployed.
    pub deploys: bool,
}

impl TrainingPipeline<'_> {
    /// A database cannot be a baseline, and the requests of a forecast always move on in time.
    pub fn monitors(&self) -> bool {
        self.deploys && self.training.data.is_some() && self.training.horizon.is_none()
    }

    fn steps(&self) -> impl Iterator<Item = TrainingStep> {
        TrainingStep::ALL.into_iter().filter(|step| match step {
            TrainingStep::Train | TrainingStep::Register => true,
            TrainingStep::CheckQuality | TrainingStep::Refuse | TrainingStep::Deploy => {
                self.deploys
            }
            TrainingStep::Monitor => self.monitors(),
        })
    }

    /// Lists all parameters except `data`, whose default depends on where the pipeline is saved.
    fn numeric_parameters(&self) -> Vec<NumericParameter> {
        let mut parameters = Vec::new();
        let mut add = |name, value_type, default| {
            parameters.push(NumericParameter { name, value_type, default })
        };

        if let Some(seconds) = limit(self.training) {
            add("seconds", Type::Integer, json!(seconds));
        }
        if let Some(trials) = self.training.trials {
            add("trials", Type::Integer, json!(trials));
        }
        if self.deploys {
            add("min_gain", Type::Float, json!(self.training.min_gain()));
        }

        parameters
    }
}

struct NumericParameter {
    name: &'static str,
    value_type: Type,
    default: Value,
}

#[derive(Clone, Copy)]
enum TrainingStep {
    Train,
    Register,
    CheckQuality,
    Refuse,
    Deploy,
    Monitor,
}

impl TrainingStep {
    const ALL: [Self; 6] = [
        Self::Train,
        Self::Register,
        Self::CheckQuality,
        Self::Refuse,
        Self::Deploy,
        Self::Monitor,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Train => "train",
            Self::Register => "register",
            Self::CheckQuality => "good",
            Self::Refuse => "refuse",
            Self::Deploy => "deploy",
            Self::Monitor => "monitor",
        }
    }

    /// The step that must end first, although this step uses none of its results.
    fn predecessor(self) -> Option<Self> {
        match self {
            Self::CheckQuality => Some(Self::Register),
            Self::Monitor => Some(Self::Deploy),
            _ => None,
        }
    }

    /// The outcome of the quality check that this step requires.
    fn branch(self) -> Option<Branch> {
        let outcome = match self {
            Self::Deploy => true,
            Self::Refuse => false,
            _ => return None,
        };

        Some(Branch { step: Self::CheckQuality.name().into(), outcome })
    }
}

/// Whether a generated pipeline can have a step with this name.
pub fn is_generated_step(name: &str) -> bool {
    TrainingStep::ALL.iter().any(|step| step.name() == name)
}

/// The limit of a training in seconds, if it has one.
pub fn limit(training: &Training) -> Option<u64> {
    training.seconds.or(training.trials.is_none().then_some(SECONDS_DEFAULT))
}
