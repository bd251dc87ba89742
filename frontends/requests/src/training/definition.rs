//! Renders a training pipeline as a specification. The steps and parameters match those that
//! `cluster train` writes, but each run generates its own data preparation flow.

use api::records::WorkerView;
use api::spec::model::CHECKED_GAIN_METRIC;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::model::{self, ModelSpec};
use coordinator_core::kinds::pipeline::{
    CachePolicy, Condition, Operator, ParameterType, PipelineDefinition, PipelineParameter,
    PipelineSpec, PipelineStep, StepAction, get_expr, join_expr, runs_folder, uri_expr,
};
use python::automl::{NOT_DEPLOYED_MESSAGE, spread_across_workers};
use serde_json::{Value, json};

use super::{CAPTURE_PERCENT, TrainingPipeline, TrainingStep};
use crate::error::{RequestError, Result};
use crate::monitor::{CreateMonitorArgs, DEFAULT_MIN_ROWS};

/// A placeholder for a value that is only known at run time.
const PLACEHOLDER_URI: &str = "s3://known-later/value";

impl TrainingPipeline<'_> {
    /// Builds the specification for a table and a time limit. `default_bucket_uri` is the URI
    /// prefix of the project's files.
    pub fn to_spec(
        &self,
        default_bucket_uri: &str,
        workers: &[WorkerView],
    ) -> Result<PipelineSpec> {
        let mut steps = Vec::new();
        for step in self.steps() {
            let action = self.step_action(step, default_bucket_uri, workers)?;
            let after =
                Vec::from_iter(step.predecessor().map(|predecessor| predecessor.name().to_owned()));
            let is_cached = matches!(step, TrainingStep::Train);
            let cache = is_cached.then_some(CachePolicy { expire_ms: None, code: None });
            steps.push(PipelineStep {
                after,
                branch: step.branch(),
                cache,
                ..PipelineStep::new(step.name().into(), action)
            });
        }

        let parameter = |name: &str, value_type, default| PipelineParameter {
            name: name.into(),
            value_type,
            default: Some(default),
            choices: Vec::new(),
        };
        let mut parameters =
            vec![parameter("data", ParameterType::String, json!(self.training.data_uri))];
        for numeric in self.numeric_parameters() {
            parameters.push(parameter(numeric.name, numeric.value_type, numeric.default));
        }

        let outputs = Some(format!("{default_bucket_uri}{}", runs_folder(self.name)));
        let definition =
            PipelineDefinition { parameters, steps, outputs, ..PipelineDefinition::default() };
        Ok(PipelineSpec { definition, ..PipelineSpec::default() })
    }

    fn step_action(
        &self,
        step: TrainingStep,
        default_bucket_uri: &str,
        workers: &[WorkerView],
    ) -> Result<StepAction> {
        let name = self.name;
        let data = uri_expr("/", vec![get_expr("Parameters.data")]);

        Ok(match step {
            TrainingStep::Train => {
                let mut command =
                    self.training.build_command(name.clone()).map_err(RequestError::usage)?;
                spread_across_workers(&mut command, workers);
                let job = ChildSpec::Workload(command.into());

                let kind = job.kind().to_owned();
                let mut child = json!(job);
                child["channels"]["train"] = data.clone();
                child["hyperparameters"]["source"] = data;
                child["hyperparameters"]["time"] = join_expr(vec![get_expr("Parameters.seconds")]);
                StepAction::Start { kind, child, is_unowned: false }
            }
            TrainingStep::Register => {
                let version =
                    ModelSpec { from: Some(PLACEHOLDER_URI.into()), ..ModelSpec::default() };
                let register =
                    model::ModelEdit { is_automatic: true, ..model::ModelEdit::default() };
                let register =
                    ChildSpec::Record(register.into_register_request(name.clone(), version));
                persistent_step(&register, &join_expr(vec![get_expr("Steps.train.model")]))
            }
            TrainingStep::CheckQuality => {
                let gain = get_expr(&format!("Steps.train.metrics.{CHECKED_GAIN_METRIC}"));
                let min_gain = get_expr("Parameters.min_gain");
                StepAction::Condition(vec![Condition::Compare(
                    gain,
                    Operator::GreaterOrEqual,
                    min_gain,
                )])
            }
            TrainingStep::Reject => StepAction::Fail(message_expression(NOT_DEPLOYED_MESSAGE)),
            TrainingStep::Deploy => {
                let capture = crate::monitor::capture_setting(CAPTURE_PERCENT, default_bucket_uri);
                let deploy =
                    crate::endpoint::deploy_edit(PLACEHOLDER_URI.to_owned(), None, Some(capture));
                // The quality step lets a failed model through only if `min_gain` was lowered.
                let deploy = ChildSpec::Record(deploy.into_deploy_request(name.clone(), true));
                persistent_step(&deploy, &join_expr(vec![get_expr("Steps.register.model")]))
            }
            TrainingStep::Monitor => {
                let endpoint = name.to_string();
                let baseline = PLACEHOLDER_URI.to_owned();
                let options = CreateMonitorArgs {
                    endpoint,
                    baseline,
                    sheet: self.training.sheet.clone(),
                    min_rows: DEFAULT_MIN_ROWS,
                    ..CreateMonitorArgs::default()
                };
                let monitor = ChildSpec::Record(crate::monitor::build_request(
                    &options,
                    default_bucket_uri,
                    None,
                )?);
                persistent_step(&monitor, &data)
            }
        })
    }
}

/// Converts a built-in message with `{steps.…}` and `{parameters.…}` placeholders to a pipeline
/// expression.
fn message_expression(text: &str) -> Value {
    // After splitting at braces, the odd parts are placeholders. Expressions capitalize their first
    // word, as in `Steps.train`.
    let part = |(index, part): (usize, &str)| match index % 2 {
        0 => json!(part),
        _ => get_expr(&(part[..1].to_uppercase() + &part[1..])),
    };
    join_expr(text.split(['{', '}']).enumerate().map(part).collect())
}

/// Builds a step whose record outlives the run, substituting `replacement` for [`PLACEHOLDER_URI`].
fn persistent_step(record: &ChildSpec, replacement: &Value) -> StepAction {
    fn replace_placeholder(value: &mut Value, replacement: &Value) {
        match value {
            Value::String(text) if text == PLACEHOLDER_URI => *value = replacement.clone(),
            Value::Array(children) => {
                children.iter_mut().for_each(|it| replace_placeholder(it, replacement))
            }
            Value::Object(children) => {
                children.values_mut().for_each(|it| replace_placeholder(it, replacement))
            }
            _ => {}
        }
    }

    let kind = record.kind().to_owned();
    let mut child = json!(record);
    replace_placeholder(&mut child, replacement);
    StepAction::Start { kind, child, is_unowned: true }
}
