//! The messages between a worker and the leading coordinator.

mod assignment;
mod rank;
mod secrets;

use std::net::SocketAddr;

pub use api_job::MESSAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};

pub use self::assignment::{Assignment, Regroup, ServeAssignment, TrainAssignment};
pub use self::rank::{FLIGHT_LAST, RankLine, RankOrder, RankReport, StopCause};
pub use self::secrets::TaskSecrets;
use crate::diagnosis::flight::FlightLog;
use crate::diagnosis::host::HostFacts;
use crate::diagnosis::stacks::StackDump;
use crate::ids::{Generation, Name, NodeId, Secret, TaskId};
use crate::price::HostPrice;
use crate::protocol::events::CheckpointFact;
pub use crate::protocol::exit_cause::{ExitCause, SetupFailure};
use crate::protocol::offload::{Offload, Outcome};
use crate::protocol::tenant::Tenant;
use crate::resources::{GrantedResources, HostResources};
use crate::units::Span;

/// From a worker to the leading coordinator.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "message", rename_all = "kebab-case")]
pub enum WorkerMessage {
    /// Always first: the worker's name, resources and running tasks.
    Hello(Box<WorkerHello>),
    /// Renews the lease.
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
    /// The worker is leaving or may have to leave soon: it gets no new tasks. Sent before any other
    /// message that follows from this, and again in each later session, until the worker restarts.
    Leaving {
        /// Milliseconds until the host is gone, counted from this message; absent: not known.
        #[serde(default)]
        deadline_ms: Option<u64>,
        /// The reason, which follows "`w2` is leaving: ".
        #[serde(default)]
        cause: String,
        /// What happens to the tasks and to the worker.
        #[serde(default)]
        scope: LeaveScope,
    },
    /// The worker no longer leaves. Sent again in each later session.
    Staying,
    /// The answer to [`CoordinatorMessage::Check`]. It is sent only once: a leader that does not get
    /// it asks again.
    Checked {
        /// The number of the request.
        request: u64,
        /// One text per failure; empty: the host is healthy.
        failed: Vec<String>,
    },
    /// The answer to [`CoordinatorMessage::Offload`]. It is sent only once.
    Offloaded {
        /// The number of the request.
        request: u64,
        /// How the attempt has ended.
        outcome: Outcome,
    },
    /// The answer to a frame with `examine`. It is sent only once.
    Examined {
        /// The key in that frame.
        key: String,
        /// The worker's clock.
        time_ms: u64,
        /// What it has found.
        facts: Box<HostFacts>,
    },
    /// The answer to [`CoordinatorMessage::Upload`]. It is sent only once.
    Uploaded {
        /// The number of the request.
        request: u64,
    },
    /// The answer to [`RankOrder::Flight`]. It is sent only once.
    Flight {
        /// The number of the request.
        request: u64,
        /// The task.
        task: TaskId,
        /// The log; absent: there is none.
        log: Option<Box<FlightLog>>,
        /// Why there is no log, if that is known.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
    /// The answer to [`CoordinatorMessage::Stacks`]. It is sent only once.
    Stacks {
        /// The number of the request.
        request: u64,
        /// The task.
        task: TaskId,
        /// The stacks; absent: there are none.
        dump: Option<Box<StackDump>>,
        /// Why there are no stacks, if that is known.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
    },
}

/// What happens to a worker that leaves, and to its tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LeaveScope {
    /// The worker starts no more tasks. Its tasks write a checkpoint and end, then the worker ends.
    #[default]
    Ends,
    /// The same, but the worker stays connected. It takes tasks again after
    /// [`WorkerMessage::Staying`].
    Drains,
    /// The host may be taken back soon: the worker gets no new tasks, and its tasks continue.
    Avoided,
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
    /// The name of its host.
    pub host: String,
    /// Number of tasks that it can run at the same time.
    pub slots: u32,
    /// Its processors, memory and GPUs.
    #[serde(default)]
    pub resources: HostResources,
    /// Market and prices of its host.
    #[serde(default)]
    pub price: HostPrice,
    /// Why its host must be checked before it gets tasks: the last check failed or did not finish.
    /// Absent: no check is needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unhealthy: Option<String>,
    /// A new random number at each start: if it has changed, the earlier tasks are gone.
    pub incarnation: u64,
    /// The version of its binary.
    pub version: String,
    /// Whether it knows [`CoordinatorMessage::Offload`]. Workers of earlier releases do not.
    #[serde(default)]
    pub takes_offloads: bool,
    /// Whether it needs [`CoordinatorMessage::Upload`]. Workers of earlier releases upload all points at once.
    #[serde(default)]
    pub holds_points: bool,
    /// Whether it takes the secrets of its tasks from the leader. Workers of earlier releases derive them from the token.
    #[serde(default)]
    pub takes_secrets: bool,
    /// Whether the programs of its commands can be ranks, and save checkpoints through it. Not in earlier releases.
    #[serde(default)]
    pub has_rank_sockets: bool,
    /// It can read the commands whose [`level`](crate::spec::command::CommandSpec::level) is at most this.
    #[serde(default)]
    pub level: u32,
    /// Which projects it can serve with `--strict`.
    #[serde(default)]
    pub isolation: super::tenant::Isolation,
    /// The tasks that have ended, and whose [`TaskEvent::Saved`] is still to come.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub saving: Vec<TaskId>,
    /// The tasks that it runs now.
    pub tasks: Vec<TaskView>,
}

