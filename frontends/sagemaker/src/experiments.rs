//! SageMaker Experiments. An experiment is one of the cluster, a trial component is a run, and a trial is a group of runs.

pub(crate) mod artifacts;
pub(crate) mod catalog;
pub(crate) mod component;
mod components;
pub(crate) mod documents;
pub(crate) mod points;
pub(crate) mod reserved;
pub(crate) mod runs;
mod trial_operations;
pub(crate) mod trials;

use api::tracking::{ExperimentEdit, KIND_EXPERIMENT};
use client::ClientError;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::artifact::Artifact;
use coordinator_core::kinds::trial::Trial;
use serde_json::{Value, json};

use self::catalog::Catalog;
use self::documents::{COMPONENT, DISPLAY_NAME, EXPERIMENT, TRIAL, document, taken};
use self::reserved::DESCRIPTION;
use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::resources::Tagged;
use crate::search::{self, Resource};
use crate::values::{self, text};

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

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, caller, operation, request } = call;
    if operation.contains("Artifact") || operation.contains("Association") {
        return artifacts::answer(call).await;
    }
    let catalog = Catalog::read(api).await?;
    if operation.contains("TrialComponent") {
        return components::answer(call, &catalog).await;
    }
    if operation.contains("Trial") {
        return trial_operations::answer(call, &catalog).await;
    }
    let name = text(request, "ExperimentName");
    match operation {
        "ListExperiments" => {
            return search::list(call, &catalog, Resource::Experiment, vec![]).await;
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

async fn create(api: &Api, name: &str, request: &Value) -> Result<()> {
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
            let run = runs::find(api, name).await?;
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
