//! The messages between a worker and its ranks.
//!
//! A job's *generation* increases each time its ranks form a new process group. A *command* is a
//! workload that runs a user's own program. A *flight log* lists a rank's most recent collective
//! operations.
//!
//! The standard input of a rank is one end of a socket pair. The worker writes [`RankOrder`]s to it
//! and the rank writes [`RankReport`]s back, one JSON document per line. The first order is always
//! [`RankOrder::Assignment`]. Secrets reach a rank only through this socket, never as arguments or in
//! the environment. End of file means that the worker is gone, and the rank exits at once.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::assignment::{Assignment, Regroup};
use super::level::Collectives;
use crate::config::{ServeSection, StoreSection};
use crate::data_report::ChannelReport;
use crate::diagnosis::flight::FlightLog;
use crate::diagnosis::profile::{ProfileRequest, ProfileResponse};
use crate::diagnosis::stacks::StackFrame;
use crate::exec::ModelPlans;
use crate::ids::{Generation, Rank, Secret, Step};
use crate::protocol::data_plane::DataPlane;
use crate::protocol::events::{CheckpointInfo, Evaluation, ModelArtifact, StepMetrics};
use crate::protocol::tenant::AccessScope;
use crate::provenance::Provenance;
use crate::rules::{Milestone, RuleVerdict};
use crate::spec::transform::TransformProgress;
use crate::tracking::Dataset;

/// The request number of the flight log that a rank sends by itself when it fails. The worker saves
/// it in the object store.
pub const FINAL_FLIGHT_LOG_REQUEST: u64 = 0;

/// An instruction from a worker to its rank or replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case")]
pub enum RankOrder {
    /// Always first.
    Assignment {
        /// The work to do.
        assignment: Box<Assignment>,
        /// How to reach the object store, with the worker's credentials.
        store: StoreSection,
        /// How to reach the other ranks.
        data: DataPlane,
        /// Settings of model servers.
        serve: ServeSection,
        /// How the program that serves the model is started: the standard input of `cluster exec`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exec: Option<ModelPlans>,
        /// A secret shared only by the replicas of one endpoint.
        secret: Secret,
        /// The URIs that manifest files in the task's input data may reference. `None` allows any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "reach")]
        access_scope: Option<Box<AccessScope>>,
    },
    /// Every rank listens: connect to the others and form the group.
    Peers {
        /// The generation of the group. A process of another generation ignores the order.
        generation: Generation,
        /// The address of each rank, in the order of the ranks.
        addresses: Vec<SocketAddr>,
        /// The collective operations that all ranks must use.
        #[serde(rename = "level")]
        collectives: Collectives,
    },
    /// Leave the group, keep the process, the model and the state, and join the next generation.
    Regroup(Box<Regroup>),
    /// Finish the step, leave the group together with all other ranks, report [`RankReport::Paused`]
    /// and wait for a [`RankOrder::Regroup`].
    Pause {
        /// Why the ranks pause.
        reason: String,
    },
    /// Finish the current step, write a checkpoint and exit with code 0. A later
    /// [`RankOrder::Regroup`] cancels this order.
    Stop {
        /// Why the ranks stop.
        reason: String,
        /// Whether the ranks also write the model of that step.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        with_model: bool,
        /// Whether another process of the command has failed, so that no collective can finish.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        peer_failed: bool,
    },
    /// Respond at once with a [`RankReport::Flight`], whatever the training loop is doing.
    Flight {
        /// The request number, echoed in the response.
        request: u64,
        /// Maximum number of recent operations to send.
        entries: u32,
    },
    /// Respond at once with a [`RankReport::Stacks`], whatever the training loop is doing.
    Stacks,
    /// Respond at once with a [`RankReport::Profile`]. Only for the ranks of a job, on workers with
    /// [`CURRENT_LEVEL`](super::CURRENT_LEVEL).
    Profile {
        /// The request number, echoed in the response.
        request: u64,
        /// The client's request.
        profile: ProfileRequest,
    },
}

impl RankOrder {
    /// Creates an order to stop without writing a model.
    pub fn stop(reason: impl Into<String>) -> Self {
        Self::Stop { reason: reason.into(), with_model: false, peer_failed: false }
    }
}

/// A message from a rank or replica to its worker. The generation prevents a report about an
/// earlier group from being attributed to the current group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankMessage {
    /// The generation that the process was in.
    pub generation: Generation,
    /// The report.
    pub report: RankReport,
}

