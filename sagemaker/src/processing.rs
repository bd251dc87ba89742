//! Processing jobs. Each one is a command of the cluster, like a training job.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;

use api::Name;
use api::job::Ranks;
use api::records::{Phase, Workload};
use api::spec::Spec;
use api::spec::command::{CommandSpec, KIND_COMMAND, ProcessingPaths};
use serde_json::{Map, Value, json};
use store::{EXIT_MESSAGE, SAVED_OUTPUT, Store, Tree};

use crate::channels::Channels;
use crate::error::ApiError;
use crate::front::{Api, Caller};
use crate::jobs::{self, request_of};
use crate::values::{name_of, page, text};
use crate::{images, resources};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateProcessingJob", "DescribeProcessingJob", "ListProcessingJobs", "StopProcessingJob"];

const NAME: &str = "ProcessingJobName";

pub(crate) async fn answer(
    api: &Arc<Api>,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    let name = text(request, NAME);
    match operation {
        "CreateProcessingJob" => {
            let command = command(api, caller, name_of(name)?, request).await?;
            jobs::submit(api, command, "Processing").await?;
            Ok(json!({ "ProcessingJobArn": caller.arn("processing-job", name) }))
        }
        "StopProcessingJob" => {
            let job = jobs::find(api, NAME, name).await?;
            if !job.status.phase.is_terminal() {
                api.client().await?.stop::<Spec>(KIND_COMMAND, job.id.as_str()).await?;
            }
            Ok(json!({}))
        }
        "ListProcessingJobs" => {
            let all = api.client().await?.workloads(KIND_COMMAND).await?;
            let jobs = all.iter().filter_map(|job| {
                Some(summary(caller, job, request_of(job).filter(|of| of[NAME].is_string())?))
            });
            page(request, "ProcessingJob", "ProcessingJobSummaries", jobs.collect())
        }
        _ => describe(api, caller, name).await,
    }
}

/// The command that does what a request asks for.
async fn command(
    api: &Api,
    caller: &Caller,
    id: Name,
    request: &Value,
) -> Result<CommandSpec, ApiError> {
    let app = &request["AppSpecification"];
    let argv = jobs::argv(app);
    let folder = tempfile::tempdir()?;
    let image = text(app, "ImageUri");
    let environment = images::find(image);
    let source = match &environment {
        Some(_) if argv.is_empty() => {
            return Err(ApiError::validation(format!(
                "the image {image} needs a ContainerEntrypoint"
            )));
        }
        Some(environment) => Some(jobs::source(api, folder.path(), environment).await?),
        None => None,
    };
    let (mut paths, mut channels) = (ProcessingPaths::default(), Channels::default());
    let mut sharded = BTreeSet::new();
    let inputs = request["ProcessingInputs"].as_array().into_iter().flatten();
    for (input, number) in inputs.zip(0..) {
        let from = &input["S3Input"];
        if from["S3Uri"].is_null() || input["AppManaged"] == true {
            let text = "inputs other than S3Input are not available here yet";
            return Err(ApiError::validation(text));
        }
        if from["S3InputMode"] == "Pipe" {
            let text = "Pipe is not available here yet for processing jobs";
            return Err(ApiError::validation(text));
        }
        let channel = format!("input-{number}");
        channels.add(&api.options.buckets, &channel, from).await?;
        if from["S3DataDistributionType"] == "ShardedByS3Key" {
            sharded.insert(channel.clone());
        }
        paths.inputs.insert(channel, inside(text(from, "LocalPath"))?);
    }
    for (output, number) in outputs(request).zip(0..) {
        let to = &output["S3Output"];
        let uri = text(to, "S3Uri");
        if !api.options.buckets.accepts(uri) {
            let text = format!("ProcessingOutputConfig: {uri}: there is no such bucket here");
            return Err(ApiError::validation(text));
        }
        paths.outputs.insert(number.to_string(), inside(text(to, "LocalPath"))?);
    }
    let count = request["ProcessingResources"]["ClusterConfig"]["InstanceCount"].as_u64();
    let count = count.and_then(|count| u32::try_from(count).ok()).and_then(NonZeroU32::new);
    let command = images::command(image, environment.as_ref(), id, argv);
    let notes = command.note.clone().into_iter().chain(channels.notes);
    Ok(CommandSpec {
        note: notes.reduce(|all, one| format!("{all}; {one}")),
        ranks: Ranks::Fixed(count.unwrap_or(NonZeroU32::MIN)),
        channels: channels.uris,
        sharded,
        source,
        processing: Some(paths),
        secrets: jobs::access(api, caller),
        environment: serde_json::from_value(request["Environment"].clone()).unwrap_or_default(),
        instance: crate::instances::of(api, &request["ProcessingResources"]["ClusterConfig"]),
        request: Some(request.clone()),
        ..command
    })
}

fn outputs(request: &Value) -> impl Iterator<Item = &Value> {
    request["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten()
}

/// A path below `/opt/ml`, where SageMaker wants it.
fn inside(path: &str) -> Result<PathBuf, ApiError> {
    let rest = path.strip_prefix("/opt/ml/").filter(|rest| {
        rest.starts_with("processing") && rest.split('/').all(|part| !matches!(part, "." | ".."))
    });
    rest.map(PathBuf::from).ok_or_else(|| {
        ApiError::validation(format!("LocalPath {path}: expected a path in /opt/ml/processing"))
    })
}

/// Copies what a job has saved to where the request wants it. `is_running`: only the outputs that are wanted before its end.
pub(crate) async fn publish(
    api: &Api,
    store: &Store,
    saved: &Tree,
    request: &Value,
    is_running: bool,
) -> Result<(), ApiError> {
    let saved = saved.folder(SAVED_OUTPUT);
    for (output, number) in outputs(request).zip(0..) {
        let output = &output["S3Output"];
        if is_running && output["S3UploadMode"] != "Continuous" {
            continue;
        }
        let uri = text(output, "S3Uri");
        let files = saved.folder(&number.to_string());
        api.options.buckets.copy(store, files, uri, &api.options.staging).await?;
    }
    Ok(())
}

fn status(phase: Phase) -> &'static str {
    match phase {
        Phase::Queued | Phase::Starting | Phase::Running => "InProgress",
        Phase::Stopping => "Stopping",
        Phase::Succeeded => "Completed",
        Phase::Failed => "Failed",
        Phase::Stopped => "Stopped",
    }
}

/// What lists contain, too.
fn summary(caller: &Caller, job: &Workload<Spec>, request: &Value) -> Map<String, Value> {
    jobs::summary(caller, job, "Processing", text(request, NAME), status(job.status.phase))
}

async fn describe(api: &Api, caller: &Caller, name: &str) -> Result<Value, ApiError> {
    let job = jobs::wait_for_end(api, caller, NAME, name).await?;
    let request = request_of(&job).cloned().unwrap_or_default();
    let mut reply = request.as_object().cloned().unwrap_or_default();
    reply.remove("Tags");
    reply.extend(summary(caller, &job, &request));
    let is_uploading = jobs::add_end(api, &job, "Processing", &mut reply).await;
    if job.status.phase.is_terminal() && !is_uploading {
        let store = resources::store(api)?;
        let saved = Tree::of_saved(&store, &job.id).await?;
        let message = saved.files().find(|(path, _)| *path == EXIT_MESSAGE);
        if let Some((_, file)) = message {
            let text = store.get(&file.key).await?;
            let text: String = String::from_utf8_lossy(&text).chars().take(1024).collect();
            reply.insert("ExitMessage".into(), text.into());
        }
    }
    Ok(reply.into())
}
