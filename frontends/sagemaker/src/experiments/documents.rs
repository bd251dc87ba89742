//! The parts that the answers about experiments, trials and their components share.

use client::Experiment;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::artifact::Artifact;
use serde_json::{Map, Value, json};

use super::catalog::usable;
use super::reserved::DESCRIPTION;
use crate::context::Caller;
use crate::error::{ApiError, Result};
use crate::values::{present, seconds};

/// What the three are called in names of resources.
pub(crate) const EXPERIMENT: &str = "experiment";

pub(crate) const TRIAL: &str = "experiment-trial";

pub(crate) const COMPONENT: &str = "experiment-trial-component";

/// The detail with the display name of an experiment.
pub(crate) const DISPLAY_NAME: &str = "sagemaker.display-name";

/// An experiment as `Describe…` and `Search` have it.
pub(crate) fn document(caller: &Caller, name: &str, experiment: &Experiment) -> Value {
    let shown = experiment.details.get(DISPLAY_NAME).cloned();
    let mut members = history(&experiment.user, experiment.created_ms, experiment.updated_ms);
    members.extend(present(json!({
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
    present(json!({
        "CreationTime": seconds(created_ms),
        "CreatedBy": { "UserProfileName": user },
        "LastModifiedTime": seconds(changed_ms.max(created_ms)),
    }))
}

/// What messages call the kind in a resource name.
pub(crate) fn noun(kind: &str) -> &str {
    match kind {
        EXPERIMENT => "Experiment",
        TRIAL => "Trial",
        COMPONENT => "TrialComponent",
        Artifact::NAME => "Artifact",
        other => other,
    }
}

pub(crate) fn missing(kind: &str, name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{} '{name}' does not exist.", noun(kind)))
}

/// The SDK looks for "already exists", and then loads it.
pub(crate) fn taken(kind: &str, name: &str) -> ApiError {
    ApiError::validation(format!("{} with name ({name}) already exists.", noun(kind)))
}

/// `None` if there is no such thing.
pub(crate) fn optional<T>(found: Result<T, impl Into<ApiError>>) -> Result<Option<T>> {
    match found.map_err(Into::into) {
        Err(error) if error.kind == "ResourceNotFound" => Ok(None),
        found => found.map(Some),
    }
}
