//! Describes a run as a SageMaker trial component.

use std::collections::BTreeMap;

use api::records::{Record, Workload};
use api::spec::WorkloadSpec;
use coordinator_core::kinds::run::Run;
use history::artifacts::ArtifactStore;
use serde_json::{Map, Value, json};

use super::catalog::{ExperimentCatalog, sanitize_name};
use super::documents::{COMPONENT_ARN_TYPE, audit_fields};
use super::reserved::{
    INPUT_PREFIX, MESSAGE_KEY, MODIFIED_TIME_KEY, NAME_KEY, OUTPUT_PREFIX, PARAMETER_PREFIX,
    VERBATIM_FIELDS,
};
use super::runs::{component_name, job_request, job_type_and_suffix};
use super::trials;
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{
    get_str, non_null_fields, parse_lossless_number, to_epoch_seconds, to_record_name,
};
use crate::{jobs, training};

/// AWS's limit on a component's output artifacts.
const MAX_OUTPUT_ARTIFACTS: usize = 60;

/// Returns the workload record of a run, if the run is a job.
pub(crate) fn job_record(run: &Run) -> Option<Workload<WorkloadSpec>> {
    let (spec, mut status) = run.workload.clone()?;
    status.tracking = run.tracking.clone();
    let record = Record::from_parts(run.id.parse().ok()?, spec.name().clone(), spec, status);
    Some(Record { owner: run.user.clone(), tags: run.tags.clone(), ..record })
}

/// Converts a parameter to a `NumberValue` if it parses as a number, and otherwise to a
/// `StringValue`.
pub(super) fn infer_parameter(text: &str) -> Value {
    parse_lossless_number(text)
        .map_or_else(|| json!({ "StringValue": text }), |it| json!({ "NumberValue": it }))
}

/// Builds the component for `DescribeTrialComponent` and `Search`, using only the run's record.
pub(crate) fn describe(
    api: &ApiContext,
    caller: &ApiCaller,
    catalog: &ExperimentCatalog,
    run: &Run,
) -> Value {
    let name = component_name(run);
    let details = &run.tracking.details;
    let modified_ms = details.get(MODIFIED_TIME_KEY).and_then(Value::as_u64).max(run.ended_ms);
    let mut fields = audit_fields(&run.user, run.created_ms, modified_ms.unwrap_or_default());
    let requested_title = job_request(run)
        .and_then(|it| it["ExperimentConfig"]["TrialComponentDisplayName"].as_str());
    let title = run.tracking.title.as_deref().or(requested_title).unwrap_or_default();
    let parent = |(experiment, trial)| json!({ "ExperimentName": experiment, "TrialName": trial });
    let typed_parameter = |(name, text): (&String, &String)| {
        let stored_value = details.get(&format!("{PARAMETER_PREFIX}{name}")).cloned();
        (name.clone(), stored_value.unwrap_or_else(|| infer_parameter(text)))
    };
    let metric_summary = |(name, value): (&String, &f64)| {
        non_null_fields(json!({ "MetricName": name, "Last": value }))
    };

    fields.extend(non_null_fields(json!({
        "TrialComponentName": name,
        "TrialComponentArn": caller.arn(COMPONENT_ARN_TYPE, &name),
        "DisplayName": sanitize_name(title, &name),
        "Parameters": run.parameters.iter().map(typed_parameter).collect::<Map<_, _>>(),
        "InputArtifacts": {},
        "OutputArtifacts": {},
        "Metrics": run.metrics.iter().map(metric_summary).collect::<Value>(),
        "Parents": trials::parent_trials(catalog, run).into_iter().map(parent).collect::<Value>(),
        "Tags": crate::tags::to_json(&run.tags),
    })));

    let message = details.get(MESSAGE_KEY).and_then(Value::as_str);
    // A component created through the SageMaker API has no status until the client sets one.
    if message.is_some() || !details.contains_key(NAME_KEY) {
        let status = jobs::STATUSES.iter().find(|(_, phases)| phases.contains(&run.phase));
        let message = if run.workload.is_some() { Some(run.reason.as_str()) } else { message };
        let message = message.filter(|it| !it.is_empty());
        let status = json!({
            "PrimaryStatus": status.map(|(status, _)| status),
            "Message": message.map(|it| format!("{it:.0$}", jobs::MAX_FAILURE_REASON_CHARS).replace('\n', " ")),
        });
        let started_ms =
            run.workload.as_ref().map_or(Some(run.created_ms), |(_, it)| it.started_ms);
        fields.extend(non_null_fields(json!({
            "Status": non_null_fields(status),
            "StartTime": started_ms.map(to_epoch_seconds),
            "EndTime": run.ended_ms.map(to_epoch_seconds),
        })));
    }

    for member in VERBATIM_FIELDS {
        fields.extend(
            details.get(&format!("sagemaker.{member}")).map(|it| (member.into(), it.clone())),
        );
    }

    let mut document = Value::from(fields);
    if let Some(job) = job_record(run) {
        add_job(api, caller, run, &job, &mut document);
    }
    add_artifacts(run, &mut document);
    document
}

