//! SageMaker Experiments. An experiment is one of the cluster, a trial component is a run, and a trial is a group of runs.

pub(crate) mod artifacts;
pub(crate) mod catalog;
pub(crate) mod component;
mod components;
pub(crate) mod points;
pub(crate) mod trials;

use api::tracking::{ExperimentEdit, KIND_EXPERIMENT};
use client::{ClientError, Experiment};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::artifact::Artifact;
use coordinator_core::kinds::trial::Trial;
use serde_json::{Map, Value, json};

use self::catalog::{Catalog, usable};
use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::resources::Tagged;
use crate::search::{self, Resource};
use crate::values::{self, seconds, text};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 23] = [
    "CreateExperiment",
    "DeleteExperiment",
    "DescribeExperiment",
    "ListExperiments",
    "UpdateExperiment",
    "CreateTrial",
    "DeleteTrial",
    "DescribeTrial",
    "ListTrials",
    "UpdateTrial",
    "AssociateTrialComponent",
    "CreateTrialComponent",
    "DeleteTrialComponent",
    "DescribeTrialComponent",
    "DisassociateTrialComponent",
    "ListTrialComponents",
    "UpdateTrialComponent",
    "CreateArtifact",
    "DeleteArtifact",
    "DescribeArtifact",
    "AddAssociation",
    "DeleteAssociation",
    "ListAssociations",
];
/// What the three are called in names of resources.
const EXPERIMENT: &str = "experiment";
const TRIAL: &str = "experiment-trial";
const COMPONENT: &str = "experiment-trial-component";
/// The tag in which MLflow has the description.
const DESCRIPTION: &str = "mlflow.note.content";
/// The detail with the display name of an experiment.
const DISPLAY_NAME: &str = "sagemaker.display-name";

pub(crate) async fn answer(
    api: &Api,
    caller: &Caller,
    operation: &str,
    request: &Value,
) -> Result<Value, ApiError> {
    if operation.contains("Artifact") || operation.contains("Association") {
        return artifacts::answer(api, caller, operation, request).await;
    }
    let catalog = Catalog::read(api).await?;
    if operation.contains("TrialComponent") {
        return components::answer(api, caller, &catalog, operation, request).await;
    }
    if operation.contains("Trial") {
        return trials::answer(api, caller, &catalog, operation, request).await;
    }
    let name = text(request, "ExperimentName");
    match operation {
        "ListExperiments" => {
            return search::list(api, caller, &catalog, Resource::Experiment, request, vec![])
                .await;
        }
        "CreateExperiment" if catalog.named(name).is_ok() => return Err(taken(EXPERIMENT, name)),
        "CreateExperiment" => create(api, name, request).await?,
        "DescribeExperiment" => {
            let (name, found) = catalog.named(name)?;
            return Ok(document(caller, name, found));
        }
        "UpdateExperiment" => {
            let id = Some(catalog.named(name)?.1.id.clone());
            api.client.edit_experiment(ExperimentEdit { id, ..edit(request) }).await?;
        }
        _ => {
            let id = &catalog.named(name)?.1.id;
            if !trials::all(api, &catalog, Some(id)).await?.is_empty() {
                let text = format!("Experiment '{name}' still has trials: delete them first.");
                return Err(ApiError::validation(text));
            }
            api.client.delete(KIND_EXPERIMENT, id).await?;
        }
    }
    let name = catalog.named(name).map_or(name, |(name, _)| name);
    Ok(json!({ "ExperimentArn": caller.arn(EXPERIMENT, name) }))
}

async fn create(api: &Api, name: &str, request: &Value) -> Result<(), ApiError> {
    let edit = ExperimentEdit { title: Some(name.to_owned()), ..edit(request) };
    match api.client.edit_experiment(edit).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_))
            if api.client.experiment_named(name).await?.is_discarded =>
        {
            Err(ApiError::validation(format!(
                "Experiment '{name}' was deleted with MLflow: restore it there, or choose another name."
            )))
        }
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(taken(EXPERIMENT, name)),
        created => Ok(created.map(drop)?),
    }
}

