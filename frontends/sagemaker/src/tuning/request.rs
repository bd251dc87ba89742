//! Turns `CreateHyperParameterTuningJob` into a search whose trials are requests `CreateTrainingJob`.

use api::protocol::command::{Apply, Expected};
use api::schema::Direction;
use api::units::Span;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::child::Request;
use coordinator_core::kinds::tuning::{
    self, Completion, Definition, Resource, Strategy, TRIALS_MAX, Template, Tuning, TuningSpec,
    WarmStart,
};
use serde_json::{Value, json};

use super::{ARN, JOB, NAME, ranges};
use crate::context::{Api, Caller};
use crate::error::{ApiError, Result};
use crate::values::{self, OBJECTIVE_PARAMETER, OWN, name_of, text};
use crate::{built_in, images, operations, resources, training};

pub(super) const CONFIG: &str = "HyperParameterTuningJobConfig";
pub(super) const OBJECTIVE: &str = "HyperParameterTuningJobObjective";
pub(super) const STRATEGIES: [(&str, Strategy); 4] = [
    ("Bayesian", Strategy::Bayesian),
    ("Random", Strategy::Random),
    ("Grid", Strategy::Grid),
    ("Hyperband", Strategy::Hyperband),
];
const CREATE_TRIAL: &str = "CreateTrainingJob";

/// The record that a request asks for.
pub(crate) async fn apply(api: &Api, caller: &Caller, request: &Value) -> Result<Apply> {
    let (name, config) = (name_of(text(request, NAME))?, &request[CONFIG]);
    let (mut definitions, mut direction) = (Vec::new(), None);
    for given in given_definitions(request)? {
        // A definition's own objective and ranges come before those of the job.
        let either =
            |own, common| if given[own].is_object() { &given[own] } else { &config[common] };
        let objective = either("TuningObjective", OBJECTIVE);
        if *direction.get_or_insert(&objective["Type"]) != &objective["Type"] {
            return Err(ApiError::validation("all objectives must have the same Type"));
        }
        let ranges = either("HyperParameterRanges", "ParameterRanges");
        definitions.push(definition(api, caller, request, given, objective, ranges)?);
    }
    let is_maximum = direction.is_some_and(|it| it == "Maximize");
    let direction = if is_maximum { Direction::Maximize } else { Direction::Minimize };
    let mut spec = settings(request, TuningSpec::new(definitions, direction, TRIALS_MAX))?;
    spec.warm_start = warm_start(api, caller, &request["WarmStartConfig"]).await?;
    tuning::check(&spec).map_err(ApiError::validation)?;
    for definition in &spec.definitions {
        check_trial(api, caller, definition).await?;
    }
    let (tags, expected) = (values::tags(request), Expected::Absent);
    Ok(Apply { tags, expected, ..Apply::new(Tuning::NAME, name, json!(spec)) })
}

/// The request of a training job, completed if a tuning job has made it. A trial must not continue from the
/// checkpoints of another one.
pub(crate) fn of_trial(request: &Value) -> Value {
    let mut trial = request.clone();
    if request["TuningJobArn"].is_string()
        && let Some(Value::String(uri)) = trial.pointer_mut("/CheckpointConfig/S3Uri")
    {
        *uri = format!(
            "{}/{}/checkpoints",
            uri.trim_end_matches('/'),
            text(request, "TrainingJobName")
        );
    }
    trial
}

fn given_definitions(request: &Value) -> Result<&[Value]> {
    match (&request["TrainingJobDefinition"], request["TrainingJobDefinitions"].as_array()) {
        (one @ Value::Object(_), None) => Ok(std::slice::from_ref(one)),
        (Value::Null, Some(all)) => Ok(all),
        _ => Err(ApiError::validation(
            "expected exactly one of TrainingJobDefinition and TrainingJobDefinitions",
        )),
    }
}

fn definition(
    api: &Api,
    caller: &Caller,
    request: &Value,
    given: &Value,
    objective: &Value,
    ranges: &Value,
) -> Result<Definition> {
    let (name, metric) = (text(given, "DefinitionName"), text(objective, "MetricName"));
    let refuse = |why: String| match name {
        "" => ApiError::validation(why),
        _ => ApiError::validation(format!("job definition `{name}`: {why}")),
    };
    if metric.is_empty() {
        return Err(refuse(format!("there is no objective: set {OBJECTIVE} or TuningObjective")));
    }
    let space = ranges::read(ranges, request["Autotune"].is_object()).map_err(refuse)?;
    let mut arguments = given.as_object().cloned().unwrap_or_default();
    let mut take = |member: &str| arguments.remove(member).unwrap_or_default();
    let (mut fixed, instances) =
        (take("StaticHyperParameters"), take("HyperParameterTuningResourceConfig"));
    drop(["DefinitionName", "TuningObjective", "HyperParameterRanges"].map(take));
    if let Some(name) = space.ranges().keys().find(|name| !fixed[name].is_null()) {
        return Err(refuse(format!(
            "parameter `{name}` has a range, and a value in StaticHyperParameters; remove one"
        )));
    }
    fixed[OBJECTIVE_PARAMETER] = metric.into();
    let mut arguments = Value::from(arguments);
    arguments["HyperParameters"] = fixed;
    arguments["TrainingJobName"] = request[NAME].clone();
    arguments["TuningJobArn"] = caller.arn(ARN, text(request, NAME)).into();
    if instances.is_object() {
        // An instance type is only a preference here, so the first one is always available.
        let first = instances["InstanceConfigs"].get(0).unwrap_or(&instances);
        let members = ["InstanceType", "InstanceCount", "VolumeSizeInGB"].into_iter();
        let members = members.filter_map(|member| Some((member, first.get(member)?.clone())));
        arguments["ResourceConfig"] = members.collect();
    }
    define_objective(api, &mut arguments, metric).map_err(refuse)?;
    let template = Request { operation: CREATE_TRIAL.into(), arguments, sender: caller.sender() };
    let (name, objective) = (name.to_owned(), metric.to_owned());
    Ok(Definition { name, objective, space, template: Template::Request(template) })
}

