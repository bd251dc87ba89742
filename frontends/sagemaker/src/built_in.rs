//! Converts `CreateTrainingJob` for a built-in algorithm to a native job, using only the
//! algorithm's schema.

mod image_classification;
mod values;

use std::num::NonZeroU32;

use api::job::{Channel, DEFAULT_LANES, DeviceKind, RankCount, UnsetSettings};
use api::schema::{AlgorithmSchema, Engine};
use api::spec::SageMakerRequest;
use api::{JobSpec, Name};
use serde_json::{Value, json};

pub(crate) use self::image_classification::{match_last_metric, user_metric_patterns};
use crate::channels::InputChannels;
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::images::native_algorithm_schema;
use crate::training::rules;
use crate::values::{RESERVED_HYPERPARAMETER_PREFIX, get_str, parse_tags, reject_if_used};
use crate::{images, instances, jobs};

/// Returns the schema of the native algorithm that the request selects, or `None` if the job runs
/// an external program instead.
pub(crate) fn native_schema<'a>(
    api: &'a ApiContext,
    request: &Value,
) -> Option<&'a AlgorithmSchema> {
    let image = get_str(&request["AlgorithmSpecification"], "TrainingImage");
    let is_command = images::training_library(image, &request["HyperParameters"]).is_some()
        || has_entry_point(request) && images::find_environment(image).is_some();
    native_algorithm_schema(&api.options, image).filter(|_| !is_command)
}

pub(crate) fn has_entry_point(request: &Value) -> bool {
    request["HyperParameters"][format!("{RESERVED_HYPERPARAMETER_PREFIX}program")].is_string()
        || !jobs::container_argv(&request["AlgorithmSpecification"]).is_empty()
}

/// Returns the regular expression that finds a metric in an algorithm's log.
pub(crate) fn metric_regex(schema: &AlgorithmSchema, metric: &str) -> String {
    match schema.engine {
        Engine::Network => format!("(?i) {}=(\\S+)", regex::escape(&metric.replace(':', "-"))),
        _ => format!(" {} (\\S+)", regex::escape(metric)),
    }
}

/// Builds `MetricDefinitions` for all of an algorithm's metrics.
pub(crate) fn metric_definitions(schema: &AlgorithmSchema) -> Value {
    let names = schema.metrics.iter().map(|metric| &metric.name);
    names.map(|name| json!({ "Name": name, "Regex": metric_regex(schema, name) })).collect()
}

/// Builds the job for a `CreateTrainingJob` request.
pub(crate) async fn build_job(
    api: &ApiContext,
    schema: &AlgorithmSchema,
    name: Name,
    request: &Value,
) -> Result<JobSpec> {
    reject_unsupported(schema, request)?;
    let mut spec: JobSpec = api::json::convert(&json!({ "name": name, "algorithm": schema.name }))
        .map_err(validation_error)?;

    let mut sources = InputChannels::default();
    let mut notes = Vec::new();
    for channel in input_channels(request) {
        let name = get_str(channel, "ChannelName");
        sources.add(api, name, &channel["DataSource"]["S3DataSource"]).await?;
        let uri = sources.uris.get(name).cloned().unwrap_or_default();
        let content_type = values::content_type(schema, channel);
        spec.channels.insert(name.to_owned(), Channel { content_type, ..Channel::new(uri) });
    }

    let instance_count = instances::job_instance_count(&request["ResourceConfig"])?.get();
    match schema.engine {
        Engine::Network => image_classification::translate(request, &mut spec)?,
        _ => {
            spec.hyperparameters = values::parse_hyperparameters(schema, request);
            // Lanes are the fixed parts that a batch is split into. Each rank needs at least one.
            let lanes =
                instance_count.clamp(DEFAULT_LANES, spec.batch.global.get()).next_power_of_two();
            spec.batch.lanes = at_least_one(lanes);
        }
    }

    let ranks = at_least_one(instance_count).min(spec.batch.lanes);
    spec.resources.ranks = RankCount::Fixed(ranks);
    if ranks.get() < instance_count {
        notes.push(format!(
            "each batch is split into {ranks} parts, so only {ranks} of {instance_count} instances are used"
        ));
    }

    spec.tags = parse_tags(request);
    spec.rules = rules::from_request(request);

    if let Some(channel) =
        schema.channels.iter().find(|it| it.required && !spec.channels.contains_key(&it.name))
    {
        let channel_names = Vec::from_iter(spec.channels.keys().map(String::as_str)).join(", ");
        let algorithm = &schema.name;
        let channel = &channel.name;
        return Err(validation_error(format!(
            "`{algorithm}` needs the channel `{channel}`, but InputDataConfig has [{channel_names}]"
        )));
    }

    spec.resolve(schema).and_then(|()| spec.validate()).map_err(validation_error)?;

    let mut instance = instances::from_request(api, &request["ResourceConfig"]);
    // An instance type without GPUs is an explicit choice of the CPU.
    if schema.engine == Engine::Network && instance.as_ref().is_none_or(|it| it.size.gpus > 0) {
        spec.unset = UnsetSettings::ALL;
        let capacity = api.client.job_capacity().await?;
        notes.extend((api.options.choose_gpu_settings)(&mut spec, &capacity));
    }
    if let Some(instance) = &mut instance {
        spec.resources.threads_per_rank = instance.size.cpus;
        let gpus = std::mem::take(&mut instance.size.gpus);
        let accelerator = instance.size.accelerator.take();
        let algorithm = &schema.name;
        let instance_type = &instance.name;
        if spec.resources.device == DeviceKind::Cuda {
            notes.extend((gpus > 1).then(|| {
                format!("{algorithm} uses one of the {gpus} GPUs of each {instance_type}")
            }));
        } else if gpus > 0 || accelerator.is_some() {
            notes.push(format!(
                "{algorithm} runs on the CPU: the accelerators of {instance_type} are not used"
            ));
        }
    }

    let note = notes.into_iter().reduce(|combined, next_note| format!("{combined}; {next_note}"));
    let sagemaker_request = SageMakerRequest {
        selections: sources.selections,
        instance,
        note,
        ..SageMakerRequest::default()
    };
    spec.requested = Some(Box::new(sagemaker_request.with_request(request.clone())));

    api::ignored::job::refresh(&mut spec, schema, &[]);
    Ok(spec)
}

fn input_channels(request: &Value) -> impl Iterator<Item = &Value> {
    request["InputDataConfig"].as_array().into_iter().flatten()
}

fn at_least_one(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN)
}

fn validation_error(error: impl ToString) -> ApiError {
    ApiError::validation(error.to_string())
}

/// Rejects unsupported settings that cannot be ignored without changing what the job does.
fn reject_unsupported(schema: &AlgorithmSchema, request: &Value) -> Result<()> {
    if has_entry_point(request) {
        let name = &schema.name;
        return Err(validation_error(format!(
            "the built-in algorithm `{name}` does not run a script: remove the entry point"
        )));
    }

    let any_source = |predicate: &dyn Fn(&Value) -> bool| {
        input_channels(request).any(|it| predicate(&it["DataSource"]))
    };
    reject_if_used(&[
        ("InstanceGroups", request["ResourceConfig"]["InstanceGroups"][0].is_object()),
        ("FileSystemDataSource", any_source(&|source| source["FileSystemDataSource"].is_object())),
    ])
}
