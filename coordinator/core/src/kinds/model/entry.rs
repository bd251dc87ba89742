//! The registry's metadata for a model version (description, reviews, serving history), and the
//! edits that change it.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use api::records::KIND_MODEL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ModelSpec, SageMakerSource};
use crate::kinds::model_group::ModelGroupSpec;
use crate::text::quoted;

/// Maximum JSON size of a [`ModelAnnotations`].
const MAX_ANNOTATION_BYTES: usize = 256 << 10;

/// User-provided information about a model version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelAnnotations {
    /// A free-form description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Metrics that extend or override the training metrics.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
    /// User-defined key-value pairs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// The MLflow stage, such as `Production`. It has no effect on deployments.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stage: String,
    /// Where the files were when the version was registered.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The id of the run that produced the version.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub run: String,
    /// Frontend-specific data that other frontends ignore.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// Whether a version may be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Approval {
    /// Usable unless the version's group requires approval.
    #[default]
    Pending,
    /// Approved for use.
    Approved,
    /// Must not be used.
    Rejected,
}

api::impl_display_via_serde!(Approval);

/// One approval decision about a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    /// The outcome of the review.
    pub approval: Approval,
    /// The reviewer, set by the leader.
    pub user: String,
    /// When the decision was made.
    pub time_ms: u64,
    /// The reviewer's reason.
    pub reason: String,
}

/// A period during which an endpoint served a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServingPeriod {
    /// The endpoint.
    pub endpoint: Name,
    /// When the rollout of the version completed.
    pub from_ms: u64,
    /// When the period ended. `None` if the endpoint still serves the version.
    pub until_ms: Option<u64>,
}

/// A partial update to a model version. Omitted fields are unchanged, so the sender need not read
/// the record first. Applying an edit creates the model's group if it has none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelEdit {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. `None` means the version that the same request
    /// creates.
    pub version: Option<String>,
    /// A new approval decision.
    pub approval: Option<Approval>,
    /// The reason for that decision.
    pub reason: String,
    /// The new description.
    pub description: Option<String>,
    /// The new MLflow stage. An empty string removes the stage.
    pub stage: Option<String>,
    /// Metrics to set, as numbers or numeric strings. `null` removes a metric.
    pub metrics: BTreeMap<String, Value>,
    /// Metadata to set. `None` removes a key.
    pub metadata: BTreeMap<String, Option<String>>,
    /// Frontend-specific details to set. `null` removes a key.
    pub details: BTreeMap<String, Value>,
    /// `true` moves the alias to this version. `false` removes the alias if it points to this
    /// version.
    pub aliases: BTreeMap<String, bool>,
    /// Whether to make the group require approval from now on.
    pub requires_approval: bool,
    /// The group to create if none exists yet.
    pub group: ModelGroupSpec,
    /// Data to import, unless the version already has files.
    pub source: Option<SageMakerSource>,
    /// Whether the edit comes from a pipeline step, which repeats it on every run. Such an edit
    /// reuses the newest version if that is identical, and cannot approve a rejected version.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
}

impl ModelEdit {
    /// Creates an edit that approves or rejects a version.
    pub fn review(approval: Approval, reason: &str) -> Self {
        Self { approval: Some(approval), reason: reason.to_owned(), ..Self::default() }
    }

    /// Builds the request that applies this edit to a version of `group`.
    pub fn into_request(self, group: Name, version: &str) -> ApplyRequest {
        let edit = Some(Self { version: Some(version.to_owned()), ..self });
        ApplyRequest::new(KIND_MODEL, group, json!(ModelSpec { edit, ..ModelSpec::default() }))
    }

    /// Builds the request that registers the next version of `group` with this edit. `spec` locates
    /// the files, if there are any.
    pub fn into_register_request(self, group: Name, spec: ModelSpec) -> ApplyRequest {
        let spec = ModelSpec { is_registered: true, edit: Some(self), ..spec };
        ApplyRequest::new(KIND_MODEL, group, json!(spec))
    }
}

impl ModelAnnotations {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn apply_edit(&mut self, edit: &ModelEdit) -> Result<(), String> {
        if let Some(description) = &edit.description {
            self.description.clone_from(description);
        }
        if let Some(stage) = &edit.stage {
            self.stage.clone_from(stage);
        }

        for (name, value) in &edit.metrics {
            let number = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok());
            let number = number.filter(|number: &f64| number.is_finite());
            if number.is_none() && !value.is_null() {
                let name = quoted(name);
                let actual = value.to_string();
                return Err(format!("its metric {name} is {actual:.80}, expected a finite number"));
            }
            set_or_remove(&mut self.metrics, name, number);
        }

        for (key, value) in &edit.metadata {
            set_or_remove(&mut self.metadata, key, value.clone());
        }
        for (key, value) in &edit.details {
            set_or_remove(&mut self.details, key, Some(value.clone()).filter(|it| !it.is_null()));
        }

        if self.metrics.contains_key("") || self.metadata.contains_key("") {
            return Err("a metric or a metadata key has no name".into());
        }
        match json!(self).to_string().len() {
            ..=MAX_ANNOTATION_BYTES => Ok(()),
            bytes => Err(format!(
                "its description, metrics and metadata have {bytes} bytes, expected at most {MAX_ANNOTATION_BYTES}"
            )),
        }
    }
}

fn set_or_remove<T>(map: &mut BTreeMap<String, T>, key: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(key.to_owned(), value),
        None => map.remove(key),
    };
}
