//! The messages between a worker and the leading coordinator, and between a worker and its ranks.
//!
//! The standard input of a rank is one end of a socket pair. The worker writes [`RankOrder`]s to it
//! and the rank writes [`RankReport`]s back, one JSON document per line. The first order is always
//! [`RankOrder::Assignment`]. Secrets reach a rank only through this socket, never as arguments or in
//! the environment. End of file means that the worker is gone, and the rank exits at once.

use std::collections::BTreeMap;
use std::net::SocketAddr;

pub use api_job::MESSAGE_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::config::{ServeSection, StoreSection};
use crate::data_report::ChannelReport;
use crate::diagnosis::flight::FlightLog;
use crate::diagnosis::host::HostFacts;
use crate::diagnosis::stacks::{StackDump, StackFrame};
use crate::ids::{Generation, Name, NodeId, Rank, Secret, Step, TaskId};
use crate::job::JobSpec;
use crate::price::HostPrice;
use crate::protocol::data_plane::DataPlane;
use crate::protocol::events::{CheckpointFact, Evaluation, ModelFact, StepMetrics};
pub use crate::protocol::exit_cause::ExitCause;
use crate::protocol::offload::{Offload, Outcome};
use crate::protocol::tenant::{Reach, Tenant};
use crate::provenance::Provenance;
use crate::resources::{GrantedResources, HostResources};
use crate::rules::{Mark, Verdict, Watch};
use crate::spec::command::CommandAssignment;
use crate::spec::serving::Serving;
use crate::spec::transform::{Progress, Share};
use crate::tracking::Dataset;
use crate::units::Span;

/// The request number of the flight log that a rank sends by itself when it fails. The worker saves
/// it in the object store.
pub const FLIGHT_LAST: u64 = 0;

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
    /// Must equal the coordinator's cluster token.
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
    /// Whether the programs of its commands can be ranks, and save checkpoints through it. Not in earlier releases.
    #[serde(default)]
    pub has_rank_sockets: bool,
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

/// What a task does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Assignment {
    /// Be one rank of a train gang.
    Train(TrainAssignment),
    /// Serve a model.
    Serve(ServeAssignment),
    /// Run a program.
    Command(CommandAssignment),
}

impl Assignment {
    /// The generation in which the task starts.
    pub fn generation(&self) -> Generation {
        match self {
            Self::Train(train) => train.generation,
            Self::Serve(serve) => serve.generation,
            Self::Command(command) => command.generation,
        }
    }

    /// Whether the task belongs to a group that starts together. A worker runs only one generation of such a group at a
    /// time.
    pub fn is_in_gang(&self) -> bool {
        matches!(self, Self::Train(_) | Self::Command(_))
    }

    /// Whether it needs no slot of its own, because it replaces a replica that ends soon.
    pub fn shares_slot(&self) -> bool {
        matches!(self, Self::Serve(serve) if !serve.former.is_empty())
    }

    /// Whether it starts as a spare.
    pub fn is_spare(&self) -> bool {
        matches!(self, Self::Train(train) if train.spare)
            || matches!(self, Self::Command(command) if command.spare)
    }

    /// Changes the assignment of a rank or a spare whose process has not started yet to a newer generation.
    pub fn joins(&mut self, regroup: &Regroup) {
        match self {
            Self::Train(train) => train.joins(regroup),
            Self::Command(command) => command.joins(regroup),
            Self::Serve(_) => {}
        }
    }
}

impl CommandAssignment {
    /// Changes it to a newer generation. `peers` stay those of the former one.
    pub fn joins(&mut self, regroup: &Regroup) {
        self.generation = regroup.generation;
        self.rank = regroup.rank;
        self.world_size = regroup.world_size;
        self.restore = regroup.restore.clone();
        self.secret = Some(regroup.secret.clone());
        self.spare = false;
    }

    /// Its place as a rank. `None`: it is a spare, or its leader knows no such ranks.
    pub fn place(&self) -> Option<Regroup> {
        Some(Regroup {
            generation: self.generation,
            rank: self.rank,
            world_size: self.world_size,
            restore: self.restore.clone(),
            secret: self.secret.clone().filter(|_| !self.spare)?,
            elapsed: Span::millis(0),
            reason: "the process has started".into(),
        })
    }
}

impl TrainAssignment {
    /// Changes the assignment of a process that has not started yet to a newer generation.
    pub fn joins(&mut self, regroup: &Regroup) {
        self.generation = regroup.generation;
        self.rank = regroup.rank;
        self.world_size = regroup.world_size;
        self.restore = regroup.restore.clone();
        self.secret = regroup.secret.clone();
        self.elapsed = regroup.elapsed;
        self.spare = false;
    }
}

