//! AutoML jobs. Each one is a training job of the algorithm `automl`, whose request also keeps the one of AutoML.

pub(crate) mod candidates;
pub(crate) mod containers;
mod deployment;
mod objective;
pub(crate) mod request;

use api::protocol::query::{Condition, Operator};
use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::pipeline::KIND_PIPELINE_RUN;
use futures::future::try_join_all;
use serde_json::{Map, Value, json};

use self::candidates::Results;
use self::request::{Asked, NAME};
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::experiments::trials::Assignment;
use crate::jobs;
use crate::model::{self, Form};
use crate::resources::{self, IN_USE, NOT_FOUND, Tagged};
use crate::values::{self, Listing, items, name_of, present, seconds, text};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 7] = [
    "CreateAutoMLJob",
    "CreateAutoMLJobV2",
    "DescribeAutoMLJob",
    "DescribeAutoMLJobV2",
    "ListAutoMLJobs",
    "ListCandidatesForAutoMLJob",
    "StopAutoMLJob",
];
const ARN: &str = "automl-job";
const TRAINING_NAME: &str = "TrainingJobName";
/// The member with what has gone wrong in a job that has not failed, and its length.
const PARTIAL: &str = "PartialFailureReasons";
const PARTIAL_MAX: usize = 5;
/// A job is in progress until its model is deployed.
const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running, Phase::Succeeded]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

type Job = Workload<Spec>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    let name = text(request, NAME);
    match operation {
        "CreateAutoMLJob" | "CreateAutoMLJobV2" => create(call).await,
        "ListAutoMLJobs" => list(call).await,
        "ListCandidatesForAutoMLJob" => {
            let job = find(api, name).await?;
            let results = Results::read(api, &job).await?;
            candidates::page(request, results.map(|it| it.candidates(caller)).unwrap_or_default())
        }
        "StopAutoMLJob" => {
            let job = find(api, name).await?;
            match deployment::run(api, &job).await? {
                _ if !jobs::phase(&job).is_terminal() => jobs::stop(api, &job).await?,
                Some(run) if !run.status.phase.is_terminal() => {
                    resources::stop(api, KIND_PIPELINE_RUN, &run.id).await?;
                }
                _ => {}
            }
            Ok(json!({}))
        }
        _ => {
            find(api, name).await?;
            let job = jobs::wait_for_end(api, caller, TRAINING_NAME, name).await?;
            let mut reply = description(api, caller, &job).await?;
            // Both versions describe every job, because the SDK mixes them.
            if let Form::Structure(members) = model::form(model::output(operation)) {
                reply.retain(|name, _| members.iter().any(|(known, _)| known == name));
            }
            Ok(reply.into())
        }
    }
}

pub(crate) async fn tagged(api: &Api, _: &Caller, arn: &str, name: &str) -> Tagged {
    if arn != ARN {
        return Ok(None);
    }
    find(api, name).await.map(|job| Some((KIND_COMMAND, format!("@{}", job.id), job.tags)))
}

async fn find(api: &Api, name: &str) -> Result<Job> {
    let missing = || ApiError::new(NOT_FOUND, format!("Cannot find the AutoML job {name}."));
    let found = jobs::requested(api, &name_of(name)?).await?;
    found.filter(|job| request::of(job).is_object()).ok_or_else(missing)
}

async fn create(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, request, .. } = call;
    let name = text(request, NAME);
    let spec = request::workload(api, caller, request).await?;
    if jobs::requested(&api.probing(), spec.name()).await?.is_some() {
        let text = format!("A job with the name {name} exists already: choose another name.");
        return Err(ApiError::new(IN_USE, text));
    }
    match Asked::of(request).endpoint() {
        Some(endpoint) => deployment::start(call, &endpoint).await?,
        None => jobs::submit(api, spec, "AutoML").await?,
    }
    // Programs delete this experiment when they clean up.
    let names = json!({
        "ExperimentName": format!("{name}-aws-auto-ml-job"),
        "TrialName": format!("{name}-aws-trial"),
    });
    let job = find(api, name).await?;
    Assignment::of(api, &names).await?.complete(api, job.id.as_str()).await?;
    Ok(json!({ "AutoMLJobArn": caller.arn(ARN, name) }))
}

