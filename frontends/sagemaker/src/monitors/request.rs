//! Turns a monitoring schedule into a monitor. The template of its executions is a processing job, with the variables and the
//! folders that SageMaker gives a monitoring container.

use api::spec::buckets::{Rule, Selection};
use api::spec::command::CommandSpec;
use api::units::Span;
use coordinator_core::kinds::analysis::{DATA, LABELS};
use coordinator_core::kinds::monitor::{Input, MonitorSpec, Offsets, Subject};
use serde_json::{Value, json};

use super::{NAME, definitions, present, subject_of, type_of};
use crate::buckets::Buckets;
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::resources::without_tags;
use crate::values::{duration_ms, name_of, text};
use crate::{images, jobs, processing, values};

const ROOT: &str = "/opt/ml/processing";
/// The files of a baseline: the member that names one, its variable, and its folder.
pub(super) const BASELINES: [(&str, &str, &str); 2] = [
    ("Statistics", "baseline_statistics", "baseline/stats"),
    ("Constraints", "baseline_constraints", "baseline/constraints"),
];
/// The same for the files that belong to the program.
const PROGRAMS: [(&str, &str, &str); 3] = [
    ("RecordPreprocessorSourceUri", "record_preprocessor_script", "code/preprocessing"),
    ("PostAnalyticsProcessorSourceUri", "post_analytics_processor_script", "code/postprocessing"),
    ("ConfigUri", "analysis_config", "input/config"),
];
/// The members of an input that become variables.
const ATTRIBUTES: [(&str, &str); 5] = [
    ("FeaturesAttribute", "features_attribute"),
    ("InferenceAttribute", "inference_attribute"),
    ("ProbabilityAttribute", "probability_attribute"),
    ("ProbabilityThresholdAttribute", "probability_threshold_attribute"),
    ("ExcludeFeaturesAttribute", "exclude_features_attribute"),
];

/// The parts of a job definition, which each type names differently.
pub(super) struct Job<'a> {
    subject: Subject,
    whole: &'a Value,
    pub(super) app: &'a Value,
    environment: &'a Value,
    baseline: &'a Value,
    pub(super) input: &'a Value,
    output: &'a Value,
    resources: &'a Value,
}

impl<'a> Job<'a> {
    pub(super) fn of_definition(subject: Subject, whole: &'a Value) -> Self {
        let part = |name: &str| &whole[format!("{}{name}", type_of(subject).0)];
        Self {
            subject,
            whole,
            app: part("AppSpecification"),
            environment: &part("AppSpecification")["Environment"],
            baseline: part("BaselineConfig"),
            input: part("JobInput"),
            output: part("JobOutputConfig"),
            resources: &whole["JobResources"],
        }
    }

    /// The older form, which is a part of its schedule.
    fn inline(whole: &'a Value) -> Self {
        Self {
            subject: Subject::Data,
            whole,
            app: &whole["MonitoringAppSpecification"],
            environment: &whole["Environment"],
            baseline: &whole["BaselineConfig"],
            input: &whole["MonitoringInputs"][0],
            output: &whole["MonitoringOutputConfig"],
            resources: &whole["MonitoringResources"],
        }
    }

    /// The endpoint or the batch transforms. Refuses what cannot work.
    pub(super) fn check(&self) -> Result<&'a Value> {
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
        let labels_batches = has_labels && source["EndpointName"].is_null();
        values::refuse(&[
            ("the S3InputMode Pipe", source["S3InputMode"] == "Pipe"),
            (
                "a bias monitor for a BatchTransformInput",
                labels_batches && self.subject != Subject::Quality,
            ),
        ])?;
        let is_told =
            ["InferenceAttribute", "ProbabilityAttribute"].iter().any(|it| source[*it].is_string());
        if labels_batches && !is_told {
            return Err(ApiError::validation(
                "the output of a transform can contain its input: name the prediction with InferenceAttribute or ProbabilityAttribute",
            ));
        }
        offsets(source, ["StartTimeOffset", "EndTimeOffset"]).map(|_| source)
    }
}

/// The window that two members such as `-PT1H` describe.
fn offsets(of: &Value, members: [&str; 2]) -> Result<Option<Offsets>> {
    let [start, end] = members.map(|member| {
        let back = |given: &str| match given.strip_prefix('-') {
            Some(rest) => duration_ms(rest),
            None => duration_ms(given).filter(|ahead| *ahead == 0),
        };
        let wrong = |given| {
            ApiError::validation(format!(
                "{member} is `{given:.40}`, expected a time such as -PT1H"
            ))
        };
        of[member]
            .as_str()
            .map(|it| back(it).map(Span::millis).ok_or_else(|| wrong(it)))
            .transpose()
    });
    match (start?, end?) {
        (Some(start), Some(end)) => Ok(Some(Offsets { start, end })),
        (None, None) => Ok(None),
        _ => Err(ApiError::validation(format!(
            "expected both {}, or neither",
            members.join(" and ")
        ))),
    }
}

