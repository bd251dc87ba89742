//! Finds the ignored settings of the resources that a request builds on, such as an endpoint's
//! configuration and models, or a pipeline's steps.
//!
//! Stored requests are classified again, because their records may come from a release that
//! reported nothing.

use api::ignored::IgnoredSetting;
use coordinator_core::kinds::model::IGNORED_SETTINGS_PREFIX as MODEL_PREFIX;
use coordinator_core::kinds::monitor::MonitorDefinition;
use coordinator_core::kinds::pipeline::{PipelineStep, StepAction};
use serde_json::Value;

use super::table::printable_name;
use super::{SAGEMAKER, classify, without_internal_fields};
use crate::context::OperationCall;
use crate::error::Result;
use crate::values::{get_str, to_record_name};
use crate::{configs, endpoints, instances, models, pipelines};

/// The start of the names of the settings in a pipeline's definition.
const DEFINITION_PREFIX: &str = "PipelineDefinition";

/// Returns the ignored settings of the resources that a request names.
pub(super) async fn ignored_settings(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let request = call.request;
    let settings = match call.operation {
        "CreateEndpoint" | "UpdateEndpoint" => of_endpoint_config(call).await,
        "CreateTransformJob" => of_model(call, request["ModelName"].as_str()).await,
        "CreateInferenceRecommendationsJob" => {
            of_model(call, request["InputConfig"]["ModelName"].as_str()).await
        }
        "CreateInferenceComponent" | "UpdateInferenceComponent" => of_component(call).await,
        "CreateMonitoringSchedule" | "UpdateMonitoringSchedule" => of_job_definition(call).await,
        "CreatePipeline" | "UpdatePipeline" => of_pipeline_definition(call).await,
        "StartPipelineExecution" => of_saved_pipeline(call).await,
        _ => Ok(Vec::new()),
    };

    // The handler reports a missing or invalid resource, with the error that AWS's clients expect.
    settings.or_else(|error| if error.is_temporary() { Err(error) } else { Ok(Vec::new()) })
}

/// Returns the prefixes of the earlier entries that an update makes obsolete, because it names
/// another resource.
pub(super) fn replaced_prefixes(operation: &str, request: &Value) -> Option<String> {
    let specification = &request["Specification"];
    let has_new_model =
        specification["ModelName"].is_string() || specification["Container"].is_object();
    let has_new_definition = request["PipelineDefinition"].is_string()
        || request["PipelineDefinitionS3Location"].is_object();

    match operation {
        "UpdateInferenceComponent" if has_new_model => Some(MODEL_PREFIX.to_owned()),
        "UpdatePipeline" if has_new_definition => Some(DEFINITION_PREFIX.to_owned()),
        _ => None,
    }
}

/// Puts `prefix` before the names of the settings.
pub(super) fn prefixed(prefix: &str, mut settings: Vec<IgnoredSetting>) -> Vec<IgnoredSetting> {
    for setting in &mut settings {
        setting.name = format!("{prefix}.{}", setting.name);
    }
    settings
}

/// Classifies the request that created another resource. Nothing is refused, because the resource
/// already exists, or its own request is still to come.
fn of_request(
    call: OperationCall<'_>,
    prefix: &str,
    operation: &str,
    request: &Value,
) -> Vec<IgnoredSetting> {
    let findings = classify(call.api, SAGEMAKER, operation, request);
    prefixed(prefix, findings.reported)
}

async fn of_endpoint_config(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let name = get_str(call.request, "EndpointConfigName");
    let config = configs::find(call.api, call.caller, name).await?.spec.request;

    let mut settings = of_request(call, "EndpointConfig", "CreateEndpointConfig", &config);
    let is_isolated = config["EnableNetworkIsolation"] == true;
    for variant in endpoints::rollout::all_variants(&config) {
        let name = instances::variant_model_name(variant);
        settings.extend(of_model_with_isolation(call, name, is_isolated).await?);
    }
    Ok(settings)
}

