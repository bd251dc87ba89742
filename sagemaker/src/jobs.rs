//! What training and processing jobs have in common. Each one is a command of the cluster that keeps the request: the
//! request and the status of the command are what `Describe…` returns.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::{Name, NodeId, Secret};
use client::{ClientError, CoordinatorState};
use serde_json::{Map, Value, json};
use store::{Tree, save_source, seal_secret};
use tracing::warn;

use crate::error::ApiError;
use crate::front::{Api, Asks, Caller};
use crate::images::Environment;
use crate::keys::variables;
use crate::resources::{self, Resource, now_ms};
use crate::values::{name_of, seconds};
use crate::{channels, endpoints, packages, processing, training};

/// How long an answer waits for the end of a job, if the caller would only ask again much later. Clients wait a minute for
/// an answer.
const HOLD: Duration = Duration::from_secs(45);
/// The SDK shows no logs while it waits for an answer. So it only waits while the job is young, in milliseconds.
const YOUNG_MS: u64 = 15_000;
const HOLD_INTERVAL: Duration = Duration::from_millis(200);
/// How often the checkpoints of a job are copied to S3.
const COPY_INTERVAL: Duration = Duration::from_secs(30);
/// So long after the end of a job, in milliseconds, errors that may pass do not count as its failure.
const PUBLISH_MS_MAX: u64 = 60 * 60 * 1000;
/// Longest pause before the results of a job are written again.
const PUBLISH_PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long an answer waits for the results. Together with [`HOLD`], this is less than what clients wait.
const PUBLISH_HOLD: Duration = Duration::from_secs(10);
/// The member in the state of a job that says when the job had ended whose results were written, and why they could not be.
const PUBLISHED: &str = "published";
/// Longest `FailureReason`.
pub(crate) const REASON_CHARS_MAX: usize = 1024;
/// How often to look after a job.
const ATTEND_INTERVAL: Duration = Duration::from_secs(1);
/// How often to look for jobs and endpoints whose coordinator is lost.
const RESUME_INTERVAL: Duration = Duration::from_secs(30);

/// A job by the member with its name, such as `TrainingJobName`, and its name.
pub(crate) async fn find(api: &Api, member: &str, name: &str) -> Result<Workload<Spec>, ApiError> {
    let (client, name) = (api.client().await?, name_of(name)?);
    let is_meant = |job: &Workload<Spec>| request_of(job).is_some_and(|of| of[member].is_string());
    let found = match client.workload(KIND_COMMAND, name.as_str()).await {
        Ok(job) if is_meant(&job) => Some(job),
        // A later command may have the same name.
        Ok(_) => {
            let mut all = client.workloads(KIND_COMMAND).await?.into_iter();
            all.find(|job| job.name == name && is_meant(job))
        }
        Err(ClientError::NotFound(_)) => None,
        Err(error) => return Err(error.into()),
    };
    found.ok_or_else(|| ApiError::validation("Requested resource not found."))
}

/// The request that has created a job.
pub(crate) fn request_of(job: &Workload<Spec>) -> Option<&Value> {
    match &job.spec {
        Spec::Command(command) => command.request.as_ref(),
        _ => None,
    }
}