/// A report from a rank or replica to its worker, which forwards it to the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "kebab-case")]
pub enum RankReport {
    /// The process is listening for its peers (training) or for requests (serving).
    Listening {
        /// The address.
        address: SocketAddr,
        /// Describes everything about this process that can affect bit-exact results, such as the
        /// CPU type. Empty for replicas.
        fingerprint: String,
    },
    /// A summary of the data channels, sent before `Listening` (rank 0 only).
    Data {
        /// One report per channel.
        channels: Vec<ChannelReport>,
    },
    /// Part of the provenance of a job's or command's first process, as detected by its worker.
    #[serde(rename = "found")]
    ProvenanceDetected {
        /// The source code and packages.
        provenance: Box<Provenance>,
        /// The data channels.
        datasets: Vec<Dataset>,
    },
    /// A spare (a standby process that can replace a lost rank) has read the data and built the
    /// model.
    Ready {
        /// Numeric fingerprint of this process.
        fingerprint: String,
    },
    /// The group broke or could not be formed. The rank keeps its state and waits for a
    /// [`RankOrder::Regroup`].
    Broken {
        /// The completed steps of the state in memory. `None` if the rank has no state.
        step: Option<Step>,
        /// The error.
        message: String,
        /// The rank that caused the error.
        #[serde(rename = "blames")]
        culprit_rank: Option<Rank>,
    },
    /// The rank has left its group between two steps, and waits for a [`RankOrder::Regroup`].
    Paused {
        /// Completed steps.
        step: Step,
    },
    /// The group is formed, its state is restored, and training starts.
    Running {
        /// Completed steps.
        step: Step,
    },
    /// A step finished (rank 0 only).
    Step(StepMetrics),
    /// The rank is starting work between two steps that may take much longer than a step (rank 0
    /// only).
    Busy {
        /// The work, such as validation or the last checkpoint.
        #[serde(rename = "what")]
        activity: String,
    },
    /// A validation finished (rank 0 only).
    Evaluation(Evaluation),
    /// Metric values that the worker stores but does not forward to the leader, such as those of a
    /// skipped step.
    Points(Evaluation),
    /// A warning for the workload's status, such as an exceeded limit.
    Warning {
        /// The warning, as a single sentence.
        text: String,
    },
    /// For a command, its latest metrics (rank 0 only). For a replica, its metrics since the
    /// previous `Measured` report.
    Measured {
        /// The values by name.
        #[serde(flatten, with = "crate::metrics")]
        metrics: BTreeMap<String, f64>,
    },
    /// The progress of a batch transform process.
    #[serde(rename = "answered")]
    TransformProgress(TransformProgress),
    /// The worker's findings in the process's metric points.
    #[serde(rename = "judged")]
    RulesEvaluated {
        /// The rule verdicts that have changed.
        verdicts: Vec<RuleVerdict>,
        /// The metric milestones reached since the last report.
        #[serde(rename = "marks")]
        milestones: Vec<Milestone>,
    },
    /// A checkpoint is complete in the store (rank 0 of a job, or any process of a command).
    Checkpoint(CheckpointInfo),
    /// A command's program has saved a checkpoint file in this generation, as detected by its
    /// worker.
    Progressed,
    /// The process counts with which a command's program can keep its global batch.
    FittingSizes {
        /// The counts. An empty list allows any.
        sizes: Vec<u32>,
    },
    /// The worker has found that a command's process is ending because of its host's hardware. Sent
    /// before the exit.
    HardwareError {
        /// The error.
        message: String,
    },
    /// The training loop in a command's program has ended on all ranks. The process keeps running,
    /// but is no longer managed as a rank.
    Released {
        /// Completed steps.
        step: Step,
    },
    /// The model is written (rank 0 only).
    Finished(ModelArtifact),
    /// The rank is ending before the last step, and has reported its last checkpoint.
    Stopped {
        /// Completed steps.
        step: Step,
        /// Why training stopped.
        #[serde(default)]
        #[serde(rename = "why")]
        cause: StopCause,
    },
    /// The rank failed, and is about to exit with a nonzero code.
    Failed {
        /// The error.
        message: String,
        /// Whether retrying can help. False for a user error.
        retryable: bool,
        /// The rank that caused the error, if it was not this one.
        #[serde(rename = "blames")]
        culprit_rank: Option<Rank>,
        /// The checkpoint that could not be restored because it is damaged or incomplete.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "damaged")]
        damaged_checkpoint: Option<Step>,
        /// Whether the rank's GPU ran out of memory.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        out_of_gpu_memory: bool,
    },
    /// The rank's last collective operations. The worker forwards or saves them, and they never
    /// become part of a record.
    Flight {
        /// The request number of the [`RankOrder::Flight`], or [`FINAL_FLIGHT_LOG_REQUEST`].
        request: u64,
        /// The log. `None` if there is none yet.
        log: Option<Box<FlightLog>>,
    },
    /// The response to a [`RankOrder::Profile`], which the worker forwards.
    Profile {
        /// The request number of the order.
        request: u64,
        /// The response.
        response: ProfileResponse,
    },
    /// The rank's thread stacks. The worker forwards or saves them.
    Stacks {
        /// The id and the stack of each thread, the innermost frame first.
        threads: Vec<(u32, Vec<StackFrame>)>,
        /// Explains any missing stacks. Empty if none are missing.
        #[serde(rename = "absent")]
        missing_reason: String,
    },
}

impl RankReport {
    /// The `activity` of [`Self::Busy`] that means "waiting for the object store". Reusing that
    /// variant lets leaders of all releases read and show the report.
    pub const BUSY_WITH_STORE: &str = "the store";
    /// Like [`Self::BUSY_WITH_STORE`], for a program that waits for streamed input. That wait does
    /// not suspend time limits, because it keeps no results from being saved.
    pub const BUSY_WITH_INPUT: &str = "the store to send data";
    /// Starts the lines of a task's output that are warnings. The worker sends such a line whole, as
    /// a [`Self::Warning`].
    pub const PRINTED_WARNING_PREFIX: &str = "warning: ";

    /// Creates the report that a task repeats every second while it waits for the store. The task
    /// does not time out while these reports arrive.
    pub fn waiting_for_store() -> Self {
        Self::Busy { activity: Self::BUSY_WITH_STORE.to_owned() }
    }
}

/// Why training ended before the last step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StopCause {
    /// A rank got a [`RankOrder::Stop`]: a user stopped the job, or a worker is leaving.
    #[default]
    Order,
    /// The job has run for `stop.max_time`.
    MaxTime,
}
