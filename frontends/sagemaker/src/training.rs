//! Training jobs: the jobs and commands that `CreateTrainingJob` has made, and those that were made with `cluster`.

mod of_cluster;
pub(crate) mod request;
pub(crate) mod rules;

use api::Name;
use api::records::{JobStatus, KIND_JOB, Phase, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use api::spec::limit::Limit;
use serde_json::{Map, Value, json};
use store::SAVED_MODEL;

pub(crate) use self::request::script::argument;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{IN_USE, INVALID, NOT_FOUND};
use crate::values::{self, Listing, name_of, seconds, text};
use crate::{built_in, images, jobs};

/// The member with the name of a job.
const NAME: &str = "TrainingJobName";
/// The secondary status of a job that has run, and waits to run again.
const INTERRUPTED: &str = "Interrupted";
/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateTrainingJob",
    "DeleteTrainingJob",
    "DescribeTrainingJob",
    "ListTrainingJobs",
    "StopTrainingJob",
];

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    match operation {
        "CreateTrainingJob" => {
            let name = text(request, NAME);
            let spec = workload(api, caller, name_of(name)?, request).await?;
            jobs::submit(api, spec, "Training").await?;
            Ok(json!({ "TrainingJobArn": caller.arn("training-job", name) }))
        }
        "DescribeTrainingJob" => {
            let job = jobs::wait_for_end(api, caller, NAME, text(request, NAME)).await?;
            Ok(document(api, caller, &job))
        }
        "DeleteTrainingJob" => delete(api, text(request, NAME)).await.map(|()| json!({})),
        "StopTrainingJob" => {
            let job = jobs::find(api, NAME, text(request, NAME)).await?;
            if jobs::phase(&job).is_terminal() {
                let status = jobs::status(&job);
                let text = format!(
                    "The request was rejected because the training job is in status {status}."
                );
                return Err(ApiError::validation(text));
            }
            jobs::stop(api, &job).await.map(|()| json!({}))
        }
        // The caller has checked the name.
        _ => {
            let listing = Listing {
                filter: vec![jobs::of_training()],
                statuses: jobs::STATUSES,
                ..Listing::plain("TrainingJob", &[KIND_JOB, KIND_COMMAND], "TrainingJobSummaries")
            };
            let summaries = |page: Vec<Workload<Spec>>| {
                let listed = page.iter().filter(|job| jobs::is_training(job));
                std::future::ready(Ok(listed.map(|job| summary(caller, job)).collect()))
            };
            values::list_pages(api, request, &listing, summaries).await
        }
    }
}

/// Deletes a job that has ended. What it has written to S3 stays.
async fn delete(api: &Api, name: &str) -> Result<()> {
    // Unlike the other operations, AWS documents this kind of error for it.
    let job = jobs::find(api, NAME, name).await.map_err(|error| match error.kind {
        INVALID => ApiError { kind: NOT_FOUND, ..error },
        _ => error,
    })?;
    if !jobs::phase(&job).is_terminal() {
        let status = jobs::status(&job);
        let text = format!(
            "Training job {name} is {status}, expected Completed, Failed or Stopped: stop it, or wait for its end."
        );
        return Err(ApiError::new(IN_USE, text));
    }
    Ok(api.client.delete(job.spec.kind(), &format!("@{}", job.id)).await.map(drop)?)
}

/// The job or command that does what a request asks for.
pub(crate) async fn workload(
    api: &Api,
    caller: &Caller,
    name: Name,
    request: &Value,
) -> Result<Spec> {
    let output = text(&request["OutputDataConfig"], "S3OutputPath");
    if !api.options.buckets.accepts(output) {
        let text = format!(
            "S3OutputPath {output}: there is no such bucket here, or an object is in the way"
        );
        return Err(ApiError::validation(text));
    }
    Ok(match built_in::of_request(api, request) {
        Some(schema) => built_in::job(api, schema, name, request).await?.into(),
        None => request::command(api, caller, name, request).await?.into(),
    })
}

