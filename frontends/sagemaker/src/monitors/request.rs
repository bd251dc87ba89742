//! Converts a monitoring schedule into a cluster monitor. Executions are created from a processing
//! job template that has the environment variables and folders that SageMaker gives a monitoring
//! container.

use api::spec::buckets::{ObjectSelection, SelectionRule};
use api::spec::command::CommandSpec;
use api::units::TimeSpan;
use coordinator_core::kinds::analysis::{DATA_CHANNEL, LABELS_CHANNEL};
use coordinator_core::kinds::monitor::{MonitorInput, MonitorSpec, MonitorSubject, WindowOffsets};
use serde_json::{Value, json};

use super::{
    SCHEDULE_NAME_FIELD, definitions, monitoring_type_names, non_null_fields, parse_monitoring_type,
};
use crate::buckets::BucketBackend;
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{get_str, parse_duration_ms, to_record_name};
use crate::{images, jobs, processing, values};

const PROCESSING_ROOT: &str = "/opt/ml/processing";
/// The baseline files, as `(request field, environment variable, folder)`.
pub(super) const BASELINE_FILES: [(&str, &str, &str); 2] = [
    ("Statistics", "baseline_statistics", "baseline/stats"),
    ("Constraints", "baseline_constraints", "baseline/constraints"),
];
/// The scripts and configuration in an app specification, as
/// `(request field, environment variable, folder)`.
const APP_FILES: [(&str, &str, &str); 3] = [
    ("RecordPreprocessorSourceUri", "record_preprocessor_script", "code/preprocessing"),
    ("PostAnalyticsProcessorSourceUri", "post_analytics_processor_script", "code/postprocessing"),
    ("ConfigUri", "analysis_config", "input/config"),
];
/// Maps input fields to environment variables.
const ATTRIBUTE_VARIABLES: [(&str, &str); 5] = [
    ("FeaturesAttribute", "features_attribute"),
    ("InferenceAttribute", "inference_attribute"),
    ("ProbabilityAttribute", "probability_attribute"),
    ("ProbabilityThresholdAttribute", "probability_threshold_attribute"),
    ("ExcludeFeaturesAttribute", "exclude_features_attribute"),
];

/// The sections of a job definition, whose field names differ between monitoring types.
pub(super) struct JobDefinition<'a> {
    subject: MonitorSubject,
    document: &'a Value,
    pub(super) app: &'a Value,
    environment: &'a Value,
    baseline: &'a Value,
    pub(super) input: &'a Value,
    output: &'a Value,
    resources: &'a Value,
}

impl<'a> JobDefinition<'a> {
    pub(super) fn from_request(subject: MonitorSubject, document: &'a Value) -> Self {
        let section = |name: &str| &document[format!("{}{name}", monitoring_type_names(subject).0)];
        Self {
            subject,
            document,
            app: section("AppSpecification"),
            environment: &section("AppSpecification")["Environment"],
            baseline: section("BaselineConfig"),
            input: section("JobInput"),
            output: section("JobOutputConfig"),
            resources: &document["JobResources"],
        }
    }

    /// Reads the legacy format, in which the definition is embedded in the schedule.
    fn from_inline(document: &'a Value) -> Self {
        Self {
            subject: MonitorSubject::Data,
            document,
            app: &document["MonitoringAppSpecification"],
            environment: &document["Environment"],
            baseline: &document["BaselineConfig"],
            input: &document["MonitoringInputs"][0],
            output: &document["MonitoringOutputConfig"],
            resources: &document["MonitoringResources"],
        }
    }

    /// Validates the input and returns its `EndpointInput` or `BatchTransformInput`.
    pub(super) fn validate_input(&self) -> Result<&'a Value> {
        let source = match (&self.input["EndpointInput"], &self.input["BatchTransformInput"]) {
            (source @ Value::Object(_), Value::Null) | (Value::Null, source @ Value::Object(_)) => {
                source
            }
            _ => {
                return Err(ApiError::validation(
                    "expected either an EndpointInput or a BatchTransformInput",
                ));
            }
        };