/// A task that a worker runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskView {
    /// The task.
    pub task: TaskId,
    /// The address that it reported last.
    pub address: Option<SocketAddr>,
    /// Whether it has the addresses of its peers.
    pub has_peers: bool,
    /// The generation that it is in now; the address and the peers belong to it. Absent: the one in
    /// which it was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    /// Whether it has run as a rank, so that it holds a state from which training can continue.
    #[serde(default)]
    pub holds_state: bool,
    /// Whether its group is broken or paused, and it waits for the next generation.
    #[serde(default)]
    pub waits: bool,
    /// The resources that it was given.
    #[serde(default)]
    pub resources: GrantedResources,
}

impl TaskView {
    /// The generation that it is in now.
    pub fn generation(&self) -> Generation {
        self.generation.unwrap_or(self.task.generation)
    }
}

/// An event of a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum TaskEvent {
    /// Its process runs.
    Started {
        /// Process id on the worker's host.
        pid: u32,
        /// The event is repeated with this flag once a command's setup is over and the user's program runs.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_set_up: bool,
    },
    /// A report of the rank or replica.
    Report {
        /// The generation that it was in when it reported.
        generation: Generation,
        /// The report.
        report: RankReport,
    },
    /// Its process has ended.
    Exited {
        /// How.
        cause: ExitCause,
        /// Whether the worker still uploads a checkpoint that the process has left. [`TaskEvent::Saved`] follows.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        saving: bool,
        /// Present if it ended during its setup. Never derived from the exit code of a user's program.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        setup: Option<SetupFailure>,
    },
    /// The upload that went on after the end of its process is over.
    Saved {
        /// The checkpoint; absent: it is not complete in the store.
        fact: Option<CheckpointFact>,
    },
}

/// One line of a task's output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// Position within the task's output, from 0.
    pub sequence: u64,
    /// Milliseconds since the Unix epoch, by the worker's clock.
    pub time_ms: u64,
    /// The stream that it was written to.
    pub stream: LogStream,
    /// The line without its line end; at most [`LOG_LINE_BYTES_MAX`] bytes.
    pub text: String,
}

/// Longest line of a log, in bytes. The rest of a longer line is cut off, and the line says so.
pub const LOG_LINE_BYTES_MAX: usize = 8 << 10;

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

/// From the leading coordinator to a worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "message", rename_all = "kebab-case")]
pub enum CoordinatorMessage {
    /// The answer to the worker's hello.
    Welcome {
        /// The leader.
        node: NodeId,
        /// The worker must send a message at least this often.
        heartbeat: Span,
    },
    /// Start the process of a task.
    Start {
        /// The task.
        task: TaskId,
        /// What the task does.
        assignment: Box<Assignment>,
        /// The resources that it may use.
        #[serde(default)]
        resources: GrantedResources,
        /// Its project, if roles are on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        tenant: Option<Box<Tenant>>,
        /// Absent: the leader is of an earlier release, and the worker derives them from the token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        secrets: Option<Box<TaskSecrets>>,
        /// Other workers could run it, so this one may answer with [`SetupFailure::Declined`].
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
        /// Time that the tasks have before they are killed; absent: `worker.stop_timeout`.
        #[serde(default)]
        deadline: Option<Span>,
        /// Why.
        reason: String,
    },
    /// Take tasks again. The worker answers with [`WorkerMessage::Staying`].
    Undrain,
    /// Send the stacks of a task's threads.
    Stacks {
        /// The number of the request, which the answer repeats.
        request: u64,
        /// The task.
        task: TaskId,
        /// Whether to save the stacks in the object store, because the process will be killed.
        keep: bool,
    },
    /// Check the host and answer with [`WorkerMessage::Checked`].
    Check {
        /// The number of the request, which the answer repeats.
        request: u64,
        /// Why.
        reason: String,
    },
    /// Run a heavy task of the leader. It needs no slot, and ends with the session at the latest.
    Offload {
        /// The number of the request, which the answer repeats.
        request: u64,
        /// The task; absent: cancel that of this request.
        task: Option<Box<Offload>>,
    },
    /// Upload the points that idle replicas have on the worker's disk, because somebody is about to read them.
    Upload {
        /// The number of the request, which the answer repeats.
        request: u64,
        /// The id of their workload.
        workload: Name,
    },
    /// Kill the process group of a task. Its exit event is the answer. Unknown tasks are ignored.
    Kill {
        /// The task.
        task: TaskId,
        /// Why.
        reason: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Rank, Step};
    use crate::units::ByteSize;

    #[test]
    fn messages_survive_the_wire() {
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
            event: TaskEvent::Exited { cause, saving: false, setup: None },
        };
        let json = serde_json::to_string(&message).expect("serialises");
        assert_eq!(serde_json::from_str::<WorkerMessage>(&json).expect("parses"), message);
        let stopped = RankReport::Stopped { step: Step(7), why: StopCause::MaxTime };
        let json = serde_json::to_string(&stopped).expect("serialises");
        assert_eq!(json, r#"{"report":"stopped","step":7,"why":"max-time"}"#);
        let older = r#"{"report":"stopped","step":7}"#;
        let older = serde_json::from_str::<RankReport>(older).expect("parses");
        assert_eq!(older, RankReport::Stopped { step: Step(7), why: StopCause::Order });
        let older = serde_json::from_str::<WorkerMessage>(r#"{"message":"leaving"}"#);
        let (deadline_ms, cause, scope) = (None, String::new(), LeaveScope::Ends);
        assert_eq!(older.expect("parses"), WorkerMessage::Leaving { deadline_ms, cause, scope });
    }
}