async fn of_model(call: OperationCall<'_>, name: Option<&str>) -> Result<Vec<IgnoredSetting>> {
    of_model_with_isolation(call, name, false).await
}

/// `is_isolated` tells whether an endpoint's configuration asks to isolate the model.
async fn of_model_with_isolation(
    call: OperationCall<'_>,
    name: Option<&str>,
    is_isolated: bool,
) -> Result<Vec<IgnoredSetting>> {
    let Some(name) = name else { return Ok(Vec::new()) };
    let model = models::find_model(call.api, call.caller, name).await?;
    let prefix = format!("{MODEL_PREFIX}[{}]", printable_name(name));

    // A version in the registry keeps only the containers of its request.
    Ok(match model.spec.source.as_ref().filter(|_| !model.spec.is_registered) {
        Some(source) => {
            let mut request = source.request.clone();
            if is_isolated && request.is_object() {
                request["EnableNetworkIsolation"] = true.into();
            }
            of_request(call, &prefix, "CreateModel", &request)
        }
        None => prefixed(&prefix, model.ignored_settings),
    })
}

/// Returns the settings of an inference component's model, and for a new one those of its endpoint.
async fn of_component(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let OperationCall { api, caller, request, .. } = call;
    let mut settings = of_model(call, request["Specification"]["ModelName"].as_str()).await?;
    if let Some(name) = request["EndpointName"].as_str() {
        settings.extend(endpoints::ENDPOINT.find(api, caller, name).await?.ignored_settings);
    }
    Ok(settings)
}

async fn of_job_definition(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let config = &call.request["MonitoringScheduleConfig"];
    let Some(name) = config["MonitoringJobDefinitionName"].as_str() else { return Ok(Vec::new()) };

    let id = to_record_name(name)?;
    let definition = call.api.client.record::<MonitorDefinition>(id.as_str()).await?;
    let operation = format!("Create{}JobDefinition", get_str(config, "MonitoringType"));
    Ok(of_request(call, "JobDefinition", &operation, &definition.spec.request))
}

async fn of_pipeline_definition(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let definition_json = pipelines::read_definition(call.api, call.request).await?;
    definition_json.map_or(Ok(Vec::new()), |text| of_definition_text(call, &text))
}

async fn of_saved_pipeline(call: OperationCall<'_>) -> Result<Vec<IgnoredSetting>> {
    let name = get_str(call.request, "PipelineName");
    let pipeline = pipelines::find_pipeline(call.api, call.caller, name).await?;
    match pipelines::original_definition(&pipeline.spec) {
        Some(text) => of_definition_text(call, &text),
        None => Ok(pipeline.ignored_settings),
    }
}

fn of_definition_text(call: OperationCall<'_>, text: &str) -> Result<Vec<IgnoredSetting>> {
    let pipeline = pipelines::definition::translate(&call.api.options.instance_types, text)?;
    let mut settings = Vec::new();
    for PipelineStep { name, action, .. } in &pipeline.definition.steps {
        let prefix = format!("Steps[{}]", printable_name(name));
        match action {
            StepAction::Request { operation, arguments, .. } => {
                let request = without_internal_fields(arguments);
                settings.extend(of_request(call, &prefix, operation, &request));
            }
            StepAction::Callback { .. }
                if pipeline.queue_urls.get(name).is_some_and(Value::is_string) =>
            {
                let reason = "no message is sent; ListPipelineExecutionSteps returns the token";
                settings.push(IgnoredSetting::new(format!("{prefix}.SqsQueueUrl"), reason));
            }
            _ => {}
        }
    }

    let document: Value = serde_json::from_str(text).unwrap_or_default();
    if super::table::is_effective(&document["MlflowConfig"]) {
        let reason = "steps join the experiment of PipelineExperimentConfig";
        settings.push(IgnoredSetting::new("MlflowConfig", reason));
    }
    Ok(prefixed(DEFINITION_PREFIX, settings))
}