/// The program that a request names, with its arguments.
pub(crate) fn argv(of: &Value) -> Vec<String> {
    let words = ["ContainerEntrypoint", "ContainerArguments"].into_iter();
    let words = words.filter_map(|name| of[name].as_array()).flatten();
    words.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// What lists contain about a job. `noun`: such as "Training".
pub(crate) fn summary(
    caller: &Caller,
    job: &Workload<Spec>,
    noun: &str,
    name: &str,
    status: &str,
) -> Map<String, Value> {
    let state = &job.status;
    let last = state.history.last().map_or(state.submitted_ms, |moment| moment.time_ms);
    let times = [
        ("CreationTime".to_owned(), Some(state.submitted_ms)),
        (format!("{noun}StartTime"), state.started_ms),
        (format!("{noun}EndTime"), state.ended_ms),
        ("LastModifiedTime".to_owned(), Some(last)),
    ];
    let arn = caller.arn(&format!("{}-job", noun.to_lowercase()), name);
    let own = [("Name", name), ("Arn", &arn), ("Status", status)];
    let own = own.map(|(member, value)| (format!("{noun}Job{member}"), value.into()));
    let times = times.into_iter().filter_map(|(name, time)| Some((name, seconds(time?))));
    own.into_iter().chain(times).collect()
}

/// Submits a job. `noun`: such as "Training".
pub(crate) async fn submit(
    api: &Arc<Api>,
    command: CommandSpec,
    noun: &str,
) -> Result<(), ApiError> {
    let client = api.client().await?;
    match client.workload(KIND_COMMAND, command.name.as_str()).await {
        Err(ClientError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
        Ok(_) => {
            return Err(ApiError::new(
                "ResourceInUse",
                format!(
                    "{noun} job names must be unique within an AWS account and region, and cannot be reused."
                ),
            ));
        }
    }
    let job = client.submit(&Spec::from(command)).await?;
    // If this fails, a coordinator does it soon.
    let _ = keep(api, &job, new_resource(&job), &[]).await;
    Ok(())
}

/// Attends to what a former run of this coordinator has left, and to what lost coordinators have left.
pub(crate) async fn resume(api: Arc<Api>) {
    loop {
        // It fails while the cluster has no leader, for example.
        let found = take_over(&api).await;
        tokio::time::sleep(if found.is_ok() { RESUME_INTERVAL } else { ATTEND_INTERVAL }).await;
    }
}

pub(crate) async fn take_over(api: &Arc<Api>) -> Result<(), ApiError> {
    let client = api.client().await?;
    let all = client.status().await?.coordinators.into_iter();
    let present = all.filter(|one| one.state != CoordinatorState::Down).map(|one| one.node);
    let present: Vec<NodeId> = present.collect();
    endpoints::resume(api, &present).await?;
    let known = Resource::all(api, KIND_COMMAND).await?.into_iter();
    let mut known: HashMap<String, Resource> = known.map(|one| (one.id.clone(), one)).collect();
    let jobs = client.workloads(KIND_COMMAND).await?;
    for job in &jobs {
        let new = new_resource(job);
        let resource = known.remove(&new.id).unwrap_or(new);
        if request_of(job).is_none() || published(&resource, job).is_some() {
            continue;
        }
        match keep(api, job, resource, &present).await {
            Err(error) if error.is_temporary() => return Err(error),
            Err(error) => warn!(job = %job.id, error = error.message, "cannot attend to a job"),
            Ok(()) => {}
        }
    }
    let buckets = api.options.buckets.clone();
    tokio::task::spawn_blocking(move || channels::sweep(&buckets, &jobs));
    Ok(())
}

/// Attends to a job, unless a coordinator that is `present` does.
async fn keep(
    api: &Arc<Api>,
    job: &Workload<Spec>,
    mut resource: Resource,
    present: &[NodeId],
) -> Result<(), ApiError> {
    if resource.keep(api, present).await? {
        api.attend(job.id.as_str(), attend(Arc::clone(api), job.id.clone()));
    }
    Ok(())
}

/// Stops a job when its time is over, copies what it saves, and publishes its results when it has ended.
async fn attend(api: Arc<Api>, id: Name) {
    let (mut looked, mut copied) = (None::<Instant>, Tree::default());
    let mut pause = ATTEND_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        let Ok(client) = api.client().await else { continue };
        let job = match client.workload(KIND_COMMAND, &format!("@{id}")).await {
            Ok(job) => job,
            Err(ClientError::NotFound(_)) => return,
            Err(_) => continue,
        };
        if job.status.phase.is_terminal() {
            match publish(&api, &job).await {
                Err(error) if error.is_temporary() => {
                    pause = (pause * 2).min(PUBLISH_PAUSE_MAX);
                    continue;
                }
                Err(error) => {
                    warn!(job = %id, error = error.message, "cannot write the results of a job");
                }
                Ok(()) => {}
            }
            return;
        }
        // Before the copies, which can take long.
        if exceeded(&job).is_some() && job.status.phase != Phase::Stopping {
            // If it fails, the next attempt follows.
            let _ = client.stop::<Spec>(KIND_COMMAND, &format!("@{id}")).await;
        }
        if looked.is_none_or(|last| last.elapsed() > COPY_INTERVAL) {
            // Everything is copied again at the end, and then an error is reported.
            let _ = copy(&api, &job, &mut copied).await;
            looked = Some(Instant::now());
        }
    }
}

/// Copies what a running job has saved since the last copy to where its request wants it. `copied`: what it had saved then.
async fn copy(api: &Api, job: &Workload<Spec>, copied: &mut Tree) -> Result<(), ApiError> {
    let Some(request) = request_of(job) else { return Ok(()) };
    // Else it could overwrite the last ones.
    let _one = api.publishing.lock().await;
    let now = api.client().await?.workload(KIND_COMMAND, &format!("@{}", job.id)).await?;
    let keeper = resource_of(api, job).await?.keeper;
    if now.status.phase.is_terminal() || keeper != Some(api.options.node) {
        return Ok(());
    }
    let store = resources::store(api)?;
    let saved = Tree::of_saved(&store, &job.id).await?;
    if !request["ProcessingJobName"].is_string() {
        return training::copy_checkpoints(api, &store, &saved, job).await;
    }
    let (saved, _) = saved.without_links();
    processing::publish(api, &store, &saved.since(copied), request, true).await?;
    *copied = saved;
    Ok(())
}

/// The time limit that a job has exceeded, as a secondary status.
pub(crate) fn exceeded(job: &Workload<Spec>) -> Option<&'static str> {
    let (limits, status) = (&request_of(job)?["StoppingCondition"], &job.status);
    let end = status.ended_ms.unwrap_or_else(now_ms);
    let start = status.started_ms.unwrap_or(end);
    let spans = [
        ("MaxRuntimeInSeconds", start, end, "MaxRuntimeExceeded"),
        ("MaxWaitTimeInSeconds", status.submitted_ms, end, "MaxWaitTimeExceeded"),
        ("MaxPendingTimeInSeconds", status.submitted_ms, start, "MaxWaitTimeExceeded"),
    ];
    spans.into_iter().find_map(|(limit, from, to, name)| {
        (to.saturating_sub(from) / 1000 >= limits[limit].as_u64()?).then_some(name)
    })
}

