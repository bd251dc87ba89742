//! A run as a trial component.

use std::collections::BTreeMap;

use api::records::{Record, Workload};
use api::spec::Spec;
use coordinator_core::kinds::run::Run;
use history::artifacts::Artifacts;
use serde_json::{Map, Value, json};

use super::catalog::{Catalog, usable};
use super::documents::{COMPONENT, history};
use super::reserved::{CHANGED, INPUT, KEPT, MESSAGE, NAME, OUTPUT, PARAMETER};
use super::runs::{job_kind, name, request};
use super::trials;
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{name_of, number, present, seconds, text};
use crate::{jobs, training};

/// As many outputs as AWS allows.
const FILES_MAX: usize = 60;

/// The record of a run that is a job.
pub(crate) fn job(run: &Run) -> Option<Workload<Spec>> {
    let (spec, mut status) = run.workload.clone()?;
    status.tracking = run.tracking.clone();
    let record = Record::of(run.id.parse().ok()?, spec.name().clone(), spec, status);
    Some(Record { owner: run.user.clone(), tags: run.tags.clone(), ..record })
}

/// A parameter with the type that its text suggests.
pub(super) fn parameter(text: &str) -> Value {
    number(text).map_or_else(|| json!({ "StringValue": text }), |it| json!({ "NumberValue": it }))
}

/// A component as `Describe…` and `Search` have it, as far as its record tells.
pub(crate) fn document(api: &Api, caller: &Caller, catalog: &Catalog, run: &Run) -> Value {
    let (name, details) = (name(run), &run.tracking.details);
    let changed = details.get(CHANGED).and_then(Value::as_u64).max(run.ended_ms);
    let mut members = history(&run.user, run.created_ms, changed.unwrap_or_default());
    let chosen =
        request(run).and_then(|it| it["ExperimentConfig"]["TrialComponentDisplayName"].as_str());
    let title = run.tracking.title.as_deref().or(chosen).unwrap_or_default();
    let parent = |(experiment, trial)| json!({ "ExperimentName": experiment, "TrialName": trial });
    let typed = |(name, text): (&String, &String)| {
        let given = details.get(&format!("{PARAMETER}{name}")).cloned();
        (name.clone(), given.unwrap_or_else(|| parameter(text)))
    };
    let last = |(name, last): (&String, &f64)| present(json!({ "MetricName": name, "Last": last }));
    members.extend(present(json!({
        "TrialComponentName": name,
        "TrialComponentArn": caller.arn(COMPONENT, &name),
        "DisplayName": usable(title, &name),
        "Parameters": run.parameters.iter().map(typed).collect::<Map<_, _>>(),
        "InputArtifacts": {},
        "OutputArtifacts": {},
        "Metrics": run.metrics.iter().map(last).collect::<Value>(),
        "Parents": trials::parents(catalog, run).into_iter().map(parent).collect::<Value>(),
        "Tags": crate::tags::listed(&run.tags),
    })));
    let message = details.get(MESSAGE).and_then(Value::as_str);
    if message.is_some() || !details.contains_key(NAME) {
        let status = jobs::STATUSES.iter().find(|(_, phases)| phases.contains(&run.phase));
        let message = if run.workload.is_some() { Some(run.reason.as_str()) } else { message };
        let message = message.filter(|it| !it.is_empty());
        let status = json!({
            "PrimaryStatus": status.map(|(status, _)| status),
            "Message": message.map(|it| format!("{it:.0$}", jobs::REASON_CHARS_MAX).replace('\n', " ")),
        });
        let started = run.workload.as_ref().map_or(Some(run.created_ms), |(_, it)| it.started_ms);
        members.extend(present(json!({
            "Status": present(status),
            "StartTime": started.map(seconds),
            "EndTime": run.ended_ms.map(seconds),
        })));
    }
    for member in KEPT {
        members.extend(
            details.get(&format!("sagemaker.{member}")).map(|it| (member.into(), it.clone())),
        );
    }
    let mut document = Value::from(members);
    if let Some(job) = job(run) {
        add_job(api, caller, run, &job, &mut document);
    }
    add_artifacts(run, &mut document);
    document
}

