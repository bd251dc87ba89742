//! The leader's registry of workers, with their sessions, leases and tasks. Only the roster (the
//! worker list in `roster.rs`) and pending drain requests are persisted.
//!
//! A worker opens each session with a hello message, whose task list is authoritative. A worker
//! that is silent for the length of its lease is lost: its tasks count as exited, and are killed if
//! it returns with them.
//!
//! Only [`WorkerRegistry`] modifies a [`Worker`] or a [`TaskState`]; the rest of the leader gets
//! shared references.

mod health;
mod leave;
mod roster;
mod sessions;
mod setups;
mod tasks;

pub(super) use health::HealthNotice;
pub(super) use sessions::LostTasks;

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::net::SocketAddr;
use std::sync::Arc;

use api::ids::{Generation, Name, Step, TaskId};
use api::price::{HostPrice, SlotRate};
use api::protocol::capabilities::MissingCapability;
use api::protocol::session::TaskView;
use api::protocol::tenant::{IsolationSupport, WORKER_LABEL};
use api::records::{Placement, WorkerView};
use api::resources::{GrantedResources, HostResources};

use self::health::HostHealth;
use self::leave::LeaveState;
use self::roster::Roster;
use super::cordon::SetupKey;
use super::index::Workload;
use crate::decision::{LeaderOptions, Millis, SessionId};
use crate::records::Records;

/// Limit on known workers, each of which holds a stream open. Exceeding it indicates a mistake or
/// an attack.
const MAX_WORKERS: usize = 4_096;
/// How many times in a row a worker's lease may be extended because the leader process was paused.
pub(super) const MAX_DEADLINE_EXTENSIONS: u32 = 16;

/// A task's progress through startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TaskStage {
    /// The start order was sent.
    #[default]
    StartRequested,
    /// The process is running.
    Started,
    /// The task accepts requests or connections from its peers.
    Listening,
    /// The task has joined its group and restored its state.
    Running,
}

/// The leader's view of a task on a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskState {
    pub(super) stage: TaskStage,
    pub(super) address: Option<SocketAddr>,
    /// Reported by the task at startup, and compared between the ranks of a job.
    pub(super) fingerprint: Option<String>,
    /// Whether the task has been sent the addresses of the other ranks.
    pub(super) has_peers: bool,
    /// The generation (incarnation of the workload's group of tasks) that the task was last ordered
    /// to join. `stage`, `address` and `has_peers` apply to that generation.
    pub(super) generation: Generation,
    /// Whether the task has run as a rank, and so holds training state to continue from.
    pub(super) holds_state: bool,
    /// The step at which the task last started running.
    pub(super) step: Option<Step>,
    /// Whether the task has obeyed a pause order and left its group between two steps.
    pub(super) is_paused: bool,
    pub(super) pause_sent: bool,
    pub(super) stop_sent: bool,
    /// Whether a stop order has told the task that one of its peers has failed.
    peer_failure_sent: bool,
    pub(super) kill_sent: bool,
    /// The host resources that the task may use.
    pub(super) granted_resources: GrantedResources,
    /// The task's setup, once this leader has seen it succeed.
    pub(super) completed_setup: Option<SetupKey>,
    /// The hardware error that is ending the task, as its worker has reported.
    pub(super) hardware_error: Option<String>,
}

impl TaskState {
    fn new(stage: TaskStage, generation: Generation, granted_resources: GrantedResources) -> Self {
        Self { stage, generation, granted_resources, ..Self::default() }
    }

    /// Resets the per-generation state after an order to join another generation.
    fn join_generation(&mut self, generation: Generation) {
        // Go back to `Started`, but leave a task at `StartRequested` if its process has not started
        // yet.
        self.stage = self.stage.min(TaskStage::Started);
        self.generation = generation;
        self.address = None;
        self.has_peers = false;
        // A join order supersedes pause and stop orders.
        self.is_paused = false;
        self.pause_sent = false;
        self.stop_sent = false;
    }

    /// Merges a task's entry in a hello message with its previous state. Orders may have been lost
    /// with the previous session, so they count as unsent.
    fn from_view(view: &TaskView, previous: Option<Self>) -> Self {
        let generation = view.generation();
        let mut previous = previous
            .unwrap_or_else(|| Self::new(TaskStage::Started, generation, view.resources.clone()));
        if previous.generation != generation {
            previous.join_generation(generation);
        }

        let address = view.address.or(previous.address);
        let stage = if address.is_some() { TaskStage::Listening } else { TaskStage::Started };
        Self {
            stage: previous.stage.max(stage),
            address,
            has_peers: view.has_peers,
            holds_state: view.holds_state || previous.holds_state,
            stop_sent: false,
            pause_sent: false,
            kill_sent: false,
            ..previous
        }
    }
}

