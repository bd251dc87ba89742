//! Implements batch transform jobs. Each is a cluster transform record that stores the original
//! request.

use std::num::NonZeroU32;

use api::job::RankCount;
use api::json_path::JsonPath;
use api::protocol::command::ApplyRequest;
use api::records::Phase;
use api::spec::transform::{AssemblyMode, BatchConfig, SplitType};
use api::units::{ByteSize, TimeSpan};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::transform::{Transform, TransformSpec};
use serde_json::{Map, Value, json};

use crate::channels::InputChannels;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::{self, ApiResource, IN_USE, VALIDATION_ERROR, without_tags};
use crate::values::{self, get_str, to_epoch_seconds};
use crate::{instances, jobs, models};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] =
    ["CreateTransformJob", "DescribeTransformJob", "ListTransformJobs", "StopTransformJob"];
pub(crate) const JOB: ApiResource<Transform> = ApiResource {
    statuses: jobs::STATUSES,
    not_found_error: (VALIDATION_ERROR, "Could not find requested job with name {name}"),
    name_taken_error: Some((
        IN_USE,
        "Job name must be unique within an AWS account and region, and a job with this name already exists ({arn})",
    )),
    ..ApiResource::new("TransformJob", "transform-job", "TransformJobSummaries")
};

type TransformRecord = RecordOf<Transform>;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    if operation == "CreateTransformJob" {
        return JOB.submit_apply(call, build_apply(api, caller, request).await?).await;
    }
    JOB.handle_job_operation(call, summarize_job, describe_job).await
}

/// Builds the `Apply` command for `CreateTransformJob`.
pub(crate) async fn build_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    let input = &request["TransformInput"];
    let output = &request["TransformOutput"];
    let source = &input["DataSource"]["S3DataSource"];
    let data_processing = &request["DataProcessing"];
    let data_type = get_str(source, "S3DataType");
    values::reject_if_used(&[(data_type, !["S3Prefix", "ManifestFile"].contains(&data_type))])?;

    let parse_filter = |field: &str| {
        let path =
            Some(get_str(data_processing, field)).filter(|path| !["", "$"].contains(&path.trim()));
        let invalid_filter =
            |problem| ApiError::validation(format!("DataProcessing.{field}: {problem}"));
        path.map(str::parse::<JsonPath>).transpose().map_err(invalid_filter)
    };
    let to_u32 = |value: &Value| value.as_u64().map(|it| u32::try_from(it).unwrap_or(u32::MAX));
    let non_empty_string = |section: &Value, field| {
        Some(get_str(section, field).to_owned()).filter(|it| !it.is_empty())
    };

    let client_config = &request["ModelClientConfig"];
    let mut batch = BatchConfig {
        data: get_str(source, "S3Uri").to_owned(),
        rule: None,
        output: get_str(output, "S3OutputPath").trim_end_matches('/').to_owned() + "/",
        is_verbatim: true,
        content_type: non_empty_string(input, "ContentType"),
        accept: non_empty_string(output, "Accept"),
        is_gzip: input["CompressionType"] == "Gzip",
        split: serde_json::from_value::<SplitType>(
            get_str(input, "SplitType").to_lowercase().into(),
        )
        .ok(),
        header: None,
        records: non_empty_string(request, "BatchStrategy")
            .map(|it| if it == "SingleRecord" { NonZeroU32::MIN } else { NonZeroU32::MAX }),
        payload: to_u32(&request["MaxPayloadInMB"]).map(|mib| ByteSize(u64::from(mib) << 20)),
        concurrency: to_u32(&request["MaxConcurrentTransforms"]).and_then(NonZeroU32::new),
        timeout: client_config["InvocationsTimeoutInSeconds"].as_u64().map(TimeSpan::seconds),
        retries: to_u32(&client_config["InvocationsMaxRetries"]),
        input_filter: parse_filter("InputFilter")?,
        joins_input: data_processing["JoinSource"] == "Input",
        output_filter: parse_filter("OutputFilter")?,
        assemble: (output["AssembleWith"] == "Line").then_some(AssemblyMode::Line),
        adds_ids: request["DataCaptureConfig"]["GenerateInferenceId"] == true,
        revision: 0,
    };

    let model =
        models::resolve_version(api, caller, get_str(request, "ModelName")).await?.to_string();
    let mut channels = InputChannels::default();
    channels.add(api, "data", source).await?;
    batch.rule = channels.selections.into_values().next().map(|selection| selection.rule);
    if !api.options.buckets.can_write_to(&batch.output) {
        let message = format!("TransformOutput: {}: there is no such bucket here", batch.output);
        return Err(ApiError::validation(message));
    }

    let resources = &request["TransformResources"];
    let spec = TransformSpec {
        capture: non_empty_string(&request["DataCaptureConfig"], "DestinationS3Uri"),
        model,
        batch,
        instances: to_u32(&resources["InstanceCount"])
            .and_then(NonZeroU32::new)
            .map(RankCount::Fixed),
        instance: instances::from_request(api, resources),
        environment: serde_json::from_value(request["Environment"].clone()).unwrap_or_default(),
        request: Some(without_tags(request)),
        ..TransformSpec::default()
    };
    spec.validate().map_err(ApiError::validation)?;
    resources::build_create_apply::<Transform>(
        JOB.name_from_request(request),
        &spec,
        values::parse_tags(request),
    )
}

