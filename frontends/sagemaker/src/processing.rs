//! Implements processing jobs. Each runs as a command: a program that the cluster runs on its
//! workers.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::path::PathBuf;

use api::Name;
use api::job::RankCount;
use api::protocol::query::{Condition, Operator};
use api::spec::command::{CommandSpec, KIND_COMMAND, ProcessingPaths};
use api::spec::data_engine::DataEngine;
use coordinator_core::kinds::analysis::{BIAS_MODULE, CLARIFY_MODULE};
use serde_json::{Value, json};
use store::{EXIT_MESSAGE_FILE, FileTree};

use crate::channels::InputChannels;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::values::{self, ListOperation, get_str, to_record_name};
use crate::{images, instances, jobs};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateProcessingJob", "DescribeProcessingJob", "ListProcessingJobs", "StopProcessingJob"];

const JOB_NAME_FIELD: &str = "ProcessingJobName";
/// The entry point of AWS's Spark image, which `python/cohort/engines/spark` implements.
const SPARK_ENTRYPOINT: &str = "smspark-submit";
const MAX_CLARIFY_CONFIG_BYTES: u64 = 1 << 20;

pub(crate) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    let name = get_str(request, JOB_NAME_FIELD);
    match operation {
        "CreateProcessingJob" => {
            let command = build_command(api, caller, to_record_name(name)?, request).await?;
            jobs::submit(api, command.into(), "Processing").await?;
            Ok(json!({ "ProcessingJobArn": caller.arn("processing-job", name) }))
        }
        "StopProcessingJob" => jobs::stop(api, &jobs::find_job(api, JOB_NAME_FIELD, name).await?)
            .await
            .map(|()| json!({})),
        "ListProcessingJobs" => {
            let listing = ListOperation {
                filter: vec![Condition::new("request", Operator::Equal, "processing")],
                statuses: jobs::STATUSES,
                ..ListOperation::unfiltered(
                    "ProcessingJob",
                    &[KIND_COMMAND],
                    "ProcessingJobSummaries",
                )
            };
            let summarize = |job| jobs::summarize_job(caller, &job, "Processing");
            values::list_records(api, request, &listing, summarize).await
        }
        _ => describe_job(api, caller, name).await,
    }
}

/// Builds the command for a `CreateProcessingJob` request.
pub(crate) async fn build_command(
    api: &ApiContext,
    caller: &ApiCaller,
    id: Name,
    request: &Value,
) -> Result<CommandSpec> {
    let app = &request["AppSpecification"];
    let argv = jobs::container_argv(app);
    let folder = tempfile::tempdir()?;
    let image = get_str(app, "ImageUri");
    let environment = images::find_environment(image);
    let source = match &environment {
        Some(_) if argv.is_empty() => {
            return Err(ApiError::validation(format!(
                "the image {image} needs a ContainerEntrypoint"
            )));
        }
        Some(environment) => Some(jobs::store_source(api, folder.path(), environment).await?),
        None => None,
    };

    let mut paths = ProcessingPaths::default();
    let mut channels = InputChannels::default();
    let mut sharded_channels = BTreeSet::new();
    let inputs = request["ProcessingInputs"].as_array().into_iter().flatten();
    for (input, index) in inputs.zip(0..) {
        let s3_input = &input["S3Input"];
        if s3_input["S3Uri"].is_null() || input["AppManaged"] == true {
            let message = "inputs other than S3Input are not available here yet";
            return Err(ApiError::validation(message));
        }
        if s3_input["S3InputMode"] == "Pipe" {
            let message = "Pipe is not available here yet for processing jobs";
            return Err(ApiError::validation(message));
        }

        let channel = format!("input-{index}");
        channels.add(api, &channel, s3_input).await?;
        if s3_input["S3DataDistributionType"] == "ShardedByS3Key" {
            sharded_channels.insert(channel.clone());
        }
        paths.inputs.insert(channel, parse_local_path(get_str(s3_input, "LocalPath"))?);
    }

    let outputs = request["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    for (output, index) in outputs.zip(0..) {
        let s3_output = &output["S3Output"];
        let uri = get_str(s3_output, "S3Uri");
        if !api.options.buckets.can_write_to(uri) {
            let message = format!("ProcessingOutputConfig: {uri}: there is no such bucket here");
            return Err(ApiError::validation(message));
        }
        paths.outputs.insert(index.to_string(), parse_local_path(get_str(s3_output, "LocalPath"))?);
    }

    let cluster_config = &request["ProcessingResources"]["ClusterConfig"];
    let instance_count = instances::job_instance_count(cluster_config)?;
    let (command, instance_count) = match images::replacement_module(image) {
        Some(_) if !argv.is_empty() => {
            let message = format!(
                "the image {image} takes no ContainerEntrypoint or ContainerArguments here"
            );
            return Err(ApiError::validation(message));
        }
        Some(module) => {
            let module = if module == CLARIFY_MODULE && !may_need_shap(api, request).await? {
                BIAS_MODULE
            } else {
                module
            };
            let note =
                (instance_count.get() > 1).then(|| "one instance does all the work".to_owned());
            let command = CommandSpec::from_module(id, module, Vec::<String>::new());
            (CommandSpec { sagemaker: true, note, ..command }, NonZeroU32::MIN)
        }
        None => {
            // A user's own image brings its own `smspark-submit`.
            let runs_spark = environment.is_some() && argv[0] == SPARK_ENTRYPOINT;
            let engine = runs_spark.then_some(DataEngine::Spark);
            let command = images::build_command(image, environment.as_ref(), id, argv);
            (CommandSpec { engine, ..command }, instance_count)
        }
    };

    // The job reads the request from a file, in which the SDK expects this field.
    let mut stored_request = request.clone();
    stored_request["ProcessingJobArn"] =
        caller.arn("processing-job", get_str(request, JOB_NAME_FIELD)).into();
    Ok(CommandSpec {
        ranks: RankCount::Fixed(instance_count),
        channels: channels.uris,
        selections: channels.selections,
        sharded_channels,
        source,
        processing: Some(paths),
        secrets: jobs::sealed_api_variables(api, caller),
        environment: serde_json::from_value(request["Environment"].clone()).unwrap_or_default(),
        instance: instances::from_request(api, cluster_config),
        ..command.with_request(stored_request)
    })
}

