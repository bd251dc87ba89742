//! Builds the describe and list responses for a tuning job and its trials.

use api::display::truncate;
use api::now_ms;
use api::records::Phase;
use api::schema::MetricDirection;
use coordinator_core::kinds::tuning::{
    SearchEndReason, Trial, TrialDefinition, TrialTemplate, Tuning, TuningSpec,
};
use serde_json::{Map, Value, json};

use super::request::{CONFIG_FIELD, OBJECTIVE_FIELD, STRATEGIES};
use super::{FIELD_PREFIX, JOB_NAME_FIELD, RESOURCE_TYPE, TuningRecord, ranges};
use crate::context::{ApiCaller, ApiContext};
use crate::error::Result;
use crate::images;
use crate::jobs::{MAX_FAILURE_REASON_CHARS, status_for_phase};
use crate::values::{OBJECTIVE_PARAMETER, get_str, non_null_fields, to_epoch_seconds};

pub(super) fn summarize_job(caller: &ApiCaller, tuning_job: &TuningRecord) -> Map<String, Value> {
    let spec = &tuning_job.spec;
    let status = &tuning_job.status;
    let counts = &tuning_job.status.counts;
    let mut limits =
        json!({ "MaxNumberOfTrainingJobs": spec.trials, "MaxParallelTrainingJobs": spec.parallel });
    if let Some(time) = spec.completion.max_time {
        limits["MaxRuntimeInSeconds"] = time.0.as_secs().into();
    }

    let change_times = status.trials.iter().map(|trial| trial.ended_ms.unwrap_or(trial.created_ms));
    let modified_ms = change_times.chain(status.decided_ms).chain(status.ended_ms).max();
    non_null_fields(json!({
        JOB_NAME_FIELD: job_name(tuning_job),
        format!("{FIELD_PREFIX}Arn"): caller.arn(RESOURCE_TYPE, job_name(tuning_job)),
        format!("{FIELD_PREFIX}Status"): status_for_phase(status.phase),
        "Strategy": STRATEGIES.iter().find(|(_, it)| *it == spec.strategy).map(|it| it.0),
        "ResourceLimits": limits,
        "CreationTime": to_epoch_seconds(tuning_job.created_ms),
        "LastModifiedTime": to_epoch_seconds(modified_ms.unwrap_or(tuning_job.created_ms)),
        "HyperParameterTuningEndTime": status.ended_ms.map(to_epoch_seconds),
        "TrainingJobStatusCounters": {
            "Completed": counts.succeeded,
            "InProgress": counts.running_count(),
            "RetryableError": 0,
            "NonRetryableError": counts.failed,
            "Stopped": counts.stopped,
        },
        "ObjectiveStatusCounters": {
            "Succeeded": counts.with_usable_value,
            "Pending": counts.running_count(),
            "Failed": counts.finished_count() - counts.with_usable_value,
        },
    }))
}

pub(super) async fn describe_job(
    api: &ApiContext,
    caller: &ApiCaller,
    tuning_job: &TuningRecord,
) -> Result<Value> {
    let spec = &tuning_job.spec;
    let status = &tuning_job.status;
    let mut response = request_with_defaults(api, spec);
    for (field, value) in summarize_job(caller, tuning_job) {
        let belongs_in_config = ["Strategy", "ResourceLimits"].contains(&field.as_str());
        (if belongs_in_config { &mut response[CONFIG_FIELD] } else { &mut response })[field] =
            value;
    }

    let best = status.best.as_ref().map(|best| summarize_trial(caller, tuning_job, best));
    if spec.warm_start.as_ref().is_some_and(|it| !it.is_transfer) {
        let is_better = |parent_best| {
            status
                .best
                .as_ref()
                .is_none_or(|job_best| spec.compare_trials(parent_best, job_best).is_lt())
        };
        response["OverallBestTrainingJob"] = match &status.best_of_parents {
            Some((id, parent_best)) if is_better(parent_best) => {
                match api.client.record::<Tuning>(id).await {
                    // The parent tuning job was deleted along with its trials.
                    Err(client::ClientError::NotFound(_)) => json!(best),
                    parent => summarize_trial(caller, &parent?, parent_best),
                }
            }
            _ => json!(best),
        };
    }
    response["BestTrainingJob"] = json!(best);
    if status.phase == Phase::Failed {
        response["FailureReason"] = truncate(&status.reason, MAX_FAILURE_REASON_CHARS - 1).into();
    }

    let converged_ms =
        status.decided_ms.filter(|_| status.end_reason == Some(SearchEndReason::Convergence));
    let details = json!({
        "NumberOfTrainingJobsObjectiveNotImproving": status.trials_since_improvement(),
        "ConvergenceDetectedTime": converged_ms.map(to_epoch_seconds),
    });
    response["TuningJobCompletionDetails"] = non_null_fields(details).into();
    let duration_ms = status.ended_ms.unwrap_or_else(now_ms).saturating_sub(tuning_job.created_ms);
    response["ConsumedResources"] = json!({ "RuntimeInSeconds": duration_ms.div_ceil(1000) });
    Ok(non_null_fields(response).into())
}

