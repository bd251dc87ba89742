//! What training and processing jobs have in common. Each one is a job or command of the cluster that keeps the request:
//! the request and the status are what `Describe…` returns.

use std::collections::BTreeMap;
use std::path::Path;

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, Phase, Workload};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::{JobSpec, Name, Secret};
use client::{ClientError, Optional};
use coordinator_core::full_name::same;
use coordinator_core::kinds::publish;
use serde_json::{Map, Value};
use store::{Tree, save_source, seal_secret};

use crate::context::{Api, Asks, Caller, left};
use crate::error::{ApiError, Result};
use crate::experiments::trials::Assignment;
use crate::images::Environment;
use crate::keys::{place, variables};
use crate::packages;
use crate::resources::Tagged;
use crate::values::{name_of, seconds, text};

/// So long after the end of its processes, in milliseconds, every answer waits for the results of a job.
const PUBLISH_HOLD_MS: u64 = 10_000;
/// The kinds of their records.
pub(crate) const KINDS: [&str; 2] = [KIND_COMMAND, KIND_JOB];
/// Longest `FailureReason`.
pub(crate) const REASON_CHARS_MAX: usize = 1024;
/// The statuses of jobs, with their phases.
pub(crate) const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed]),
    ("InProgress", &[Phase::Queued, Phase::Starting, Phase::Running]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

/// A job by the member with its name, such as `TrainingJobName`, and its name. The jobs and commands that were made with
/// `cluster` are training jobs, too. They are known by their ids, and the newest of a name also by that.
pub(crate) async fn find(api: &Api, member: &str, name: &str) -> Result<Workload<Spec>> {
    let missing = || ApiError::validation("Requested resource not found.");
    let name = name_of(name)?;
    let is_meant = |job: &Workload<Spec>| request_of(job).is_some_and(|of| of[member].is_string());
    if let Some(job) = requested(api, &name).await?.filter(is_meant) {
        return Ok(job);
    }
    for name in
        [format!("@{name}"), name.to_string()].iter().filter(|_| member == "TrainingJobName")
    {
        for kind in [KIND_JOB, KIND_COMMAND] {
            let found = get(api, kind, name).await?;
            if let Some(job) = found.filter(|job| request_of(job).is_none() && is_training(job)) {
                return Ok(job);
            }
        }
    }
    Err(missing())
}

pub(crate) async fn tagged(api: &Api, _: &Caller, arn: &str, name: &str) -> Tagged {
    let job = match arn {
        "training-job" => find(api, "TrainingJobName", name).await?,
        "processing-job" => find(api, "ProcessingJobName", name).await?,
        _ => return Ok(None),
    };
    Ok(Some((job.spec.kind(), format!("@{}", job.id), job.tags)))
}

/// Whether it is a training job. The commands of labeling, compilation, monitors, flows and feature groups are not.
pub(crate) fn is_training(job: &Workload<Spec>) -> bool {
    let Spec::Command(command) = &job.spec else { return true };
    let is_of_user = |module: &str| module.starts_with("algorithms.") || module == "notebook.run";
    let is_other = command.app || command.transform.is_some() || command.processing.is_some();
    request_of(job).is_some_and(|of| of["TrainingJobName"].is_string())
        || (!is_other && command.module().is_none_or(is_of_user))
}

/// Selects the jobs and commands for which [`is_training`] can hold.
pub(crate) fn of_training() -> Condition {
    Condition::new("request", Operator::NotIn, vec!["app", "processing", "transform"])
}

/// The job or command with this name that a request has created.
pub(crate) async fn requested(api: &Api, name: &Name) -> Result<Option<Workload<Spec>>> {
    for kind in KINDS {
        let newest = get(api, kind, name.as_str()).await?;
        if let Some(job) = newest.filter(|job| same(&job.name, name) && request_of(job).is_some()) {
            return Ok(Some(job));
        }
    }
    // A later one may have had the same name.
    let filter = vec![
        Condition::new("name", Operator::Equal, name.as_str()),
        Condition::new("request", Operator::In, vec!["training", "processing"]),
    ];
    let query = Query { kinds: KINDS.map(str::to_owned).into(), filter, ..Query::default() };
    let found = api.client.query::<Workload<Spec>>(&query).await?.records.into_iter();
    Ok(found.map(|found| found.record).rfind(|job| same(&job.name, name)))
}

async fn get(api: &Api, kind: &str, name: &str) -> Result<Option<Workload<Spec>>> {
    Ok(api.client.workload(kind, name).await.optional()?)
}

/// The request that has created a job.
pub(crate) fn request_of(job: &Workload<Spec>) -> Option<&Value> {
    job.spec.request()
}

/// The program that a request names, with its arguments.
pub(crate) fn argv(of: &Value) -> Vec<String> {
    let words = ["ContainerEntrypoint", "ContainerArguments"].into_iter();
    let words = words.filter_map(|name| of[name].as_array()).flatten();
    words.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// The phase of a job for clients, who fetch its results as soon as it has ended.
pub(crate) fn phase(job: &Workload<Spec>) -> Phase {
    publish::phase(job.spec.outputs(), &job.status)
}

/// Such as `InProgress`.
pub(crate) fn status(job: &Workload<Spec>) -> &'static str {
    status_of(phase(job))
}

/// The status that stands for a phase.
pub(crate) fn status_of(phase: Phase) -> &'static str {
    let found = STATUSES.iter().find(|(_, phases)| phases.contains(&phase));
    found.map_or("InProgress", |(status, _)| status)
}

