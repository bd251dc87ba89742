//! Transform jobs. Each one is a transform of the cluster that keeps the request.

use std::num::NonZeroU32;

use api::job::Ranks;
use api::json_path::JsonPath;
use api::protocol::command::Apply;
use api::records::Phase;
use api::spec::transform::{Assemble, Batch, Split};
use api::units::{ByteSize, Span};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::transform::{Transform, TransformSpec};
use serde_json::{Map, Value, json};

use crate::channels::Channels;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::{self, IN_USE, INVALID, Resource, without_tags};
use crate::values::{self, seconds, text};
use crate::{instances, jobs, models};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateTransformJob", "DescribeTransformJob", "ListTransformJobs", "StopTransformJob"];
pub(crate) const JOB: Resource<Transform> = Resource {
    statuses: jobs::STATUSES,
    missing: (INVALID, "Could not find requested job with name {name}"),
    taken: Some((
        IN_USE,
        "Job name must be unique within an AWS account and region, and a job with this name already exists ({arn})",
    )),
    ..Resource::new("TransformJob", "transform-job", "TransformJobSummaries")
};

type Job = RecordOf<Transform>;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    if operation == "CreateTransformJob" {
        return JOB.send(call, apply(api, caller, request).await?).await;
    }
    JOB.answer(call, summary, description).await
}

/// The record that does what a request asks for.
pub(crate) async fn apply(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    let (input, output) = (&request["TransformInput"], &request["TransformOutput"]);
    let (source, processing) = (&input["DataSource"]["S3DataSource"], &request["DataProcessing"]);
    let kind = text(source, "S3DataType");
    values::refuse(&[(kind, !["S3Prefix", "ManifestFile"].contains(&kind))])?;
    let filter = |member: &str| {
        let path = Some(text(processing, member)).filter(|path| !["", "$"].contains(&path.trim()));
        let wrong = |problem| ApiError::validation(format!("DataProcessing.{member}: {problem}"));
        path.map(str::parse::<JsonPath>).transpose().map_err(wrong)
    };
    let number = |value: &Value| value.as_u64().map(|it| u32::try_from(it).unwrap_or(u32::MAX));
    let named =
        |part: &Value, member| Some(text(part, member).to_owned()).filter(|it| !it.is_empty());
    let client = &request["ModelClientConfig"];
    let mut batch = Batch {
        data: text(source, "S3Uri").to_owned(),
        rule: None,
        output: text(output, "S3OutputPath").trim_end_matches('/').to_owned() + "/",
        is_verbatim: true,
        content_type: named(input, "ContentType"),
        accept: named(output, "Accept"),
        is_gzip: input["CompressionType"] == "Gzip",
        split: serde_json::from_value::<Split>(text(input, "SplitType").to_lowercase().into()).ok(),
        header: None,
        records: named(request, "BatchStrategy")
            .map(|it| if it == "SingleRecord" { NonZeroU32::MIN } else { NonZeroU32::MAX }),
        payload: number(&request["MaxPayloadInMB"]).map(|mib| ByteSize(u64::from(mib) << 20)),
        concurrency: number(&request["MaxConcurrentTransforms"]).and_then(NonZeroU32::new),
        timeout: client["InvocationsTimeoutInSeconds"].as_u64().map(Span::seconds),
        retries: number(&client["InvocationsMaxRetries"]),
        input_filter: filter("InputFilter")?,
        joins: processing["JoinSource"] == "Input",
        output_filter: filter("OutputFilter")?,
        assemble: (output["AssembleWith"] == "Line").then_some(Assemble::Line),
        adds_ids: request["DataCaptureConfig"]["GenerateInferenceId"] == true,
    };
    let model = models::version(api, caller, text(request, "ModelName")).await?.to_string();
    let mut channels = Channels::default();
    channels.add(api, "data", source).await?;
    batch.rule = channels.selections.into_values().next().map(|selection| selection.rule);
    if !api.options.buckets.accepts(&batch.output) {
        let text = format!("TransformOutput: {}: there is no such bucket here", batch.output);
        return Err(ApiError::validation(text));
    }
    let resources = &request["TransformResources"];
    let spec = TransformSpec {
        capture: named(&request["DataCaptureConfig"], "DestinationS3Uri"),
        model,
        batch,
        instances: number(&resources["InstanceCount"]).and_then(NonZeroU32::new).map(Ranks::Fixed),
        instance: instances::of(api, resources),
        environment: serde_json::from_value(request["Environment"].clone()).unwrap_or_default(),
        request: Some(without_tags(request)),
        ..TransformSpec::default()
    };
    spec.check().map_err(ApiError::validation)?;
    resources::new::<Transform>(JOB.name(request), &spec, values::tags(request))
}

fn summary(caller: &Caller, job: &Job) -> Map<String, Value> {
    let status = &job.status;
    let name = job.spec.request.as_ref().map_or(job.id.as_str(), |request| JOB.name(request));
    let failure = jobs::failure(&format!("AlgorithmError: {}", status.reason));
    let more = json!({
        "TransformJobStatus": JOB.status(status.phase),
        "TransformEndTime": status.ended_ms.map(seconds),
        "LastModifiedTime": seconds(status.ended_ms.or(status.started_ms).unwrap_or(job.created_ms)),
        "FailureReason": (status.phase == Phase::Failed).then_some(failure),
    });
    JOB.summary(caller, name, job.created_ms, more)
}

fn description(caller: &Caller, job: &Job) -> Value {
    let TransformSpec { model, batch, instances, request, .. } = &job.spec;
    // For one that `cluster transform` has started.
    let mut reply = request.clone().unwrap_or_else(|| {
        let source = json!({ "S3DataType": "S3Prefix", "S3Uri": batch.data });
        let count = instances.map_or(1, Ranks::max);
        json!({
            "ModelName": model.split(':').next(),
            "TransformInput": { "DataSource": { "S3DataSource": source } },
            "TransformOutput": { "S3OutputPath": batch.output },
            "TransformResources": { "InstanceType": instances::COMMON, "InstanceCount": count },
        })
    });
    for (part, member, default) in [
        ("TransformInput", "CompressionType", "None"),
        ("TransformInput", "SplitType", "None"),
        ("TransformOutput", "AssembleWith", "None"),
        ("DataProcessing", "InputFilter", "$"),
        ("DataProcessing", "OutputFilter", "$"),
        ("DataProcessing", "JoinSource", "None"),
    ] {
        if request.is_some() && reply[part][member].is_null() {
            reply[part][member] = default.into();
        }
    }
    if let Value::Object(reply) = &mut reply {
        reply.extend(summary(caller, job));
        reply
            .extend(job.status.started_ms.map(|time| ("TransformStartTime".into(), seconds(time))));
        // Only lists have it.
        reply.remove("LastModifiedTime");
    }
    reply
}
