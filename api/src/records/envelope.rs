//! What the records of all kinds have in common. The kinds are in `coordinator/core/src/kinds`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ids::Name;
use crate::is_default;

/// The project of records that name none, such as those of earlier releases.
pub const DEFAULT_PROJECT: &str = "default";

/// The name of a project as an envelope has it.
pub fn stored_project(name: &str) -> String {
    if name == DEFAULT_PROJECT { String::new() } else { name.to_owned() }
}

/// The reverse.
pub fn project_name(stored: &str) -> &str {
    if stored.is_empty() { DEFAULT_PROJECT } else { stored }
}

/// The path of a project's `folder` among the files for which users name no place.
pub fn place(project: &str, folder: &str) -> String {
    match project_name(project) {
        DEFAULT_PROJECT => folder.to_owned(),
        project => format!("projects/{project}/{folder}"),
    }
}

/// A record: what a user has asked for, and what has become of it. Its kind is a part of its key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record<Spec, Status, Id = String> {
    /// The format of `spec` and `status`. Each kind counts its own.
    #[serde(default = "first_format")]
    pub format: u32,
    /// Unique within its kind. For a workload: the name, with a number if the name was used before. Tasks,
    /// checkpoints and logs are stored under it.
    pub id: Id,
    /// Its name. When a workload has ended, a new one can have the same name.
    pub name: Name,
    /// The user who created it; empty: not known.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub owner: String,
    /// Its project; empty: [`DEFAULT_PROJECT`]. It never changes, and its children have the same.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
    /// Any key = value pairs of the user.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The record that has created it, and with which it is stopped and deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Reference>,
    /// Milliseconds since the Unix epoch. Workloads have this time in their status.
    #[serde(default, skip_serializing_if = "is_default")]
    pub created_ms: u64,
    /// How often a user has applied a specification.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revision: u64,
    /// Whether a user has stopped or deleted it. Workloads have this in their status.
    #[serde(default, skip_serializing_if = "is_default")]
    pub desired: Desired,
    /// What was asked for.
    pub spec: Spec,
    /// What has become of it.
    pub status: Status,
}

/// A record of any kind.
pub type AnyRecord = Record<Value, Value>;

fn first_format() -> u32 {
    1
}

impl<Spec, Status, Id> Record<Spec, Status, Id> {
    /// A record in the first format of its kind, without a user, tags or a parent.
    pub fn of(id: Id, name: Name, spec: Spec, status: Status) -> Self {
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
            desired: Desired::Running,
            spec,
            status,
        }
    }

    /// The name of its project.
    pub fn project(&self) -> &str {
        project_name(&self.project)
    }
}

/// Names a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reference {
    /// Its kind.
    pub kind: String,
    /// Its id.
    pub id: String,
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.id)
    }
}

/// What is to become of a record and its children.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Desired {
    /// What its specification says.
    #[default]
    Running,
    /// Its children are stopped, and it gets no new ones.
    Stopped,
    /// Its children are stopped and deleted, and then the record itself.
    Deleted,
}
