//! Translates a SageMaker pipeline definition for the cluster's pipeline engine. Expressions pass
//! through unchanged, and the engine validates the graph.

use std::collections::BTreeMap;

use api::resources::InstanceSize;
use coordinator_core::kinds::function::INVOKE_OPERATION;
use coordinator_core::kinds::pipeline::{
    Branch, CALLBACK_OUTPUTS_PROPERTY, CachePolicy, Condition, Operator, ParameterType,
    PipelineDefinition, PipelineParameter, PipelineStep, RetryPolicy, StepAction, is_expression,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::properties;
use crate::error::{ApiError, Result};
use crate::functions::{invocation, parse_function_name};
use crate::monitors::checks;
use crate::sizes::truncate_for_display;
use crate::values::{get_str, parse_duration_ms};
use crate::{instances, model};

/// The only version of the definition format.
const FORMAT_VERSION: &str = "2020-12-01";
/// The step types that call a `Create…` operation, as
/// `(step type, resource created, whether it outlives the run)`.
const REQUEST_STEP_TYPES: [(&str, &str, bool); 9] = [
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
/// The exception types that a retry policy may list. None covers a failure in the user's code.
const RETRYABLE_EXCEPTIONS: [&str; 5] = [
    "Step.SERVICE_FAULT",
    "Step.THROTTLING",
    "SageMaker.JOB_INTERNAL_ERROR",
    "SageMaker.CAPACITY_ERROR",
    "SageMaker.RESOURCE_LIMIT",
];
/// The retry count for a policy that sets no limit, as on AWS.
const DEFAULT_RETRIES: u32 = 5;

/// A translated definition, plus the SageMaker settings that the engine does not use.
#[derive(Debug, Default)]
pub(crate) struct TranslatedPipeline {
    pub(crate) definition: PipelineDefinition,
    /// The definition's `PipelineExperimentConfig`.
    pub(super) experiment_config: Value,
    /// The `SqsQueueUrl` of each callback.
    pub(crate) queue_urls: Map<String, Value>,
}

/// Parses and validates a definition. `custom_instance_types` comes from cluster.toml.
pub(crate) fn translate(
    custom_instance_types: &BTreeMap<String, InstanceSize>,
    definition_json: &str,
) -> Result<TranslatedPipeline> {
    let try_translate = || {
        let mut document: Value =
            serde_json::from_str(definition_json).map_err(|error| error.to_string())?;
        if document["Version"] != FORMAT_VERSION {
            return Err(unexpected_value(
                "Version",
                &document["Version"],
                &format!("\"{FORMAT_VERSION}\""),
            ));
        }

        let experiment_config = document["PipelineExperimentConfig"].take();
        inline_experiment_config(&mut document["Steps"], &experiment_config);
        let mut pipeline =
            TranslatedPipeline { experiment_config, ..TranslatedPipeline::default() };
        let parameters = optional_list(&document, "Parameters")?
            .iter()
            .map(|it| parse_parameter(it, "Name", "Type"));
        pipeline.definition.parameters = parameters.collect::<Result<_, _>>()?;
        pipeline.add_steps(optional_list(&document, "Steps")?, None)?;

        for step in &pipeline.definition.steps {
            let result =
                properties::validate_references(&json!(step.action), &pipeline.definition.steps);
            result
                .and_then(|()| check_request(custom_instance_types, step))
                .map_err(add_step_context(&step.name))?;
        }
        Ok(pipeline)
    };

    try_translate().map_err(|problem: String| {
        ApiError::validation(format!("Unable to parse pipeline definition. {problem}"))
    })
}

fn unexpected_value(field: &str, actual: &Value, expected: &str) -> String {
    let actual = if actual.is_null() {
        "missing".to_owned()
    } else {
        truncate_for_display(&actual.to_string())
    };
    format!("`{field}` is {actual}, expected {expected}")
}

fn add_step_context(step: &str) -> impl Fn(String) -> String {
    move |problem| format!("Step `{}`: {problem}", truncate_for_display(step))
}

/// Reads a list field, treating an absent field as empty.
fn optional_list<'a>(object: &'a Value, field: &str) -> Result<&'a [Value], String> {
    match &object[field] {
        Value::Array(items) => Ok(items),
        Value::Null => Ok(&[]),
        other => Err(unexpected_value(field, other, "a list")),
    }
}

