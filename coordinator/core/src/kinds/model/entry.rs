//! What the registry knows about a version besides its files, and how users change that.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Apply;
use api::records::KIND_MODEL;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{ModelSpec, Source};
use crate::kinds::model_group::ModelGroupSpec;
use crate::text::quoted;

/// Largest [`About`] as JSON.
const ABOUT_BYTES_MAX: usize = 256 << 10;

/// What users say about a version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct About {
    /// Any text.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// They add to the metrics of its training, or replace them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
    /// Any key = value pairs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Its stage in MLflow, such as `Production`. It has no effect on deployments.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stage: String,
    /// Where its files were when it was registered.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The id of the run that has made it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub run: String,
    /// What one front must remember and no other one reads.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// Whether a version may be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Approval {
    /// Unless its group requires approval.
    #[default]
    Pending,
    /// Yes.
    Approved,
    /// No.
    Rejected,
}

api::displayed_as_written!(Approval);

/// A decision about a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Review {
    /// What was decided.
    pub approval: Approval,
    /// Who has sent the request. The leader fills this in.
    pub user: String,
    /// When.
    pub time_ms: u64,
    /// Why.
    pub reason: String,
}

/// A time in which an endpoint has served a version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The endpoint.
    pub endpoint: Name,
    /// When the change to the version was complete.
    pub from_ms: u64,
    /// Absent: it still serves.
    pub until_ms: Option<u64>,
}

/// A change of a version. What it does not name stays, so its sender need not have read the record. The name of the
/// version gets a group, if it has none.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Edit {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. Absent: the version that the same request creates.
    pub version: Option<String>,
    /// A new decision.
    pub approval: Option<Approval>,
    /// Its reason.
    pub reason: String,
    /// See [`About`].
    pub description: Option<String>,
    /// An empty text removes it.
    pub stage: Option<String>,
    /// Numbers, or texts of numbers. `null` removes one.
    pub metrics: BTreeMap<String, Value>,
    /// `None` removes one.
    pub metadata: BTreeMap<String, Option<String>>,
    /// `null` removes one.
    pub details: BTreeMap<String, Value>,
    /// True: the alias moves to this version. False: it is removed, if it means this version.
    pub aliases: BTreeMap<String, bool>,
    /// From now on, its group requires approval.
    pub requires_approval: bool,
    /// Its group, if there is none yet.
    pub group: ModelGroupSpec,
    /// Imports these data, unless it has files.
    pub source: Option<Source>,
    /// A step of a pipeline asks, and each run repeats that. So it makes no second version that equals the newest one,
    /// and it changes no decision.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_automatic: bool,
}

impl Edit {
    /// Approves or rejects.
    pub fn review(approval: Approval, reason: &str) -> Self {
        Self { approval: Some(approval), reason: reason.to_owned(), ..Self::default() }
    }

    /// The request that makes this change to a version of `group`.
    pub fn of(self, group: Name, version: &str) -> Apply {
        let edit = Some(Self { version: Some(version.to_owned()), ..self });
        Apply::new(KIND_MODEL, group, json!(ModelSpec { edit, ..ModelSpec::default() }))
    }

    /// The request that makes the next version of `group`, with this change. `spec` says where its files are, if
    /// anywhere.
    pub fn register(self, group: Name, spec: ModelSpec) -> Apply {
        let spec = ModelSpec { is_registered: true, edit: Some(self), ..spec };
        Apply::new(KIND_MODEL, group, json!(spec))
    }
}

impl About {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn change(&mut self, edit: &Edit) -> Result<(), String> {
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
                let (name, found) = (quoted(name), value.to_string());
                return Err(format!("its metric {name} is {found:.80}, expected a finite number"));
            }
            set(&mut self.metrics, name, number);
        }
        for (key, value) in &edit.metadata {
            set(&mut self.metadata, key, value.clone());
        }
        for (key, value) in &edit.details {
            set(&mut self.details, key, Some(value.clone()).filter(|it| !it.is_null()));
        }
        if self.metrics.contains_key("") || self.metadata.contains_key("") {
            return Err("a metric or a key of its metadata has no name".into());
        }
        match json!(self).to_string().len() {
            ..=ABOUT_BYTES_MAX => Ok(()),
            bytes => Err(format!(
                "its description, metrics and metadata have {bytes} bytes, expected at most {ABOUT_BYTES_MAX}"
            )),
        }
    }
}

fn set<T>(map: &mut BTreeMap<String, T>, key: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(key.to_owned(), value),
        None => map.remove(key),
    };
}
