//! Implements Ground Truth labeling jobs. Each is a cluster labeling job that stores the original
//! request. A request names one of AWS's built-in Lambda functions. That name selects the task
//! type, but the function is never called.

use api::records::Phase;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::labeling::{
    DEFAULT_ACCURACY, Labeling, LabelingSpec, LabelingStatus, LabelingTask,
};
use serde_json::{Map, Value, json};

use crate::context::{AWS_ACCOUNT_ID, ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, NOT_FOUND, without_tags};
use crate::values::{get_str, to_epoch_seconds};
use crate::{jobs, values};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateLabelingJob", "DescribeLabelingJob", "ListLabelingJobs", "StopLabelingJob"];
pub(crate) const JOB: ApiResource<Labeling> = ApiResource {
    statuses: STATUSES,
    not_found_error: (NOT_FOUND, "Labeling job '{name}' not found"),
    waits_for_completion: false,
    ..ApiResource::new("LabelingJob", "labeling-job", "LabelingJobSummaryList")
};

/// The size limit for a label category configuration file.
const MAX_CATEGORY_FILE_BYTES: u64 = 1 << 20;
/// The names of AWS's built-in Lambda functions, without the `PRE-` or `ACS-` prefix.
const BUILT_IN_FUNCTIONS: [(&str, LabelingTask); 5] = [
    ("TextMultiClass", LabelingTask::TextClasses),
    ("NamedEntityRecognition", LabelingTask::TextSpans),
    ("ImageMultiClass", LabelingTask::ImageClasses),
    ("BoundingBox", LabelingTask::ImageBoxes),
    ("VideoMultiClass", LabelingTask::VideoClasses),
];
const STATUSES: &[(&str, &[Phase])] = &[
    ("Completed", &[Phase::Succeeded]),
    ("Failed", &[Phase::Failed]),
    ("InProgress", &[Phase::Running]),
    ("Initializing", &[Phase::Queued, Phase::Starting]),
    ("Stopped", &[Phase::Stopped]),
    ("Stopping", &[Phase::Stopping]),
];

type LabelingRecord = RecordOf<Labeling>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, operation, request, .. } = call;
    if operation == "CreateLabelingJob" {
        return JOB.create(call, &build_spec(api, request).await?).await;
    }
    JOB.handle_job_operation(call, summarize_job, describe_job).await
}

async fn build_spec(api: &ApiContext, request: &Value) -> Result<LabelingSpec> {
    let task_config = &request["HumanTaskConfig"];
    let source = &request["InputConfig"]["DataSource"];
    let algorithm_config = &request["LabelingJobAlgorithmsConfig"];
    let stopping_conditions = &request["StoppingConditions"];
    let team = get_str(task_config, "WorkteamArn");
    values::reject_if_used(&[
        ("SnsDataSource", !source["SnsDataSource"].is_null()),
        ("SnsTopicArn", !request["OutputConfig"]["SnsTopicArn"].is_null()),
        (
            "InitialActiveLearningModelArn",
            !algorithm_config["InitialActiveLearningModelArn"].is_null(),
        ),
        (team, team.contains("/public-crowd/") || team.contains("/vendor-crowd/")),
    ])?;

    let task = parse_task_type(task_config)?;
    let output = get_str(&request["OutputConfig"], "S3OutputPath").to_owned();
    if !api.options.buckets.can_write_to(&output) {
        let message = format!("OutputConfig: {output}: there is no such bucket here");
        return Err(ApiError::validation(message));
    }

    let labelers_per_item = task_config["NumberOfHumanWorkersPerDataObject"].as_u64().unwrap_or(1);
    let spec = LabelingSpec {
        task,
        data: get_str(&source["S3DataSource"], "ManifestS3Uri").to_owned(),
        output,
        classes: read_classes(api, get_str(request, "LabelCategoryConfigS3Uri")).await?,
        attribute: get_str(request, "LabelAttributeName").to_owned(),
        instructions: format!(
            "{}\n{}",
            get_str(task_config, "TaskTitle"),
            get_str(task_config, "TaskDescription")
        ),
        labelers_per_item: u32::try_from(labelers_per_item).unwrap_or(u32::MAX),
        accuracy: algorithm_config.is_object().then_some(DEFAULT_ACCURACY),
        human_max: stopping_conditions["MaxHumanLabeledObjectCount"].as_u64(),
        percent_max: stopping_conditions["MaxPercentageOfInputDatasetLabeled"].as_u64(),
        request: Some(without_tags(request)),
        ..LabelingSpec::default()
    };
    spec.validate().map_err(ApiError::validation)?;
    Ok(spec)
}

fn parse_task_type(task_config: &Value) -> Result<LabelingTask> {
    let pre_task_arn = get_str(task_config, "PreHumanTaskLambdaArn");
    let matches_arn =
        |(name, _): &(&str, LabelingTask)| pre_task_arn.ends_with(&format!(":function:PRE-{name}"));
    let Some((name, task)) = BUILT_IN_FUNCTIONS.into_iter().find(matches_arn) else {
        let supported_names = BUILT_IN_FUNCTIONS.map(|(name, _)| format!("PRE-{name}")).join(", ");
        return Err(ApiError::validation(format!(
            "PreHumanTaskLambdaArn is `{pre_task_arn}`, expected one of the functions {supported_names}: other tasks have no editor here"
        )));
    };

    let consolidation_arn =
        get_str(&task_config["AnnotationConsolidationConfig"], "AnnotationConsolidationLambdaArn");
    if !consolidation_arn.is_empty()
        && !consolidation_arn.ends_with(&format!(":function:ACS-{name}"))
    {
        return Err(ApiError::validation(format!(
            "AnnotationConsolidationLambdaArn is `{consolidation_arn}`, expected the function ACS-{name}: a labelling job cannot call custom functions"
        )));
    }
    Ok(task)
}

