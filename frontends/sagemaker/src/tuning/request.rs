//! Converts `CreateHyperParameterTuningJob` into a tuning record whose trials are
//! `CreateTrainingJob` requests.

use api::protocol::command::{ApplyRequest, Precondition};
use api::schema::MetricDirection;
use api::units::TimeSpan;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::SageMakerRequest;
use coordinator_core::kinds::tuning::{
    self, CompletionCriteria, HyperbandResource, MAX_TRIALS, SearchStrategy, TrialDefinition,
    TrialTemplate, Tuning, TuningSpec, WarmStart,
};
use serde_json::{Value, json};

use super::{JOB, JOB_NAME_FIELD, RESOURCE_TYPE, ranges};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{
    self, OBJECTIVE_PARAMETER, RESERVED_HYPERPARAMETER_PREFIX, get_str, to_record_name,
};
use crate::{built_in, images, operations, resources, training};

pub(super) const CONFIG_FIELD: &str = "HyperParameterTuningJobConfig";
pub(super) const OBJECTIVE_FIELD: &str = "HyperParameterTuningJobObjective";
pub(super) const STRATEGIES: [(&str, SearchStrategy); 4] = [
    ("Bayesian", SearchStrategy::Bayesian),
    ("Random", SearchStrategy::Random),
    ("Grid", SearchStrategy::Grid),
    ("Hyperband", SearchStrategy::Hyperband),
];
const TRIAL_OPERATION: &str = "CreateTrainingJob";