/// Returns the stored request, plus the defaults that the SDK's `attach()` reads. A job from
/// `cluster tune` has no stored request, so only the configuration section is built for it.
fn request_with_defaults(api: &ApiContext, spec: &TuningSpec) -> Value {
    let mut response = spec.request.clone().unwrap_or_else(|| {
        let objective =
            json!({ "Type": objective_type(spec), "MetricName": spec.objective_name() });
        json!({ CONFIG_FIELD: { OBJECTIVE_FIELD: objective } })
    });

    let config = &mut response[CONFIG_FIELD];
    config["TrainingJobEarlyStoppingType"] =
        if spec.early_stopping { "Auto" } else { "Off" }.into();
    if let [single_definition] = &spec.definitions[..]
        && (config["ParameterRanges"].is_object() || spec.request.is_none())
    {
        config["ParameterRanges"] =
            ranges::describe_ranges(&config["ParameterRanges"], &single_definition.space);
    }

    for (index, definition) in spec.definitions.iter().enumerate() {
        for path in
            ["/TrainingJobDefinition".to_owned(), format!("/TrainingJobDefinitions/{index}")]
        {
            if let Some(definition_json) = response.pointer_mut(&path).filter(|it| it.is_object()) {
                fill_definition_defaults(api, definition_json, definition);
            }
        }
    }
    response
}

fn fill_definition_defaults(
    api: &ApiContext,
    definition_json: &mut Value,
    definition: &TrialDefinition,
) {
    let metric = definition.objective.as_str();
    definition_json["StaticHyperParameters"][OBJECTIVE_PARAMETER] = metric.into();
    if let Some(ranges_json) = definition_json.get_mut("HyperParameterRanges") {
        *ranges_json = ranges::describe_ranges(ranges_json, &definition.space);
    }

    // The SDK sends `HyperParameterTuningResourceConfig` but reads back `ResourceConfig`.
    if let TrialTemplate::Request(request) = &definition.template
        && let Some(resource_config) = request.arguments.get("ResourceConfig")
    {
        definition_json["ResourceConfig"] = resource_config.clone();
    }

    let schema = match &definition.template {
        TrialTemplate::Request(request) => crate::built_in::native_schema(api, &request.arguments),
        TrialTemplate::Workload(_) => None,
    };
    let algorithm = &mut definition_json["AlgorithmSpecification"];
    if let Some(schema) = schema.filter(|_| algorithm["MetricDefinitions"].is_null()) {
        algorithm["MetricDefinitions"] = crate::built_in::metric_definitions(schema);
    }
    if let Some(built_in) =
        images::find_environment(get_str(algorithm, "TrainingImage")).and_then(|it| it.algorithm)
        && algorithm["MetricDefinitions"].is_null()
    {
        algorithm["MetricDefinitions"] =
            json!([{ "Name": metric, "Regex": built_in.metric_regex(metric) }]);
    }
}

/// Summarizes a trial's training job.
pub(super) fn summarize_trial(
    caller: &ApiCaller,
    tuning_job: &TuningRecord,
    trial: &Trial,
) -> Value {
    let definition = tuning_job.spec.definitions.get(trial.definition);
    let objective = definition.zip(trial.value()).map(|(definition, value)| {
        json!({ "Type": objective_type(&tuning_job.spec), "MetricName": definition.objective, "Value": value })
    });
    let objective_status = match (&objective, trial.ended_ms) {
        (_, None) => "Pending",
        (Some(_), _) => "Succeeded",
        (None, _) => "Failed",
    };

    let summary = json!({
        "TrainingJobName": trial.name,
        "TrainingJobArn": caller.arn("training-job", &trial.name),
        "TrainingJobDefinitionName": definition.map(|it| &it.name).filter(|it| !it.is_empty()),
        "TuningJobName": job_name(tuning_job),
        "CreationTime": to_epoch_seconds(trial.created_ms),
        "TrainingStartTime": trial.started_ms.map(to_epoch_seconds),
        "TrainingEndTime": trial.ended_ms.map(to_epoch_seconds),
        "TrainingJobStatus": status_for_phase(trial.phase),
        "TunedHyperParameters": trial.parameters,
        "FailureReason": (trial.phase == Phase::Failed).then_some(&trial.reason),
        "FinalHyperParameterTuningJobObjectiveMetric": objective,
        "ObjectiveStatus": objective_status,
    });
    non_null_fields(summary).into()
}

fn job_name(tuning_job: &TuningRecord) -> &str {
    tuning_job
        .spec
        .request
        .as_ref()
        .and_then(|request| request[JOB_NAME_FIELD].as_str())
        .unwrap_or(&tuning_job.id)
}

fn objective_type(spec: &TuningSpec) -> &'static str {
    if spec.direction == MetricDirection::Maximize { "Maximize" } else { "Minimize" }
}
