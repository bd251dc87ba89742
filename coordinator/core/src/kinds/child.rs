//! What a record can start: a trial of a tuning job, a step of a pipeline, a run of a schedule.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::Apply;
use api::spec::Spec;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::Action;
use crate::kinds::task::TaskType;

/// Translates a request of SageMaker's API.
pub static PREPARE: TaskType<Request, Child> = TaskType::light("prepare a request");

/// A record that is ready to be created.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a workload, or a record with its kind")]
pub enum Child {
    /// A job or a command.
    Workload(Spec),
    /// A record of another kind.
    Record(#[serde(serialize_with = "api::spec::address::record")] Apply),
}

impl Child {
    /// Its kind.
    pub fn kind(&self) -> &str {
        match self {
            Self::Workload(spec) => spec.kind(),
            Self::Record(apply) => &apply.kind,
        }
    }

    /// Its name.
    pub fn name(&self) -> &Name {
        match self {
            Self::Workload(spec) => spec.name(),
            Self::Record(apply) => &apply.name,
        }
    }

    /// The same under another name.
    #[must_use]
    pub fn named(mut self, name: Name) -> Self {
        match &mut self {
            Self::Workload(Spec::Job(spec)) => spec.name = name,
            Self::Workload(Spec::Command(spec)) => spec.name = name,
            Self::Workload(Spec::Replicas(spec)) => spec.name = name,
            Self::Record(apply) => apply.name = name,
        }
        self
    }

    /// The same with more tags.
    #[must_use]
    pub fn tagged(mut self, tags: BTreeMap<String, String>) -> Self {
        match &mut self {
            Self::Workload(Spec::Job(spec)) => spec.tags.extend(tags),
            Self::Workload(Spec::Command(spec)) => spec.tags.extend(tags),
            Self::Workload(Spec::Replicas(_)) => {}
            Self::Record(apply) => apply.tags.extend(tags),
        }
        self
    }

    /// The copies of folders in the store that it needs.
    pub fn sources(&self) -> Vec<SourceId> {
        match self {
            Self::Workload(Spec::Command(spec)) => {
                spec.source.iter().chain(&spec.checkpoints).cloned().collect()
            }
            Self::Workload(_) => Vec::new(),
            Self::Record(apply) => super::named(&apply.kind)
                .map_or_else(Vec::new, |kind| kind.sources_of_spec(&apply.name, &apply.spec)),
        }
    }
}

impl From<Child> for Action {
    fn from(child: Child) -> Self {
        match child {
            Child::Workload(spec) => Self::Submit(spec),
            Child::Record(apply) => Self::Apply(apply),
        }
    }
}

/// A request of SageMaker's API that creates a record. Its code and data are in S3, so a task prepares it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// Such as `CreateTrainingJob`.
    pub operation: String,
    /// Its members.
    pub arguments: Value,
    /// In whose name it is made.
    pub sender: Sender,
}

/// Who has called SageMaker's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sender {
    /// The user whose key has signed the request.
    pub user: String,
    /// The region in the names of resources.
    pub region: String,
    /// Where the API was found. Jobs use the same address.
    pub url: String,
    /// The project of the record. The leader sets it in its tasks, whatever a client has written.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}

impl Sender {
    /// With whose rights a task works for it.
    pub fn caller(&self) -> api::caller::Caller {
        api::caller::Caller::leader(&self.user, &self.project)
    }
}