/// Adds a file to the inputs of a processing job, and its path to the variables.
pub(super) fn add_file(job: &mut Value, uri: &str, variable: &str, folder: &str) {
    let path = format!("{ROOT}/{folder}");
    let from = json!({
        "S3Uri": uri, "LocalPath": path, "S3DataType": "S3Prefix", "S3InputMode": "File",
        "S3DataDistributionType": "FullyReplicated", "S3CompressionType": "None",
    });
    if let Value::Array(inputs) = &mut job["ProcessingInputs"] {
        inputs.push(json!({ "InputName": variable, "S3Input": from }));
    }
    job["Environment"][variable] =
        format!("{path}/{}", uri.rsplit('/').next().unwrap_or_default()).into();
}

/// What `CreateMonitoringSchedule` and `UpdateMonitoringSchedule` ask for.
pub(super) async fn spec(api: &Api, caller: &Caller, request: &Value) -> Result<MonitorSpec> {
    let config = &request["MonitoringScheduleConfig"];
    let (named, inline) =
        (config["MonitoringJobDefinitionName"].as_str(), &config["MonitoringJobDefinition"]);
    let definition;
    let job = match (named, subject_of(text(config, "MonitoringType")), inline) {
        (Some(name), Some(subject), Value::Null) => {
            definition = definitions::find(api, subject, name).await?;
            Job::of_definition(subject, &definition.spec.request)
        }
        (None, _, Value::Object(_)) => Job::inline(inline),
        _ => {
            let text = "expected either a MonitoringJobDefinitionName with its MonitoringType, or a MonitoringJobDefinition";
            return Err(ApiError::validation(text));
        }
    };
    let (source, when) = (job.check()?, &config["ScheduleConfig"]);
    let input = match source["EndpointName"].as_str() {
        Some(name) => Input::Endpoint(name_of(name)?),
        None => Input::Batches(text(source, "DataCapturedDestinationS3Uri").into()),
    };
    let offsets = offsets(when, ["DataAnalysisStartTime", "DataAnalysisEndTime"])?
        .or(offsets(source, ["StartTimeOffset", "EndTimeOffset"])?);
    // Hourly, if it says nothing.
    let expression = when["ScheduleExpression"].as_str().unwrap_or("cron(0 * ? * * *)");
    let is_once = expression == "NOW";
    if is_once && offsets.is_none() {
        return Err(ApiError::validation(
            "the schedule NOW needs a DataAnalysisStartTime and a DataAnalysisEndTime",
        ));
    }
    let output = text(&job.output["MonitoringOutputs"][0]["S3Output"], "S3Uri").to_owned();
    let command = command(api, caller, text(request, NAME), &job, source).await?;
    Ok(MonitorSpec {
        labels: job.input["GroundTruthS3Input"]["S3Uri"].as_str().map(str::to_owned),
        cron: (!is_once).then(|| around_the_clock(expression).unwrap_or_else(|| expression.into())),
        offsets,
        paused: is_once,
        runs_now: is_once,
        request: Some(without_tags(request)),
        ..MonitorSpec::new(job.subject, input, command, output)
    })
}

/// For monitors, AWS documents the hour `17/12` as every 12 hours from 17:00 on. In cron it is 17:00 alone.
fn around_the_clock(expression: &str) -> Option<String> {
    let hours = expression.strip_prefix("cron(0 ")?.strip_suffix(" ? * * *)")?;
    let (first, step) = hours.split_once('/')?;
    let (first, step) = (first.parse::<u8>().ok()?, step.parse::<u8>().ok()?);
    ((1..=first).contains(&step) && first < 24)
        .then(|| format!("cron(0 {first}-{}/{step} ? * * *)", first - 1))
}