        let has_labels = self.input["GroundTruthS3Input"].is_object();
        if has_labels && !self.input["GroundTruthS3Input"]["S3Uri"].is_string() {
            return Err(ApiError::validation("GroundTruthS3Input needs an S3Uri"));
        }
        let is_labeled_batch_input = has_labels && source["EndpointName"].is_null();
        values::reject_if_used(&[
            ("the S3InputMode Pipe", source["S3InputMode"] == "Pipe"),
            (
                "a bias monitor for a BatchTransformInput",
                is_labeled_batch_input && self.subject != MonitorSubject::Quality,
            ),
        ])?;

        let has_prediction_attribute =
            ["InferenceAttribute", "ProbabilityAttribute"].iter().any(|it| source[*it].is_string());
        if is_labeled_batch_input && !has_prediction_attribute {
            return Err(ApiError::validation(
                "the output of a transform can contain its input: select the prediction with InferenceAttribute or ProbabilityAttribute",
            ));
        }

        parse_offsets(source, ["StartTimeOffset", "EndTimeOffset"]).map(|_| source)
    }
}

/// Parses a time window from a start and an end field with values such as `-PT1H`.
fn parse_offsets(config: &Value, fields: [&str; 2]) -> Result<Option<WindowOffsets>> {
    let [start, end] = fields.map(|field| {
        let parse_lookback_ms = |offset: &str| match offset.strip_prefix('-') {
            Some(rest) => parse_duration_ms(rest),
            None => parse_duration_ms(offset).filter(|ahead_ms| *ahead_ms == 0),
        };
        let invalid_offset = |offset| {
            ApiError::validation(format!(
                "{field} is `{offset:.40}`, expected a time such as -PT1H"
            ))
        };
        config[field]
            .as_str()
            .map(|it| parse_lookback_ms(it).map(TimeSpan::millis).ok_or_else(|| invalid_offset(it)))
            .transpose()
    });

    match (start?, end?) {
        (Some(start), Some(end)) => Ok(Some(WindowOffsets { start, end })),
        (None, None) => Ok(None),
        _ => {
            Err(ApiError::validation(format!("expected both {}, or neither", fields.join(" and "))))
        }
    }
}

/// Adds a file to a processing job's inputs and sets `variable` to its local path.
pub(super) fn add_input_file(job: &mut Value, uri: &str, variable: &str, folder: &str) {
    let path = format!("{PROCESSING_ROOT}/{folder}");
    let s3_input = json!({
        "S3Uri": uri, "LocalPath": path, "S3DataType": "S3Prefix", "S3InputMode": "File",
        "S3DataDistributionType": "FullyReplicated", "S3CompressionType": "None",
    });
    if let Value::Array(inputs) = &mut job["ProcessingInputs"] {
        inputs.push(json!({ "InputName": variable, "S3Input": s3_input }));
    }
    job["Environment"][variable] =
        format!("{path}/{}", uri.rsplit('/').next().unwrap_or_default()).into();
}