/// How the results of a job were written, if they were.
fn published(resource: &Resource, job: &Workload<Spec>) -> Option<Result<(), ApiError>> {
    let published = &resource.state[PUBLISHED];
    // A job that was resumed ends again.
    let is_last =
        published["ended_ms"].as_u64().is_some_and(|end| Some(end) == job.status.ended_ms);
    is_last
        .then(|| published["error"].as_str().map_or(Ok(()), |text| Err(ApiError::validation(text))))
}

/// Writes what a job has left to its buckets, once. Only the coordinator that attends to the job can do so.
pub(crate) async fn publish(api: &Api, job: &Workload<Spec>) -> Result<(), ApiError> {
    if let Some(result) = published(&resource_of(api, job).await?, job) {
        return result;
    }
    // Another job can hold it for long.
    let _one = api.publishing.lock().await;
    let mut resource = resource_of(api, job).await?;
    if let Some(result) = published(&resource, job) {
        return result;
    }
    let is_of_another = resource.keeper.is_some_and(|keeper| keeper != api.options.node);
    if is_of_another || !resource.keep(api, &[]).await? {
        return Err(ApiError::unavailable(&"another coordinator writes the results"));
    }
    let written = write_results(api, job).await;
    if written.as_ref().is_err_and(ApiError::is_temporary) {
        return written;
    }
    let error = written.as_ref().err().map(|error| &error.message);
    loop {
        let mut resource = resource_of(api, job).await?;
        resource.state[PUBLISHED] = json!({ "ended_ms": job.status.ended_ms, "error": error });
        match resource.write(api).await {
            Err(error) if error.is_overtaken() => {}
            recorded => return recorded.and(written),
        }
    }
}

async fn write_results(api: &Api, job: &Workload<Spec>) -> Result<(), ApiError> {
    let Some(request) = request_of(job) else { return Ok(()) };
    let store = resources::store(api)?;
    let saved = Tree::of_saved(&store, &job.id).await?;
    match request["ProcessingJobName"].is_string() {
        true => processing::publish(api, &store, &saved.without_links().0, request, false).await,
        false => training::publish(api, &store, &saved, job).await,
    }
}

