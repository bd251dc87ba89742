//! Searches whose trials are jobs of an algorithm with a schema.

use api::document::unknown;
use api::schema::{AlgorithmSchema, Direction, Engine};
use api::space::Space;
use api::{JobSpec, Spec};
use coordinator_core::kinds::tuning::{
    self, Definition, Strategy, TRIALS_MAX, Template, TuningSpec,
};
use python::SEED_VARIABLE;

use crate::error::{Error, Result};
use crate::library;

const TRIALS_DEFAULT: u32 = 20;
/// The objective if the user names none.
pub const JOB_OBJECTIVE: &str = "validation:loss";

/// Checks the objective and the ranges of the definition at `at` against a job, and sets its template. `workload`: what the
/// cluster runs for this job.
pub fn define(spec: &mut TuningSpec, at: usize, job: &JobSpec, workload: Spec) -> Result<()> {
    let (definition, schema) = (&spec.definitions[at], library::schema(job)?);
    check_objective(spec, definition, job, &schema).map_err(Error::usage)?;
    check_ranges(&definition.space, job, &schema).map_err(Error::usage)?;
    let template = template(workload, &job.algorithm, &definition.space, &definition.objective)?;
    spec.definitions[at].template = Template::Workload(Box::new(template));
    Ok(())
}

/// The number of trials if the user names none.
pub fn default_trials(spec: &TuningSpec) -> Result<u32> {
    let counts = spec.definitions.iter().filter_map(|it| it.space.count().ok());
    match counts.fold(0, u64::saturating_add) {
        _ if spec.strategy != Strategy::Grid => Ok(TRIALS_DEFAULT),
        points if points <= TRIALS_MAX.into() => Ok(points.max(1) as u32),
        points => Err(Error::usage(format!(
            "the grid has {points} combinations, expected at most {TRIALS_MAX}: list fewer values, or set --trials"
        ))),
    }
}

/// Gives the command of a library a place for each parameter.
fn template(mut spec: Spec, algorithm: &str, space: &Space, objective: &str) -> Result<Spec> {
    let Spec::Command(command) = &mut spec else { return Ok(spec) };
    let all = command.hyperparameters.get_or_insert_default();
    // As in SageMaker's searches, so that the trials measure it.
    if objective.starts_with("validation:") {
        all.insert("_tuning_objective_metric".into(), objective.into());
    }
    for name in space.ranges().keys() {
        let place = format!("{{{name}}}");
        match name.strip_prefix("hyperparameters.").unwrap_or(name) {
            _ if name == "seed" => command.environment.insert(SEED_VARIABLE.into(), place),
            own if !own.contains('.') => all.insert(own.into(), place),
            _ => {
                return Err(Error::usage(format!(
                    "parameter `{name}`: a search with `{algorithm}` can change only hyperparameters and `seed`"
                )));
            }
        };
    }
    Ok(spec)
}

fn check_objective(
    spec: &TuningSpec,
    Definition { objective, .. }: &Definition,
    job: &JobSpec,
    schema: &AlgorithmSchema,
) -> Result<(), String> {
    let Some(metric) = schema.metrics.iter().find(|metric| metric.name == *objective) else {
        let names = Vec::from_iter(schema.metrics.iter().map(|metric| metric.name.as_str()));
        return Err(unknown(&format!("metric of `{}`:", schema.name), objective, &names));
    };
    let is_validation = objective.starts_with("validation:");
    let is_network = schema.engine == Engine::Network;
    let stops_early = spec.early_stopping || spec.strategy == Strategy::Hyperband;
    Err(match metric.direction {
        Direction::Maximize if spec.direction != metric.direction => {
            format!("larger values of `{objective}` are better: use maximize, not minimize")
        }
        Direction::Minimize if spec.direction != metric.direction => {
            format!("smaller values of `{objective}` are better: use minimize, not maximize")
        }
        _ if is_validation && !job.is_validated() => format!(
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

fn check_ranges(space: &Space, job: &JobSpec, schema: &AlgorithmSchema) -> Result<(), String> {
    for (name, range) in space.ranges() {
        for value in tuning::examples(range) {
            // What is wrong whatever the algorithm is, is reported later.
            if let Ok(mut trial) = tuning::job_with(job, &[(name.clone(), value)].into()) {
                trial.resolve(schema).map_err(|error| format!("parameter `{name}`: {error}"))?;
            }
        }
    }
    Ok(())
}
