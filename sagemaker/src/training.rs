//! Training jobs. Each one is a command of the cluster that keeps the request: the request and the status of the command
//! are what `DescribeTrainingJob` returns.

mod checkpoints;
mod request;

use std::sync::Arc;

use api::records::{JobStatus, Phase, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use serde_json::{Map, Value, json};
use store::{Entry, SAVED_MODEL, SAVED_OUTPUT, Store, Tree};

pub(crate) use self::checkpoints::copy_checkpoints;
use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::jobs::{self, request_of};
use crate::values::{name_of, page, seconds, text};
use crate::{artifacts, images};

/// The member with the name of a job.
const NAME: &str = "TrainingJobName";
/// The archives of a job.
const MODEL: &str = "model";
const OUTPUT: &str = "output";
/// The secondary status of a job that has run, and waits to run again.
const INTERRUPTED: &str = "Interrupted";
/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateTrainingJob", "DescribeTrainingJob", "ListTrainingJobs", "StopTrainingJob"];

pub(crate) async fn answer(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    match operation {
        "CreateTrainingJob" => {
            let name = text(request, NAME);
            let command = request::command(api, caller, name_of(name)?, request).await?;
            jobs::submit(api, command, "Training").await?;
            Ok(json!({ "TrainingJobArn": caller.arn("training-job", name) }))
        }
        "DescribeTrainingJob" => describe(api, caller, text(request, NAME)).await,
        "StopTrainingJob" => {
            let job = jobs::find(api, NAME, text(request, NAME)).await?;
            if job.status.phase.is_terminal() {
                let status = states(&job).0;
                let text = format!(
                    "The request was rejected because the training job is in status {status}."
                );
                return Err(ApiError::validation(text));
            }
            api.client().await?.stop::<Spec>(KIND_COMMAND, job.id.as_str()).await?;
            Ok(json!({}))
        }
        // The caller has checked the name.
        _ => list(api, caller, request).await,
    }
}

/// Where an archive of a job is in S3.
fn output_uri(request: &Value, archive: &str) -> String {
    let output = text(&request["OutputDataConfig"], "S3OutputPath").trim_end_matches('/');
    let suffix = if is_packed(request) { ".tar.gz" } else { "" };
    format!("{output}/{}/output/{archive}{suffix}", text(request, NAME))
}

fn is_packed(request: &Value) -> bool {
    request["OutputDataConfig"]["CompressionType"] != "NONE"
}

/// Writes what a job has saved to its buckets: its output and checkpoints, and its model unless it has failed.
pub(crate) async fn publish(
    api: &Api,
    store: &Store,
    saved: &Tree,
    job: &Workload<Spec>,
) -> Result<(), ApiError> {
    let Some(request) = request_of(job) else { return Ok(()) };
    let pack = async |tree: &Tree, archive: &str| {
        let uri = output_uri(request, archive);
        if !is_packed(request) {
            let (files, _) = tree.without_links();
            return api.options.buckets.copy(store, files, &uri, &api.options.staging).await;
        }
        let staging = tempfile::tempdir_in(&api.options.staging)?;
        let archive = artifacts::pack(store, tree, staging.path()).await?;
        api.options.buckets.write(&archive, &uri).await
    };
    if job.status.phase != Phase::Failed {
        // A job that has left no model gets an empty archive.
        pack(&saved.folder(SAVED_MODEL), MODEL).await?;
    }
    let output = saved.folder(SAVED_OUTPUT);
    if output.entries.values().any(|entry| *entry != Entry::Folder) {
        pack(&output, OUTPUT).await?;
    }
    copy_checkpoints(api, store, saved, job).await
}

async fn describe(api: &Api, caller: &Caller, name: &str) -> Result<Value, ApiError> {
    let job = jobs::wait_for_end(api, caller, NAME, name).await?;
    let Some(request) = request_of(&job) else { return Ok(json!({})) };
    let status = &job.status;
    let mut reply = request.as_object().cloned().unwrap_or_default();
    reply.remove("Tags");
    reply.extend(summary(caller, &job, request));
    if jobs::add_end(api, &job, "Training", &mut reply).await {
        reply.insert("SecondaryStatus".into(), "Uploading".into());
    }
    if reply["TrainingJobStatus"] == "Failed" {
        reply.insert("SecondaryStatus".into(), "Failed".into());
    }
    let secondary = reply["SecondaryStatus"].clone();
    let mut add = |name: &str, value: Value| drop(reply.insert(name.to_owned(), value));
    add("ModelArtifacts", json!({ "S3ModelArtifacts": output_uri(request, MODEL) }));
    add("SecondaryStatusTransitions", transitions(status, secondary));
    add("FinalMetricDataList", final_metrics(status));
    if let (Some(start), Some(end)) = (status.started_ms, status.ended_ms) {
        let took = end.saturating_sub(start).div_ceil(1000).max(1);
        add("TrainingTimeInSeconds", took.into());
        add("BillableTimeInSeconds", took.into());
    }
    let own = images::find(text(&request["AlgorithmSpecification"], "TrainingImage"));
    if let Some(algorithm) = own.and_then(|image| image.algorithm)
        && let Some(described) = reply.get_mut("AlgorithmSpecification")
        && described["MetricDefinitions"].is_null()
    {
        // As if the user had named the metrics of the algorithm.
        let names = status.metrics.keys();
        let each = names.map(|name| json!({ "Name": name, "Regex": algorithm.pattern(name) }));
        described["MetricDefinitions"] = each.collect();
    }
    if let Some(config) = reply.get_mut("OutputDataConfig").and_then(Value::as_object_mut) {
        // The SDK reads it.
        config.entry("KmsKeyId").or_insert_with(|| "".into());
    }
    Ok(reply.into())
}

/// What lists contain, too.
fn summary(caller: &Caller, job: &Workload<Spec>, request: &Value) -> Map<String, Value> {
    let (primary, secondary) = states(job);
    let mut summary = jobs::summary(caller, job, "Training", text(request, NAME), primary);
    summary.insert("SecondaryStatus".into(), secondary.into());
    summary
}

/// The status and the secondary status.
fn states(job: &Workload<Spec>) -> (&'static str, &'static str) {
    match job.status.phase {
        Phase::Stopped => ("Stopped", jobs::exceeded(job).unwrap_or("Stopped")),
        Phase::Queued if job.status.started_ms.is_some() => ("InProgress", INTERRUPTED),
        phase => states_of(phase),
    }
}

fn states_of(phase: Phase) -> (&'static str, &'static str) {
    match phase {
        Phase::Queued => ("InProgress", "Pending"),
        Phase::Starting => ("InProgress", "Starting"),
        Phase::Running => ("InProgress", "Training"),
        Phase::Stopping => ("Stopping", "Stopping"),
        Phase::Succeeded => ("Completed", "Completed"),
        Phase::Failed => ("Failed", "Failed"),
        Phase::Stopped => ("Stopped", "Stopped"),
    }
}

/// `now`: the secondary status, with which the list ends.
fn transitions(status: &JobStatus, now: Value) -> Value {
    let mut history: Vec<_> = status.history.iter().collect();
    history.dedup_by_key(|moment| (moment.phase, moment.generation));
    let ends = history.iter().skip(1).map(|next| Some(next.time_ms)).chain([None]);
    let transitions = history.iter().zip(ends).map(|(moment, end)| {
        let has_run = moment.generation.0 > 0
            && status.started_ms.is_some_and(|start| start <= moment.time_ms);
        let name = match moment.phase {
            _ if end.is_none() => now.clone(),
            Phase::Queued if has_run => INTERRUPTED.into(),
            phase => states_of(phase).1.into(),
        };
        let waits = end.is_none() && moment.phase == Phase::Queued && !status.reason.is_empty();
        let mut transition = json!({
            "Status": name,
            "StartTime": seconds(moment.time_ms),
            "StatusMessage": if waits { &status.reason } else { &moment.text },
        });
        if let Some(end) = end {
            transition["EndTime"] = seconds(end);
        }
        transition
    });
    transitions.collect()
}

fn final_metrics(status: &JobStatus) -> Value {
    let metrics = status.model.as_ref().map_or(&status.metrics, |model| &model.metrics);
    let time = seconds(status.ended_ms.unwrap_or(status.submitted_ms));
    let metric = |(name, value): (&String, &f64)| json!({ "MetricName": name, "Value": value, "Timestamp": time });
    metrics.iter().map(metric).collect()
}

async fn list(api: &Api, caller: &Caller, request: &Value) -> Result<Value, ApiError> {
    let all = api.client().await?.workloads(KIND_COMMAND).await?;
    let jobs = all.iter().filter_map(|job| {
        Some(summary(caller, job, request_of(job).filter(|of| of[NAME].is_string())?))
    });
    page(request, "TrainingJob", "TrainingJobSummaries", jobs.collect())
}