fn edit(request: &Value) -> ExperimentEdit {
    let description = request["Description"].as_str().map(|it| (DESCRIPTION.into(), it.into()));
    let tags = values::tags(request).into_iter().chain(description);
    let shown = request["DisplayName"].as_str().map(|it| (DISPLAY_NAME.to_owned(), it.into()));
    ExperimentEdit {
        tags: tags.map(|(key, value)| (key, Some(value))).collect(),
        details: shown.into_iter().collect(),
        ..ExperimentEdit::default()
    }
}

/// An experiment as `Describe…` and `Search` have it.
pub(crate) fn document(caller: &Caller, name: &str, experiment: &Experiment) -> Value {
    let shown = experiment.details.get(DISPLAY_NAME).cloned();
    let mut members = history(&experiment.user, experiment.created_ms, experiment.updated_ms);
    members.extend(object(json!({
        "ExperimentName": name,
        "ExperimentArn": caller.arn(EXPERIMENT, name),
        "DisplayName": shown.unwrap_or_else(|| usable(&experiment.title, name).into()),
        "Description": experiment.tags.get(DESCRIPTION),
        "Tags": crate::tags::listed(&experiment.tags),
    })));
    members.into()
}

/// Who has created something, and when it was changed.
pub(crate) fn history(user: &str, created_ms: u64, changed_ms: u64) -> Map<String, Value> {
    object(json!({
        "CreationTime": seconds(created_ms),
        "CreatedBy": { "UserProfileName": user },
        "LastModifiedTime": seconds(changed_ms.max(created_ms)),
    }))
}

/// The members of a structure that have a value.
pub(crate) fn object(structure: Value) -> Map<String, Value> {
    let Value::Object(mut members) = structure else { return Map::new() };
    members.retain(|_, value| !value.is_null());
    members
}

/// Whether this API shows a tag as something else.
pub(crate) fn is_member(tag: &str) -> bool {
    let prefixes = [component::INPUT, component::OUTPUT, artifacts::TAG];
    tag == DESCRIPTION || prefixes.iter().any(|prefix| tag.starts_with(prefix))
}

pub(crate) async fn tagged(api: &Api, _: &Caller, kind: &str, name: &str) -> Tagged {
    match kind {
        EXPERIMENT => {
            let found = Catalog::read(api).await?.named(name)?.1.clone();
            Ok(Some((KIND_EXPERIMENT, found.id, found.tags)))
        }
        TRIAL => {
            let found = trials::find(api, &Catalog::read(api).await?, name).await?;
            Ok(Some((Trial::NAME, found.id, found.tags)))
        }
        COMPONENT => {
            let run = component::find(api, name).await?;
            let id = if run.workload.is_some() { format!("@{}", run.id) } else { run.id };
            Ok(Some((run.kind, id, run.tags)))
        }
        Artifact::NAME => {
            let found = api.client.record::<Artifact>(name).await?;
            Ok(Some((Artifact::NAME, found.id, found.tags)))
        }
        _ => Ok(None),
    }
}

/// What messages call the kind in a resource name.
fn noun(kind: &str) -> &str {
    match kind {
        EXPERIMENT => "Experiment",
        TRIAL => "Trial",
        COMPONENT => "TrialComponent",
        Artifact::NAME => "Artifact",
        other => other,
    }
}

fn missing(kind: &str, name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{} '{name}' does not exist.", noun(kind)))
}

/// The SDK looks for "already exists", and then loads it.
fn taken(kind: &str, name: &str) -> ApiError {
    ApiError::validation(format!("{} with name ({name}) already exists.", noun(kind)))
}

/// `None` if there is no such thing.
pub(crate) fn optional<T>(found: Result<T, impl Into<ApiError>>) -> Result<Option<T>, ApiError> {
    match found.map_err(Into::into) {
        Err(error) if error.kind == "ResourceNotFound" => Ok(None),
        found => found.map(Some),
    }
}
