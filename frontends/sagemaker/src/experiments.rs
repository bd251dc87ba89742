//! SageMaker Experiments. An experiment maps to a cluster experiment, a trial component to a run,
//! and a trial to a group of runs.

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
use coordinator_core::kinds::trial::Trial;
use serde_json::{Value, json};

use self::catalog::ExperimentCatalog;
use self::documents::{
    COMPONENT_ARN_TYPE, DISPLAY_NAME_KEY, EXPERIMENT_ARN_TYPE, TRIAL_ARN_TYPE, already_exists,
    describe_experiment,
};
use self::reserved::DESCRIPTION_TAG;
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::resources::TagLookup;
use crate::search::{self, SearchResource};
use crate::values::{self, get_str};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 17] = [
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
];

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let catalog = ExperimentCatalog::read(api).await?;
    if operation.contains("TrialComponent") {
        return components::handle_operation(call, &catalog).await;
    }
    if operation.contains("Trial") {
        return trial_operations::handle_operation(call, &catalog).await;
    }

    let name = get_str(request, "ExperimentName");
    match operation {
        "ListExperiments" => {
            return search::list(call, &catalog, SearchResource::Experiment, vec![]).await;
        }
        "CreateExperiment" if catalog.find_by_name(name).is_ok() => {
            return Err(already_exists(EXPERIMENT_ARN_TYPE, name));
        }
        "CreateExperiment" => create(api, name, request).await?,
        "DescribeExperiment" => {
            let (name, record) = catalog.find_by_name(name)?;
            return Ok(describe_experiment(caller, name, record));
        }
        "UpdateExperiment" => {
            let id = Some(catalog.find_by_name(name)?.1.id.clone());
            api.client.edit_experiment(ExperimentEdit { id, ..edit_from_request(request) }).await?;
        }
        // `DeleteExperiment`.
        _ => {
            let id = &catalog.find_by_name(name)?.1.id;
            if !trials::list_all(api, &catalog, Some(id)).await?.is_empty() {
                let message = format!("Experiment '{name}' still has trials: delete them first.");
                return Err(ApiError::validation(message));
            }
            api.client.delete(KIND_EXPERIMENT, id).await?;
        }
    }

    let name = catalog.find_by_name(name).map_or(name, |(name, _)| name);
    Ok(json!({ "ExperimentArn": caller.arn(EXPERIMENT_ARN_TYPE, name) }))
}

async fn create(api: &ApiContext, name: &str, request: &Value) -> Result<()> {
    let edit = ExperimentEdit { title: Some(name.to_owned()), ..edit_from_request(request) };
    match api.client.edit_experiment(edit).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_))
            if api.client.experiment_named(name).await?.is_discarded =>
        {
            Err(ApiError::validation(format!(
                "Experiment '{name}' was deleted with MLflow: restore it there, or choose another name."
            )))
        }
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => {
            Err(already_exists(EXPERIMENT_ARN_TYPE, name))
        }
        result => Ok(result.map(drop)?),
    }
}

fn edit_from_request(request: &Value) -> ExperimentEdit {
    let description = request["Description"].as_str().map(|it| (DESCRIPTION_TAG.into(), it.into()));
    let tags = values::parse_tags(request).into_iter().chain(description);
    let display_name =
        request["DisplayName"].as_str().map(|it| (DISPLAY_NAME_KEY.to_owned(), it.into()));
    ExperimentEdit {
        tags: tags.map(|(key, value)| (key, Some(value))).collect(),
        details: display_name.into_iter().collect(),
        ..ExperimentEdit::default()
    }
}

pub(crate) async fn find_tags(
    api: &ApiContext,
    _: &ApiCaller,
    arn_type: &str,
    name: &str,
) -> TagLookup {
    match arn_type {
        EXPERIMENT_ARN_TYPE => {
            let record = ExperimentCatalog::read(api).await?.find_by_name(name)?.1.clone();
            Ok(Some((KIND_EXPERIMENT, record.id, record.tags)))
        }
        TRIAL_ARN_TYPE => {
            let record = trials::find(api, &ExperimentCatalog::read(api).await?, name).await?;
            Ok(Some((Trial::NAME, record.id, record.tags)))
        }
        COMPONENT_ARN_TYPE => {
            let run = runs::find(api, name).await?;
            // The `@` prefix refers to a job by id instead of by name.
            let id = if run.workload.is_some() { format!("@{}", run.id) } else { run.id };
            Ok(Some((run.kind, id, run.tags)))
        }
        _ => crate::lineage::find_tags(api, arn_type, name).await,
    }
}