fn required_string<'a>(object: &'a Value, field: &str) -> Result<&'a str, String> {
    object[field].as_str().ok_or_else(|| unexpected_value(field, &object[field], "a string"))
}

/// Replaces each reference to `PipelineExperimentConfig.NAME` with the configured expression.
fn inline_experiment_config(value: &mut Value, config: &Value) {
    let name = get_str(value, "Get").strip_prefix("PipelineExperimentConfig.");
    if let Some(expression) = name.and_then(|name| config.get(name)) {
        *value = expression.clone();
    } else if let Value::Array(items) = value {
        items.iter_mut().for_each(|item| inline_experiment_config(item, config));
    } else if let Value::Object(items) = value {
        items.values_mut().for_each(|item| inline_experiment_config(item, config));
    }
}

/// Parses a pipeline parameter or a declared step output.
fn parse_parameter(
    parameter_json: &Value,
    name_field: &str,
    type_field: &str,
) -> Result<PipelineParameter, String> {
    let name = required_string(parameter_json, name_field)?.to_owned();
    let value_type = match get_str(parameter_json, type_field) {
        "String" => ParameterType::String,
        "Integer" => ParameterType::Integer,
        "Float" => ParameterType::Float,
        "Boolean" => ParameterType::Boolean,
        _ => {
            let problem = unexpected_value(
                type_field,
                &parameter_json[type_field],
                "String, Integer, Float or Boolean",
            );
            return Err(format!("Parameter `{}`: {problem}", truncate_for_display(&name)));
        }
    };

    let default = Some(parameter_json["DefaultValue"].clone()).filter(|it| !it.is_null());
    Ok(PipelineParameter {
        name,
        value_type,
        default,
        choices: optional_list(parameter_json, "EnumValues")?.to_vec(),
    })
}

impl TranslatedPipeline {
    /// Adds steps, including the steps nested in both branches of each condition.
    fn add_steps(&mut self, steps: &[Value], branch: Option<&Branch>) -> Result<(), String> {
        for step_json in steps {
            let name = required_string(step_json, "Name")?;
            let step = self.translate_step(name, step_json).map_err(add_step_context(name))?;
            let is_condition = matches!(step.action, StepAction::Condition(_));
            self.definition.steps.push(PipelineStep { branch: branch.cloned(), ..step });

            for (branch_field, outcome) in [("IfSteps", true), ("ElseSteps", false)] {
                if is_condition {
                    let steps = optional_list(&step_json["Arguments"], branch_field)
                        .map_err(add_step_context(name))?;
                    self.add_steps(steps, Some(&Branch { step: name.to_owned(), outcome }))?;
                }
            }
        }
        Ok(())
    }