/// Reads the class names from a label category configuration file.
async fn read_classes(api: &ApiContext, uri: &str) -> Result<Vec<String>> {
    let invalid_file =
        |problem: &str| ApiError::validation(format!("LabelCategoryConfigS3Uri `{uri}` {problem}"));

    let download_dir = tempfile::tempdir_in(&api.options.staging_dir)?;
    let path = api
        .options
        .buckets
        .materialize(uri, download_dir.path())
        .await?
        .filter(|path| path.is_file());
    let path = path.ok_or_else(|| invalid_file("does not point to an object"))?;
    if path.metadata()?.len() > MAX_CATEGORY_FILE_BYTES {
        return Err(invalid_file(&format!("has more than {MAX_CATEGORY_FILE_BYTES} bytes")));
    }

    let bytes = tokio::fs::read(path).await?;
    // Skip a UTF-8 byte order mark.
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&bytes);
    let file: Value = serde_json::from_slice(bytes)
        .map_err(|error| invalid_file(&format!("is not valid UTF-8 JSON: {error}")))?;

    let label_name = |entry: &Value| entry["label"].as_str().map(str::to_owned);
    let names: Option<Vec<String>> =
        file["labels"].as_array().and_then(|labels| labels.iter().map(label_name).collect());
    names.ok_or_else(|| invalid_file(r#"has no list such as "labels": [{"label": "cat"}]"#))
}

/// Returns the job's original request, or builds an equivalent one for a job created with
/// `cluster label`.
fn equivalent_request(caller: &ApiCaller, job: &LabelingRecord) -> Value {
    let spec = &job.spec;
    spec.request.clone().unwrap_or_else(|| {
        let function = BUILT_IN_FUNCTIONS.into_iter().find(|(_, task)| *task == spec.task);
        let name = function.map_or("", |(name, _)| name);
        let region = &caller.region;
        json!({
            "LabelAttributeName": spec.attribute,
            "InputConfig": { "DataSource": { "S3DataSource": { "ManifestS3Uri": spec.data } } },
            "OutputConfig": { "S3OutputPath": spec.output },
            "RoleArn": format!("arn:aws:iam::{AWS_ACCOUNT_ID}:role/cohort"),
            "HumanTaskConfig": {
                "WorkteamArn": caller.arn("workteam", "private-crowd/cluster"),
                "PreHumanTaskLambdaArn": format!("arn:aws:lambda:{region}:{AWS_ACCOUNT_ID}:function:PRE-{name}"),
                "UiConfig": {}, "TaskTitle": job.id, "TaskDescription": job.id,
                "NumberOfHumanWorkersPerDataObject": spec.labelers_per_item, "TaskTimeLimitInSeconds": 600,
            },
        })
    })
}

/// Returns the fields shared by list and describe responses.
fn common_fields(caller: &ApiCaller, job: &LabelingRecord) -> Map<String, Value> {
    let LabelingStatus {
        phase,
        items,
        human_labelled: human,
        machine_labelled: machine,
        skipped,
        ended_ms,
        ..
    } = job.status;
    let name = job.spec.title(&job.name);
    let labeled_count = job.status.labelled_count();
    let counters = json!({
        "TotalLabeled": labeled_count, "HumanLabeled": human, "MachineLabeled": machine,
        "FailedNonRetryableError": skipped, "Unlabeled": items.saturating_sub(labeled_count).saturating_sub(skipped),
    });

    let has_output = phase == Phase::Succeeded || (phase == Phase::Stopped && labeled_count > 0);
    let output = json!({ "OutputDatasetS3Uri": job.spec.manifest_uri(&job.name) });
    let extra_fields = json!({
        "LabelingJobStatus": JOB.status_for_phase(phase),
        "LabelCounters": counters,
        "LastModifiedTime": to_epoch_seconds(ended_ms.unwrap_or(job.created_ms)),
        "FailureReason": (phase == Phase::Failed).then(|| jobs::truncate_failure_reason(&job.status.reason)),
        "LabelingJobOutput": has_output.then_some(output),
    });
    JOB.summary(caller, name, job.created_ms, extra_fields)
}

fn summarize_job(caller: &ApiCaller, job: &LabelingRecord) -> Map<String, Value> {
    let request = equivalent_request(caller, job);
    let mut summary = common_fields(caller, job);
    for name in ["WorkteamArn", "PreHumanTaskLambdaArn"] {
        summary.insert(name.into(), request["HumanTaskConfig"][name].clone());
    }
    summary.insert("InputConfig".into(), request["InputConfig"].clone());
    summary
}

fn describe_job(caller: &ApiCaller, job: &LabelingRecord) -> Value {
    let mut response = equivalent_request(caller, job).as_object().cloned().unwrap_or_default();
    response.extend(common_fields(caller, job));
    response.insert("JobReferenceCode".into(), job.created_ms.to_string().into());
    response.into()
}