fn summarize_job(caller: &ApiCaller, job: &TransformRecord) -> Map<String, Value> {
    let status = &job.status;
    let name =
        job.spec.request.as_ref().map_or(job.id.as_str(), |request| JOB.name_from_request(request));
    let failure = jobs::truncate_failure_reason(&format!("AlgorithmError: {}", status.reason));
    let extra_fields = json!({
        "TransformJobStatus": JOB.status_for_phase(status.phase),
        "TransformEndTime": status.ended_ms.map(to_epoch_seconds),
        "LastModifiedTime": to_epoch_seconds(status.ended_ms.or(status.started_ms).unwrap_or(job.created_ms)),
        "FailureReason": (status.phase == Phase::Failed).then_some(failure),
    });
    JOB.summary(caller, name, job.created_ms, extra_fields)
}

fn describe_job(caller: &ApiCaller, job: &TransformRecord) -> Value {
    let TransformSpec { model, batch, instances, request, .. } = &job.spec;
    // A job started with `cluster transform` has no stored request, so build an equivalent one.
    let mut response = request.clone().unwrap_or_else(|| {
        let source = json!({ "S3DataType": "S3Prefix", "S3Uri": batch.data });
        let count = instances.map_or(1, RankCount::max);
        json!({
            "ModelName": model.split(':').next(),
            "TransformInput": { "DataSource": { "S3DataSource": source } },
            "TransformOutput": { "S3OutputPath": batch.output },
            "TransformResources": { "InstanceType": instances::UNIVERSAL_INSTANCE_TYPE, "InstanceCount": count },
        })
    });

    for (section, field, default) in [
        ("TransformInput", "CompressionType", "None"),
        ("TransformInput", "SplitType", "None"),
        ("TransformOutput", "AssembleWith", "None"),
        ("DataProcessing", "InputFilter", "$"),
        ("DataProcessing", "OutputFilter", "$"),
        ("DataProcessing", "JoinSource", "None"),
    ] {
        if request.is_some() && response[section][field].is_null() {
            response[section][field] = default.into();
        }
    }

    if let Value::Object(response) = &mut response {
        response.extend(summarize_job(caller, job));
        response.extend(
            job.status.started_ms.map(|time| ("TransformStartTime".into(), to_epoch_seconds(time))),
        );
        // Only list responses include this field.
        response.remove("LastModifiedTime");
    }
    response
}