/// As much of a reason as `FailureReason` takes.
pub(crate) fn failure(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

/// What lists contain about a job. `noun`: such as "Training".
pub(crate) fn summary(caller: &Caller, job: &Workload<Spec>, noun: &str) -> Map<String, Value> {
    let state = &job.status;
    let name = request_of(job).map_or(job.id.as_str(), |of| text(of, &format!("{noun}JobName")));
    let last = state.history.last().map_or(state.submitted_ms, |moment| moment.time_ms);
    let times = [
        ("CreationTime".to_owned(), Some(state.submitted_ms)),
        (format!("{noun}StartTime"), state.started_ms),
        (format!("{noun}EndTime"), state.ended_ms.filter(|_| phase(job).is_terminal())),
        (
            "LastModifiedTime".to_owned(),
            state.published.as_ref().map(|it| it.time_ms).max(Some(last)),
        ),
    ];
    let arn = caller.arn(&format!("{}-job", noun.to_lowercase()), name);
    let own = [("Name", name), ("Arn", &arn), ("Status", status(job))];
    let own = own.map(|(member, value)| (format!("{noun}Job{member}"), value.into()));
    let times = times.into_iter().filter_map(|(name, time)| Some((name, seconds(time?))));
    own.into_iter().chain(times).collect()
}

/// What the answers to `Describe…` have in common, besides the summary.
pub(crate) fn description(job: &Workload<Spec>) -> Map<String, Value> {
    let mut reply = request_of(job).and_then(Value::as_object).cloned().unwrap_or_default();
    reply.remove("Tags");
    if phase(job) == Phase::Failed {
        let reason = &job.status.reason;
        let class = if publish::has_failed(&job.status) { "ClientError" } else { "AlgorithmError" };
        reply.insert("FailureReason".into(), failure(&format!("{class}: {reason}")).into());
    }
    reply
}

/// Submits a job. `noun`: such as "Training".
pub(crate) async fn submit(api: &Api, mut spec: Spec, noun: &str) -> Result<()> {
    let name = spec.name().clone();
    // The leader refuses the name, too, unless a later workload has hidden it.
    if requested(&api.probing(), &name).await?.is_none() {
        let config = spec.request().map_or(&Value::Null, |it| &it["ExperimentConfig"]);
        let assignment = Assignment::of(api, config).await?;
        if let Spec::Job(JobSpec { experiment, tags, .. })
        | Spec::Command(CommandSpec { experiment, tags, .. }) = &mut spec
        {
            experiment.clone_from(&assignment.experiment);
            tags.extend(assignment.run.clone().map(|id| ("mlflow.parentRunId".to_owned(), id)));
        }
        match api.client.submit(&spec).await {
            Err(ClientError::Exists(_) | ClientError::Conflict(_))
                if get(api, spec.kind(), name.as_str()).await?.is_some() => {}
            submitted => return assignment.complete(api, submitted?.id.as_str()).await,
        }
    }
    let text = format!(
        "{noun} job names must be unique within an AWS account and region, and cannot be reused."
    );
    Err(ApiError::new("ResourceInUse", text))
}

/// Stops a job.
pub(crate) async fn stop(api: &Api, job: &Workload<Spec>) -> Result<()> {
    Ok(api.client.stop::<Spec>(job.spec.kind(), &format!("@{}", job.id)).await.map(drop)?)
}

/// Finds a job, and waits for its end if the caller would only ask again much later.
pub(crate) async fn wait_for_end(
    api: &Api,
    caller: &Caller,
    member: &str,
    name: &str,
) -> Result<Workload<Spec>> {
    let job = find(api, member, name).await?;
    let hold = match job.status.ended_ms.filter(|_| caller.asks != Asks::Waiter) {
        Some(end) => left(end, PUBLISH_HOLD_MS),
        None => caller.hold(job.status.submitted_ms),
    };
    let has_ended = |job: &Workload<Spec>| phase(job).is_terminal();
    if has_ended(&job) || hold.is_zero() {
        return Ok(job);
    }
    let ended = api.client.wait_until(job.spec.kind(), job.id.as_str(), has_ended);
    match tokio::time::timeout(hold, ended).await {
        Ok(Ok(Some(ended))) => Ok(ended),
        _ => find(api, member, name).await,
    }
}

/// The variables with which the script itself uses this API. Only the script gets them: data are fetched with the keys
/// of the worker. With roles, the worker adds the keys of the job.
pub(crate) fn access(api: &Api, caller: &Caller) -> BTreeMap<String, String> {
    let token = &api.options.keys.token();
    let variables = match api.are_roles_on {
        true => place(&caller.url, &caller.region),
        false => variables(&api.options.store, token, &caller.user, &caller.url),
    };
    let seal = |(name, value): (&str, String)| {
        let value = if name.ends_with("REGION") { caller.region.clone() } else { value };
        Some((
            name.to_owned(),
            seal_secret(&api.options.keys.current(), name, &Secret::new(value))?,
        ))
    };
    variables.into_iter().filter_map(seal).collect()
}

/// Stores the source folder with the packages that it needs.
pub(crate) async fn source(api: &Api, folder: &Path, runtime: &Environment) -> Result<SourceId> {
    packages::write_environment(folder, runtime, folder)?;
    store(api, folder).await
}

/// Stores a folder as it is.
pub(crate) async fn store(api: &Api, folder: &Path) -> Result<SourceId> {
    let prefix = if api.are_roles_on { api.client.store_prefix().await? } else { String::new() };
    let store = api.store()?.for_project(&prefix);
    let tree = Tree::of_folder(folder)?;
    Ok(save_source(&store, folder, tree, |_| (), &mut |_| ()).await?)
}

/// The settings that have no effect, but do not change the result.
pub(crate) fn ignored(request: &Value) -> Vec<&str> {
    let names = ["TensorBoardOutputConfig", "EnableInterContainerTrafficEncryption"];
    let is_used = |name: &&str| request[name] == true || request[name].is_object();
    names.into_iter().filter(is_used).collect()
}

/// Names such settings for the log.
pub(crate) fn note_ignored(used: &[&str]) -> Option<String> {
    (!used.is_empty()).then(|| format!("these settings have no effect here: {}", used.join(", ")))
}