/// The template of the executions. Each of them adds its window, and its own name and output.
async fn command(
    api: &Api,
    caller: &Caller,
    name: &str,
    job: &Job<'_>,
    source: &Value,
) -> Result<CommandSpec> {
    let Job { app, whole, .. } = *job;
    let (mut output, is_ours) = (
        job.output["MonitoringOutputs"][0]["S3Output"].clone(),
        images::module(text(app, "ImageUri")).is_some(),
    );
    output["S3UploadMode"] = "EndOfJob".into();
    let has_labels = job.input["GroundTruthS3Input"].is_object();
    let capture = json!({ "sagemakerCaptureJson": { "captureIndexNames": ["endpointInput", "endpointOutput"] } });
    // Ours sees which of the two were captured.
    let format = source.get("DatasetFormat").or((!is_ours).then_some(&capture));
    let mut variables = present(json!({
        "dataset_source": source["LocalPath"],
        "dataset_format": format.map(Value::to_string),
        "output_path": output["LocalPath"],
        "publish_cloudwatch_metrics": "Enabled",
        "sagemaker_endpoint_name": source["EndpointName"],
        "sagemaker_monitoring_schedule_name": name,
        "analysis_type": (job.subject == Subject::Quality).then_some("MODEL_QUALITY"),
        "problem_type": app["ProblemType"],
        "ground_truth_source": has_labels.then(|| format!("{ROOT}/groundtruth")),
        "dataset_has_ids": (is_ours && has_labels && source["EndpointName"].is_null()).then_some("true"),
        "allow_no_data": is_ours.then_some("true"),
    }));
    for (member, variable) in ATTRIBUTES.into_iter().filter(|(it, _)| !source[it].is_null()) {
        variables.insert(
            variable.into(),
            coordinator_core::kinds::pipeline::text(&source[member]).into(),
        );
    }
    variables.extend(job.environment.as_object().cloned().unwrap_or_default());
    let program = json!({
        "ImageUri": app["ImageUri"],
        "ContainerEntrypoint": app["ContainerEntrypoint"],
        "ContainerArguments": app["ContainerArguments"],
    });
    let mut request = Value::from(present(json!({
        "ProcessingJobName": name,
        "AppSpecification": present(program),
        "Environment": variables,
        "ProcessingInputs": [],
        "ProcessingOutputConfig": { "Outputs": [{ "OutputName": "result", "S3Output": output }] },
        "ProcessingResources": job.resources,
        "RoleArn": whole["RoleArn"],
        "StoppingCondition": whole["StoppingCondition"],
        "NetworkConfig": whole["NetworkConfig"],
    })));
    let baselines = BASELINES.map(|(it, variable, folder)| {
        (&job.baseline[format!("{it}Resource")]["S3Uri"], variable, folder)
    });
    let programs = PROGRAMS.map(|(member, variable, folder)| (&app[member], variable, folder));
    for (uri, variable, folder) in baselines.into_iter().chain(programs) {
        uri.as_str().into_iter().for_each(|uri| add_file(&mut request, uri, variable, folder));
    }
    let mut command = processing::command(api, caller, name_of(name)?, &request).await?;
    let mut inputs = vec![(DATA.to_owned(), processing::inside(text(source, "LocalPath"))?)];
    inputs.extend(has_labels.then(|| (LABELS.to_owned(), "processing/groundtruth".into())));
    if let Some(baselining) = job.baseline["BaseliningJobName"].as_str() {
        // That job may still run, so its files are not looked for yet.
        let of = jobs::find(api, "ProcessingJobName", baselining).await?;
        let of =
            jobs::request_of(&of).map(|it| &it["ProcessingOutputConfig"]["Outputs"][0]["S3Output"]);
        let results = of.map_or("", |it| text(it, "S3Uri")).trim_end_matches('/');
        let files: &[&str] = match job.subject {
            Subject::Data => &["constraints.json", "statistics.json"],
            Subject::Quality => &["constraints.json"],
            Subject::Bias | Subject::Attributions => &["analysis.json"],
        };
        let buckets = match &api.options.buckets {
            Buckets::Folder(all) => Some(all.clone()),
            Buckets::Server(_) => None,
        };
        for (file, (member, variable, folder)) in files.iter().zip(BASELINES.into_iter().rev()) {
            if !command.environment.contains_key(variable) {
                let channel = member.to_lowercase();
                command.environment.insert(variable.into(), format!("{ROOT}/{folder}/{file}"));
                command.channels.insert(channel.clone(), format!("{results}/{file}"));
                command.selections.insert(
                    channel.clone(),
                    Selection { rule: Rule::Prefix, buckets: buckets.clone() },
                );
                inputs.push((channel, format!("processing/{folder}").into()));
            }
        }
    }
    let paths = command.processing.get_or_insert_default();
    paths.inputs.extend(inputs);
    // Where a user's container leaves its numbers.
    paths
        .outputs
        .extend((!is_ours).then(|| ("metrics".into(), "output/metrics/cloudwatch".into())));
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_with_a_step_go_on_after_midnight() {
        let hours = |hours: &str| around_the_clock(&format!("cron(0 {hours} ? * * *)"));
        assert_eq!(hours("17/12").as_deref(), Some("cron(0 17-16/12 ? * * *)"));
        for as_in_cron in ["0/2", "5/10", "17", "*", "24/2", "3/0"] {
            assert_eq!(hours(as_in_cron), None, "{as_in_cron}");
        }
    }
}
