//! SageMaker Neo compilation jobs. Each runs as an optimization job, like those of
//! `cluster optimize`, which reads a model archive and writes a new one.

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use api::spec::limit::TimeLimit;
use api::units::TimeSpan;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::SageMakerSource;
use coordinator_core::kinds::optimization::{
    AcceptanceCriteria, Compilation, KIND_OPTIMIZATION, Optimization, OptimizationSpec,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::channels::InputChannels;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{ApiResource, IN_USE, NOT_FOUND, without_tags};
use crate::values::{self, ListOperation, get_str, non_null_fields, to_epoch_seconds};
use crate::{hosting, jobs};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateCompilationJob",
    "DeleteCompilationJob",
    "DescribeCompilationJob",
    "ListCompilationJobs",
    "StopCompilationJob",
];
pub(crate) const JOB: ApiResource<Optimization> = ApiResource {
    statuses: STATUSES,
    not_found_error: (NOT_FOUND, "Compilation job {name} does not exist"),
    name_taken_error: Some((IN_USE, "A job with this name already exists ({arn})")),
    is_visible: |job| job.spec.compilation.is_some(),
    ..ApiResource::new("CompilationJob", "compilation-job", "CompilationJobSummaries")
};

const STATUSES: &[(&str, &[Phase])] = &[
    ("COMPLETED", &[Phase::Succeeded]),
    ("FAILED", &[Phase::Failed]),
    ("INPROGRESS", &[Phase::Running]),
    ("STARTING", &[Phase::Queued, Phase::Starting]),
    ("STOPPED", &[Phase::Stopped]),
    ("STOPPING", &[Phase::Stopping]),
];
/// The image that converts and serves each framework's models: (framework, image name, default
/// version).
const FRAMEWORK_IMAGES: [(&str, &str, &str); 6] = [
    ("KERAS", "tensorflow-inference", "2.19"),
    ("ONNX", "sagemaker-scikit-learn", "1.4"),
    ("PYTORCH", "pytorch-inference", "2.6"),
    ("SKLEARN", "sagemaker-scikit-learn", "1.2"),
    ("TENSORFLOW", "tensorflow-inference", "2.19"),
    ("XGBOOST", "sagemaker-xgboost", "1.7"),
];
/// Prefixes of the target devices whose CPUs ONNX Runtime supports.
const SUPPORTED_TARGET_PREFIXES: [&str; 6] =
    ["lambda", "ml_c", "ml_g", "ml_m", "ml_p", "x86_win64"];

type Job = RecordOf<Optimization>;

/// The keys of `CompilerOptions`, which match the options of `cluster optimize`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct CompilerOptions {
    data: String,
    label: Option<String>,
    content_type: Option<String>,
    int8: bool,
    tolerance: Option<f64>,
    agreement: Option<f64>,
    speedup: Option<f64>,
}

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    match operation {
        "CreateCompilationJob" => JOB.create(call, &build_spec(api, request).await?).await,
        "ListCompilationJobs" => {
            let filter = vec![Condition::new("request", Operator::Equal, "compilation")];
            let listing = ListOperation { filter, ..JOB.listing() };
            values::list_records(api, request, &listing, |job| list_entry(caller, &job)).await
        }
        "DeleteCompilationJob" => {
            let name = JOB.name_from_request(request);
            let job = JOB.find(api, caller, name).await?;
            if job.status.ended_ms.is_none() {
                let message = format!("Compilation job {name} has not ended: stop it first");
                return Err(ApiError::validation(message));
            }
            Ok(api.client.delete(KIND_OPTIMIZATION, &job.id).await.map(|_| json!({}))?)
        }
        _ => JOB.handle_job_operation(call, list_entry, describe).await,
    }
}