/// Adds the source, parameters and artifacts that SageMaker records for a job.
fn add_job(
    api: &ApiContext,
    caller: &ApiCaller,
    run: &Run,
    job: &Workload<WorkloadSpec>,
    document: &mut Value,
) {
    let (job_type, _) = job_type_and_suffix(run);
    let job_description: Value = match job_type {
        "Training" => training::describe_job(api, caller, job),
        _ => jobs::common_description(job)
            .into_iter()
            .chain(jobs::summarize_job(caller, job, job_type))
            .collect(),
    };
    let arn = &job_description[format!("{job_type}JobArn")];
    document["Source"] =
        json!({ "SourceArn": arn, "SourceType": format!("SageMaker{job_type}Job") });
    document["Sources"] = json!([document["Source"]]);

    let first_present = |pointer: &str, fallback_pointer: &str| {
        job_description.pointer(pointer).or(job_description.pointer(fallback_pointer))
    };
    let image =
        first_present("/AlgorithmSpecification/TrainingImage", "/AppSpecification/ImageUri");
    let cluster_config = first_present("/ResourceConfig", "/ProcessingResources/ClusterConfig");
    let host_settings = ["InstanceCount", "InstanceType", "VolumeSizeInGB"]
        .map(|name| (name, cluster_config.and_then(|config| config.get(name))));
    for (name, value) in host_settings.into_iter().chain([("ImageUri", image)]) {
        let Some(value) = value else { continue };
        let kind = if value.is_number() { "NumberValue" } else { "StringValue" };
        document["Parameters"][format!("SageMaker.{name}")] = json!({ kind: value });
    }

    let artifact_lists = [
        ("Input", "/InputDataConfig", "ChannelName", "/DataSource/S3DataSource/S3Uri"),
        ("Input", "/ProcessingInputs", "InputName", "/S3Input/S3Uri"),
        ("Output", "/ProcessingOutputConfig/Outputs", "OutputName", "/S3Output/S3Uri"),
    ];
    for (side, list_pointer, name_field, uri_pointer) in artifact_lists {
        for entry in
            job_description.pointer(list_pointer).and_then(Value::as_array).into_iter().flatten()
        {
            document[format!("{side}Artifacts")][get_str(entry, name_field)] =
                json!({ "Value": entry.pointer(uri_pointer) });
        }
    }

    let results = [
        (
            "SageMaker.ModelArtifact",
            get_str(&job_description["ModelArtifacts"], "S3ModelArtifacts"),
        ),
        ("SageMaker.Checkpoints", get_str(&job_description["CheckpointConfig"], "S3Uri")),
    ];
    for (name, uri) in results.into_iter().filter(|(_, uri)| !uri.is_empty()) {
        document["OutputArtifacts"][name] = json!({ "Value": uri });
    }

    document["SourceDetail"] =
        json!({ "SourceArn": arn, format!("{job_type}Job"): job_description });
}

/// Adds the datasets and models logged through any frontend.
fn add_artifacts(run: &Run, document: &mut Value) {
    for dataset in &run.tracking.datasets {
        if document["InputArtifacts"].get(&dataset.name).is_none() {
            document["InputArtifacts"][&dataset.name] = json!({ "Value": dataset.uri() });
        }
    }

    for link in &run.tracking.models {
        // Only a model that the run produced has a step.
        let member = if link.step.is_some() { "OutputArtifacts" } else { "InputArtifacts" };
        document[member][&link.model] = json!({ "Value": format!("models:/{}", link.model) });
    }

    for (member, prefix) in [("InputArtifacts", INPUT_PREFIX), ("OutputArtifacts", OUTPUT_PREFIX)] {
        for (key, uri) in &run.tags {
            let Some(name) = key.strip_prefix(prefix) else { continue };
            let artifact = json!({ "Value": uri, "MediaType": run.tracking.details.get(key) });
            document[member][name] = non_null_fields(artifact).into();
        }
    }
}

/// Adds the metric summaries and MLflow artifacts from the store. `documents` is keyed by run id.
pub(crate) async fn add_stored_data(
    api: &ApiContext,
    mut documents: BTreeMap<&str, &mut Value>,
) -> Result<()> {
    super::points::add_summaries(api, &mut documents).await?;

    let store = api.store()?;
    let mut listings = tokio::task::JoinSet::new();
    let mut ids = documents.keys().copied().collect::<Vec<_>>().into_iter();
    loop {
        // List several runs concurrently, because the store may have high latency.
        for id in ids.by_ref().take(16 - listings.len()) {
            let id = to_record_name(id)?;
            let store = store.clone();
            listings.spawn(async move {
                let listing =
                    ArtifactStore::for_run(&store, &id).list("", None, MAX_OUTPUT_ARTIFACTS).await;
                listing.map(|listing| (id, listing.entries))
            });
        }

        let Some(result) = listings.join_next().await else { return Ok(()) };
        let result = result.map_err(|error| ApiError::unavailable(&error))?;
        let (id, files) = result.map_err(|error| ApiError::unavailable(&error))?;
        let outputs = documents.get_mut(id.as_str()).map(|it| &mut it["OutputArtifacts"]);
        let Some(outputs) = outputs.and_then(Value::as_object_mut) else { continue };
        for file in files.into_iter().take(MAX_OUTPUT_ARTIFACTS.saturating_sub(outputs.len())) {
            let artifact = json!({ "Value": format!("runs:/{id}/{}", file.path) });
            outputs.entry(file.path).or_insert(artifact);
        }
    }
}