/// Returns whether a Clarify job may need the large explainability packages.
async fn may_need_shap(api: &ApiContext, request: &Value) -> Result<bool> {
    let mut inputs = request["ProcessingInputs"].as_array().into_iter().flatten();
    let Some(input) = inputs.find(|it| it["InputName"] == "analysis_config") else {
        return Ok(true);
    };

    let download_dir = tempfile::tempdir()?;
    let file = api
        .options
        .buckets
        .materialize(get_str(&input["S3Input"], "S3Uri"), download_dir.path())
        .await?;
    let file = file.filter(|it| {
        it.metadata().is_ok_and(|metadata| metadata.len() <= MAX_CLARIFY_CONFIG_BYTES)
    });
    let config = file.and_then(|it| serde_json::from_slice::<Value>(&std::fs::read(it).ok()?).ok());
    Ok(config.is_none_or(|config| !config["methods"]["shap"].is_null()))
}

/// Checks that a path is under `/opt/ml/processing`, as SageMaker requires, and returns it relative
/// to `/opt/ml`.
pub(crate) fn parse_local_path(path: &str) -> Result<PathBuf> {
    let relative_path = path.strip_prefix("/opt/ml/").filter(|relative_path| {
        relative_path.starts_with("processing")
            && relative_path.split('/').all(|part| !matches!(part, "." | ".."))
    });
    relative_path.map(PathBuf::from).ok_or_else(|| {
        ApiError::validation(format!("LocalPath {path}: expected a path in /opt/ml/processing"))
    })
}

async fn describe_job(api: &ApiContext, caller: &ApiCaller, name: &str) -> Result<Value> {
    let job = jobs::wait_for_completion(api, caller, JOB_NAME_FIELD, name).await?;
    let mut response = jobs::common_description(&job);
    response.extend(jobs::summarize_job(caller, &job, "Processing"));
    let resources = response.get_mut("ProcessingResources");
    if let Some(cluster_config) = resources.and_then(|it| it.get_mut("ClusterConfig")) {
        instances::describe_selection(cluster_config);
    }

    if jobs::reported_phase(&job).is_terminal() {
        let store = api.store()?;
        let output_tree = FileTree::load_saved(&store, &job.id).await?;
        let message_file = output_tree.files().find(|(path, _)| *path == EXIT_MESSAGE_FILE);
        if let Some((_, file)) = message_file {
            let bytes = store.get(&file.key).await?;
            let exit_message: String = String::from_utf8_lossy(&bytes).chars().take(1024).collect();
            response.insert("ExitMessage".into(), exit_message.into());
        }
    }
    Ok(response.into())
}