async fn build_spec(api: &ApiContext, request: &Value) -> Result<OptimizationSpec> {
    let input = &request["InputConfig"];
    let output = &request["OutputConfig"];
    let device = get_str(output, "TargetDevice");
    let platform = &output["TargetPlatform"];
    let is_supported = device.is_empty()
        || SUPPORTED_TARGET_PREFIXES.iter().any(|prefix| device.starts_with(prefix));
    values::reject_if_used(&[
        ("ModelPackageVersionArn", request["ModelPackageVersionArn"].is_string()),
        (&format!("The target {device}"), !is_supported),
        ("TargetPlatform.Accelerator", platform["Accelerator"].is_string()),
    ])?;

    let target = match (device, platform.is_object()) {
        ("", true) => format!("{}_{}", get_str(platform, "Os"), get_str(platform, "Arch")),
        (device, false) if !device.is_empty() => device.to_owned(),
        _ => return Err(ApiError::validation("Expected either TargetDevice or TargetPlatform.")),
    };
    let options = match get_str(output, "CompilerOptions") {
        "" => CompilerOptions::default(),
        options_json => serde_json::from_str(options_json)
            .map_err(|error| ApiError::validation(format!("CompilerOptions: {error}")))?,
    };

    let archive = get_str(input, "S3Uri");
    let container = json!({ "Image": framework_image(input)?, "ModelDataUrl": archive });
    let model =
        json!({ "ModelName": JOB.name_from_request(request), "PrimaryContainer": container });
    let fingerprint = Some(hosting::require_fingerprint(&api.options.buckets, &model).await?);

    let stem = archive.rsplit('/').next().unwrap_or_default().trim_end_matches(".tar.gz");
    let folder = get_str(output, "S3OutputLocation").trim_end_matches('/');
    let output_uri = format!("{folder}/{stem}-{target}.tar.gz");
    if !api.options.buckets.can_write_to(&format!("{folder}/")) {
        let message = format!("S3OutputLocation: {folder}: there is no such bucket here");
        return Err(ApiError::validation(message));
    }

    let mut channels = InputChannels::default();
    if !options.data.is_empty() {
        channels.add(api, "data", &json!({ "S3Uri": options.data })).await?;
    }

    let CompilerOptions { data, label, content_type, int8, tolerance, agreement, speedup } =
        options;
    let max_runtime_seconds = request["StoppingCondition"]["MaxRuntimeInSeconds"].as_u64();
    let spec = OptimizationSpec {
        compilation: Some(Compilation {
            request: without_tags(request),
            source: SageMakerSource { request: model, fingerprint, ..SageMakerSource::default() },
            // Shapes are required only if there is no sample data.
            shapes: parse_shapes(get_str(input, "DataInputConfig"), data.is_empty())?,
            selection: channels.selections.into_values().next(),
            output: output_uri,
        }),
        data,
        label,
        content_type,
        int8,
        // Neo does not fail a job for being too slow, so no speedup is required by default.
        criteria: AcceptanceCriteria {
            tolerance,
            agreement,
            speedup: speedup.or(Some(0.0)),
            ..AcceptanceCriteria::default()
        },
        limits: max_runtime_seconds
            .map(|it| (TimeLimit::Running, TimeSpan::seconds(it)))
            .into_iter()
            .collect(),
        ..OptimizationSpec::default()
    };

    spec.validate().map_err(ApiError::validation)?;
    Ok(spec)
}

fn framework_image(input: &Value) -> Result<String> {
    let framework = get_str(input, "Framework");
    let Some((_, name, default_version)) =
        FRAMEWORK_IMAGES.iter().find(|(candidate, ..)| *candidate == framework)
    else {
        let actual = input["Framework"].to_string();
        let supported = FRAMEWORK_IMAGES.map(|it| it.0).join(", ");
        return Err(ApiError::validation(format!(
            "InputConfig.Framework is {actual}, expected {supported}"
        )));
    };

    // For Keras and ONNX, `FrameworkVersion` is not the version of the image's library.
    let requested_version =
        input["FrameworkVersion"].as_str().filter(|_| !["KERAS", "ONNX"].contains(&framework));
    let suffix = if name.starts_with("sagemaker-") { "-1" } else { "-cpu" };
    Ok(format!(
        "000000000000.dkr.ecr.us-east-1.amazonaws.com/{name}:{}{suffix}",
        requested_version.unwrap_or(default_version)
    ))
}

