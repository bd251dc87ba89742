//! Translates SageMaker's definition of a pipeline. Expressions stay as they are, and the engine checks the graph.

use std::collections::BTreeMap;

use api::resources::InstanceSize;
use coordinator_core::kinds::function::INVOKE;
use coordinator_core::kinds::pipeline::{
    ANSWERED, Branch, Cache, Condition, Definition, Operator, Parameter, Retry, Step, StepAction,
    Type, is_expression,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::properties;
use crate::error::{ApiError, Result};
use crate::functions::{invocation, name_in};
use crate::monitors::checks;
use crate::sizes::shown;
use crate::values::{duration_ms, text};
use crate::{instances, model};

/// The only version of the format.
const VERSION: &str = "2020-12-01";
/// The types of steps that make a request, each with what it creates and whether that outlives the run.
const REQUESTS: [(&str, &str, bool); 9] = [
    ("Processing", "ProcessingJob", false),
    ("Training", "TrainingJob", false),
    ("Tuning", "HyperParameterTuningJob", false),
    ("AutoML", "AutoMLJob", false),
    ("Transform", "TransformJob", false),
    ("Model", "Model", true),
    ("RegisterModel", "ModelPackage", true),
    ("EndpointConfig", "EndpointConfig", true),
    ("Endpoint", "Endpoint", true),
];
/// What a retry policy can be for. None of them is the failure of a program.
const EXCEPTIONS: [&str; 5] = [
    "Step.SERVICE_FAULT",
    "Step.THROTTLING",
    "SageMaker.JOB_INTERNAL_ERROR",
    "SageMaker.CAPACITY_ERROR",
    "SageMaker.RESOURCE_LIMIT",
];
/// The retries of a policy that has no limit of its own, as on AWS.
const RETRIES: u32 = 5;

/// A definition, and what the engine does not need of it.
#[derive(Debug, Default)]
pub(super) struct Translated {
    pub(super) definition: Definition,
    /// `PipelineExperimentConfig`.
    pub(super) experiment: Value,
    /// The `SqsQueueUrl` of each callback.
    pub(super) queues: Map<String, Value>,
}

/// `added`: the instance types of cluster.toml.
pub(super) fn translate(added: &BTreeMap<String, InstanceSize>, given: &str) -> Result<Translated> {
    let translate = || {
        let mut whole: Value = serde_json::from_str(given).map_err(|error| error.to_string())?;
        if whole["Version"] != VERSION {
            return Err(unexpected("Version", &whole["Version"], &format!("\"{VERSION}\"")));
        }
        let experiment = whole["PipelineExperimentConfig"].take();
        name_experiment(&mut whole["Steps"], &experiment);
        let mut all = Translated { experiment, ..Translated::default() };
        let parameters = list(&whole, "Parameters")?.iter().map(|it| parameter(it, "Name", "Type"));
        all.definition.parameters = parameters.collect::<Result<_, _>>()?;
        all.add(list(&whole, "Steps")?, None)?;
        for step in &all.definition.steps {
            let checked = properties::check(&json!(step.action), &all.definition.steps);
            checked.and_then(|()| check_request(added, step)).map_err(within(&step.name))?;
        }
        Ok(all)
    };
    translate().map_err(|problem: String| {
        ApiError::validation(format!("Unable to parse pipeline definition. {problem}"))
    })
}

fn unexpected(member: &str, found: &Value, expected: &str) -> String {
    let found = if found.is_null() { "missing".to_owned() } else { shown(&found.to_string()) };
    format!("`{member}` is {found}, expected {expected}")
}

fn within(step: &str) -> impl Fn(String) -> String {
    move |problem| format!("Step `{}`: {problem}", shown(step))
}

/// A member that is a list or absent.
fn list<'a>(of: &'a Value, member: &str) -> Result<&'a [Value], String> {
    match &of[member] {
        Value::Array(all) => Ok(all),
        Value::Null => Ok(&[]),
        other => Err(unexpected(member, other, "a list")),
    }
}

fn required<'a>(of: &'a Value, member: &str) -> Result<&'a str, String> {
    of[member].as_str().ok_or_else(|| unexpected(member, &of[member], "a text"))
}

/// Replaces `PipelineExperimentConfig.NAME` by its expression.
fn name_experiment(value: &mut Value, config: &Value) {
    let name = text(value, "Get").strip_prefix("PipelineExperimentConfig.");
    if let Some(known) = name.and_then(|name| config.get(name)) {
        *value = known.clone();
    } else if let Value::Array(all) = value {
        all.iter_mut().for_each(|one| name_experiment(one, config));
    } else if let Value::Object(all) = value {
        all.values_mut().for_each(|one| name_experiment(one, config));
    }
}