/// Adds what SageMaker records about a job.
fn add_job(api: &Api, caller: &Caller, run: &Run, job: &Workload<Spec>, document: &mut Value) {
    let (noun, _) = job_kind(run);
    let detail: Value = match noun {
        "Training" => training::document(api, caller, job),
        _ => jobs::description(job).into_iter().chain(jobs::summary(caller, job, noun)).collect(),
    };
    let arn = &detail[format!("{noun}JobArn")];
    document["Source"] = json!({ "SourceArn": arn, "SourceType": format!("SageMaker{noun}Job") });
    document["Sources"] = json!([document["Source"]]);
    let either = |a: &str, b: &str| detail.pointer(a).or(detail.pointer(b));
    let image = either("/AlgorithmSpecification/TrainingImage", "/AppSpecification/ImageUri");
    let hosts = either("/ResourceConfig", "/ProcessingResources/ClusterConfig");
    let hosts = ["InstanceCount", "InstanceType", "VolumeSizeInGB"]
        .map(|name| (name, hosts.and_then(|hosts| hosts.get(name))));
    for (name, value) in hosts.into_iter().chain([("ImageUri", image)]) {
        let Some(value) = value else { continue };
        let kind = if value.is_number() { "NumberValue" } else { "StringValue" };
        document["Parameters"][format!("SageMaker.{name}")] = json!({ kind: value });
    }
    let lists = [
        ("Input", "/InputDataConfig", "ChannelName", "/DataSource/S3DataSource/S3Uri"),
        ("Input", "/ProcessingInputs", "InputName", "/S3Input/S3Uri"),
        ("Output", "/ProcessingOutputConfig/Outputs", "OutputName", "/S3Output/S3Uri"),
    ];
    for (side, list, name, address) in lists {
        for one in detail.pointer(list).and_then(Value::as_array).into_iter().flatten() {
            document[format!("{side}Artifacts")][text(one, name)] =
                json!({ "Value": one.pointer(address) });
        }
    }
    let results = [
        ("SageMaker.ModelArtifact", text(&detail["ModelArtifacts"], "S3ModelArtifacts")),
        ("SageMaker.Checkpoints", text(&detail["CheckpointConfig"], "S3Uri")),
    ];
    for (name, address) in results.into_iter().filter(|(_, address)| !address.is_empty()) {
        document["OutputArtifacts"][name] = json!({ "Value": address });
    }
    document["SourceDetail"] = json!({ "SourceArn": arn, format!("{noun}Job"): detail });
}

/// Adds the data and models that any front has logged.
fn add_artifacts(run: &Run, document: &mut Value) {
    for dataset in &run.tracking.datasets {
        if document["InputArtifacts"].get(&dataset.name).is_none() {
            document["InputArtifacts"][&dataset.name] = json!({ "Value": dataset.address() });
        }
    }
    for link in &run.tracking.models {
        let member = if link.step.is_some() { "OutputArtifacts" } else { "InputArtifacts" };
        document[member][&link.model] = json!({ "Value": format!("models:/{}", link.model) });
    }
    for (member, prefix) in [("InputArtifacts", INPUT), ("OutputArtifacts", OUTPUT)] {
        for (key, address) in &run.tags {
            let Some(name) = key.strip_prefix(prefix) else { continue };
            let artifact = json!({ "Value": address, "MediaType": run.tracking.details.get(key) });
            document[member][name] = present(artifact).into();
        }
    }
}

/// Adds what is in the store: the summaries of metrics, and MLflow's artifacts. The keys are the ids of the runs.
pub(crate) async fn complete(api: &Api, mut documents: BTreeMap<&str, &mut Value>) -> Result<()> {
    super::points::add_summaries(api, &mut documents).await?;
    let store = api.store()?;
    let mut listings = tokio::task::JoinSet::new();
    let mut ids = documents.keys().copied().collect::<Vec<_>>().into_iter();
    loop {
        // Several at a time, because the store can be far away.
        for id in ids.by_ref().take(16 - listings.len()) {
            let (id, store) = (name_of(id)?, store.clone());
            listings.spawn(async move {
                let listing = Artifacts::of_run(&store, &id).list("", None, FILES_MAX).await;
                listing.map(|listing| (id, listing.entries))
            });
        }
        let Some(listed) = listings.join_next().await else { return Ok(()) };
        let listed = listed.map_err(|error| ApiError::unavailable(&error))?;
        let (id, files) = listed.map_err(|error| ApiError::unavailable(&error))?;
        let outputs = documents.get_mut(id.as_str()).map(|it| &mut it["OutputArtifacts"]);
        let Some(outputs) = outputs.and_then(Value::as_object_mut) else { continue };
        for file in files.into_iter().take(FILES_MAX.saturating_sub(outputs.len())) {
            let address = json!({ "Value": format!("runs:/{id}/{}", file.path) });
            outputs.entry(file.path).or_insert(address);
        }
    }
}