/// Writes what a job has left if it has ended, and says in the answer to `Describe…` why it has failed. `noun`: such as
/// "Training". Returns whether the results are still being written; then the job has not ended for the caller.
pub(crate) async fn add_end(
    api: &Api,
    job: &Workload<Spec>,
    noun: &str,
    reply: &mut Map<String, Value>,
) -> bool {
    if !job.status.phase.is_terminal() {
        return false;
    }
    let late = |_| Err(ApiError::unavailable(&"it takes long"));
    let published = tokio::time::timeout(PUBLISH_HOLD, publish(api, job)).await;
    let is_old = now_ms().saturating_sub(job.status.ended_ms.unwrap_or(0)) > PUBLISH_MS_MAX;
    let reason = match published.unwrap_or_else(late) {
        Err(error) if error.is_temporary() && !is_old => {
            let status = if job.status.phase == Phase::Stopped { "Stopping" } else { "InProgress" };
            reply.insert(format!("{noun}JobStatus"), status.into());
            reply.remove(&format!("{noun}EndTime"));
            return true;
        }
        _ if job.status.phase == Phase::Failed => format!("AlgorithmError: {}", job.status.reason),
        Err(error) => format!("ClientError: cannot write the results: {}", error.message),
        Ok(()) => return false,
    };
    let reason: String = reason.chars().take(REASON_CHARS_MAX).collect();
    reply.insert(format!("{noun}JobStatus"), "Failed".into());
    reply.insert("FailureReason".into(), reason.into());
    false
}

/// Finds a job, and waits for its end if the caller would only ask again much later.
pub(crate) async fn wait_for_end(
    api: &Api,
    caller: &Caller,
    member: &str,
    name: &str,
) -> Result<Workload<Spec>, ApiError> {
    let begun = Instant::now();
    loop {
        let job = find(api, member, name).await?;
        let waits = match caller.asks {
            Asks::Once => false,
            Asks::Sdk => now_ms().saturating_sub(job.status.submitted_ms) < YOUNG_MS,
            Asks::Waiter => begun.elapsed() < HOLD,
        };
        if job.status.phase.is_terminal() || !waits {
            return Ok(job);
        }
        tokio::time::sleep(HOLD_INTERVAL).await;
    }
}

/// The variables with which the script itself uses this API. Only the script gets them: data are fetched with the keys
/// of the worker.
pub(crate) fn access(api: &Api, caller: &Caller) -> BTreeMap<String, String> {
    let token = &api.options.token;
    let variables = variables(&api.options.store, token, &caller.user, &caller.url);
    let seal = |(name, value): (&str, String)| {
        let value = if name.ends_with("REGION") { caller.region.clone() } else { value };
        Some((name.to_owned(), seal_secret(token, name, &Secret::new(value))?))
    };
    variables.into_iter().filter_map(seal).collect()
}

/// Stores the source folder with the packages that it needs.
pub(crate) async fn source(
    api: &Api,
    folder: &Path,
    runtime: &Environment,
) -> Result<SourceId, ApiError> {
    packages::write_environment(folder, runtime, folder)?;
    let store = resources::store(api)?;
    let tree = Tree::of_folder(folder)?;
    Ok(save_source(&store, folder, tree, |_| (), &mut |_| ()).await?)
}

/// What is recorded about the job with this name, if it was created here.
pub(crate) async fn resource(api: &Api, name: &str) -> Result<Option<Resource>, ApiError> {
    match api.client().await?.workload(KIND_COMMAND, name_of(name)?.as_str()).await {
        Ok(job) if request_of(&job).is_some() => resource_of(api, &job).await.map(Some),
        Ok(_) | Err(ClientError::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// What is recorded about a job besides its command. It is deleted with the command.
async fn resource_of(api: &Api, job: &Workload<Spec>) -> Result<Resource, ApiError> {
    let new = new_resource(job);
    Ok(Resource::read(api, &new.id).await?.unwrap_or(new))
}

pub(crate) fn new_resource(job: &Workload<Spec>) -> Resource {
    let tags = request_of(job).map(|request| &request["Tags"]);
    Resource::new(format!("{KIND_COMMAND}/{}", job.id), &json!({ "Tags": tags }))
}
