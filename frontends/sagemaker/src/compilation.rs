//! Compilation jobs (Neo). Each one is an optimisation of the cluster whose model comes from an archive and goes to one.

use api::protocol::query::{Condition, Operator};
use api::records::Phase;
use api::spec::limit::Limit;
use api::units::Span;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::Source;
use coordinator_core::kinds::optimization::{
    Compilation, Demands, KIND_OPTIMIZATION, Optimization, OptimizationSpec,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::channels::Channels;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{IN_USE, NOT_FOUND, Resource, without_tags};
use crate::values::{self, Listing, present, seconds, text};
use crate::{hosting, jobs};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 5] = [
    "CreateCompilationJob",
    "DeleteCompilationJob",
    "DescribeCompilationJob",
    "ListCompilationJobs",
    "StopCompilationJob",
];
pub(crate) const JOB: Resource<Optimization> = Resource {
    statuses: STATUSES,
    missing: (NOT_FOUND, "Compilation job {name} does not exist"),
    taken: Some((IN_USE, "A job with this name already exists ({arn})")),
    is_shown: |job| job.spec.compilation.is_some(),
    ..Resource::new("CompilationJob", "compilation-job", "CompilationJobSummaries")
};

const STATUSES: &[(&str, &[Phase])] = &[
    ("COMPLETED", &[Phase::Succeeded]),
    ("FAILED", &[Phase::Failed]),
    ("INPROGRESS", &[Phase::Running]),
    ("STARTING", &[Phase::Queued, Phase::Starting]),
    ("STOPPED", &[Phase::Stopped]),
    ("STOPPING", &[Phase::Stopping]),
];
/// The image in which a model of each framework is converted and served: its name, and its version unless the job names one.
const IMAGES: [(&str, &str, &str); 6] = [
    ("KERAS", "tensorflow-inference", "2.19"),
    ("ONNX", "sagemaker-scikit-learn", "1.4"),
    ("PYTORCH", "pytorch-inference", "2.6"),
    ("SKLEARN", "sagemaker-scikit-learn", "1.2"),
    ("TENSORFLOW", "tensorflow-inference", "2.19"),
    ("XGBOOST", "sagemaker-xgboost", "1.7"),
];
/// How the targets begin that have processors for which there is ONNX Runtime.
const TARGETS: [&str; 6] = ["lambda", "ml_c", "ml_g", "ml_m", "ml_p", "x86_win64"];

type Job = RecordOf<Optimization>;

/// The keys of `CompilerOptions`. They are options of `cluster optimize`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
struct Options {
    data: String,
    label: Option<String>,
    content_type: Option<String>,
    int8: bool,
    tolerance: Option<f64>,
    agreement: Option<f64>,
    speedup: Option<f64>,
}

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    match operation {
        "CreateCompilationJob" => JOB.create(call, &spec(api, request).await?).await,
        "ListCompilationJobs" => {
            let filter = vec![Condition::new("request", Operator::Equal, "compilation")];
            let listing = Listing { filter, ..JOB.listing() };
            values::list(api, request, &listing, |job| listed(caller, &job)).await
        }
        "DeleteCompilationJob" => {
            let name = JOB.name(request);
            let job = JOB.find(api, caller, name).await?;
            if job.status.ended_ms.is_none() {
                let text = format!("Compilation job {name} has not ended: stop it first");
                return Err(ApiError::validation(text));
            }
            Ok(api.client.delete(KIND_OPTIMIZATION, &job.id).await.map(|_| json!({}))?)
        }
        _ => JOB.answer(call, listed, description).await,
    }
}

async fn spec(api: &Api, request: &Value) -> Result<OptimizationSpec> {
    let (input, output) = (&request["InputConfig"], &request["OutputConfig"]);
    let (device, platform) = (text(output, "TargetDevice"), &output["TargetPlatform"]);
    let is_known = device.is_empty() || TARGETS.iter().any(|start| device.starts_with(start));
    values::refuse(&[
        ("ModelPackageVersionArn", request["ModelPackageVersionArn"].is_string()),
        (&format!("The target {device}"), !is_known),
        ("TargetPlatform.Accelerator", platform["Accelerator"].is_string()),
    ])?;
    let target = match (device, platform.is_object()) {
        ("", true) => format!("{}_{}", text(platform, "Os"), text(platform, "Arch")),
        (device, false) if !device.is_empty() => device.to_owned(),
        _ => return Err(ApiError::validation("Expected either TargetDevice or TargetPlatform.")),
    };
    let options = match text(output, "CompilerOptions") {
        "" => Options::default(),
        given => serde_json::from_str(given)
            .map_err(|error| ApiError::validation(format!("CompilerOptions: {error}")))?,
    };
    let archive = text(input, "S3Uri");
    let container = json!({ "Image": image(input)?, "ModelDataUrl": archive });
    let model = json!({ "ModelName": JOB.name(request), "PrimaryContainer": container });
    let fingerprint = Some(hosting::present_fingerprint(&api.options.buckets, &model).await?);
    let stem = archive.rsplit('/').next().unwrap_or_default().trim_end_matches(".tar.gz");
    let folder = text(output, "S3OutputLocation").trim_end_matches('/');
    let result = format!("{folder}/{stem}-{target}.tar.gz");
    if !api.options.buckets.accepts(&format!("{folder}/")) {
        let text = format!("S3OutputLocation: {folder}: there is no such bucket here");
        return Err(ApiError::validation(text));
    }
    let mut channels = Channels::default();
    if !options.data.is_empty() {
        channels.add(api, "data", &json!({ "S3Uri": options.data })).await?;
    }
    let Options { data, label, content_type, int8, tolerance, agreement, speedup } = options;
    let seconds = request["StoppingCondition"]["MaxRuntimeInSeconds"].as_u64();
    let spec = OptimizationSpec {
        compilation: Some(Compilation {
            request: without_tags(request),
            source: Source { request: model, fingerprint, ..Source::default() },
            shapes: shapes(text(input, "DataInputConfig"), data.is_empty())?,
            selection: channels.selections.into_values().next(),
            output: result,
        }),
        data,
        label,
        content_type,
        int8,
        // Neo does not fail because of the speed.
        demands: Demands {
            tolerance,
            agreement,
            speedup: speedup.or(Some(0.0)),
            ..Demands::default()
        },
        limits: seconds.map(|it| (Limit::Running, Span::seconds(it))).into_iter().collect(),
        ..OptimizationSpec::default()
    };
    spec.check().map_err(ApiError::validation)?;
    Ok(spec)
}

