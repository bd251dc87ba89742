//! Response fields and errors shared by experiments, trials and trial components.

use client::Experiment;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::artifact::Artifact;
use serde_json::{Map, Value, json};

use super::catalog::sanitize_name;
use super::reserved::DESCRIPTION_TAG;
use crate::context::ApiCaller;
use crate::error::{ApiError, Result};
use crate::values::{non_null_fields, to_epoch_seconds};

pub(crate) const EXPERIMENT_ARN_TYPE: &str = "experiment";

pub(crate) const TRIAL_ARN_TYPE: &str = "experiment-trial";

pub(crate) const COMPONENT_ARN_TYPE: &str = "experiment-trial-component";

/// The key of the display name in an experiment's free-form `details` map.
pub(crate) const DISPLAY_NAME_KEY: &str = "sagemaker.display-name";

/// Builds the experiment for `DescribeExperiment` and `Search`.
pub(crate) fn describe_experiment(
    caller: &ApiCaller,
    name: &str,
    experiment: &Experiment,
) -> Value {
    let display_name = experiment.details.get(DISPLAY_NAME_KEY).cloned();
    let mut fields = audit_fields(&experiment.user, experiment.created_ms, experiment.updated_ms);
    fields.extend(non_null_fields(json!({
        "ExperimentName": name,
        "ExperimentArn": caller.arn(EXPERIMENT_ARN_TYPE, name),
        "DisplayName": display_name.unwrap_or_else(|| sanitize_name(&experiment.title, name).into()),
        "Description": experiment.tags.get(DESCRIPTION_TAG),
        "Tags": crate::tags::to_json(&experiment.tags),
    })));
    fields.into()
}

/// Returns the creator, creation time and modification time fields.
pub(crate) fn audit_fields(user: &str, created_ms: u64, modified_ms: u64) -> Map<String, Value> {
    non_null_fields(json!({
        "CreationTime": to_epoch_seconds(created_ms),
        "CreatedBy": { "UserProfileName": user },
        "LastModifiedTime": to_epoch_seconds(modified_ms.max(created_ms)),
    }))
}

/// Returns the name that error messages use for an ARN resource type.
pub(crate) fn type_name(arn_type: &str) -> &str {
    match arn_type {
        EXPERIMENT_ARN_TYPE => "Experiment",
        TRIAL_ARN_TYPE => "Trial",
        COMPONENT_ARN_TYPE => "TrialComponent",
        Artifact::NAME => "Artifact",
        other => other,
    }
}

pub(crate) fn not_found(arn_type: &str, name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("{} '{name}' does not exist.", type_name(arn_type)))
}

/// Creates the error for a duplicate name. The SDK looks for "already exists" and then loads the
/// resource.
pub(crate) fn already_exists(arn_type: &str, name: &str) -> ApiError {
    ApiError::validation(format!("{} with name ({name}) already exists.", type_name(arn_type)))
}

/// Converts a `ResourceNotFound` error to `None`.
pub(crate) fn none_if_not_found<T>(result: Result<T, impl Into<ApiError>>) -> Result<Option<T>> {
    match result.map_err(Into::into) {
        Err(error) if error.kind == "ResourceNotFound" => Ok(None),
        result => result.map(Some),
    }
}
