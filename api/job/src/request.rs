//! Extracts tags, time limits and outputs from a SageMaker API request.
//!
//! Earlier releases stored only the raw request in the record of a command (a workload that runs a
//! user's own program). Upgrading such a record needs these functions, which is why they are not in
//! `frontends/sagemaker`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::buckets::{
    ObjectSelection, OutputFormat, OutputSpec, PublishTime, SAVED_CHECKPOINTS, SAVED_MODEL,
    SAVED_OUTPUT,
};
use crate::limit::TimeLimit;
use crate::resources::InstanceType;
use crate::units::TimeSpan;

/// The members of a `StoppingCondition`.
const STOPPING_CONDITION_FIELDS: [(&str, TimeLimit); 3] = [
    ("MaxRuntimeInSeconds", TimeLimit::SinceStart),
    ("MaxWaitTimeInSeconds", TimeLimit::SinceSubmission),
    ("MaxPendingTimeInSeconds", TimeLimit::UntilStart),
];

/// The extra settings of a job created by `CreateTrainingJob`. The fields mean the same as in a
/// command's spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SageMakerRequest {
    /// The request.
    pub request: Value,
    /// How each channel's URI selects objects.
    pub selections: BTreeMap<String, ObjectSelection>,
    /// Where the job's model is published.
    pub outputs: Vec<OutputSpec>,
    /// The job is stopped when it reaches one of these time limits.
    pub limits: BTreeMap<TimeLimit, TimeSpan>,
    /// The preferred instance type of each rank.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// A note to print before the job's output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl SageMakerRequest {
    /// Stores the request, and takes the limits and outputs from it.
    #[must_use]
    pub fn with_request(self, request: Value) -> Self {
        let mut outputs = training_outputs(&request);
        outputs.retain(|output| output.folder == SAVED_MODEL);
        Self { limits: limits(&request), outputs, request, ..self }
    }
}

/// Returns a request's tags.
pub fn tags(request: &Value) -> BTreeMap<String, String> {
    let tag = |tag: &Value| {
        (str_or_empty(&tag["Key"]).to_owned(), str_or_empty(&tag["Value"]).to_owned())
    };
    request["Tags"].as_array().into_iter().flatten().map(tag).collect()
}

/// Returns a request's time limits.
pub fn limits(request: &Value) -> BTreeMap<TimeLimit, TimeSpan> {
    let limit = |(field, limit): (&str, TimeLimit)| {
        Some((limit, TimeSpan::seconds(request["StoppingCondition"][field].as_u64()?)))
    };
    STOPPING_CONDITION_FIELDS.into_iter().filter_map(limit).collect()
}

/// Returns the outputs that a training or processing request publishes.
pub fn outputs(request: &Value) -> Vec<OutputSpec> {
    if request["ProcessingJobName"].is_string() {
        processing_outputs(request)
    } else {
        training_outputs(request)
    }
}

fn training_outputs(request: &Value) -> Vec<OutputSpec> {
    let config = &request["OutputDataConfig"];
    let path = str_or_empty(&config["S3OutputPath"]).trim_end_matches('/');
    let (form, suffix) = match config["CompressionType"] == "NONE" {
        true => (OutputFormat::Objects, ""),
        false => (OutputFormat::Archive, ".tar.gz"),
    };

    let name = str_or_empty(&request["TrainingJobName"]);
    let build_output = |(folder, when): (&str, PublishTime)| {
        let uri = format!("{path}/{name}/output/{folder}{suffix}");
        OutputSpec { folder: folder.into(), uri, form, when }
    };

    let checkpoint_output = request["CheckpointConfig"]["S3Uri"].as_str().map(|uri| OutputSpec {
        folder: SAVED_CHECKPOINTS.into(),
        uri: uri.into(),
        form: OutputFormat::Mirror,
        when: PublishTime::Continuously,
    });

    let result_folders =
        [(SAVED_MODEL, PublishTime::UnlessFailed), (SAVED_OUTPUT, PublishTime::AtEnd)];
    result_folders.into_iter().map(build_output).chain(checkpoint_output).collect()
}

fn processing_outputs(request: &Value) -> Vec<OutputSpec> {
    let outputs = request["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let output = |(index, output): (usize, &Value)| OutputSpec {
        folder: format!("{SAVED_OUTPUT}/{index}"),
        uri: str_or_empty(&output["S3Output"]["S3Uri"]).into(),
        form: OutputFormat::Objects,
        when: match output["S3Output"]["S3UploadMode"] == "Continuous" {
            true => PublishTime::Continuously,
            false => PublishTime::AtEnd,
        },
    };
    outputs.enumerate().map(output).collect()
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