    fn translate_step(&mut self, name: &str, step_json: &Value) -> Result<PipelineStep, String> {
        let arguments = &step_json["Arguments"];
        let action = match required_string(step_json, "Type")? {
            "Condition" => StepAction::Condition(parse_conditions(arguments)?),
            "Fail" => {
                StepAction::Fail(arguments.get("ErrorMessage").map_or(json!(""), Value::clone))
            }
            "Callback" => {
                self.queue_urls.insert(name.to_owned(), step_json["SqsQueueUrl"].as_str().into());
                let outputs = optional_list(step_json, "OutputParameters")?.iter();
                let outputs = outputs.map(|it| parse_parameter(it, "OutputName", "OutputType"));
                let outputs = outputs.collect::<Result<_, _>>()?;
                StepAction::Callback { arguments: arguments.clone(), outputs, timeout_ms: None }
            }
            "Lambda" => {
                let function = parse_function_name(required_string(step_json, "FunctionArn")?)
                    .map_err(|it| it.message)?;
                let outputs = optional_list(step_json, CALLBACK_OUTPUTS_PROPERTY)?;
                outputs
                    .iter()
                    .try_for_each(|it| parse_parameter(it, "OutputName", "OutputType").map(drop))?;
                let event = if arguments.is_null() { json!({}) } else { arguments.clone() };
                StepAction::Request {
                    operation: INVOKE_OPERATION.into(),
                    arguments: json!({ "FunctionName": function, "Payload": event, CALLBACK_OUTPUTS_PROPERTY: outputs }),
                    name_field: Some(invocation::INVOCATION_NAME_FIELD.into()),
                    is_unowned: false,
                }
            }
            check if checks::CHECK_STEP_TYPES.contains(&check) => {
                let mut job = arguments.as_object().cloned().unwrap_or_default();
                job.insert(checks::CHECK_FIELD.into(), checks::extract_check_settings(step_json)?);
                self.build_request_action("Processing", &job.into())?
            }
            other => self.build_request_action(other, arguments)?,
        };

        let mut step = PipelineStep::new(name.to_owned(), action);
        for dependency in optional_list(step_json, "DependsOn")? {
            let type_error = || unexpected_value("DependsOn", dependency, "step names");
            step.after.push(dependency.as_str().ok_or_else(type_error)?.to_owned());
        }

        for file in optional_list(step_json, "PropertyFiles")? {
            let output = required_string(file, "OutputName")?;
            let output_index = properties::find_output_index(arguments, output)?;
            let selector =
                output_index.map_or_else(|| format!("'{output}'"), |selector| selector.to_string());
            let folder =
                format!("Steps.{name}.ProcessingOutputConfig.Outputs[{selector}].S3Output.S3Uri");
            let parts = json!([{ "Get": folder }, file["FilePath"]]);
            let file_uri = json!({ "Std:Join": { "On": "/", "Values": parts } });
            step.files.insert(required_string(file, "PropertyFileName")?.to_owned(), file_uri);
        }

        step.cache = parse_cache_config(&step_json["CacheConfig"])?;
        step.retry = parse_retry_policies(optional_list(step_json, "RetryPolicies")?)?;
        get_str(step_json, "DisplayName").clone_into(&mut step.title);
        get_str(step_json, "Description").clone_into(&mut step.description);
        Ok(step)
    }

    fn build_request_action(&self, kind: &str, arguments: &Value) -> Result<StepAction, String> {
        let Some(&(_, resource_name, is_unowned)) =
            REQUEST_STEP_TYPES.iter().find(|(step_type, ..)| *step_type == kind)
        else {
            let supported = REQUEST_STEP_TYPES.map(|(supported, ..)| supported).join(", ");
            return Err(format!(
                "steps of the type `{}` cannot run here; expected {supported}, QualityCheck, ClarifyCheck, Condition, Fail, Callback or Lambda",
                truncate_for_display(kind)
            ));
        };

        let type_error =
            || unexpected_value("Arguments", arguments, "an object with request fields");
        let mut fields = arguments.as_object().ok_or_else(type_error)?.clone();
        let resource_name_field = format!("{resource_name}Name");
        let has_field = |field: &str| !arguments[field].is_null();
        if has_field("ModelDeployConfig") {
            return Err(
                "a step cannot have a ModelDeployConfig: add steps that deploy the model".into()
            );
        }

        // The field that receives a generated name when the step runs, if any.
        let generated_name_field = match kind {
            "Endpoint" if has_field(&resource_name_field) => None,
            // A model package version takes its name from its group.
            "RegisterModel" if has_field("ModelPackageGroupName") => {
                fields.remove(&resource_name_field).and(None)
            }
            _ => Some(resource_name_field),
        };
        if let ("Training" | "Processing", Value::Object(names)) = (kind, &self.experiment_config) {
            let mut config = arguments["ExperimentConfig"].as_object().cloned().unwrap_or_default();
            config.extend(names.clone().into_iter().filter(|(_, name)| !name.is_null()));
            fields.insert("ExperimentConfig".into(), config.into());
        }

        let operation = format!("Create{resource_name}");
        let arguments = fields.into();
        Ok(StepAction::Request {
            operation,
            arguments,
            name_field: generated_name_field,
            is_unowned,
        })
    }
}

/// Validates the parts of a step's request that are known before the pipeline runs.
fn check_request(
    custom_instance_types: &BTreeMap<String, InstanceSize>,
    step: &PipelineStep,
) -> Result<(), String> {
    let StepAction::Request { operation, arguments, name_field: generated_name_field, .. } =
        &step.action
    else {
        return Ok(());
    };
    if operation == INVOKE_OPERATION {
        return Ok(());
    }

    let mut request = arguments.clone();
    // The real name is generated at run time, so validate with a placeholder.
    if let Some(field) = generated_name_field {
        request[field] = "name".into();
    }

    model::coerce_types(operation, &mut request);
    let request = instances::mask_custom_types(custom_instance_types, &request);
    model::validate_partial_request(operation, &request, is_expression)
        .map_err(|error| error.message)
}