/// Builds the monitor for `CreateMonitoringSchedule` or `UpdateMonitoringSchedule`.
pub(super) async fn build_monitor_spec(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<MonitorSpec> {
    let config = &request["MonitoringScheduleConfig"];
    let definition_name = config["MonitoringJobDefinitionName"].as_str();
    let inline_definition = &config["MonitoringJobDefinition"];
    let stored_definition;
    let job_definition = match (
        definition_name,
        parse_monitoring_type(get_str(config, "MonitoringType")),
        inline_definition,
    ) {
        (Some(name), Some(subject), Value::Null) => {
            stored_definition = definitions::find_definition(api, subject, name).await?;
            JobDefinition::from_request(subject, &stored_definition.spec.request)
        }
        (None, _, Value::Object(_)) => JobDefinition::from_inline(inline_definition),
        _ => {
            let message = "expected either a MonitoringJobDefinitionName with its MonitoringType, or a MonitoringJobDefinition";
            return Err(ApiError::validation(message));
        }
    };

    let source = job_definition.validate_input()?;
    let schedule_config = &config["ScheduleConfig"];
    let input = match source["EndpointName"].as_str() {
        Some(name) => MonitorInput::Endpoint(to_record_name(name)?),
        None => MonitorInput::Batches(get_str(source, "DataCapturedDestinationS3Uri").into()),
    };
    let offsets = parse_offsets(schedule_config, ["DataAnalysisStartTime", "DataAnalysisEndTime"])?
        .or(parse_offsets(source, ["StartTimeOffset", "EndTimeOffset"])?);

    // The default schedule is hourly.
    let expression = schedule_config["ScheduleExpression"].as_str().unwrap_or("cron(0 * ? * * *)");
    let runs_once = expression == "NOW";
    if runs_once && offsets.is_none() {
        return Err(ApiError::validation(
            "the schedule NOW needs a DataAnalysisStartTime and a DataAnalysisEndTime",
        ));
    }

    let output =
        get_str(&job_definition.output["MonitoringOutputs"][0]["S3Output"], "S3Uri").to_owned();
    let command = build_command_template(
        api,
        caller,
        get_str(request, SCHEDULE_NAME_FIELD),
        &job_definition,
        source,
    )
    .await?;
    Ok(MonitorSpec {
        labels: job_definition.input["GroundTruthS3Input"]["S3Uri"].as_str().map(str::to_owned),
        cron: (!runs_once)
            .then(|| wrap_hours_past_midnight(expression).unwrap_or_else(|| expression.into())),
        offsets,
        paused: runs_once,
        runs_now: runs_once,
        request: Some(without_tags(request)),
        ..MonitorSpec::new(job_definition.subject, input, command, output)
    })
}

/// Rewrites an hour field such as `17/12`. For monitors, AWS documents this as every 12 hours
/// starting at 17:00, whereas cron reads it as 17:00 only.
fn wrap_hours_past_midnight(expression: &str) -> Option<String> {
    let hours = expression.strip_prefix("cron(0 ")?.strip_suffix(" ? * * *)")?;
    let (first_hour, step) = hours.split_once('/')?;
    let first_hour = first_hour.parse::<u8>().ok()?;
    let step = step.parse::<u8>().ok()?;
    ((1..=first_hour).contains(&step) && first_hour < 24)
        .then(|| format!("cron(0 {first_hour}-{}/{step} ? * * *)", first_hour - 1))
}

/// Builds the command template. Each execution adds its own time window, name and output location.
async fn build_command_template(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
    job_definition: &JobDefinition<'_>,
    source: &Value,
) -> Result<CommandSpec> {
    let JobDefinition { app, document, .. } = *job_definition;
    let mut output = job_definition.output["MonitoringOutputs"][0]["S3Output"].clone();
    let is_built_in_image = images::replacement_module(get_str(app, "ImageUri")).is_some();
    output["S3UploadMode"] = "EndOfJob".into();

    let has_labels = job_definition.input["GroundTruthS3Input"].is_object();
    let capture_format = json!({ "sagemakerCaptureJson": { "captureIndexNames": ["endpointInput", "endpointOutput"] } });
    // The built-in monitor detects whether inputs, outputs or both were captured.
    let format = source.get("DatasetFormat").or((!is_built_in_image).then_some(&capture_format));
    let mut variables = non_null_fields(json!({
        "dataset_source": source["LocalPath"],
        "dataset_format": format.map(Value::to_string),
        "output_path": output["LocalPath"],
        "publish_cloudwatch_metrics": "Enabled",
        "sagemaker_endpoint_name": source["EndpointName"],
        "sagemaker_monitoring_schedule_name": name,
        "analysis_type": (job_definition.subject == MonitorSubject::Quality).then_some("MODEL_QUALITY"),
        "problem_type": app["ProblemType"],
        "ground_truth_source": has_labels.then(|| format!("{PROCESSING_ROOT}/groundtruth")),
        "dataset_has_ids": (is_built_in_image && has_labels && source["EndpointName"].is_null()).then_some("true"),
        "allow_no_data": is_built_in_image.then_some("true"),
    }));
    for (field, variable) in ATTRIBUTE_VARIABLES.into_iter().filter(|(it, _)| !source[it].is_null())
    {
        variables.insert(
            variable.into(),
            coordinator_core::kinds::pipeline::to_plain_string(&source[field]).into(),
        );
    }
    variables.extend(job_definition.environment.as_object().cloned().unwrap_or_default());

    let app_specification = json!({
        "ImageUri": app["ImageUri"],
        "ContainerEntrypoint": app["ContainerEntrypoint"],
        "ContainerArguments": app["ContainerArguments"],
    });
    let mut request = Value::from(non_null_fields(json!({
        "ProcessingJobName": name,
        "AppSpecification": non_null_fields(app_specification),
        "Environment": variables,
        "ProcessingInputs": [],
        "ProcessingOutputConfig": { "Outputs": [{ "OutputName": "result", "S3Output": output }] },
        "ProcessingResources": job_definition.resources,
        "RoleArn": document["RoleArn"],
        "StoppingCondition": document["StoppingCondition"],
        "NetworkConfig": document["NetworkConfig"],
    })));

    let baselines = BASELINE_FILES.map(|(baseline_kind, variable, folder)| {
        (&job_definition.baseline[format!("{baseline_kind}Resource")]["S3Uri"], variable, folder)
    });
    let app_files = APP_FILES.map(|(field, variable, folder)| (&app[field], variable, folder));
    for (uri, variable, folder) in baselines.into_iter().chain(app_files) {
        uri.as_str()
            .into_iter()
            .for_each(|uri| add_input_file(&mut request, uri, variable, folder));
    }

    let mut command =
        processing::build_command(api, caller, to_record_name(name)?, &request).await?;
    let mut inputs = vec![(
        DATA_CHANNEL.to_owned(),
        processing::parse_local_path(get_str(source, "LocalPath"))?,
    )];
    inputs.extend(has_labels.then(|| (LABELS_CHANNEL.to_owned(), "processing/groundtruth".into())));

    if let Some(baseline_job_name) = job_definition.baseline["BaseliningJobName"].as_str() {
        // The baseline job may still be running, so do not check that its files exist.
        let baseline_job = jobs::find_job(api, "ProcessingJobName", baseline_job_name).await?;
        let baseline_output = jobs::original_request(&baseline_job)
            .map(|it| &it["ProcessingOutputConfig"]["Outputs"][0]["S3Output"]);
        let results_uri =
            baseline_output.map_or("", |it| get_str(it, "S3Uri")).trim_end_matches('/');
        let files: &[&str] = match job_definition.subject {
            MonitorSubject::Data => &["constraints.json", "statistics.json"],
            MonitorSubject::Quality => &["constraints.json"],
            MonitorSubject::Bias | MonitorSubject::Attributions => &["analysis.json"],
        };
        let buckets = match &api.options.buckets {
            BucketBackend::Folder(root) => Some(root.clone()),
            BucketBackend::Server(_) => None,
        };

        // Reverse `BASELINE_FILES`, because `files` lists the constraints first.
        for (file, (field, variable, folder)) in files.iter().zip(BASELINE_FILES.into_iter().rev())
        {
            if !command.environment.contains_key(variable) {
                let channel = field.to_lowercase();
                command
                    .environment
                    .insert(variable.into(), format!("{PROCESSING_ROOT}/{folder}/{file}"));
                command.channels.insert(channel.clone(), format!("{results_uri}/{file}"));
                command.selections.insert(
                    channel.clone(),
                    ObjectSelection { rule: SelectionRule::Prefix, buckets: buckets.clone() },
                );
                inputs.push((channel, format!("processing/{folder}").into()));
            }
        }
    }

    let paths = command.processing.get_or_insert_default();
    paths.inputs.extend(inputs);
    // Custom containers write their metrics to this folder.
    paths.outputs.extend(
        (!is_built_in_image).then(|| ("metrics".into(), "output/metrics/cloudwatch".into())),
    );
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hour_steps_continue_past_midnight() {
        let rewrite_hours =
            |field: &str| wrap_hours_past_midnight(&format!("cron(0 {field} ? * * *)"));
        assert_eq!(rewrite_hours("17/12").as_deref(), Some("cron(0 17-16/12 ? * * *)"));
        for standard_hours in ["0/2", "5/10", "17", "*", "24/2", "3/0"] {
            assert_eq!(rewrite_hours(standard_hours), None, "{standard_hours}");
        }
    }
}
