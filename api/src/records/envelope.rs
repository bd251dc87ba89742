//! The *envelope*: the fields that records of all kinds share. A *kind* is a record type, such as
//! `job` or `endpoint`. The kinds are defined in `coordinator/core/src/kinds`.

use std::collections::BTreeMap;
use std::fmt;

use api_job::ignored::IgnoredSetting;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ids::Name;
use crate::is_default;

/// The project of records that specify no project, such as records from earlier releases.
pub const DEFAULT_PROJECT: &str = "default";

/// Returns a project name as it is stored in records, where the default project is the empty
/// string.
pub fn stored_project_name(name: &str) -> String {
    if name == DEFAULT_PROJECT { String::new() } else { name.to_owned() }
}

/// Reverses [`stored_project_name`].
pub fn project_name(stored_name: &str) -> &str {
    if stored_name.is_empty() { DEFAULT_PROJECT } else { stored_name }
}

/// Returns a project's path for `folder`, used for files whose location the user did not specify.
pub fn project_folder(project: &str, folder: &str) -> String {
    match project_name(project) {
        DEFAULT_PROJECT => folder.to_owned(),
        project => format!("projects/{project}/{folder}"),
    }
}

/// A record: a user's spec and its current status. The record's kind is part of its key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record<Spec, Status, Id = String> {
    /// The format version of `spec` and `status`, numbered separately for each kind.
    #[serde(default = "first_format")]
    pub format: u32,
    /// The id, unique within the record's kind. A workload's id is its name, with a numeric suffix
    /// if the name was used before. Its tasks, checkpoints and logs are stored under this id.
    pub id: Id,
    /// The record's name. Once a workload has ended, a new one can reuse its name.
    pub name: Name,
    /// The user who created the record. Empty if unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    /// The record's project, where empty means [`DEFAULT_PROJECT`]. It never changes, and children
    /// inherit it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// User-defined key-value pairs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The record that created this one. Stopping or deleting the parent does the same to this
    /// record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<RecordRef>,
    /// Milliseconds since the Unix epoch. Workloads have this time in their status.
    #[serde(default, skip_serializing_if = "is_default")]
    pub created_ms: u64,
    /// Number of times a user has applied a spec.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// Whether a user has stopped or deleted the record. Workloads keep this in their status.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "desired")]
    pub desired_state: DesiredState,
    /// The settings that the user has asked for, and that have no effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignored_settings: Vec<IgnoredSetting>,
    /// The requested configuration.
    pub spec: Spec,
    /// The observed state.
    pub status: Status,
}

/// A record of any kind.
pub type AnyRecord = Record<Value, Value>;

fn first_format() -> u32 {
    1
}

impl<Spec, Status, Id> Record<Spec, Status, Id> {
    /// Creates a record in its kind's first format, without an owner, tags or a parent.
    pub fn from_parts(id: Id, name: Name, spec: Spec, status: Status) -> Self {
        Self {
            format: first_format(),
            id,
            name,
            owner: String::new(),
            project: String::new(),
            tags: BTreeMap::new(),
            parent: None,
            created_ms: 0,
            revision: 0,
            desired_state: DesiredState::Running,
            ignored_settings: Vec::new(),
            spec,
            status,
        }
    }

    /// Returns the name of the record's project.
    pub fn project(&self) -> &str {
        project_name(&self.project)
    }
}

/// Identifies a record by kind and id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordRef {
    /// The record's kind.
    pub kind: String,
    /// The record's id.
    pub id: String,
}

impl fmt::Display for RecordRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.id)
    }
}

/// The desired state of a record and its children.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DesiredState {
    /// The record runs according to its spec.
    #[default]
    Running,
    /// The children are stopped, and no new ones are created.
    Stopped,
    /// The children are stopped and deleted, and then the record itself is deleted.
    Deleted,
}
