//! What `Describe…` and the lists say about a search and its trials.

use api::now_ms;
use api::records::Phase;
use api::schema::Direction;
use api::shown::clip;
use coordinator_core::kinds::tuning::{Definition, End, Template, Trial, Tuning, TuningSpec};
use serde_json::{Map, Value, json};

use super::request::{CONFIG, OBJECTIVE, STRATEGIES};
use super::{ARN, NAME, NOUN, Search, ranges};
use crate::context::{Api, Caller};
use crate::error::Result;
use crate::images;
use crate::jobs::{REASON_CHARS_MAX, status_of};
use crate::values::{OBJECTIVE_PARAMETER, present, seconds, text};

pub(super) fn summary(caller: &Caller, search: &Search) -> Map<String, Value> {
    let (spec, status, counts) = (&search.spec, &search.status, &search.status.counts);
    let mut limits =
        json!({ "MaxNumberOfTrainingJobs": spec.trials, "MaxParallelTrainingJobs": spec.parallel });
    if let Some(time) = spec.completion.max_time {
        limits["MaxRuntimeInSeconds"] = time.0.as_secs().into();
    }
    let changes = status.trials.iter().map(|trial| trial.ended_ms.unwrap_or(trial.created_ms));
    let modified = changes.chain(status.decided_ms).chain(status.ended_ms).max();
    present(json!({
        NAME: name(search),
        format!("{NOUN}Arn"): caller.arn(ARN, name(search)),
        format!("{NOUN}Status"): status_of(status.phase),
        "Strategy": STRATEGIES.iter().find(|(_, it)| *it == spec.strategy).map(|it| it.0),
        "ResourceLimits": limits,
        "CreationTime": seconds(search.created_ms),
        "LastModifiedTime": seconds(modified.unwrap_or(search.created_ms)),
        "HyperParameterTuningEndTime": status.ended_ms.map(seconds),
        "TrainingJobStatusCounters": {
            "Completed": counts.succeeded,
            "InProgress": counts.running(),
            "RetryableError": 0,
            "NonRetryableError": counts.failed,
            "Stopped": counts.stopped,
        },
        "ObjectiveStatusCounters": {
            "Succeeded": counts.measured,
            "Pending": counts.running(),
            "Failed": counts.ended() - counts.measured,
        },
    }))
}

pub(super) async fn document(api: &Api, caller: &Caller, search: &Search) -> Result<Value> {
    let (spec, status) = (&search.spec, &search.status);
    let mut reply = settings(api, spec);
    for (member, value) in summary(caller, search) {
        let is_setting = ["Strategy", "ResourceLimits"].contains(&member.as_str());
        (if is_setting { &mut reply[CONFIG] } else { &mut reply })[member] = value;
    }
    let best = status.best.as_ref().map(|best| trial(caller, search, best));
    if spec.warm_start.as_ref().is_some_and(|it| !it.is_transfer) {
        let is_better =
            |theirs| status.best.as_ref().is_none_or(|own| spec.order(theirs, own).is_lt());
        reply["OverallBestTrainingJob"] = match &status.best_of_parents {
            Some((id, theirs)) if is_better(theirs) => {
                match api.client.record::<Tuning>(id).await {
                    // Its trials went with it.
                    Err(client::ClientError::NotFound(_)) => json!(best),
                    parent => trial(caller, &parent?, theirs),
                }
            }
            _ => json!(best),
        };
    }
    reply["BestTrainingJob"] = json!(best);
    if status.phase == Phase::Failed {
        reply["FailureReason"] = clip(&status.reason, REASON_CHARS_MAX - 1).into();
    }
    let converged = status.decided_ms.filter(|_| status.end == Some(End::Convergence));
    let details = json!({
        "NumberOfTrainingJobsObjectiveNotImproving": status.not_improving(),
        "ConvergenceDetectedTime": converged.map(seconds),
    });
    reply["TuningJobCompletionDetails"] = present(details).into();
    let took = status.ended_ms.unwrap_or_else(now_ms).saturating_sub(search.created_ms);
    reply["ConsumedResources"] = json!({ "RuntimeInSeconds": took.div_ceil(1000) });
    Ok(present(reply).into())
}