/// A worker that has connected to this leader.
#[derive(Clone, Debug)]
pub(super) struct Worker {
    pub(super) host: String,
    pub(super) slots: u32,
    /// Whether the worker can run heavy tasks offloaded by the leader.
    pub(super) supports_offloading: bool,
    /// The compatibility level of the worker's release.
    pub(super) feature_level: u32,
    pub(super) isolation: IsolationSupport,
    /// The capabilities that failed the worker's startup check.
    pub(super) missing_capabilities: Vec<MissingCapability>,
    pub(super) resources: Arc<HostResources>,
    price: HostPrice,
    /// Identifies the worker process, and changes when the worker restarts.
    pub(super) incarnation: u64,
    pub(super) session: Option<SessionId>,
    /// When the worker's session closed, unless it has opened another.
    pub(super) disconnected_at: Option<Millis>,
    /// Where the worker exchanges in-memory checkpoints with other workers.
    pub(super) snapshot_address: Option<SocketAddr>,
    /// When the worker's last message arrived.
    pub(super) last_heard_at: Millis,
    /// How many leader pauses have extended the lease since the last message.
    lease_extensions: u32,
    /// Whether the lease expired or the worker left without tasks. A lost worker has no tasks.
    pub(super) is_lost: bool,
    /// Whether the worker is leaving, in which case it gets no new tasks.
    pub(super) is_leaving: bool,
    /// How and why the worker is leaving.
    pub(super) leave_state: LeaveState,
    /// Determines whether the host may get new tasks.
    pub(super) health: HostHealth,
    pub(super) tasks: BTreeMap<TaskId, TaskState>,
    /// Exited tasks whose files are still uploading, each with the time when the wait started.
    /// These use no slot.
    pub(super) pending_uploads: BTreeMap<TaskId, Millis>,
}

impl Worker {
    /// Returns whether the worker is still uploading files of an exited process of the workload.
    pub(super) fn is_uploading(&self, workload: &Name) -> bool {
        !self.is_lost && self.pending_uploads.keys().any(|task| task.workload == *workload)
    }

    /// Returns the price of one slot.
    pub(super) fn slot_rate(&self) -> SlotRate {
        self.price.per_slot(self.slots)
    }
}

/// The workers that this leader knows, with their sessions, leases, health and tasks.
#[derive(Debug)]
pub(super) struct WorkerRegistry {
    workers: BTreeMap<Name, Worker>,
    /// The reverse index of [`Worker::session`], containing exactly the open sessions.
    sessions: BTreeMap<SessionId, Name>,
    /// Lost workers that have been pruned from `workers`. Their hosts get a health check if they
    /// return.
    unlisted_lost_workers: BTreeSet<Name>,
    roster: Roster,
    grace: GracePeriod,
    /// Until when an autoscaler is known to be able to add workers.
    pool_expected_until: Millis,
    lease_ms: u64,
    heartbeat_ms: u64,
}

/// The time that a new leader gives workers to connect.
#[derive(Debug)]
struct GracePeriod {
    length_ms: u64,
    deadline: Millis,
    /// How many pauses of the leader have moved the deadline since a worker last came back.
    extensions: u32,
}

impl WorkerRegistry {
    /// Reads the roster and starts the grace period. No worker is attached yet.
    pub(super) fn new(options: &LeaderOptions, records: &Records, now: Millis) -> Self {
        Self {
            workers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            unlisted_lost_workers: BTreeSet::new(),
            roster: roster::load_roster(records),
            grace: GracePeriod {
                length_ms: options.grace_ms,
                deadline: now.plus(options.grace_ms),
                extensions: 0,
            },
            pool_expected_until: Millis(0),
            lease_ms: options.lease_ms,
            heartbeat_ms: options.heartbeat.as_millis(),
        }
    }

    pub(super) fn get(&self, name: &Name) -> Option<&Worker> {
        self.workers.get(name)
    }

    pub(super) fn contains(&self, name: &Name) -> bool {
        self.workers.contains_key(name)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty()
    }

    /// Iterates over the workers in name order, including recently lost ones.
    pub(super) fn iter(&self) -> btree_map::Iter<'_, Name, Worker> {
        self.workers.iter()
    }

    /// Like [`Self::iter`], without the names.
    pub(super) fn values(&self) -> btree_map::Values<'_, Name, Worker> {
        self.workers.values()
    }

    /// Returns whether the grace period for connecting to a new leader is over.
    pub(super) fn is_past_grace(&self, now: Millis) -> bool {
        now >= self.grace.deadline
    }

    /// Returns the task for one of the workload's current placements, if its worker has it.
    pub(super) fn task(&self, workload: &Workload, placement: &Placement) -> Option<&TaskState> {
        self.workers.get(&placement.worker)?.tasks.get(&workload.task_id(placement))
    }

    /// Returns whether any worker is still uploading a checkpoint or files of an exited process of
    /// the workload.
    pub(super) fn is_uploading(&self, workload: &Name) -> bool {
        self.workers.values().any(|worker| worker.is_uploading(workload))
    }

    /// Describes a worker for `cluster workers`.
    pub(super) fn build_view(
        &self,
        name: &Name,
        worker: &Worker,
        used_slots: u32,
        now: Millis,
    ) -> WorkerView {
        let (state, mut reason) = worker.state();
        if reason.is_empty() {
            reason = worker.health.cordon.probation_message().unwrap_or_default();
        }

        let mut resources = HostResources::clone(&worker.resources);
        resources.labels.remove(WORKER_LABEL);

        WorkerView {
            name: name.clone(),
            host: worker.host.clone(),
            slots: worker.slots,
            resources,
            used_slots,
            is_connected: worker.session.is_some(),
            state,
            reason,
            lease_ms: match worker.is_lost {
                true => 0,
                false => self.lease_ms.saturating_sub(now.since(worker.last_heard_at)),
            },
            last_seen_ms: None,
            price: worker.price,
            // Whether the worker has an identity is known only to the code that serves its session.
            has_identity: false,
            // This depends on the cluster's roles, so `Leader::workers` sets it.
            restriction: None,
            tasks: worker.tasks.keys().map(ToString::to_string).collect(),
        }
    }
}
