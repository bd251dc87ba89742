//! The messages between a worker and the lead coordinator.
//!
//! A *session* is one connection between the two. A *task* is a process that a worker runs, and a
//! *command* is a workload that runs a user's own program. A workload's *generation* increases each
//! time its ranks form a new process group. A *flight log* lists a rank's most recent collective
//! operations.

mod assignment;
pub(crate) mod level;
mod rank;
mod secrets;

use std::net::SocketAddr;

pub use api_job::MAX_MESSAGE_BYTES;
use serde::{Deserialize, Serialize};

pub use self::assignment::{Assignment, Regroup, ServeAssignment, TrainAssignment};
pub use self::level::{CURRENT_LEVEL, Collectives, OLDEST_LEVEL};
pub use self::rank::{FINAL_FLIGHT_LOG_REQUEST, RankMessage, RankOrder, RankReport, StopCause};
pub use self::secrets::TaskSecrets;
use crate::diagnosis::flight::FlightLog;
use crate::diagnosis::host::HostFacts;
use crate::diagnosis::profile::ProfileResponse;
use crate::diagnosis::stacks::StackDump;
use crate::ids::{Generation, Name, NodeId, Secret, TaskId};
use crate::price::HostPrice;
use crate::protocol::events::CheckpointInfo;
pub use crate::protocol::exit_cause::{ExitCause, SetupFailure};
use crate::protocol::offload::{OffloadOutcome, OffloadedTask};
use crate::protocol::tenant::Tenant;
use crate::resources::{GrantedResources, HostResources};
use crate::units::TimeSpan;

/// A message from a worker to the leading coordinator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "message", rename_all = "kebab-case")]
pub enum WorkerMessage {
    /// Always first: the worker's name, resources and running tasks.
    Hello(Box<WorkerHello>),
    /// Renews the lease: the time for which the leader considers the worker alive.
    Heartbeat,
    /// An event of a task.
    Task {
        /// The task.
        task: TaskId,
        /// The event.
        event: TaskEvent,
    },
    /// Output of a task.
    Logs {
        /// The task.
        task: TaskId,
        /// Lines in order.
        lines: Vec<LogLine>,
    },
    /// The worker is leaving the cluster, or may have to leave soon, and must get no new tasks.
    /// This is sent before any message that the departure causes. It is repeated in each later
    /// session, until the worker restarts.
    Leaving {
        /// Milliseconds from this message until the host is gone. `None` if unknown.
        #[serde(default)]
        deadline_ms: Option<u64>,
        /// The reason, worded to complete a sentence such as "`w2` is leaving: ".
        #[serde(default)]
        cause: String,
        /// The effect on the worker and its tasks.
        #[serde(default)]
        scope: LeaveScope,
    },
    /// The worker is no longer leaving. Sent again in each later session.
    Staying,
    /// The response to [`CoordinatorMessage::Check`]. Sent only once: a leader that misses it asks
    /// again.
    Checked {
        /// The number of the request.
        request: u64,
        /// One message per failure. Empty if the host is healthy.
        #[serde(rename = "failed")]
        failures: Vec<String>,
    },
    /// The response to [`CoordinatorMessage::Offload`]. Sent only once.
    Offloaded {
        /// The number of the request.
        request: u64,
        /// How the attempt has ended.
        outcome: OffloadOutcome,
    },
    /// The response to a request for host facts, which arrives in the `examine` field of a gRPC
    /// session frame. Sent only once.
    Examined {
        /// The key from the request.
        key: String,
        /// The worker's clock.
        time_ms: u64,
        /// The facts that the worker collected.
        facts: Box<HostFacts>,
    },
    /// The response to [`CoordinatorMessage::Upload`]. Sent only once.
    Uploaded {
        /// The number of the request.
        request: u64,
    },
    /// The response to [`RankOrder::Flight`]. Sent only once.
    Flight {
        /// The number of the request.
        request: u64,
        /// The task.
        task: TaskId,
        /// The flight log, if there is one.
        log: Option<Box<FlightLog>>,
        /// Why there is no log, if that is known.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        #[serde(rename = "why")]
        missing_reason: String,
    },
    /// The response to [`RankOrder::Profile`]. Sent only once.
    Profile {
        /// The number of the request.
        request: u64,
        /// The task.
        task: TaskId,
        /// The response of the rank, or of the worker if the rank cannot respond.
        response: ProfileResponse,
    },
    /// The response to [`CoordinatorMessage::Stacks`]. Sent only once.
    Stacks {
        /// The number of the request.
        request: u64,
        /// The task.
        task: TaskId,
        /// The stacks, if there are any.
        dump: Option<Box<StackDump>>,
        /// Why there are no stacks, if that is known.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        #[serde(rename = "why")]
        missing_reason: String,
    },
}