/// The assignment of one rank.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrainAssignment {
    /// The job, with its id in place of its name.
    pub spec: JobSpec,
    /// The generation of the job's ranks.
    pub generation: Generation,
    /// The rank of this process.
    pub rank: Rank,
    /// Number of ranks of the job.
    pub world_size: u32,
    /// Number of this process among the job's processes on the same worker, from 0.
    pub local_rank: u32,
    /// Number of the job's processes on the same worker.
    pub local_world_size: u32,
    /// The checkpoint to restore; absent: start at step 0.
    pub restore: Option<CheckpointFact>,
    /// The secret with which the ranks of this generation authenticate each other.
    pub secret: Secret,
    /// Running time since the job was submitted or resumed; it counts for `stop.max_time`.
    pub elapsed: Span,
    /// Whether it is a spare: it reads the data, builds the model, reports [`RankReport::Ready`] and
    /// waits for a [`RankOrder::Regroup`]. `rank` and `world_size` have no meaning for a spare.
    #[serde(default)]
    pub spare: bool,
    /// What the worker looks for in its points. It is not in `spec`, which earlier releases would refuse.
    #[serde(default, skip_serializing_if = "Watch::is_empty")]
    pub watch: Watch,
}

/// The place of a running process in the next generation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Regroup {
    /// The next generation.
    pub generation: Generation,
    /// Its rank in that generation.
    pub rank: Rank,
    /// Number of ranks.
    pub world_size: u32,
    /// The checkpoint to restore if no rank has a newer state in memory.
    pub restore: Option<CheckpointFact>,
    /// The secret with which the ranks of that generation authenticate each other.
    pub secret: Secret,
    /// As in [`TrainAssignment`].
    pub elapsed: Span,
    /// Why, for logs.
    pub reason: String,
}

impl RankOrder {
    /// The order to stop without a model.
    pub fn stop(reason: impl Into<String>) -> Self {
        Self::Stop { reason: reason.into(), with_model: false }
    }
}

/// The assignment of one replica of an endpoint.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServeAssignment {
    /// The endpoint.
    pub endpoint: Name,
    /// The generation of the replicas.
    pub generation: Generation,
    /// The model to serve.
    pub model: ModelFact,
    /// Address to listen on; port 0: any free port.
    pub listen: SocketAddr,
    /// Replicas of the former model. The new one must be able to answer a request that they have answered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<SocketAddr>,
    /// Number of GPUs that it was granted.
    #[serde(default)]
    pub gpus: u32,
    /// Number of replicas that are expected to share its host, including this one.
    #[serde(default)]
    pub per_host: u32,
    /// If it is a process of a transform: it asks the model itself, and ends when it has all answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Box<Share>>,
    /// How it serves.
    #[serde(default, skip_serializing_if = "Serving::is_plain")]
    pub serving: Serving,
}

/// From a worker to its rank or replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case")]
pub enum RankOrder {
    /// Always first.
    Assignment {
        /// What to do.
        assignment: Box<Assignment>,
        /// How to reach the object store, with the worker's credentials.
        store: StoreSection,
        /// How to reach the other ranks.
        data: DataPlane,
        /// Settings of model servers.
        serve: ServeSection,
        /// How the program that serves the model is started: the standard input of `cluster exec`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exec: Option<serde_json::Value>,
        /// Only replicas of the same endpoint know it.
        secret: Secret,
        /// What its manifests may name; absent: anything.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reach: Option<Box<Reach>>,
    },
    /// Every rank listens: connect to the others and form the group.
    Peers {
        /// The generation of the group. A process of another generation ignores the order.
        generation: Generation,
        /// The address of each rank, in the order of the ranks.
        addresses: Vec<SocketAddr>,
    },
    /// Leave the group, keep the process, the model and the state, and join the next generation.
    Regroup(Box<Regroup>),
    /// Finish the step, leave the group together with all other ranks, report [`RankReport::Paused`]
    /// and wait for a [`RankOrder::Regroup`].
    Pause {
        /// Why.
        reason: String,
    },
    /// Finish the current step, write a checkpoint and exit with code 0. A later
    /// [`RankOrder::Regroup`] cancels this order.
    Stop {
        /// Why.
        reason: String,
        /// Whether the ranks also write the model of that step.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        with_model: bool,
    },
    /// Answer at once with a [`RankReport::Flight`], whatever the training loop is doing.
    Flight {
        /// The number of the request, which the answer repeats.
        request: u64,
        /// Number of operations to send at most, the latest ones.
        entries: u32,
    },
    /// Answer at once with a [`RankReport::Stacks`], whatever the training loop is doing.
    Stacks,
}

