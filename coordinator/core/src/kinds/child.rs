//! The children that a record can start, such as a tuning trial, a pipeline step or a scheduled
//! run.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::command::ApplyRequest;
use api::spec::WorkloadSpec;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::kind::ChildAction;
use crate::kinds::task::TaskType;

/// Translates a SageMaker API request into a child.
pub static PREPARE_REQUEST: TaskType<SageMakerRequest, ChildSpec> =
    TaskType::light("prepare a request");

/// A record that is ready to be created.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a workload, or a record with its kind")]
pub enum ChildSpec {
    /// A training job, or a command (a workload that runs an arbitrary program).
    Workload(WorkloadSpec),
    /// A record of another kind.
    Record(#[serde(serialize_with = "api::spec::address::record")] ApplyRequest),
}

impl ChildSpec {
    /// Returns the child's record kind.
    pub fn kind(&self) -> &str {
        match self {
            Self::Workload(spec) => spec.kind(),
            Self::Record(apply) => &apply.kind,
        }
    }

    /// Returns the child's name.
    pub fn name(&self) -> &Name {
        match self {
            Self::Workload(spec) => spec.name(),
            Self::Record(apply) => &apply.name,
        }
    }

    /// Replaces the child's name.
    #[must_use]
    pub fn with_name(mut self, name: Name) -> Self {
        match &mut self {
            Self::Workload(WorkloadSpec::Job(spec)) => spec.name = name,
            Self::Workload(WorkloadSpec::Command(spec)) => spec.name = name,
            Self::Workload(WorkloadSpec::Replicas(spec)) => spec.name = name,
            Self::Record(apply) => apply.name = name,
        }
        self
    }

    /// Adds tags to the child.
    #[must_use]
    pub fn with_tags(mut self, tags: BTreeMap<String, String>) -> Self {
        match &mut self {
            Self::Workload(WorkloadSpec::Job(spec)) => spec.tags.extend(tags),
            Self::Workload(WorkloadSpec::Command(spec)) => spec.tags.extend(tags),
            Self::Workload(WorkloadSpec::Replicas(_)) => {}
            Self::Record(apply) => apply.tags.extend(tags),
        }
        self
    }

    /// Returns the uploaded folders, such as source code and checkpoints, that the child needs.
    pub fn sources(&self) -> Vec<SourceId> {
        match self {
            Self::Workload(WorkloadSpec::Command(spec)) => {
                spec.source.iter().chain(&spec.checkpoints).cloned().collect()
            }
            Self::Workload(_) => Vec::new(),
            Self::Record(apply) => super::by_name(&apply.kind)
                .map_or_else(Vec::new, |kind| kind.sources_of_spec(&apply.name, &apply.spec)),
        }
    }
}

impl From<ChildSpec> for ChildAction {
    fn from(child: ChildSpec) -> Self {
        match child {
            ChildSpec::Workload(spec) => Self::Submit(spec),
            ChildSpec::Record(apply) => Self::Apply(apply),
        }
    }
}

/// A SageMaker API request that creates a record. Its code and data are in S3, so a background task
/// prepares it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SageMakerRequest {
    /// The operation, such as `CreateTrainingJob`.
    pub operation: String,
    /// The request body.
    pub arguments: Value,
    /// On whose behalf the request is made.
    pub sender: RequestSender,
}

/// The caller of the SageMaker API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestSender {
    /// The user whose key has signed the request.
    pub user: String,
    /// The region used in resource names.
    pub region: String,
    /// The URL at which the caller reached the API. Jobs use the same URL.
    pub url: String,
    /// The record's project. The leader sets this when it starts a background task, overriding any
    /// value from the client.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}

impl RequestSender {
    /// Returns the caller whose permissions a task for this request uses.
    pub fn caller(&self) -> api::caller::Caller {
        api::caller::Caller::for_leader(&self.user, &self.project)
    }
}