/// Parses `{"a": [1, 3], "b": [1]}` or `[[1, 3], [1]]` into shapes, preserving their order.
fn parse_shapes(config: &str, is_required: bool) -> Result<Vec<Vec<u64>>> {
    let invalid_config = || {
        ApiError::validation(format!(
            "InputConfig.DataInputConfig is `{config:.80}`, expected shapes such as {{\"input0\": [1, 3, 224, 224]}}"
        ))
    };
    if config.is_empty() && !is_required {
        return Ok(Vec::new());
    }

    // `serde_json` maps sort their keys, so recover the order from each key's position in the text.
    let json = config.replace('\'', "\"");
    let mut entries: Vec<(Option<usize>, Value)> = match serde_json::from_str(&json) {
        Ok(Value::Object(by_name)) => by_name
            .into_iter()
            .map(|(name, it)| (json.find(&json!(name).to_string()), it))
            .collect(),
        Ok(Value::Array(list)) => list.into_iter().map(|shape| (None, shape)).collect(),
        _ => return Err(invalid_config()),
    };
    entries.sort_by_key(|(position, _)| *position);

    let shapes = entries.into_iter().map(|(_, shape)| serde_json::from_value(shape).ok());
    shapes
        .collect::<Option<Vec<_>>>()
        .filter(|entries| !entries.is_empty())
        .ok_or_else(invalid_config)
}

fn compilation(job: &Job) -> Compilation {
    job.spec.compilation.clone().unwrap_or_default()
}

/// Returns the fields shared by list and describe responses.
fn summarize(caller: &ApiCaller, job: &Job) -> Map<String, Value> {
    let status = &job.status;
    let request = compilation(job).request;
    let extra_fields = json!({
        "CompilationJobStatus": JOB.status_for_phase(status.phase),
        "CompilationStartTime": status.started_ms.map(to_epoch_seconds),
        "CompilationEndTime": status.ended_ms.map(to_epoch_seconds),
        "LastModifiedTime": to_epoch_seconds(status.ended_ms.or(status.started_ms).unwrap_or(job.created_ms)),
    });
    JOB.summary(caller, JOB.name_from_request(&request), job.created_ms, extra_fields)
}

fn list_entry(caller: &ApiCaller, job: &Job) -> Map<String, Value> {
    let output = &compilation(job).request["OutputConfig"];
    let targets = non_null_fields(json!({
        "CompilationTargetDevice": output["TargetDevice"],
        "CompilationTargetPlatformOs": output["TargetPlatform"]["Os"],
        "CompilationTargetPlatformArch": output["TargetPlatform"]["Arch"],
    }));
    summarize(caller, job).into_iter().chain(targets).collect()
}

fn describe(caller: &ApiCaller, job: &Job) -> Value {
    let Compilation { request, source, output, .. } = compilation(job);
    let status = &job.status;
    let failure = jobs::truncate_failure_reason(&format!("ClientError: {}", status.reason));
    let results = non_null_fields(json!({
        "FailureReason": if status.phase == Phase::Failed { &failure } else { "" },
        "InferenceImage": source.request["PrimaryContainer"]["Image"],
        "ModelArtifacts": { "S3ModelArtifacts": output },
    }));

    let request_fields = request.as_object().cloned().unwrap_or_default();
    Value::Object(request_fields.into_iter().chain(summarize(caller, job)).chain(results).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shapes_keep_their_order() {
        for config in [r#"{"b": [1, 3], "a": [2]}"#, "{'b':[1,3],'a':[2]}", "[[1, 3], [2]]"] {
            assert_eq!(
                parse_shapes(config, true).ok(),
                Some(vec![vec![1, 3], vec![2]]),
                "{config}"
            );
        }
        for config in ["", "{}", "[1, 3]", r#"{"a": [-1]}"#, r#"{"a": {"shape": [1]}}"#] {
            assert!(parse_shapes(config, true).is_err(), "{config}");
        }
    }
}
