//! Turns `CreateTrainingJob` for a built-in algorithm into a job. All that it knows of an algorithm is its schema.

mod image_classification;
mod values;

use std::num::NonZeroU32;

use api::job::{Channel, LANES_DEFAULT, Ranks};
use api::schema::{AlgorithmSchema, Engine};
use api::spec::Requested;
use api::{JobSpec, Name};
use serde_json::{Value, json};

pub(crate) use self::image_classification::{defined, last_value};
use crate::channels::Channels;
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::images::schema;
use crate::training::rules;
use crate::values::{OWN, refuse, tags, text};
use crate::{images, instances, jobs};

/// The algorithm that trains for a request, unless a command does.
pub(crate) fn of_request<'a>(api: &'a Api, request: &Value) -> Option<&'a AlgorithmSchema> {
    let image = text(&request["AlgorithmSpecification"], "TrainingImage");
    let is_command = images::library(image, &request["HyperParameters"]).is_some()
        || has_program(request) && images::find(image).is_some();
    schema(&api.options, image).filter(|_| !is_command)
}

pub(crate) fn has_program(request: &Value) -> bool {
    request["HyperParameters"][format!("{OWN}program")].is_string()
        || !jobs::argv(&request["AlgorithmSpecification"]).is_empty()
}

/// The regular expression that finds a metric in the log of an algorithm.
pub(crate) fn pattern(schema: &AlgorithmSchema, metric: &str) -> String {
    match schema.engine {
        Engine::Network => format!("(?i) {}=(\\S+)", regex::escape(&metric.replace(':', "-"))),
        _ => format!(" {} (\\S+)", regex::escape(metric)),
    }
}

/// `MetricDefinitions`, as if the user had named the metrics of the algorithm.
pub(crate) fn definitions(schema: &AlgorithmSchema) -> Value {
    let names = schema.metrics.iter().map(|metric| &metric.name);
    names.map(|name| json!({ "Name": name, "Regex": pattern(schema, name) })).collect()
}

/// The job that does what a request asks for.
pub(crate) async fn job(
    api: &Api,
    schema: &AlgorithmSchema,
    name: Name,
    request: &Value,
) -> Result<JobSpec> {
    refuse_missing(schema, request)?;
    let mut spec: JobSpec =
        api::json::convert(&json!({ "name": name, "algorithm": schema.name })).map_err(invalid)?;
    let (mut sources, mut notes) = (Channels::default(), Vec::new());
    for channel in channels(request) {
        let name = text(channel, "ChannelName");
        sources.add(api, name, &channel["DataSource"]["S3DataSource"]).await?;
        let uri = sources.uris.get(name).cloned().unwrap_or_default();
        let content_type = values::content_type(schema, channel);
        spec.channels.insert(name.to_owned(), Channel { uri, content_type });
    }
    let count = request["ResourceConfig"]["InstanceCount"].as_u64().unwrap_or(1);
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    match schema.engine {
        Engine::Network => notes.extend(image_classification::translate(request, &mut spec)?),
        _ => {
            spec.hyperparameters = values::hyperparameters(schema, request);
            let lanes = count.clamp(LANES_DEFAULT, spec.batch.global.get()).next_power_of_two();
            spec.batch.lanes = positive(lanes);
        }
    }
    let ranks = positive(count).min(spec.batch.lanes);
    spec.resources.ranks = Ranks::Fixed(ranks);
    if ranks.get() < count {
        notes.push(format!(
            "a batch has {ranks} parts, so only {ranks} of {count} instances are used"
        ));
    }
    let mut instance = instances::of(api, &request["ResourceConfig"]);
    if let Some(instance) = &mut instance {
        spec.resources.threads_per_rank = instance.size.cpus;
        let (gpus, other) =
            (std::mem::take(&mut instance.size.gpus), instance.size.accelerator.take());
        if gpus > 0 || other.is_some() {
            let (algorithm, kind) = (&schema.name, &instance.name);
            notes.push(format!(
                "{algorithm} computes on the processor: the accelerators of {kind} are not used"
            ));
        }
    }
    notes.extend(without_effect(schema, request).into_iter().chain(rules::note(request)));
    let note = notes.into_iter().reduce(|all, one| format!("{all}; {one}"));
    let requested =
        Requested { selections: sources.selections, instance, note, ..Requested::default() };
    spec.requested = Some(Box::new(requested.with_request(request.clone())));
    (spec.tags, spec.rules) = (tags(request), rules::of_request(request));
    if let Some(channel) =
        schema.channels.iter().find(|it| it.required && !spec.channels.contains_key(&it.name))
    {
        let given = Vec::from_iter(spec.channels.keys().map(String::as_str)).join(", ");
        let (algorithm, channel) = (&schema.name, &channel.name);
        return Err(invalid(format!(
            "`{algorithm}` needs the channel `{channel}`, but InputDataConfig has [{given}]"
        )));
    }
    spec.resolve(schema).and_then(|()| spec.validate()).map_err(invalid)?;
    Ok(spec)
}

fn channels(request: &Value) -> impl Iterator<Item = &Value> {
    request["InputDataConfig"].as_array().into_iter().flatten()
}

fn positive(number: u32) -> NonZeroU32 {
    NonZeroU32::new(number).unwrap_or(NonZeroU32::MIN)
}

fn invalid(error: impl ToString) -> ApiError {
    ApiError::validation(error.to_string())
}

/// Refuses what would silently be something else.
fn refuse_missing(schema: &AlgorithmSchema, request: &Value) -> Result<()> {
    if has_program(request) {
        let name = &schema.name;
        return Err(invalid(format!(
            "the built-in algorithm `{name}` runs no script: leave out the entry point"
        )));
    }
    let any = |is: &dyn Fn(&Value) -> bool| channels(request).any(|it| is(&it["DataSource"]));
    refuse(&[
        ("InstanceGroups", request["ResourceConfig"]["InstanceGroups"][0].is_object()),
        ("FileSystemDataSource", any(&|source| source["FileSystemDataSource"].is_object())),
    ])
}

/// Names the settings that have no effect, but do not change the result.
fn without_effect(schema: &AlgorithmSchema, request: &Value) -> Option<String> {
    let mut names = jobs::ignored(request);
    let given = request["AlgorithmSpecification"]["MetricDefinitions"].as_array();
    // Those of our network are looked for in its log.
    let given = given.filter(|_| schema.engine != Engine::Network);
    let is_foreign = |it: &Value| schema.metrics.iter().all(|own| it["Name"] != *own.name);
    let others = [
        ("CheckpointConfig", request["CheckpointConfig"].is_object()),
        ("Environment", request["Environment"].as_object().is_some_and(|all| !all.is_empty())),
        ("MetricDefinitions", given.is_some_and(|all| all.iter().any(is_foreign))),
    ];
    names.extend(others.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name));
    names.extend(
        values::given(request)
            .map(|(name, _)| name)
            .filter(|name| values::is_of_container(schema, name)),
    );
    jobs::note_ignored(&names)
}