/// `name`, `of`: the members with its name and its type.
fn parameter(given: &Value, name: &str, of: &str) -> Result<Parameter, String> {
    let name = required(given, name)?.to_owned();
    let of = match text(given, of) {
        "String" => Type::String,
        "Integer" => Type::Integer,
        "Float" => Type::Float,
        "Boolean" => Type::Boolean,
        _ => {
            let problem = unexpected(of, &given[of], "String, Integer, Float or Boolean");
            return Err(format!("Parameter `{}`: {problem}", shown(&name)));
        }
    };
    let default = Some(given["DefaultValue"].clone()).filter(|it| !it.is_null());
    Ok(Parameter { name, of, default, choices: list(given, "EnumValues")?.to_vec() })
}

impl Translated {
    /// Adds steps, and those on both sides of their conditions.
    fn add(&mut self, steps: &[Value], branch: Option<&Branch>) -> Result<(), String> {
        for given in steps {
            let name = required(given, "Name")?;
            let step = self.step(name, given).map_err(within(name))?;
            let is_condition = matches!(step.action, StepAction::Condition(_));
            self.definition.steps.push(Step { branch: branch.cloned(), ..step });
            for (side, outcome) in [("IfSteps", true), ("ElseSteps", false)] {
                if is_condition {
                    let steps = list(&given["Arguments"], side).map_err(within(name))?;
                    self.add(steps, Some(&Branch { step: name.to_owned(), outcome }))?;
                }
            }
        }
        Ok(())
    }

    fn step(&mut self, name: &str, given: &Value) -> Result<Step, String> {
        let arguments = &given["Arguments"];
        let action = match required(given, "Type")? {
            "Condition" => StepAction::Condition(conditions(arguments)?),
            "Fail" => {
                StepAction::Fail(arguments.get("ErrorMessage").map_or(json!(""), Value::clone))
            }
            "Callback" => {
                self.queues.insert(name.to_owned(), given["SqsQueueUrl"].as_str().into());
                let outputs = list(given, "OutputParameters")?.iter();
                let outputs = outputs.map(|it| parameter(it, "OutputName", "OutputType"));
                let outputs = outputs.collect::<Result<_, _>>()?;
                StepAction::Callback { arguments: arguments.clone(), outputs, timeout_ms: None }
            }
            "Lambda" => {
                let function = name_in(required(given, "FunctionArn")?).map_err(|it| it.message)?;
                let outputs = list(given, ANSWERED)?;
                outputs
                    .iter()
                    .try_for_each(|it| parameter(it, "OutputName", "OutputType").map(drop))?;
                let event = if arguments.is_null() { json!({}) } else { arguments.clone() };
                StepAction::Request {
                    operation: INVOKE.into(),
                    arguments: json!({ "FunctionName": function, "Payload": event, ANSWERED: outputs }),
                    name_member: Some(invocation::NAME.into()),
                    is_unowned: false,
                }
            }
            check if checks::TYPES.contains(&check) => {
                let mut job = arguments.as_object().cloned().unwrap_or_default();
                job.insert(checks::CHECK.into(), checks::of_step(given)?);
                self.request("Processing", &job.into())?
            }
            other => self.request(other, arguments)?,
        };
        let mut step = Step::new(name.to_owned(), action);
        for other in list(given, "DependsOn")? {
            let wrong = || unexpected("DependsOn", other, "names of steps");
            step.after.push(other.as_str().ok_or_else(wrong)?.to_owned());
        }
        for file in list(given, "PropertyFiles")? {
            let output = required(file, "OutputName")?;
            let place = properties::output(arguments, output)?;
            let place = place.map_or_else(|| format!("'{output}'"), |place| place.to_string());
            let folder =
                format!("Steps.{name}.ProcessingOutputConfig.Outputs[{place}].S3Output.S3Uri");
            let parts = json!([{ "Get": folder }, file["FilePath"]]);
            let address = json!({ "Std:Join": { "On": "/", "Values": parts } });
            step.files.insert(required(file, "PropertyFileName")?.to_owned(), address);
        }
        step.cache = cache(&given["CacheConfig"])?;
        step.retry = retry(list(given, "RetryPolicies")?)?;
        text(given, "DisplayName").clone_into(&mut step.title);
        text(given, "Description").clone_into(&mut step.description);
        Ok(step)
    }