/// Checks that a trial can report its objective. A built-in algorithm needs no definition of it, and a script in its
/// image is expected to print it in the same way.
fn define_objective(api: &Api, trial: &mut Value, metric: &str) -> Result<(), String> {
    if let Some(schema) = built_in::of_request(api, trial) {
        let names = Vec::from_iter(schema.metrics.iter().map(|known| known.name.as_str()));
        let unknown =
            || api::document::unknown(&format!("metric of `{}`:", schema.name), metric, &names);
        return names.contains(&metric).then_some(()).ok_or_else(unknown);
    }
    let has_script = trial["HyperParameters"][format!("{OWN}program")].is_string();
    let algorithm = &mut trial["AlgorithmSpecification"];
    let mut defined = algorithm["MetricDefinitions"].as_array().cloned().unwrap_or_default();
    match images::find(text(algorithm, "TrainingImage")).and_then(|image| image.algorithm) {
        _ if defined.iter().any(|one| one["Name"] == metric) => {}
        Some(built_in) if has_script => {
            defined.push(json!({ "Name": metric, "Regex": built_in.pattern(metric) }));
            algorithm["MetricDefinitions"] = defined.into();
        }
        Some(_) => {}
        None => {
            images::check(&api.options, text(algorithm, "TrainingImage"))
                .map_err(|error| error.message)?;
            return Err(format!(
                "the objective `{metric}` is not in MetricDefinitions; add it with the regular expression that finds it in the log"
            ));
        }
    }
    Ok(())
}

/// Adds the strategy, the limits and the criteria of completion.
fn settings(request: &Value, spec: TuningSpec) -> Result<TuningSpec> {
    let (config, is_autotune) = (&request[CONFIG], request["Autotune"].is_object());
    let (limits, criteria) = (&config["ResourceLimits"], &config["TuningJobCompletionCriteria"]);
    let count = |value: &Value| value.as_u64().map(|it| u32::try_from(it).unwrap_or(u32::MAX));
    let strategy = STRATEGIES.iter().find(|(name, _)| config["Strategy"] == *name);
    let strategy = strategy.map_or(spec.strategy, |(_, strategy)| *strategy);
    let parameters = spec.definitions.iter().map(|it| it.space.ranges().len() as u32).sum::<u32>();
    let points = spec.definitions.iter().map(|it| it.space.count().unwrap_or(0));
    let trials = match count(&limits["MaxNumberOfTrainingJobs"]) {
        Some(trials) => trials,
        None if strategy == Strategy::Grid => {
            count(&points.fold(0, u64::saturating_add).into()).unwrap_or(0).max(1)
        }
        None if is_autotune => (10 * parameters).clamp(20, 100),
        None if limits["MaxRuntimeInSeconds"].is_u64() => TRIALS_MAX,
        None => {
            let text = "ResourceLimits needs MaxNumberOfTrainingJobs or MaxRuntimeInSeconds";
            return Err(ApiError::validation(text));
        }
    };
    let rungs = &config["StrategyConfig"]["HyperbandStrategyConfig"];
    let rung = |member: &str| rungs[member].as_u64().filter(|_| strategy == Strategy::Hyperband);
    let convergence = criteria["ConvergenceDetected"]["CompleteOnConvergence"].as_str();
    Ok(TuningSpec {
        strategy,
        trials,
        parallel: count(&limits["MaxParallelTrainingJobs"]).unwrap_or(1),
        seed: config["RandomSeed"].as_u64(),
        early_stopping: config["TrainingJobEarlyStoppingType"] == "Auto",
        resource: Resource { min: rung("MinResource"), max: rung("MaxResource") },
        completion: Completion {
            target: criteria["TargetObjectiveMetricValue"].as_f64(),
            patience: count(
                &criteria["BestObjectiveNotImproving"]["MaxNumberOfTrainingJobsNotImproving"],
            ),
            convergence: convergence.map_or(is_autotune, |it| it == "Enabled"),
            max_time: limits["MaxRuntimeInSeconds"].as_u64().map(Span::seconds),
        },
        request: Some(resources::without_tags(request)),
        ..spec
    })
}

async fn warm_start(api: &Api, caller: &Caller, config: &Value) -> Result<Option<WarmStart>> {
    let Some(given) = config["ParentHyperParameterTuningJobs"].as_array() else { return Ok(None) };
    let mut parents = Vec::new();
    for parent in given {
        parents.push(match JOB.find(api, caller, text(parent, NAME)).await {
            Err(error) if !error.is_temporary() => {
                return Err(ApiError::validation(format!("WarmStartConfig: {}", error.message)));
            }
            found => found?.id,
        });
    }
    Ok(Some(WarmStart { parents, is_transfer: config["WarmStartType"] == "TransferLearning" }))
}

/// Prepares a trial without starting it, so that a wrong image, script or channel is refused at once.
async fn check_trial(api: &Api, caller: &Caller, definition: &Definition) -> Result<()> {
    let Template::Request(template) = &definition.template else { return Ok(()) };
    let mut trial = of_trial(&template.arguments);
    for (name, range) in definition.space.ranges() {
        trial["HyperParameters"][name] = range.value(0.5).into();
    }
    operations::check(api, CREATE_TRIAL, &mut trial)?;
    let name = name_of(text(&trial, "TrainingJobName"))?;
    training::workload(api, caller, name, &trial).await.map(drop)
}