/// One line from a rank or replica to its worker. It names the generation, so that a report about an
/// earlier group is never taken for one about the current group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RankLine {
    /// The generation that the process was in.
    pub generation: Generation,
    /// The report.
    pub report: RankReport,
}

/// From a rank or replica to its worker, which passes it on to the leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "kebab-case")]
pub enum RankReport {
    /// It listens for its peers (train) or for requests (serve).
    Listening {
        /// The address.
        address: SocketAddr,
        /// Numeric fingerprint of this process; empty for replicas.
        fingerprint: String,
    },
    /// The content of the data channels, before it listens (rank 0 only).
    Data {
        /// One report per channel.
        channels: Vec<ChannelReport>,
    },
    /// A part of what the first process of a job or command runs with. Its worker finds this.
    Found {
        /// Its source and its packages.
        provenance: Box<Provenance>,
        /// Its data channels.
        datasets: Vec<Dataset>,
    },
    /// A spare has read the data and built the model.
    Ready {
        /// Numeric fingerprint of this process.
        fingerprint: String,
    },
    /// Its group broke or could not be formed. It keeps its state and waits for a
    /// [`RankOrder::Regroup`].
    Broken {
        /// Completed steps of the state that it has in memory; absent: it has none.
        step: Option<Step>,
        /// The error.
        message: String,
        /// The rank that caused the error.
        blames: Option<Rank>,
    },
    /// It has left its group between two steps, and waits for a [`RankOrder::Regroup`].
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
    /// It starts something between two steps that may take much longer than a step (rank 0 only).
    Busy {
        /// What, such as validation or the last checkpoint.
        what: String,
    },
    /// A validation finished (rank 0 only).
    Evaluation(Evaluation),
    /// Values that are only stored, such as those of a skipped step. The worker does not pass them on.
    Points(Evaluation),
    /// Something that the status of the workload should say, such as a limit that was exceeded.
    Warning {
        /// One sentence.
        text: String,
    },
    /// The last metrics of a command (rank 0 only), or those of a replica since its last such report.
    Measured {
        /// The values by name.
        #[serde(flatten, with = "crate::metrics")]
        metrics: BTreeMap<String, f64>,
    },
    /// How far a process of a transform has come.
    Answered(Progress),
    /// What its worker has found in its points.
    Judged {
        /// Of the rules that have something new to say.
        verdicts: Vec<Verdict>,
        /// Those that it has reached since the last report.
        marks: Vec<Mark>,
    },
    /// A checkpoint is complete in the store (rank 0 of a job, or any process of a command).
    Checkpoint(CheckpointFact),
    /// The program of a command has saved a file among its checkpoints in this generation. Its worker finds this.
    Progressed,
    /// The training loop of a program has ended on all ranks. Its process is an ordinary one of a command again.
    Released {
        /// Completed steps.
        step: Step,
    },
    /// The model is written (rank 0 only).
    Finished(ModelFact),
    /// It ends before the last step, after it has reported its last checkpoint.
    Stopped {
        /// Completed steps.
        step: Step,
        /// Why.
        #[serde(default)]
        why: StopCause,
    },
    /// It failed, and exits right after this with a code other than 0.
    Failed {
        /// The error.
        message: String,
        /// Whether it can help to try again; false for a mistake of the user.
        retryable: bool,
        /// The rank that caused the error, if it was not this one.
        blames: Option<Rank>,
        /// The checkpoint that it should restore and that is damaged or incomplete.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        damaged: Option<Step>,
    },
    /// Its last collective operations. The worker answers the request with it or saves it; it never
    /// becomes part of a record.
    Flight {
        /// The number of the [`RankOrder::Flight`], or [`FLIGHT_LAST`].
        request: u64,
        /// The log; absent: there is none yet.
        log: Option<Box<FlightLog>>,
    },
    /// The stacks of its threads. The worker answers the request with them or saves them.
    Stacks {
        /// The id and the stack of each thread, the innermost frame first.
        threads: Vec<(u32, Vec<StackFrame>)>,
        /// What is missing, and why; empty: nothing.
        absent: String,
    },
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

#[cfg(test)]
mod tests {
    use super::*;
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
        let message =
            WorkerMessage::Task { task, event: TaskEvent::Exited { cause, saving: false } };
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
