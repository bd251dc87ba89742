//! Processing jobs. Each one is a command of the cluster, like a training job.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;

use api::Name;
use api::job::Ranks;
use api::protocol::query::{Condition, Operator};
use api::spec::command::{CommandSpec, KIND_COMMAND, ProcessingPaths};
use coordinator_core::kinds::analysis::{BIAS, CLARIFY};
use serde_json::{Value, json};
use store::{EXIT_MESSAGE, Tree};

use crate::channels::Channels;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::values::{self, Listing, name_of, text};
use crate::{images, jobs};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateProcessingJob", "DescribeProcessingJob", "ListProcessingJobs", "StopProcessingJob"];

const NAME: &str = "ProcessingJobName";
const CONFIG_BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    let name = text(request, NAME);
    match operation {
        "CreateProcessingJob" => {
            let command = command(api, caller, name_of(name)?, request).await?;
            jobs::submit(api, command.into(), "Processing").await?;
            Ok(json!({ "ProcessingJobArn": caller.arn("processing-job", name) }))
        }
        "StopProcessingJob" => {
            jobs::stop(api, &jobs::find(api, NAME, name).await?).await.map(|()| json!({}))
        }
        "ListProcessingJobs" => {
            let listing = Listing {
                filter: vec![Condition::new("request", Operator::Equal, "processing")],
                statuses: jobs::STATUSES,
                ..Listing::plain("ProcessingJob", &[KIND_COMMAND], "ProcessingJobSummaries")
            };
            let summary = |job| jobs::summary(caller, &job, "Processing");
            values::list(api, request, &listing, summary).await
        }
        _ => describe(api, caller, name).await,
    }
}

/// The command that does what a request asks for.
pub(crate) async fn command(
    api: &Api,
    caller: &Caller,
    id: Name,
    request: &Value,
) -> Result<CommandSpec> {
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
        channels.add(api, &channel, from).await?;
        if from["S3DataDistributionType"] == "ShardedByS3Key" {
            sharded.insert(channel.clone());
        }
        paths.inputs.insert(channel, inside(text(from, "LocalPath"))?);
    }
    let outputs = request["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    for (output, number) in outputs.zip(0..) {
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
    let (command, count) = match images::module(image) {
        Some(_) if !argv.is_empty() => {
            let text = format!(
                "the image {image} takes no ContainerEntrypoint or ContainerArguments here"
            );
            return Err(ApiError::validation(text));
        }
        Some(module) => {
            let module =
                if module == CLARIFY && !explains(api, request).await? { BIAS } else { module };
            let note = count
                .filter(|it| it.get() > 1)
                .map(|_| "one instance does all the work".to_owned());
            let command = CommandSpec::of_module(id, module, Vec::<String>::new());
            (CommandSpec { sagemaker: true, note, ..command }, None)
        }
        None => (images::command(image, environment.as_ref(), id, argv), count),
    };
    // The job reads the request from a file, and the SDK looks for this member in it.
    let mut kept = request.clone();
    kept["ProcessingJobArn"] = caller.arn("processing-job", text(request, NAME)).into();
    Ok(CommandSpec {
        ranks: Ranks::Fixed(count.unwrap_or(NonZeroU32::MIN)),
        channels: channels.uris,
        selections: channels.selections,
        sharded,
        source,
        processing: Some(paths),
        secrets: jobs::access(api, caller),
        environment: serde_json::from_value(request["Environment"].clone()).unwrap_or_default(),
        instance: crate::instances::of(api, &request["ProcessingResources"]["ClusterConfig"]),
        ..command.with_request(kept)
    })
}

/// Whether a job of Clarify may need the large packages for explanations.
async fn explains(api: &Api, request: &Value) -> Result<bool> {
    let mut inputs = request["ProcessingInputs"].as_array().into_iter().flatten();
    let Some(input) = inputs.find(|it| it["InputName"] == "analysis_config") else {
        return Ok(true);
    };
    let copy = tempfile::tempdir()?;
    let file = api.options.buckets.read(text(&input["S3Input"], "S3Uri"), copy.path()).await?;
    let file = file.filter(|it| it.metadata().is_ok_and(|found| found.len() <= CONFIG_BYTES_MAX));
    let config = file.and_then(|it| serde_json::from_slice::<Value>(&std::fs::read(it).ok()?).ok());
    Ok(config.is_none_or(|config| !config["methods"]["shap"].is_null()))
}

/// A path below `/opt/ml`, where SageMaker wants it.
pub(crate) fn inside(path: &str) -> Result<PathBuf> {
    let rest = path.strip_prefix("/opt/ml/").filter(|rest| {
        rest.starts_with("processing") && rest.split('/').all(|part| !matches!(part, "." | ".."))
    });
    rest.map(PathBuf::from).ok_or_else(|| {
        ApiError::validation(format!("LocalPath {path}: expected a path in /opt/ml/processing"))
    })
}

async fn describe(api: &Api, caller: &Caller, name: &str) -> Result<Value> {
    let job = jobs::wait_for_end(api, caller, NAME, name).await?;
    let mut reply = jobs::description(&job);
    reply.extend(jobs::summary(caller, &job, "Processing"));
    if jobs::phase(&job).is_terminal() {
        let store = api.store()?;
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