/// Builds the `Apply` command that creates the tuning record.
pub(crate) async fn build_apply(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<ApplyRequest> {
    let name = to_record_name(get_str(request, JOB_NAME_FIELD))?;
    let config = &request[CONFIG_FIELD];
    let mut definitions = Vec::new();
    let mut direction = None;
    for definition_json in requested_definitions(request)? {
        // A definition's objective and ranges override the job-level settings.
        let setting_with_fallback = |definition_field, job_field| {
            if definition_json[definition_field].is_object() {
                &definition_json[definition_field]
            } else {
                &config[job_field]
            }
        };
        let objective = setting_with_fallback("TuningObjective", OBJECTIVE_FIELD);
        if *direction.get_or_insert(&objective["Type"]) != &objective["Type"] {
            return Err(ApiError::validation("all objectives must have the same Type"));
        }
        let ranges = setting_with_fallback("HyperParameterRanges", "ParameterRanges");
        definitions.push(parse_definition(
            api,
            caller,
            request,
            definition_json,
            objective,
            ranges,
        )?);
    }

    let is_maximizing = direction.is_some_and(|it| it == "Maximize");
    let direction =
        if is_maximizing { MetricDirection::Maximize } else { MetricDirection::Minimize };
    let mut spec = apply_settings(request, TuningSpec::new(definitions, direction, MAX_TRIALS))?;
    spec.warm_start = parse_warm_start(api, caller, &request["WarmStartConfig"]).await?;

    tuning::validate_spec(&spec).map_err(ApiError::validation)?;
    for definition in &spec.definitions {
        check_trial(api, caller, definition).await?;
    }

    let tags = values::parse_tags(request);
    let expected = Precondition::Absent;
    Ok(ApplyRequest { tags, expected, ..ApplyRequest::new(Tuning::NAME, name, json!(spec)) })
}

/// Gives a tuning trial its own checkpoint URI, so that it never resumes from another trial's
/// checkpoints. Other training requests are returned unchanged.
pub(crate) fn with_trial_checkpoint_uri(request: &Value) -> Value {
    let mut trial = request.clone();
    if request["TuningJobArn"].is_string()
        && let Some(Value::String(uri)) = trial.pointer_mut("/CheckpointConfig/S3Uri")
    {
        *uri = format!(
            "{}/{}/checkpoints",
            uri.trim_end_matches('/'),
            get_str(request, "TrainingJobName")
        );
    }
    trial
}

fn requested_definitions(request: &Value) -> Result<&[Value]> {
    match (&request["TrainingJobDefinition"], request["TrainingJobDefinitions"].as_array()) {
        (entry @ Value::Object(_), None) => Ok(std::slice::from_ref(entry)),
        (Value::Null, Some(entries)) => Ok(entries),
        _ => Err(ApiError::validation(
            "expected exactly one of TrainingJobDefinition and TrainingJobDefinitions",
        )),
    }
}

fn parse_definition(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    definition_json: &Value,
    objective: &Value,
    ranges: &Value,
) -> Result<TrialDefinition> {
    let name = get_str(definition_json, "DefinitionName");
    let metric = get_str(objective, "MetricName");
    let invalid_definition = |reason: String| match name {
        "" => ApiError::validation(reason),
        _ => ApiError::validation(format!("job definition `{name}`: {reason}")),
    };
    if metric.is_empty() {
        return Err(invalid_definition(format!(
            "there is no objective: set {OBJECTIVE_FIELD} or TuningObjective"
        )));
    }

    let space = ranges::parse_search_space(ranges, request["Autotune"].is_object())
        .map_err(invalid_definition)?;
    let mut arguments = definition_json.as_object().cloned().unwrap_or_default();
    let mut take = |field: &str| arguments.remove(field).unwrap_or_default();
    let mut static_parameters = take("StaticHyperParameters");
    let resource_config = take("HyperParameterTuningResourceConfig");
    drop(["DefinitionName", "TuningObjective", "HyperParameterRanges"].map(take));
    if let Some(name) = space.ranges().keys().find(|name| !static_parameters[name].is_null()) {
        return Err(invalid_definition(format!(
            "parameter `{name}` has a range, and a value in StaticHyperParameters; remove one"
        )));
    }

    static_parameters[OBJECTIVE_PARAMETER] = metric.into();
    let mut arguments = Value::from(arguments);
    arguments["HyperParameters"] = static_parameters;
    arguments["TrainingJobName"] = request[JOB_NAME_FIELD].clone();
    arguments["TuningJobArn"] = caller.arn(RESOURCE_TYPE, get_str(request, JOB_NAME_FIELD)).into();
    if resource_config.is_object() {
        // The later instance configurations are fallbacks. They are never needed, because Cohort
        // treats an instance type only as a preference.
        let first_config = resource_config["InstanceConfigs"].get(0).unwrap_or(&resource_config);
        let fields = ["InstanceType", "InstanceCount", "VolumeSizeInGB"].into_iter();
        let fields = fields.filter_map(|field| Some((field, first_config.get(field)?.clone())));
        arguments["ResourceConfig"] = fields.collect();
        // Each trial reports that the key is not used.
        if let Some(key) = resource_config.get("VolumeKmsKeyId") {
            arguments["ResourceConfig"]["VolumeKmsKeyId"] = key.clone();
        }
    }

    define_objective(api, &mut arguments, metric).map_err(invalid_definition)?;
    let template = SageMakerRequest {
        operation: TRIAL_OPERATION.into(),
        arguments,
        sender: caller.to_sender(),
    };
    let name = name.to_owned();
    let objective = metric.to_owned();
    Ok(TrialDefinition { name, objective, space, template: TrialTemplate::Request(template) })
}

/// Ensures that a trial can report its objective metric. A built-in algorithm needs no metric
/// definition. A user script in a built-in algorithm's image is given one that expects the
/// algorithm's log format.
fn define_objective(api: &ApiContext, trial: &mut Value, metric: &str) -> Result<(), String> {
    if let Some(schema) = built_in::native_schema(api, trial) {
        let names =
            Vec::from_iter(schema.metrics.iter().map(|schema_metric| schema_metric.name.as_str()));
        let unknown_metric = || {
            api::document::unknown_name_message(
                &format!("metric of `{}`:", schema.name),
                metric,
                &names,
            )
        };
        return names.contains(&metric).then_some(()).ok_or_else(unknown_metric);
    }

    let has_script =
        trial["HyperParameters"][format!("{RESERVED_HYPERPARAMETER_PREFIX}program")].is_string();
    let algorithm = &mut trial["AlgorithmSpecification"];
    let mut metric_definitions =
        algorithm["MetricDefinitions"].as_array().cloned().unwrap_or_default();
    match images::find_environment(get_str(algorithm, "TrainingImage"))
        .and_then(|image| image.algorithm)
    {
        _ if metric_definitions.iter().any(|entry| entry["Name"] == metric) => {}
        Some(built_in) if has_script => {
            metric_definitions
                .push(json!({ "Name": metric, "Regex": built_in.metric_regex(metric) }));
            algorithm["MetricDefinitions"] = metric_definitions.into();
        }
        Some(_) => {}
        None => {
            images::ensure_supported(&api.options, get_str(algorithm, "TrainingImage"))
                .map_err(|error| error.message)?;
            return Err(format!(
                "the objective `{metric}` is not in MetricDefinitions; add it with the regular expression that finds it in the log"
            ));
        }
    }
    Ok(())
}

/// Applies the request's strategy, resource limits and completion criteria.
fn apply_settings(request: &Value, spec: TuningSpec) -> Result<TuningSpec> {
    let config = &request[CONFIG_FIELD];
    let is_autotune = request["Autotune"].is_object();
    let limits = &config["ResourceLimits"];
    let criteria = &config["TuningJobCompletionCriteria"];
    let to_u32 = |value: &Value| value.as_u64().map(|it| u32::try_from(it).unwrap_or(u32::MAX));
    let strategy = STRATEGIES.iter().find(|(name, _)| config["Strategy"] == *name);
    let strategy = strategy.map_or(spec.strategy, |(_, strategy)| *strategy);

    let parameter_count =
        spec.definitions.iter().map(|it| it.space.ranges().len() as u32).sum::<u32>();
    let grid_sizes = spec.definitions.iter().map(|it| it.space.point_count().unwrap_or(0));
    let trials = match to_u32(&limits["MaxNumberOfTrainingJobs"]) {
        Some(trials) => trials,
        None if strategy == SearchStrategy::Grid => {
            to_u32(&grid_sizes.fold(0, u64::saturating_add).into()).unwrap_or(0).max(1)
        }
        None if is_autotune => (10 * parameter_count).clamp(20, 100),
        None if limits["MaxRuntimeInSeconds"].is_u64() => MAX_TRIALS,
        None => {
            let message = "ResourceLimits needs MaxNumberOfTrainingJobs or MaxRuntimeInSeconds";
            return Err(ApiError::validation(message));
        }
    };

    let hyperband_config = &config["StrategyConfig"]["HyperbandStrategyConfig"];
    let resource_limit = |field: &str| {
        hyperband_config[field].as_u64().filter(|_| strategy == SearchStrategy::Hyperband)
    };
    let convergence = criteria["ConvergenceDetected"]["CompleteOnConvergence"].as_str();
    Ok(TuningSpec {
        strategy,
        trials,
        parallel: to_u32(&limits["MaxParallelTrainingJobs"]).unwrap_or(1),
        seed: config["RandomSeed"].as_u64(),
        early_stopping: config["TrainingJobEarlyStoppingType"] == "Auto",
        resource: HyperbandResource {
            min: resource_limit("MinResource"),
            max: resource_limit("MaxResource"),
        },
        completion: CompletionCriteria {
            target: criteria["TargetObjectiveMetricValue"].as_f64(),
            patience: to_u32(
                &criteria["BestObjectiveNotImproving"]["MaxNumberOfTrainingJobsNotImproving"],
            ),
            convergence: convergence.map_or(is_autotune, |it| it == "Enabled"),
            max_time: limits["MaxRuntimeInSeconds"].as_u64().map(TimeSpan::seconds),
        },
        request: Some(resources::without_tags(request)),
        ..spec
    })
}

async fn parse_warm_start(
    api: &ApiContext,
    caller: &ApiCaller,
    config: &Value,
) -> Result<Option<WarmStart>> {
    let Some(parent_jobs) = config["ParentHyperParameterTuningJobs"].as_array() else {
        return Ok(None);
    };
    let mut parents = Vec::new();
    for parent in parent_jobs {
        parents.push(match JOB.find(api, caller, get_str(parent, JOB_NAME_FIELD)).await {
            Err(error) if !error.is_temporary() => {
                return Err(ApiError::validation(format!("WarmStartConfig: {}", error.message)));
            }
            parent_job => parent_job?.id,
        });
    }
    Ok(Some(WarmStart { parents, is_transfer: config["WarmStartType"] == "TransferLearning" }))
}

/// Prepares a trial without starting it, so that a bad image, script or channel is rejected
/// immediately.
async fn check_trial(
    api: &ApiContext,
    caller: &ApiCaller,
    definition: &TrialDefinition,
) -> Result<()> {
    let TrialTemplate::Request(template) = &definition.template else { return Ok(()) };
    let mut trial = with_trial_checkpoint_uri(&template.arguments);
    // Use the midpoint of each range as a sample value.
    for (name, range) in definition.space.ranges() {
        trial["HyperParameters"][name] = range.value_at(0.5).into();
    }

    operations::validate_and_normalize(api, TRIAL_OPERATION, &mut trial)?;
    let name = to_record_name(get_str(&trial, "TrainingJobName"))?;
    training::build_workload(api, caller, name, &trial).await.map(drop)
}
