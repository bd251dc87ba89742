//! Job files whose algorithm is a library. They become commands.

use std::path::Path;

use api::document::unknown;
use api::records::JobStatus;
use api::schema::{AlgorithmSchema, Value};
use api::space::Space;
use api::spec::command::CommandSpec;
use api::{JobSpec, Spec};
use python::{Library, SEED_VARIABLE};
use serde_json::json;

use super::run::{self, Started};
use super::{cost, results};
use crate::args::{Global, Submit};
use crate::context::{Access, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::{CliError, Result};
use crate::follow::outcome;
use crate::signals::Signals;
use crate::{context, output};

/// The schemas of all algorithms, sorted by name. Of two with one name, our own comes first.
pub fn schemas() -> Vec<AlgorithmSchema> {
    let mut all = algorithms::algorithms();
    all.extend(python::libraries().iter().map(|library| library.schema.clone()));
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// Those with this name: at least one.
pub fn named(name: &str) -> Result<Vec<AlgorithmSchema>> {
    let (found, others): (Vec<_>, Vec<_>) = schemas().into_iter().partition(|it| it.name == name);
    if found.is_empty() {
        let mut names = Vec::from_iter(others.iter().map(|it| it.name.as_str()));
        names.dedup();
        return Err(algorithms::AlgorithmError::Unknown(unknown("algorithm", name, &names)).into());
    }
    Ok(found)
}

/// The library that trains a job, if any does.
pub fn of(job: &JobSpec) -> Option<&'static Library> {
    Library::chosen(&job.algorithm, &job.hyperparameters)
}

/// The algorithm that a command trains, if a job file has made it.
pub fn algorithm(spec: &Spec) -> Option<String> {
    let Spec::Command(command) = spec else { return None };
    Some(command.module()?.strip_prefix("algorithms.")?.replace('_', "-"))
}

/// The schema that applies to a job.
pub fn schema(job: &JobSpec) -> Result<AlgorithmSchema> {
    of(job).map_or_else(|| Ok(named(&job.algorithm)?.remove(0)), |it| Ok(it.schema.clone()))
}

/// What the cluster runs for a job.
pub fn workload(job: JobSpec) -> Result<Spec> {
    Ok(match of(&job) {
        Some(library) => library.command(&job).map_err(CliError::usage)?.into(),
        None => job.into(),
    })
}

/// The same for the trials of a search, with a place for each parameter.
pub fn template(job: JobSpec, space: &Space, objective: &str) -> Result<Spec> {
    let algorithm = job.algorithm.clone();
    let mut spec = workload(job)?;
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
                return Err(CliError::usage(format!(
                    "parameter `{name}`: a search with `{algorithm}` can change only hyperparameters and `seed`"
                )));
            }
        };
    }
    Ok(spec)
}

/// Sets a hyperparameter of a library's command, if its schema allows the value.
pub fn set(
    library: &Library,
    command: &mut CommandSpec,
    name: &str,
    text: &str,
) -> Result<(), String> {
    let mut schema = library.schema.clone();
    schema.hyperparameters.retain(|it| !it.required || it.name == name);
    let check = |value| schema.resolve(&[(name.to_owned(), value)].into()).map(drop);
    let typed = serde_json::from_str(text).unwrap_or_else(|_| Value::Text(text.into()));
    check(Value::Text(text.into())).or_else(|_| check(typed)).map_err(|it| it.to_string())?;
    command.hyperparameters.get_or_insert_default().insert(name.into(), text.into());
    Ok(())
}

/// `cluster submit`.
pub async fn submit(global: &Global, args: &Submit, spec: &CommandSpec) -> Result<()> {
    let (name, mut signals) = (spec.name.as_str(), Signals::new()?);
    let watch = async |client, signals: &mut Signals| {
        let started = Started::submit(&client, spec).await?;
        let status = run::follow(global, &client, &started, signals, false).await?;
        Ok(status.unwrap_or_else(|error| output::end_unread(&error)))
    };
    if args.local {
        let dir = global.dir.clone().unwrap_or_else(|| context::free_run_folder(name));
        let config = load_config(global)?;
        let options = EmbeddedOptions::local(global, dir.clone(), config, spec.ranks.max());
        let work = async |_, client, signals: &mut Signals| watch(client, signals).await;
        let status = Embedded::run(options, &mut signals, work).await?;
        return conclude(global, name, &status, Some(&dir)).await;
    }
    let client = Access::find(global)?.0.connect().await?;
    if args.follow {
        return conclude(global, name, &watch(client, &mut signals).await?, None).await;
    }
    client.submit(spec).await?;
    let text = format!("submitted job `{name}`; `cluster logs {name} -f` shows its progress");
    output::result(global, &json!({ "job": name, "state": "queued", "data": null }), &text);
    Ok(())
}

/// Prints the metrics and where the model is. `dir`: the folder of a local run.
async fn conclude(
    global: &Global,
    name: &str,
    status: &JobStatus,
    dir: Option<&Path>,
) -> Result<()> {
    let fact = status.model.as_ref();
    let model = fact.map(|fact| match dir {
        Some(dir) => run::model_folder(dir, &fact.key).display().to_string(),
        None => format!("{name}:{}", status.model_version.unwrap_or(1)),
    });
    if global.json {
        let mut document = json!({
            "job": name,
            "state": status.phase,
            "reason": status.reason,
            "generation": status.generation,
            "restarts": status.restarts,
            "cost": cost::document(status),
            "history": status.history,
            "model": model,
            "sha256": fact.map(|fact| &fact.sha256),
            "metrics": status.metrics,
            "first_cause": status.first_cause,
        });
        if let Some(fact) = fact {
            let folder = dir.map(|dir| run::model_folder(dir, &fact.key));
            results::add_results(global, &mut document, (&fact.key, folder.as_deref())).await;
        }
        output::json(&document);
    } else if let Some(model) = model {
        let metrics = output::metrics(&status.metrics);
        output::line(&format!("job `{name}` {}: {metrics}", status.phase));
        output::line(&format!("model: {model}"));
        if dir.is_none() {
            output::line(&format!("serve it with: cluster deploy {model}"));
        }
    }
    outcome(name, status).map_err(CliError::told_by_result)
}
