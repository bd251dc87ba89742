//! Algorithm schemas, and jobs whose algorithm is a "library": one implemented in Python, which the
//! cluster runs as a command.

use api::document::unknown_name_message;
use api::ignored::IgnoredSetting;
use api::job::Channel;
use api::schema::{AlgorithmSchema, HyperparameterKind, HyperparameterValue};
use api::spec::command::CommandSpec;
use api::{JobSpec, WorkloadSpec};
use python::LibraryAlgorithm;
use serde_json::json;

use crate::NativeAlgorithms;
use crate::error::{RequestError, Result};

/// Returns all algorithm schemas, sorted by name. If two share a name, the native one comes first.
pub fn all_schemas(native: &dyn NativeAlgorithms) -> Vec<AlgorithmSchema> {
    let mut combined = native.schemas();
    combined.extend(python::libraries().iter().map(|library| library.schema.clone()));
    combined.sort_by(|a, b| a.name.cmp(&b.name));
    combined
}

/// Returns the schemas with this name, or an error if there are none.
pub fn schemas_named(native: &dyn NativeAlgorithms, name: &str) -> Result<Vec<AlgorithmSchema>> {
    let (matches, others): (Vec<_>, Vec<_>) =
        all_schemas(native).into_iter().partition(|it| it.name == name);
    if matches.is_empty() {
        let mut names = Vec::from_iter(others.iter().map(|it| it.name.as_str()));
        names.dedup();
        return Err(RequestError::usage(unknown_name_message("algorithm", name, &names)));
    }
    Ok(matches)
}

/// Returns the library that trains a job, if any.
pub fn for_job(job: &JobSpec) -> Option<&'static LibraryAlgorithm> {
    LibraryAlgorithm::select_for_job(&job.algorithm, &job.hyperparameters)
}

/// Returns the algorithm that a command trains, if the command was created from a job file.
pub fn algorithm_name(spec: &WorkloadSpec) -> Option<String> {
    let WorkloadSpec::Command(command) = spec else { return None };
    Some(command.module()?.strip_prefix("algorithms.")?.replace('_', "-"))
}

/// Returns the schema that applies to a job.
pub fn schema_for_job(native: &dyn NativeAlgorithms, job: &JobSpec) -> Result<AlgorithmSchema> {
    match for_job(job) {
        Some(library) => Ok(library.schema.clone()),
        None => Ok(schemas_named(native, &job.algorithm)?.remove(0)),
    }
}

/// Converts a job to the spec that the cluster runs.
pub fn to_workload(job: JobSpec) -> Result<WorkloadSpec> {
    Ok(match for_job(&job) {
        Some(library) => library.build_command(&job).map_err(RequestError::usage)?.into(),
        None => job.into(),
    })
}

/// Sets a hyperparameter of a library's command, if its schema allows the value.
pub(crate) fn set_hyperparameter(
    library: &LibraryAlgorithm,
    command: &mut CommandSpec,
    name: &str,
    text: &str,
) -> Result<(), String> {
    let mut schema = library.schema.clone();
    // Only this value is validated, so drop the other required hyperparameters, which would be
    // reported as missing.
    schema.hyperparameters.retain(|it| !it.required || it.name == name);
    let check = |value| schema.resolve(&[(name.to_owned(), value)].into()).map(drop);
    let parsed_value =
        serde_json::from_str(text).unwrap_or_else(|_| HyperparameterValue::Text(text.into()));
    check(HyperparameterValue::Text(text.into()))
        .or_else(|_| check(parsed_value))
        .map_err(|it| it.to_string())?;

    let ignored = schema.hyperparameters.iter().find(|it| it.name == name && it.ignored);
    let report = ignored.map(|it| IgnoredSetting::new(name, &it.description));
    command.origin.ignored_settings.extend(report);

    command.hyperparameters.get_or_insert_default().insert(name.into(), text.into());
    Ok(())
}

/// Rebuilds a job from a library command's hyperparameters and channels, for checks that need a
/// job.
pub fn job_from_command(library: &LibraryAlgorithm, command: &CommandSpec) -> Result<JobSpec> {
    let job = json!({ "name": command.name, "algorithm": library.schema.name });
    let mut job: JobSpec = api::json::convert(&job)
        .map_err(|error| RequestError::internal("cannot read the job", error))?;

    for parameter in &library.schema.hyperparameters {
        let raw_value =
            command.hyperparameters.as_ref().and_then(|values| values.get(&parameter.name));
        let Some(text) = raw_value else { continue };
        let is_string =
            matches!(parameter.kind, HyperparameterKind::Text | HyperparameterKind::Choice { .. });
        let parsed_value = serde_json::from_str(text).ok().filter(|_| !is_string);
        let value = parsed_value.unwrap_or_else(|| HyperparameterValue::Text(text.clone()));
        job.hyperparameters.insert(parameter.name.clone(), value);
    }

    for (name, uri) in &command.channels {
        let stream = command.streamed_channels.contains(name);
        job.channels.insert(name.clone(), Channel { stream, ..Channel::new(uri.clone()) });
    }

    job.resolve(&library.schema)?;
    Ok(job)
}
