//! The schemas of all algorithms, and the jobs whose algorithm is a library. They become commands.

use api::document::unknown;
use api::job::Channel;
use api::schema::{AlgorithmSchema, Kind, Value};
use api::spec::command::CommandSpec;
use api::{JobSpec, Spec};
use python::Library;
use serde_json::json;

use crate::error::{Error, Result};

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
        Some(library) => library.command(&job).map_err(Error::usage)?.into(),
        None => job.into(),
    })
}

/// Sets a hyperparameter of a library's command, if its schema allows the value.
pub(crate) fn set(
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

/// A job with the hyperparameters and the data of a library's command, for the checks that need one.
pub fn job_of(library: &Library, command: &CommandSpec) -> Result<JobSpec> {
    let job = json!({ "name": command.name, "algorithm": library.schema.name });
    let mut job: JobSpec =
        api::json::convert(&job).map_err(|error| Error::internal("cannot read the job", error))?;
    for parameter in &library.schema.hyperparameters {
        let given = command.hyperparameters.as_ref().and_then(|all| all.get(&parameter.name));
        let Some(text) = given else { continue };
        let is_text = matches!(parameter.kind, Kind::Text | Kind::Choice { .. });
        let typed = serde_json::from_str(text).ok().filter(|_| !is_text);
        let value = typed.unwrap_or_else(|| Value::Text(text.clone()));
        job.hyperparameters.insert(parameter.name.clone(), value);
    }
    for (name, uri) in &command.channels {
        job.channels.insert(name.clone(), Channel { uri: uri.clone(), content_type: None });
    }
    job.resolve(&library.schema)?;
    Ok(job)
}
