//! Extracts the tags, time limits and outputs of a job or command from a SageMaker API request.
//! This is not in `frontends/sagemaker`, because commands from earlier releases store only the
//! request, and are upgraded from it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::buckets::{Form, Output, SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT, Selection, When};
use crate::limit::Limit;
use crate::resources::Instance;
use crate::units::Span;

/// The members of a `StoppingCondition`.
const LIMITS: [(&str, Limit); 3] = [
    ("MaxRuntimeInSeconds", Limit::SinceStart),
    ("MaxWaitTimeInSeconds", Limit::SinceSubmission),
    ("MaxPendingTimeInSeconds", Limit::UntilStart),
];

/// The extra settings of a job created by `CreateTrainingJob`. The fields mean the same as a
/// command's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Requested {
    /// The request.
    pub request: Value,
    /// How each channel's URI selects objects.
    pub selections: BTreeMap<String, Selection>,
    /// Where the job's model is published.
    pub outputs: Vec<Output>,
    /// The job is stopped when it reaches one of these time limits.
    pub limits: BTreeMap<Limit, Span>,
    /// The preferred instance type of each rank.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// A note to print before the job's output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

impl Requested {
    /// Stores the request, and takes the limits and outputs from it.
    #[must_use]
    pub fn with_request(self, request: Value) -> Self {
        let mut outputs = of_training(&request);
        outputs.retain(|output| output.folder == SAVED_MODEL);
        Self { limits: limits(&request), outputs, request, ..self }
    }
}

/// Returns a request's tags.
pub fn tags(request: &Value) -> BTreeMap<String, String> {
    let tag = |tag: &Value| (text(&tag["Key"]).to_owned(), text(&tag["Value"]).to_owned());
    request["Tags"].as_array().into_iter().flatten().map(tag).collect()
}

/// Returns a request's time limits.
pub fn limits(request: &Value) -> BTreeMap<Limit, Span> {
    let limit = |(member, limit): (&str, Limit)| {
        Some((limit, Span::seconds(request["StoppingCondition"][member].as_u64()?)))
    };
    LIMITS.into_iter().filter_map(limit).collect()
}

/// Returns the outputs that a training or processing request publishes.
pub fn outputs(request: &Value) -> Vec<Output> {
    if request["ProcessingJobName"].is_string() {
        of_processing(request)
    } else {
        of_training(request)
    }
}

fn of_training(request: &Value) -> Vec<Output> {
    let config = &request["OutputDataConfig"];
    let path = text(&config["S3OutputPath"]).trim_end_matches('/');
    let (form, suffix) = match config["CompressionType"] == "NONE" {
        true => (Form::Objects, ""),
        false => (Form::Archive, ".tar.gz"),
    };

    let name = text(&request["TrainingJobName"]);
    let result = |(folder, when): (&str, When)| {
        let uri = format!("{path}/{name}/output/{folder}{suffix}");
        Output { folder: folder.into(), uri, form, when }
    };

    let mirror = request["CheckpointConfig"]["S3Uri"].as_str().map(|uri| Output {
        folder: SAVED_CHECKPOINTS.into(),
        uri: uri.into(),
        form: Form::Mirror,
        when: When::Continuously,
    });

    let results = [(SAVED_MODEL, When::UnlessFailed), (SAVED_OUTPUT, When::AtEnd)];
    results.into_iter().map(result).chain(mirror).collect()
}

fn of_processing(request: &Value) -> Vec<Output> {
    let outputs = request["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let output = |(number, output): (usize, &Value)| Output {
        folder: format!("{SAVED_OUTPUT}/{number}"),
        uri: text(&output["S3Output"]["S3Uri"]).into(),
        form: Form::Objects,
        when: match output["S3Output"]["S3UploadMode"] == "Continuous" {
            true => When::Continuously,
            false => When::AtEnd,
        },
    };
    outputs.enumerate().map(output).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