/// The request, with the defaults that `attach()` of the SDK reads. A search of `cluster tune` has only a configuration.
fn settings(api: &Api, spec: &TuningSpec) -> Value {
    let mut reply = spec.request.clone().unwrap_or_else(|| {
        let objective = json!({ "Type": direction(spec), "MetricName": spec.objective() });
        json!({ CONFIG: { OBJECTIVE: objective } })
    });
    let config = &mut reply[CONFIG];
    config["TrainingJobEarlyStoppingType"] =
        if spec.early_stopping { "Auto" } else { "Off" }.into();
    if let [only] = &spec.definitions[..]
        && (config["ParameterRanges"].is_object() || spec.request.is_none())
    {
        config["ParameterRanges"] = ranges::described(&config["ParameterRanges"], &only.space);
    }
    for (index, definition) in spec.definitions.iter().enumerate() {
        for path in
            ["/TrainingJobDefinition".to_owned(), format!("/TrainingJobDefinitions/{index}")]
        {
            if let Some(given) = reply.pointer_mut(&path).filter(|it| it.is_object()) {
                complete(api, given, definition);
            }
        }
    }
    reply
}

fn complete(api: &Api, given: &mut Value, definition: &Definition) {
    let metric = definition.objective.as_str();
    given["StaticHyperParameters"][OBJECTIVE_PARAMETER] = metric.into();
    if let Some(own) = given.get_mut("HyperParameterRanges") {
        *own = ranges::described(own, &definition.space);
    }
    // The SDK sends `HyperParameterTuningResourceConfig`, but reads this.
    if let Template::Request(request) = &definition.template
        && let Some(instances) = request.arguments.get("ResourceConfig")
    {
        given["ResourceConfig"] = instances.clone();
    }
    let schema = match &definition.template {
        Template::Request(request) => crate::built_in::of_request(api, &request.arguments),
        Template::Workload(_) => None,
    };
    let algorithm = &mut given["AlgorithmSpecification"];
    if let Some(schema) = schema.filter(|_| algorithm["MetricDefinitions"].is_null()) {
        algorithm["MetricDefinitions"] = crate::built_in::definitions(schema);
    }
    if let Some(built_in) =
        images::find(text(algorithm, "TrainingImage")).and_then(|it| it.algorithm)
        && algorithm["MetricDefinitions"].is_null()
    {
        algorithm["MetricDefinitions"] =
            json!([{ "Name": metric, "Regex": built_in.pattern(metric) }]);
    }
}

/// The summary of a trial's training job.
pub(super) fn trial(caller: &Caller, search: &Search, trial: &Trial) -> Value {
    let definition = search.spec.definitions.get(trial.definition);
    let objective = definition.zip(trial.value()).map(|(definition, value)| {
        json!({ "Type": direction(&search.spec), "MetricName": definition.objective, "Value": value })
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
        "TuningJobName": name(search),
        "CreationTime": seconds(trial.created_ms),
        "TrainingStartTime": trial.started_ms.map(seconds),
        "TrainingEndTime": trial.ended_ms.map(seconds),
        "TrainingJobStatus": status_of(trial.phase),
        "TunedHyperParameters": trial.parameters,
        "FailureReason": (trial.phase == Phase::Failed).then_some(&trial.reason),
        "FinalHyperParameterTuningJobObjectiveMetric": objective,
        "ObjectiveStatus": objective_status,
    });
    present(summary).into()
}

fn name(search: &Search) -> &str {
    search.spec.request.as_ref().and_then(|request| request[NAME].as_str()).unwrap_or(&search.id)
}

fn direction(spec: &TuningSpec) -> &'static str {
    if spec.direction == Direction::Maximize { "Maximize" } else { "Minimize" }
}