/// The effect of leaving on a worker and its tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeaveScope {
    /// The worker starts no more tasks. Its tasks write a checkpoint and exit, then the worker
    /// exits.
    #[default]
    #[serde(rename = "ends")]
    Exit,
    /// The tasks write a checkpoint and exit, but the worker stays connected. It accepts tasks
    /// again after [`WorkerMessage::Staying`].
    #[serde(rename = "drains")]
    Drain,
    /// The host may be reclaimed soon: the worker gets no new tasks, and its tasks continue.
    #[serde(rename = "avoided")]
    Cordon,
}

/// The first message of a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerHello {
    /// Must equal the coordinator's cluster id.
    pub cluster_id: String,
    /// The cluster's token, or the key of this worker.
    pub token: Secret,
    /// The worker's name, unique in the cluster.
    pub name: Name,
    /// The name of the worker's host.
    pub host: String,
    /// Number of tasks that the worker can run at the same time.
    pub slots: u32,
    /// The host's CPUs, memory and GPUs.
    #[serde(default)]
    pub resources: HostResources,
    /// The host's market and prices.
    #[serde(default)]
    pub price: HostPrice,
    /// Why the host must be checked before it gets tasks: the last check failed or did not finish.
    /// `None` if no check is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unhealthy")]
    pub unhealthy_reason: Option<String>,
    /// A new random number at each start: if it has changed, the earlier tasks are gone.
    pub incarnation: u64,
    /// The version of the worker's binary.
    pub version: String,
    /// Whether the worker can run a [`CoordinatorMessage::Offload`], which needs the cluster token.
    #[serde(default)]
    #[serde(rename = "takes_offloads")]
    pub supports_offloads: bool,
    /// Always true. Without it, a leader of level 8 sends no [`CoordinatorMessage::Upload`].
    #[serde(default)]
    #[serde(rename = "holds_points")]
    pub buffers_metric_points: bool,
    /// Always true. Without it, a leader of level 8 refuses to renew secrets.
    #[serde(default)]
    #[serde(rename = "takes_secrets")]
    pub accepts_task_secrets: bool,
    /// Always true. Without it, a leader of level 8 adds no rank of a command on this worker.
    #[serde(default)]
    pub has_rank_sockets: bool,
    /// The worker's compatibility level. The leader refuses one below [`OLDEST_LEVEL`].
    #[serde(default)]
    pub level: u32,
    /// The address at which the worker exchanges in-memory checkpoints with other workers, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_address: Option<SocketAddr>,
    /// Which projects the worker can serve under strict isolation (`cluster roles on --strict`).
    #[serde(default)]
    pub isolation: super::tenant::IsolationSupport,
    /// The capabilities that failed the worker's startup check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_capabilities: Vec<super::capabilities::MissingCapability>,
    /// The tasks that have ended, and whose [`TaskEvent::Saved`] is still to come.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "saving")]
    pub uploading_tasks: Vec<TaskId>,
    /// The tasks that are running now.
    pub tasks: Vec<TaskView>,
}

/// A task that a worker runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskView {
    /// The task.
    pub task: TaskId,
    /// The address that the task reported last.
    pub address: Option<SocketAddr>,
    /// Whether the task has the addresses of its peers.
    pub has_peers: bool,
    /// The task's current generation, to which the address and peers belong. `None` means the
    /// generation in which it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// Whether the task has run as a rank, and so holds state from which training can continue.
    #[serde(default)]
    pub holds_state: bool,
    /// Whether the task's group is broken or paused, and the task waits for the next generation.
    #[serde(default)]
    #[serde(rename = "waits")]
    pub awaits_regroup: bool,
    /// The resources granted to the task.
    #[serde(default)]
    pub resources: GrantedResources,
}

impl TaskView {
    /// Returns the task's current generation.
    pub fn generation(&self) -> Generation {
        self.generation.unwrap_or(self.task.generation)
    }
}

/// An event of a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum TaskEvent {
    /// The task's process is running.
    Started {
        /// Process id on the worker's host.
        pid: u32,
        /// Whether a command's setup is complete. The event is sent a second time, with this flag
        /// set, when the user's program starts.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_set_up: bool,
    },
    /// A report of the rank or replica.
    Report {
        /// The generation that the process was in when it reported.
        generation: Generation,
        /// The report.
        report: RankReport,
    },
    /// The task's process has ended.
    Exited {
        /// How the process ended.
        cause: ExitCause,
        /// Whether the worker is still uploading the process's last checkpoint. If so,
        /// [`TaskEvent::Saved`] follows.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        #[serde(rename = "saving")]
        is_uploading: bool,
        /// Set if the process ended during setup. Never derived from the exit code of a user's
        /// program.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "setup")]
        setup_failure: Option<SetupFailure>,
    },
    /// The upload that continued after the process ended has finished.
    Saved {
        /// The checkpoint. `None` if it is incomplete in the store.
        #[serde(rename = "fact")]
        checkpoint: Option<CheckpointInfo>,
    },
}