fn image(input: &Value) -> Result<String> {
    let framework = text(input, "Framework");
    let Some((_, name, usual)) = IMAGES.iter().find(|(known, ..)| *known == framework) else {
        let (found, known) = (input["Framework"].to_string(), IMAGES.map(|it| it.0).join(", "));
        return Err(ApiError::validation(format!(
            "InputConfig.Framework is {found}, expected {known}"
        )));
    };
    // For these two, it is not the version of the image's library.
    let given =
        input["FrameworkVersion"].as_str().filter(|_| !["KERAS", "ONNX"].contains(&framework));
    let suffix = if name.starts_with("sagemaker-") { "-1" } else { "-cpu" };
    Ok(format!(
        "000000000000.dkr.ecr.us-east-1.amazonaws.com/{name}:{}{suffix}",
        given.unwrap_or(usual)
    ))
}

/// The shapes in `{"a": [1, 3], "b": [1]}` or `[[1, 3], [1]]`, in their order.
fn shapes(config: &str, is_needed: bool) -> Result<Vec<Vec<u64>>> {
    let wrong = || {
        ApiError::validation(format!(
            "InputConfig.DataInputConfig is `{config:.80}`, expected shapes such as {{\"input0\": [1, 3, 224, 224]}}"
        ))
    };
    if config.is_empty() && !is_needed {
        return Ok(Vec::new());
    }
    // The maps of `serde_json` sort their keys.
    let json = config.replace('\'', "\"");
    let mut all: Vec<(Option<usize>, Value)> = match serde_json::from_str(&json) {
        Ok(Value::Object(named)) => {
            named.into_iter().map(|(name, it)| (json.find(&json!(name).to_string()), it)).collect()
        }
        Ok(Value::Array(listed)) => listed.into_iter().map(|shape| (None, shape)).collect(),
        _ => return Err(wrong()),
    };
    all.sort_by_key(|(place, _)| *place);
    let shapes = all.into_iter().map(|(_, shape)| serde_json::from_value(shape).ok());
    shapes.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty()).ok_or_else(wrong)
}

fn compilation(job: &Job) -> Compilation {
    job.spec.compilation.clone().unwrap_or_default()
}

/// What lists and descriptions have.
fn summary(caller: &Caller, job: &Job) -> Map<String, Value> {
    let (status, request) = (&job.status, compilation(job).request);
    let more = json!({
        "CompilationJobStatus": JOB.status(status.phase),
        "CompilationStartTime": status.started_ms.map(seconds),
        "CompilationEndTime": status.ended_ms.map(seconds),
        "LastModifiedTime": seconds(status.ended_ms.or(status.started_ms).unwrap_or(job.created_ms)),
    });
    JOB.summary(caller, JOB.name(&request), job.created_ms, more)
}

fn listed(caller: &Caller, job: &Job) -> Map<String, Value> {
    let output = &compilation(job).request["OutputConfig"];
    let targets = present(json!({
        "CompilationTargetDevice": output["TargetDevice"],
        "CompilationTargetPlatformOs": output["TargetPlatform"]["Os"],
        "CompilationTargetPlatformArch": output["TargetPlatform"]["Arch"],
    }));
    summary(caller, job).into_iter().chain(targets).collect()
}

fn description(caller: &Caller, job: &Job) -> Value {
    let (Compilation { request, source, output, .. }, status) = (compilation(job), &job.status);
    let failure = jobs::failure(&format!("ClientError: {}", status.reason));
    let results = present(json!({
        "FailureReason": if status.phase == Phase::Failed { &failure } else { "" },
        "InferenceImage": source.request["PrimaryContainer"]["Image"],
        "ModelArtifacts": { "S3ModelArtifacts": output },
    }));
    let asked = request.as_object().cloned().unwrap_or_default();
    Value::Object(asked.into_iter().chain(summary(caller, job)).chain(results).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shapes_keep_their_order() {
        for config in [r#"{"b": [1, 3], "a": [2]}"#, "{'b':[1,3],'a':[2]}", "[[1, 3], [2]]"] {
            assert_eq!(shapes(config, true).ok(), Some(vec![vec![1, 3], vec![2]]), "{config}");
        }
        for config in ["", "{}", "[1, 3]", r#"{"a": [-1]}"#, r#"{"a": {"shape": [1]}}"#] {
            assert!(shapes(config, true).is_err(), "{config}");
        }
    }
}