    fn request(&self, kind: &str, arguments: &Value) -> Result<StepAction, String> {
        let Some(&(_, noun, is_unowned)) = REQUESTS.iter().find(|(known, ..)| *known == kind)
        else {
            let known = REQUESTS.map(|(known, ..)| known).join(", ");
            return Err(format!(
                "steps of the type `{}` cannot run here; expected {known}, QualityCheck, ClarifyCheck, Condition, Fail, Callback or Lambda",
                shown(kind)
            ));
        };
        let wrong = || unexpected("Arguments", arguments, "the members of a request");
        let mut members = arguments.as_object().ok_or_else(wrong)?.clone();
        let name = format!("{noun}Name");
        let has = |member: &str| !arguments[member].is_null();
        if has("ModelDeployConfig") {
            return Err(
                "a step cannot have a ModelDeployConfig: add steps that deploy the model".into()
            );
        }
        let name_member = match kind {
            "Endpoint" if has(&name) => None,
            // A version has the name of its group.
            "RegisterModel" if has("ModelPackageGroupName") => members.remove(&name).and(None),
            _ => Some(name),
        };
        if let ("Training" | "Processing", Value::Object(names)) = (kind, &self.experiment) {
            let mut config = arguments["ExperimentConfig"].as_object().cloned().unwrap_or_default();
            config.extend(names.clone().into_iter().filter(|(_, name)| !name.is_null()));
            members.insert("ExperimentConfig".into(), config.into());
        }
        let (operation, arguments) = (format!("Create{noun}"), members.into());
        Ok(StepAction::Request { operation, arguments, name_member, is_unowned })
    }
}

/// Checks what is known of a request before the pipeline runs.
fn check_request(added: &BTreeMap<String, InstanceSize>, step: &Step) -> Result<(), String> {
    let StepAction::Request { operation, arguments, name_member, .. } = &step.action else {
        return Ok(());
    };
    if operation == INVOKE {
        return Ok(());
    }
    let mut request = arguments.clone();
    if let Some(member) = name_member {
        request[member] = "name".into();
    }
    model::convert(operation, &mut request);
    let request = instances::for_check(added, &request);
    model::check_except(operation, &request, is_expression).map_err(|error| error.message)
}

fn conditions(of: &Value) -> Result<Vec<Condition>, String> {
    list(of, "Conditions")?.iter().map(condition).collect()
}

fn condition(given: &Value) -> Result<Condition, String> {
    let value = |member: &str| match &given[member] {
        Value::Null => Err(unexpected(member, &Value::Null, "a value in each condition")),
        value => Ok(value.clone()),
    };
    let operator = match text(given, "Type") {
        "Equals" => Operator::Equal,
        "GreaterThan" => Operator::Greater,
        "GreaterThanOrEqualTo" => Operator::GreaterOrEqual,
        "LessThan" => Operator::Less,
        "LessThanOrEqualTo" => Operator::LessOrEqual,
        "In" => return Ok(Condition::In(value("QueryValue")?, value("Values")?)),
        "Or" => return conditions(given).map(Condition::Or),
        "Not" => {
            // Older versions of the SDK use the second name.
            let inner = value("Condition").or_else(|error| value("Expression").or(Err(error)))?;
            return Ok(Condition::Not(Box::new(condition(&inner)?)));
        }
        _ => return Err(unexpected("Type", &given["Type"], "a condition such as Equals or In")),
    };
    Ok(Condition::Compare(value("LeftValue")?, operator, value("RightValue")?))
}

fn cache(config: &Value) -> Result<Option<Cache>, String> {
    match &config["Enabled"] {
        Value::Bool(true) => {}
        Value::Bool(false) | Value::Null => return Ok(None),
        other => return Err(unexpected("CacheConfig.Enabled", other, "true or false")),
    }
    let expire_ms = config.get("ExpireAfter").filter(|it| !it.is_null()).map(|after| {
        let wrong = || unexpected("ExpireAfter", after, "a duration such as P30D or PT12H");
        after.as_str().and_then(duration_ms).ok_or_else(wrong)
    });
    Ok(Some(Cache { expire_ms: expire_ms.transpose()?, code: None }))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Policy {
    exception_type: Vec<String>,
    interval_seconds: Option<u64>,
    backoff_rate: Option<f64>,
    max_attempts: Option<u32>,
    expire_after_min: Option<u64>,
}

/// The cluster does not tell AWS's kinds of faults apart, so the policy with the most attempts counts for all.
fn retry(policies: &[Value]) -> Result<Option<Retry>, String> {
    let mut all = Vec::new();
    for given in policies {
        let policy = Policy::deserialize(given).map_err(|e| format!("`RetryPolicies`: {e}"))?;
        if !policy.exception_type.iter().all(|name| EXCEPTIONS.contains(&name.as_str())) {
            let expected = format!("some of {}", EXCEPTIONS.join(", "));
            return Err(unexpected("ExceptionType", &given["ExceptionType"], &expected));
        }
        let expire_ms = policy.expire_after_min.map(|minutes| minutes.saturating_mul(60_000));
        let retries = policy.max_attempts.or(expire_ms.and(Some(u32::MAX))).unwrap_or(RETRIES);
        all.push(Retry {
            attempts: retries.saturating_add(1),
            interval_ms: policy.interval_seconds.unwrap_or(1).saturating_mul(1000),
            backoff: policy.backoff_rate.unwrap_or(2.0).max(1.0),
            expire_ms,
            only_faults: true,
        });
    }
    Ok(all.into_iter().max_by_key(|retry| retry.attempts))
}

#[cfg(test)]
mod tests;