/// One line of a task's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// Position within the task's output, from 0.
    pub sequence: u64,
    /// Milliseconds since the Unix epoch, by the worker's clock.
    pub time_ms: u64,
    /// The stream that the line was written to.
    pub stream: LogStream,
    /// The line without its line ending; at most [`MAX_LOG_LINE_BYTES`] bytes.
    pub text: String,
}

/// Maximum length of a log line, in bytes. Longer lines are truncated and marked as such.
pub const MAX_LOG_LINE_BYTES: usize = 8 << 10;

/// The stream that a line was written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// Not output: lines are missing here. The text says how many and why.
    Gap,
}

/// A message from the leading coordinator to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "message", rename_all = "kebab-case")]
pub enum CoordinatorMessage {
    /// The response to the worker's hello.
    Welcome {
        /// The leader.
        node: NodeId,
        /// The worker must send a message at least this often.
        heartbeat: TimeSpan,
    },
    /// Start the process of a task.
    Start {
        /// The task.
        task: TaskId,
        /// The work that the task does.
        assignment: Box<Assignment>,
        /// The resources that the task may use.
        #[serde(default)]
        resources: GrantedResources,
        /// The task's project, if roles are enabled.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<Box<Tenant>>,
        /// The task's secrets. The coordinator adds them when it sends the leader's order.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secrets: Option<Box<TaskSecrets>>,
        /// Whether this worker may respond with [`SetupFailure::Declined`]. True if other workers
        /// could run the task.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_decline: bool,
    },
    /// Pass an order to a running task.
    Deliver {
        /// The task.
        task: TaskId,
        /// The order.
        order: RankOrder,
    },
    /// Ask every task to write a checkpoint and end, and start no more tasks until
    /// [`CoordinatorMessage::Undrain`]. A worker that is already draining takes the new deadline.
    Drain {
        /// How long the tasks have before they are killed. Defaults to `worker.stop_timeout`.
        #[serde(default)]
        deadline: Option<TimeSpan>,
        /// Why the worker is drained.
        reason: String,
    },
    /// Take tasks again. The worker responds with [`WorkerMessage::Staying`].
    Undrain,
    /// Send the stacks of a task's threads.
    Stacks {
        /// The request number, echoed in the response.
        request: u64,
        /// The task.
        task: TaskId,
        /// Whether to save the stacks in the object store, because the process will be killed.
        #[serde(rename = "keep")]
        save_to_store: bool,
    },
    /// Check the host and respond with [`WorkerMessage::Checked`].
    Check {
        /// The request number, echoed in the response.
        request: u64,
        /// Why the host is checked.
        reason: String,
    },
    /// Run a heavy background task for the leader, such as a model import. The task uses none of
    /// the worker's slots, and is stopped if the session ends.
    Offload {
        /// The request number, echoed in the response.
        request: u64,
        /// The task. `None` cancels the task with this request number.
        task: Option<Box<OffloadedTask>>,
    },
    /// Upload the metric points that idle replicas have on the worker's disk, because a client is
    /// about to read them.
    Upload {
        /// The request number, echoed in the response.
        request: u64,
        /// The id of the replicas' workload.
        workload: Name,
    },
    /// Kill a task's process group. The exit event serves as the response. Unknown tasks are
    /// ignored.
    Kill {
        /// The task.
        task: TaskId,
        /// Why the task is killed.
        reason: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Rank, Step};
    use crate::units::ByteSize;

    #[test]
    fn messages_round_trip_through_json() {
        let task = TaskId {
            workload: "a".parse().expect("a name"),
            generation: Generation(2),
            rank: Rank(1),
        };

        let cause = ExitCause::Signal { signal: 9, message: String::new() };
        assert_eq!(cause.to_string(), "killed by signal 9 (SIGKILL)");
        let limit = ByteSize(512 << 20);
        let text = ExitCause::OutOfMemory { limit }.to_string();
        assert_eq!(text, "out of memory: it used more than 512 MiB");

        let message = WorkerMessage::Task {
            task,
            event: TaskEvent::Exited { cause, is_uploading: false, setup_failure: None },
        };
        let json = serde_json::to_string(&message).expect("serialises");
        assert_eq!(serde_json::from_str::<WorkerMessage>(&json).expect("parses"), message);

        let report = RankReport::Stopped { step: Step(7), cause: StopCause::MaxTime };
        let json = serde_json::to_string(&report).expect("serialises");
        assert_eq!(json, r#"{"report":"stopped","step":7,"why":"max-time"}"#);

        let legacy_json = r#"{"report":"stopped","step":7}"#;
        let legacy_report = serde_json::from_str::<RankReport>(legacy_json).expect("parses");
        assert_eq!(legacy_report, RankReport::Stopped { step: Step(7), cause: StopCause::Order });

        let legacy_message = serde_json::from_str::<WorkerMessage>(r#"{"message":"leaving"}"#);
        let deadline_ms = None;
        let cause = String::new();
        let scope = LeaveScope::Exit;
        assert_eq!(
            legacy_message.expect("parses"),
            WorkerMessage::Leaving { deadline_ms, cause, scope }
        );
    }
}
