//! The pipeline of a training. Its steps and parameters are those that `cluster train` writes, but each run drafts its own flow.

use api::records::WorkerView;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::model::{self, ModelSpec};
use coordinator_core::kinds::pipeline::{
    Cache, Condition, Definition, Operator, Parameter, PipelineSpec, Step, StepAction, Type,
    address, get, join, runs_folder,
};
use python::automl::{NOT_DEPLOYED, spread};
use serde_json::{Value, json};

use super::{CAPTURE_PERCENT, TrainingPipeline, TrainingStep};
use crate::error::{Error, Result};
use crate::monitor::{Create, MIN_ROWS};

/// Stands for a value that only a run knows.
const LATER: &str = "s3://known-later/value";

impl TrainingPipeline<'_> {
    /// Builds the specification for a table and a time limit.
    /// `files`: how the addresses of the project's files begin.
    pub fn to_spec(&self, files: &str, workers: &[WorkerView]) -> Result<PipelineSpec> {
        let mut steps = Vec::new();
        for step in self.steps() {
            let action = self.step_action(step, files, workers)?;
            let after =
                Vec::from_iter(step.predecessor().map(|predecessor| predecessor.name().to_owned()));
            let is_cached = matches!(step, TrainingStep::Train);
            let cache = is_cached.then_some(Cache { expire_ms: None, code: None });
            steps.push(Step {
                after,
                branch: step.branch(),
                cache,
                ..Step::new(step.name().into(), action)
            });
        }

        let parameter = |name: &str, of, default| Parameter {
            name: name.into(),
            of,
            default: Some(default),
            choices: Vec::new(),
        };
        let mut parameters = vec![parameter("data", Type::String, json!(self.training.data))];
        for numeric in self.numeric_parameters() {
            parameters.push(parameter(numeric.name, numeric.value_type, numeric.default));
        }

        let outputs = Some(format!("{files}{}", runs_folder(self.name)));
        let definition = Definition { parameters, steps, outputs, ..Definition::default() };
        Ok(PipelineSpec { definition, ..PipelineSpec::default() })
    }

    fn step_action(
        &self,
        step: TrainingStep,
        files: &str,
        workers: &[WorkerView],
    ) -> Result<StepAction> {
        let name = self.name;
        let data = address("/", vec![get("Parameters.data")]);

        Ok(match step {
            TrainingStep::Train => {
                let mut command = self.training.command(name.clone()).map_err(Error::usage)?;
                spread(&mut command, workers);
                let job = Child::Workload(command.into());

                let (kind, mut child) = (job.kind().to_owned(), json!(job));
                child["channels"]["train"] = data.clone();
                child["hyperparameters"]["source"] = data;
                child["hyperparameters"]["time"] = join(vec![get("Parameters.seconds")]);
                StepAction::Start { kind, child, is_unowned: false }
            }
            TrainingStep::Register => {
                let version = ModelSpec { from: Some(LATER.into()), ..ModelSpec::default() };
                let register = model::Edit { is_automatic: true, ..model::Edit::default() };
                let register = Child::Record(register.register(name.clone(), version));
                lasting(&register, &join(vec![get("Steps.train.model")]))
            }
            TrainingStep::CheckQuality => {
                let (gain, least) = (get("Steps.train.metrics.gain"), get("Parameters.min_gain"));
                StepAction::Condition(vec![Condition::Compare(
                    gain,
                    Operator::GreaterOrEqual,
                    least,
                )])
            }
            TrainingStep::Refuse => StepAction::Fail(message(NOT_DEPLOYED)),
            TrainingStep::Deploy => {
                let capture = crate::monitor::capture(CAPTURE_PERCENT, files);
                let deploy = crate::endpoint::deployment(LATER.to_owned(), None, Some(capture));
                let deploy = Child::Record(deploy.of(name.clone()));
                lasting(&deploy, &join(vec![get("Steps.register.model")]))
            }
            TrainingStep::Monitor => {
                let (endpoint, baseline) = (name.to_string(), LATER.to_owned());
                let options =
                    Create { endpoint, baseline, min_rows: MIN_ROWS, ..Create::default() };
                let monitor = Child::Record(crate::monitor::apply(&options, files, None)?);
                lasting(&monitor, &data)
            }
        })
    }
}

/// The expression for a text of ours with `{steps.…}` and `{parameters.…}`.
fn message(text: &str) -> Value {
    let part = |(at, part): (usize, &str)| match at % 2 {
        0 => json!(part),
        _ => get(&(part[..1].to_uppercase() + &part[1..])),
    };
    join(text.split(['{', '}']).enumerate().map(part).collect())
}

/// A step whose record outlives the run. `later` takes the place of [`LATER`].
fn lasting(record: &Child, later: &Value) -> StepAction {
    fn fill(value: &mut Value, later: &Value) {
        match value {
            Value::String(text) if text == LATER => *value = later.clone(),
            Value::Array(all) => all.iter_mut().for_each(|it| fill(it, later)),
            Value::Object(all) => all.values_mut().for_each(|it| fill(it, later)),
            _ => {}
        }
    }
    let (kind, mut child) = (record.kind().to_owned(), json!(record));
    fill(&mut child, later);
    StepAction::Start { kind, child, is_unowned: true }
}