/// A job as `Describe…` and `Search` have it.
pub(crate) fn document(api: &Api, caller: &Caller, job: &Workload<Spec>) -> Value {
    let status = &job.status;
    let mut reply = jobs::description(job);
    reply.extend(summary(caller, job));
    reply.extend(rules::statuses(job));
    let model = match &job.spec {
        spec if spec.request().is_some() => {
            spec.outputs().iter().find(|it| it.folder == SAVED_MODEL).map(|it| it.uri.clone())
        }
        spec => {
            reply.extend(of_cluster::request(spec));
            let store = api.options.store.uri.trim_end_matches('/');
            status.model.as_ref().map(|model| format!("{store}/{}", model.key))
        }
    };
    let own = images::find(text(&reply["AlgorithmSpecification"], "TrainingImage"));
    let mut add = |name: &str, value: Value| drop(reply.insert(name.to_owned(), value));
    add("ModelArtifacts", json!({ "S3ModelArtifacts": model.unwrap_or_default() }));
    add("SecondaryStatusTransitions", transitions(status, secondary_status(job).into()));
    add("FinalMetricDataList", final_metrics(&job.spec, status));
    if let (Some(start), Some(end)) = (status.started_ms, status.ended_ms) {
        let took = end.saturating_sub(start).div_ceil(1000).max(1);
        add("TrainingTimeInSeconds", took.into());
        add("BillableTimeInSeconds", took.into());
    }
    if let Some(algorithm) = own.and_then(|image| image.algorithm)
        && let Some(described) = reply.get_mut("AlgorithmSpecification")
        && described["MetricDefinitions"].is_null()
    {
        // As if the user had named the metrics of the algorithm.
        let names = status.metrics.keys();
        let each = names.map(|name| json!({ "Name": name, "Regex": algorithm.pattern(name) }));
        described["MetricDefinitions"] = each.collect();
    }
    if let Some(schema) = jobs::request_of(job).and_then(|it| built_in::of_request(api, it))
        && let Some(described) = reply.get_mut("AlgorithmSpecification")
        && described["MetricDefinitions"].is_null()
    {
        described["MetricDefinitions"] = built_in::definitions(schema);
    }
    if let Some(config) = reply.get_mut("OutputDataConfig").and_then(Value::as_object_mut) {
        // The SDK reads it.
        config.entry("KmsKeyId").or_insert_with(|| "".into());
    }
    reply.into()
}

/// What lists contain, too.
fn summary(caller: &Caller, job: &Workload<Spec>) -> Map<String, Value> {
    let mut summary = jobs::summary(caller, job, "Training");
    summary.insert("SecondaryStatus".into(), secondary_status(job).into());
    summary
}

fn secondary_status(job: &Workload<Spec>) -> &'static str {
    match (job.status.phase, job.status.exceeded) {
        (phase, _) if phase != jobs::phase(job) => "Uploading",
        (Phase::Stopped, Some(Limit::Running | Limit::SinceStart)) => "MaxRuntimeExceeded",
        (Phase::Stopped, Some(_)) => "MaxWaitTimeExceeded",
        (Phase::Queued, _) if job.status.started_ms.is_some() => INTERRUPTED,
        (phase, _) => secondary_of(phase),
    }
}

fn secondary_of(phase: Phase) -> &'static str {
    match phase {
        Phase::Queued => "Pending",
        Phase::Starting => "Starting",
        Phase::Running => "Training",
        Phase::Stopping => "Stopping",
        Phase::Succeeded => "Completed",
        Phase::Failed => "Failed",
        Phase::Stopped => "Stopped",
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
            phase => secondary_of(phase).into(),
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

fn final_metrics(spec: &Spec, status: &JobStatus) -> Value {
    let mut metrics = status.model.as_ref().map_or(&status.metrics, |model| &model.metrics).clone();
    let own = metrics.clone();
    for (name, pattern) in built_in::defined(spec).filter(|(name, _)| !own.contains_key(*name)) {
        metrics.extend(built_in::last_value(pattern, &own).map(|value| (name.to_owned(), value)));
    }
    let logged = status.tracking.metrics.iter().filter(|(_, last)| last.value.0.is_finite());
    metrics.extend(logged.map(|(name, last)| (name.clone(), last.value.0)));
    let time = seconds(status.ended_ms.unwrap_or(status.submitted_ms));
    let metric = |(name, value): (&String, &f64)| json!({ "MetricName": name, "Value": value, "Timestamp": time });
    metrics.iter().map(metric).collect()
}