fn parse_conditions(object: &Value) -> Result<Vec<Condition>, String> {
    optional_list(object, "Conditions")?.iter().map(parse_condition).collect()
}

fn parse_condition(condition_json: &Value) -> Result<Condition, String> {
    let required_value = |field: &str| match &condition_json[field] {
        Value::Null => Err(unexpected_value(field, &Value::Null, "a value in each condition")),
        value => Ok(value.clone()),
    };

    let operator = match get_str(condition_json, "Type") {
        "Equals" => Operator::Equal,
        "GreaterThan" => Operator::Greater,
        "GreaterThanOrEqualTo" => Operator::GreaterOrEqual,
        "LessThan" => Operator::Less,
        "LessThanOrEqualTo" => Operator::LessOrEqual,
        "In" => return Ok(Condition::In(required_value("QueryValue")?, required_value("Values")?)),
        "Or" => return parse_conditions(condition_json).map(Condition::Or),
        "Not" => {
            // Older SDK versions call this field `Expression`.
            let inner = required_value("Condition")
                .or_else(|error| required_value("Expression").or(Err(error)))?;
            return Ok(Condition::Not(Box::new(parse_condition(&inner)?)));
        }
        _ => {
            return Err(unexpected_value(
                "Type",
                &condition_json["Type"],
                "a condition such as Equals or In",
            ));
        }
    };
    Ok(Condition::Compare(required_value("LeftValue")?, operator, required_value("RightValue")?))
}

fn parse_cache_config(config: &Value) -> Result<Option<CachePolicy>, String> {
    match &config["Enabled"] {
        Value::Bool(true) => {}
        Value::Bool(false) | Value::Null => return Ok(None),
        other => return Err(unexpected_value("CacheConfig.Enabled", other, "true or false")),
    }

    let expire_ms = config.get("ExpireAfter").filter(|it| !it.is_null()).map(|duration| {
        let type_error =
            || unexpected_value("ExpireAfter", duration, "a duration such as P30D or PT12H");
        duration.as_str().and_then(parse_duration_ms).ok_or_else(type_error)
    });
    Ok(Some(CachePolicy { expire_ms: expire_ms.transpose()?, code: None }))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SageMakerRetryPolicy {
    exception_type: Vec<String>,
    interval_seconds: Option<u64>,
    backoff_rate: Option<f64>,
    max_attempts: Option<u32>,
    expire_after_min: Option<u64>,
}

/// Selects the policy with the most attempts and uses it for every error, because the cluster does
/// not distinguish AWS's exception types.
fn parse_retry_policies(policies: &[Value]) -> Result<Option<RetryPolicy>, String> {
    let mut candidates = Vec::new();
    for policy_json in policies {
        let policy = SageMakerRetryPolicy::deserialize(policy_json)
            .map_err(|e| format!("`RetryPolicies`: {e}"))?;
        if !policy.exception_type.iter().all(|name| RETRYABLE_EXCEPTIONS.contains(&name.as_str())) {
            let expected = format!("one or more of {}", RETRYABLE_EXCEPTIONS.join(", "));
            return Err(unexpected_value(
                "ExceptionType",
                &policy_json["ExceptionType"],
                &expected,
            ));
        }

        let expire_ms = policy.expire_after_min.map(|minutes| minutes.saturating_mul(60_000));
        // A policy with only a time limit retries until it expires.
        let retries =
            policy.max_attempts.or(expire_ms.and(Some(u32::MAX))).unwrap_or(DEFAULT_RETRIES);
        candidates.push(RetryPolicy {
            attempts: retries.saturating_add(1),
            interval_ms: policy.interval_seconds.unwrap_or(1).saturating_mul(1000),
            backoff: policy.backoff_rate.unwrap_or(2.0).max(1.0),
            expire_ms,
            only_infrastructure_errors: true,
        });
    }

    Ok(candidates.into_iter().max_by_key(|retry| retry.attempts))
}

#[cfg(test)]
mod tests;
