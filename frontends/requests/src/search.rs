//! Builds hyperparameter searches for algorithms that have a schema.

use api::document::unknown_name_message;
use api::ignored::{IgnoredSetting, IgnoredSettingsChange};
use api::protocol::command::ApplyRequest;
use api::schema::{AlgorithmSchema, Engine, Hyperparameter, HyperparameterKind, MetricDirection};
use api::space::SearchSpace;
use api::spec::command::CommandSpec;
use api::{JobSpec, WorkloadSpec};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::tuning::{
    self, MAX_TRIALS, SearchStrategy, TrialDefinition, TrialTemplate, TuningSpec,
};
use python::SEED_VARIABLE;

use crate::error::{RequestError, Result};
use crate::{NativeAlgorithms, library};

const DEFAULT_TRIALS: u32 = 20;
/// The objective used if the user specifies none.
pub const DEFAULT_OBJECTIVE: &str = "validation:loss";

/// Validates the objective and ranges of definition `index` against `job`, and sets the
/// definition's trial template. `workload` is the spec that the cluster runs for `job`. Returns a
/// note for the user if the ranges change what was chosen for the job.
pub fn set_trial_template(
    native: &dyn NativeAlgorithms,
    spec: &mut TuningSpec,
    index: usize,
    job: &JobSpec,
    mut workload: WorkloadSpec,
) -> Result<Option<String>> {
    let definition = &spec.definitions[index];
    let schema = library::schema_for_job(native, job)?;
    check_objective(spec, definition, job, &schema).map_err(RequestError::usage)?;
    check_ranges(&definition.space, job, &schema).map_err(RequestError::usage)?;

    // A searched value may decide whether another setting applies.
    let searched = Vec::from_iter(definition.space.ranges().keys().map(String::as_str));
    let mut searched_job = job.clone();
    api::ignored::job::refresh(&mut searched_job, &schema, &searched);
    if let WorkloadSpec::Job(JobSpec { origin, .. })
    | WorkloadSpec::Command(CommandSpec { origin, .. }) = &mut workload
    {
        origin.ignored_settings = searched_job.origin.ignored_settings;
    }

    let note = match &mut workload {
        WorkloadSpec::Job(job) => native.allow_varied_keys(job, &searched),
        _ => None,
    };

    let template =
        insert_placeholders(workload, &job.algorithm, &definition.space, &definition.objective)?;
    spec.definitions[index].template = TrialTemplate::Workload(Box::new(template));
    Ok(note)
}

/// Returns the settings that have no effect on any trial of a definition.
pub fn ignored_settings(spec: &TuningSpec) -> Vec<IgnoredSetting> {
    let origins = spec.definitions.iter().filter_map(|definition| match &definition.template {
        TrialTemplate::Workload(template) => template.origin(),
        TrialTemplate::Request(_) => None,
    });
    origins.flat_map(|origin| origin.ignored_settings.clone()).collect()
}

/// Builds the request that creates a search, which reports the ignored settings of its trials.
pub fn apply_request(name: api::Name, spec: &TuningSpec) -> ApplyRequest {
    let add = ignored_settings(spec);
    ApplyRequest {
        ignored_settings: IgnoredSettingsChange { add, ..Default::default() },
        ..ApplyRequest::new(tuning::Tuning::NAME, name, serde_json::json!(spec))
    }
}

/// Returns the number of trials to run if the user specifies none.
pub fn default_trials(spec: &TuningSpec) -> Result<u32> {
    let counts = spec.definitions.iter().filter_map(|it| it.space.point_count().ok());
    match counts.fold(0, u64::saturating_add) {
        _ if spec.strategy != SearchStrategy::Grid => Ok(DEFAULT_TRIALS),
        points if points <= MAX_TRIALS.into() => Ok(points.max(1) as u32),
        points => Err(RequestError::usage(format!(
            "the grid has {points} combinations, expected at most {MAX_TRIALS}: list fewer values, or set --trials"
        ))),
    }
}