async fn list(Call { api, caller, request, .. }: Call<'_>) -> Result<Value> {
    let filter = [("algorithm", "automl"), ("request", "training")];
    let listing = Listing {
        filter: filter.map(|(field, value)| Condition::new(field, Operator::Equal, value)).into(),
        statuses: STATUSES,
        ..Listing::plain("AutoMLJob", &[KIND_COMMAND], "AutoMLJobSummaries")
    };
    let summaries = |mut page: Vec<Job>| async move {
        page.retain(|job| request::of(job).is_object());
        try_join_all(Vec::from_iter(page.iter().map(|job| summary(api, caller, job)))).await
    };
    values::list_pages(api, request, &listing, summaries).await
}

fn secondary_status(job: &Job) -> &'static str {
    match jobs::phase(job) {
        Phase::Queued | Phase::Starting => "Starting",
        // The first trial brings the first metric.
        Phase::Running if job.status.metrics.is_empty() => "AnalyzingData",
        Phase::Running => "ModelTuning",
        Phase::Succeeded if Asked::of(request::of(job)).is_draft => "CandidateDefinitionsGenerated",
        phase => jobs::status_of(phase),
    }
}

fn partial_failure(why: &str) -> Value {
    json!({ "PartialFailureMessage": jobs::failure(why) })
}

/// What lists and descriptions have.
async fn summary(api: &Api, caller: &Caller, job: &Job) -> Result<Map<String, Value>> {
    let (name, trained) = (text(request::of(job), NAME), jobs::summary(caller, job, "Training"));
    let (mut status, mut secondary) = (jobs::status(job), secondary_status(job));
    let (mut end, mut changed) =
        (trained.get("TrainingEndTime").cloned(), trained.get("LastModifiedTime").cloned());
    let mut partial = None;
    let run = deployment::run(api, job).await?;
    if let Some(run) = run.filter(|_| jobs::phase(job) == Phase::Succeeded) {
        end = run.status.ended_ms.map(seconds);
        changed = end.clone().or(changed);
        match run.status.phase {
            Phase::Succeeded => {}
            Phase::Failed | Phase::Stopped => {
                let why = format!("the pipeline `{}`: {}", run.spec.pipeline, run.status.reason);
                partial = Some([partial_failure(&why)]);
                secondary = "ModelDeploymentError";
            }
            _ => (status, secondary) = ("InProgress", "DeployingModel"),
        }
    }
    Ok(present(json!({
        NAME: name,
        "AutoMLJobArn": caller.arn(ARN, name),
        "AutoMLJobStatus": status,
        "AutoMLJobSecondaryStatus": secondary,
        "CreationTime": trained.get("CreationTime"),
        "EndTime": end,
        "LastModifiedTime": changed,
        "FailureReason": jobs::description(job).get("FailureReason"),
        PARTIAL: partial,
    })))
}

/// The members of both versions.
async fn description(api: &Api, caller: &Caller, job: &Job) -> Result<Map<String, Value>> {
    let (request, summary) = (request::of(job), summary(api, caller, job).await?);
    let asked = Asked::of(request);
    let mut reply = asked.members();
    if summary["AutoMLJobSecondaryStatus"] == "Completed"
        && let Some(name) = asked.endpoint()
    {
        reply.insert("ModelDeployResult".into(), json!({ "EndpointName": name }));
    }
    reply.extend(summary);
    if let Some(results) = Results::read(api, job).await? {
        reply.extend(results.members(caller));
        let mut all = items(reply.get(PARTIAL).unwrap_or(&Value::Null)).to_vec();
        all.extend(results.warnings().map(|it| partial_failure(&it)));
        all.truncate(PARTIAL_MAX);
        reply.extend((!all.is_empty()).then(|| (PARTIAL.to_owned(), Value::from(all))));
    }
    Ok(reply)
}
