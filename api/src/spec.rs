//! The specification of a workload of any kind.

pub mod address;
pub mod command;
pub mod data_engine;
mod data_engine_command;
pub mod engine;
pub mod explainer;
pub mod image;
pub mod model;
pub mod prefix;
pub mod serving;
pub mod transform;

use std::collections::BTreeMap;

pub use api_job::request::SageMakerRequest;
pub use api_job::{buckets, limit};
use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::job::JobSpec;
use crate::provenance::Origin;
use crate::records::{KIND_JOB, KIND_REPLICAS, ReplicasSpec};
use crate::rules::{MilestoneSchedule, Rules};
use crate::spec::buckets::OutputSpec;
use crate::spec::command::{CommandSpec, KIND_COMMAND};
use crate::spec::limit::TimeLimit;
use crate::units::TimeSpan;

/// The spec of a workload. It is serialized without a tag, because no two kinds have the same keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a job, an endpoint or a command that this version supports"
)]
pub enum WorkloadSpec {
    /// Train a model.
    Job(JobSpec),
    /// Serve a model.
    Replicas(ReplicasSpec),
    /// Run a program.
    Command(CommandSpec),
}

impl WorkloadSpec {
    /// All kinds of workloads.
    pub const KINDS: [&str; 3] = [KIND_JOB, KIND_REPLICAS, KIND_COMMAND];

    /// Returns the workload's record kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Job(_) => KIND_JOB,
            Self::Replicas(_) => KIND_REPLICAS,
            Self::Command(_) => KIND_COMMAND,
        }
    }

    /// Returns the URI of each data channel.
    pub fn channel_uris(&self) -> BTreeMap<String, String> {
        match self {
            Self::Job(job) => job.channel_uris(),
            Self::Command(command) => command.channels.clone(),
            Self::Replicas(_) => BTreeMap::new(),
        }
    }

    /// Returns the provenance recorded by the submitting client.
    pub fn origin(&self) -> Option<&Origin> {
        match self {
            Self::Job(spec) => Some(&spec.origin),
            Self::Replicas(_) => None,
            Self::Command(spec) => Some(&spec.origin),
        }
    }

    /// Removes and returns the experiment name. Records store the experiment's id instead, and
    /// neither workers nor checkpoints depend on it.
    pub fn take_experiment(&mut self) -> Option<String> {
        match self {
            Self::Job(spec) => spec.experiment.take(),
            Self::Replicas(_) => None,
            Self::Command(spec) => spec.experiment.take(),
        }
    }

    /// Returns the rules that monitor the workload.
    pub fn rules(&self) -> &Rules {
        static NO_LIMITS: Rules = Rules::new();
        match self {
            Self::Job(spec) => &spec.rules,
            Self::Replicas(_) => &NO_LIMITS,
            Self::Command(spec) => &spec.rules,
        }
    }

    /// Returns the SageMaker API request that created the workload.
    pub fn sagemaker_request(&self) -> Option<&serde_json::Value> {
        match self {
            Self::Job(spec) => spec.requested.as_ref().map(|it| &it.request),
            Self::Replicas(_) => None,
            Self::Command(spec) => spec.request.as_ref(),
        }
    }

    /// Returns the outputs that the workload publishes.
    pub fn outputs(&self) -> &[OutputSpec] {
        match self {
            Self::Job(spec) => spec.outputs(),
            Self::Replicas(_) => &[],
            Self::Command(spec) => &spec.outputs,
        }
    }

    /// Returns the time limits at which the leader stops the workload.
    pub fn limits(&self) -> &BTreeMap<TimeLimit, TimeSpan> {
        static NO_LIMITS: BTreeMap<TimeLimit, TimeSpan> = BTreeMap::new();
        match self {
            Self::Job(spec) => spec.requested.as_ref().map_or(&NO_LIMITS, |it| &it.limits),
            Self::Replicas(_) => &NO_LIMITS,
            Self::Command(spec) => &spec.limits,
        }
    }

    /// Sets which metric values are copied into the workload's status, where a tuning job compares
    /// them.
    pub fn set_milestones(&mut self, milestones: MilestoneSchedule) {
        match self {
            Self::Job(spec) => spec.marks = Some(milestones),
            Self::Replicas(_) => {}
            Self::Command(spec) => spec.milestones = Some(milestones),
        }
    }

    /// Returns the workload's name.
    pub fn name(&self) -> &Name {
        match self {
            Self::Job(spec) => &spec.name,
            Self::Replicas(spec) => &spec.name,
            Self::Command(spec) => &spec.name,
        }
    }
}

impl From<JobSpec> for WorkloadSpec {
    fn from(spec: JobSpec) -> Self {
        Self::Job(spec)
    }
}

impl From<ReplicasSpec> for WorkloadSpec {
    fn from(spec: ReplicasSpec) -> Self {
        Self::Replicas(spec)
    }
}

impl From<CommandSpec> for WorkloadSpec {
    fn from(spec: CommandSpec) -> Self {
        Self::Command(spec)
    }
}