/// Suggests a range around the job's `value`, or else around the default. The schema's range covers
/// all legal values, most of which are useless.
pub fn suggest_range(parameter: &Hyperparameter, value: Option<&str>) -> String {
    let default = parameter.default.to_string();
    let value = value.unwrap_or(&default).parse::<f64>().ok();
    let bounds = |factor: f64, fallback: [f64; 2], min: f64, max: f64| {
        let bounds = value.filter(|it| *it > 0.0).map_or(fallback, |it| [it / factor, it * factor]);
        // Round to two significant digits, and clamp to the legal range.
        bounds.map(|it| format!("{it:.1e}").parse().unwrap_or(it).max(min).min(max))
    };

    match &parameter.kind {
        HyperparameterKind::Bool => "true,false".into(),
        HyperparameterKind::Choice { options } => options.join(","),
        HyperparameterKind::Integer { min, max } => {
            let [low, high] = bounds(2.0, [1.0, 10.0], *min as f64, *max as f64);
            format!("int:{}..{}", low.ceil(), high.floor())
        }
        HyperparameterKind::Float { min, max, log: true } => {
            let [low, high] = bounds(10.0, [1e-4, 0.1], *min, *max);
            format!("log:{low}..{high}")
        }
        HyperparameterKind::Float { min, max, .. } => {
            let [low, high] = bounds(2.0, [0.0, 1.0], *min, *max);
            format!("{low}..{high}")
        }
        HyperparameterKind::Text => String::new(),
    }
}

/// Adds a `{name}` placeholder for each searched parameter, if the algorithm runs as a command.
fn insert_placeholders(
    mut spec: WorkloadSpec,
    algorithm: &str,
    space: &SearchSpace,
    objective: &str,
) -> Result<WorkloadSpec> {
    let WorkloadSpec::Command(command) = &mut spec else { return Ok(spec) };
    let hyperparameters = command.hyperparameters.get_or_insert_default();

    // As in SageMaker, pass the objective so that the trials compute that metric.
    if objective.starts_with("validation:") {
        hyperparameters.insert("_tuning_objective_metric".into(), objective.into());
    }

    for name in space.ranges().keys() {
        let placeholder = format!("{{{name}}}");
        match name.strip_prefix("hyperparameters.").unwrap_or(name) {
            _ if name == "seed" => command.environment.insert(SEED_VARIABLE.into(), placeholder),
            bare_name if !bare_name.contains('.') => {
                hyperparameters.insert(bare_name.into(), placeholder)
            }
            _ => {
                return Err(RequestError::usage(format!(
                    "parameter `{name}`: a search with `{algorithm}` can change only hyperparameters and `seed`"
                )));
            }
        };
    }
    Ok(spec)
}

fn check_objective(
    spec: &TuningSpec,
    TrialDefinition { objective, .. }: &TrialDefinition,
    job: &JobSpec,
    schema: &AlgorithmSchema,
) -> Result<(), String> {
    let Some(metric) = schema.metrics.iter().find(|metric| metric.name == *objective) else {
        let names = Vec::from_iter(schema.metrics.iter().map(|metric| metric.name.as_str()));
        return Err(unknown_name_message(
            &format!("metric of `{}`:", schema.name),
            objective,
            &names,
        ));
    };

    let is_validation = objective.starts_with("validation:");
    let is_network = schema.engine == Engine::Network;
    let stops_early = spec.early_stopping || spec.strategy == SearchStrategy::Hyperband;

    Err(match metric.direction {
        MetricDirection::Maximize if spec.direction != metric.direction => {
            format!("larger values of `{objective}` are better: use maximize, not minimize")
        }
        MetricDirection::Minimize if spec.direction != metric.direction => {
            format!("smaller values of `{objective}` are better: use minimize, not maximize")
        }
        _ if is_validation && !job.has_validation_data() => format!(
            "the objective is `{objective}`, but the job has no validation data: set channels.validation or \
             hyperparameters.validation_fraction"
        ),
        _ if is_validation && stops_early && is_network && job.evaluate.every_steps == 0 => {
            format!(
                "early stopping needs `{objective}` while a trial runs: set evaluate.every_steps"
            )
        }
        _ => return Ok(()),
    })
}

fn check_ranges(
    space: &SearchSpace,
    job: &JobSpec,
    schema: &AlgorithmSchema,
) -> Result<(), String> {
    for (name, range) in space.ranges() {
        for value in tuning::sample_values(range) {
            // Errors that do not depend on the algorithm are reported later.
            if let Ok(mut trial) = tuning::job_with_parameters(job, &[(name.clone(), value)].into())
            {
                trial.resolve(schema).map_err(|error| format!("parameter `{name}`: {error}"))?;
            }
        }
    }
    Ok(())
}
