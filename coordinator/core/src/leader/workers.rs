//! Workers: sessions, leases and what each of them runs. Only `roster.rs` records something of it.
//!
//! The list of tasks in a worker's hello is the truth about what runs on it. A worker that sends nothing for
//! the time of its lease is lost: its tasks count as ended, and if it comes back with them they are killed.
//!
//! Only [`WorkerRegistry`] changes a [`Worker`] or a [`Task`]: the rest of the leader gets shared references.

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
use api::protocol::session::TaskView;
use api::protocol::tenant::{Isolation, WORKER_LABEL};
use api::records::{Placement, WorkerView};
use api::resources::{GrantedResources, HostResources};

use self::health::Health;
use self::leave::Leave;
use self::roster::Roster;
use super::cordon::SetupKey;
use super::index::Workload;
use crate::decision::{LeaderOptions, Millis, SessionId};
use crate::records::Records;

/// Workers known at once; each keeps a stream open. More is a mistake or an attack.
const WORKERS_MAX: usize = 4_096;
/// How often in a row a pause of the leader may extend a worker's lease.
pub(super) const EXCUSES_MAX: u32 = 16;

/// How far a task has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The order to start it was sent.
    #[default]
    Ordered,
    /// Its process runs.
    Started,
    /// It accepts connections from its peers, or requests.
    Listening,
    /// Its group is formed and its state restored.
    Running,
}

/// A task on a worker.
#[derive(Clone, Debug, Default)]
pub(super) struct Task {
    pub(super) stage: Stage,
    pub(super) address: Option<SocketAddr>,
    pub(super) fingerprint: Option<String>,
    pub(super) has_peers: bool,
    /// The generation it was last told to be in; stage, address and peers are of that one.
    pub(super) generation: Generation,
    /// It has run as a rank, so that it holds a state to go on from.
    pub(super) holds_state: bool,
    /// The step at which it last began to run.
    pub(super) step: Option<Step>,
    /// It has left its group between two steps, as ordered.
    pub(super) is_paused: bool,
    pub(super) pause_sent: bool,
    pub(super) stop_sent: bool,
    pub(super) kill_sent: bool,
    /// What it may use of its host.
    pub(super) granted: GrantedResources,
    /// The task's setup, once this leader has seen it succeed.
    pub(super) completed_setup: Option<SetupKey>,
}

impl Task {
    fn new(stage: Stage, generation: Generation, granted: GrantedResources) -> Self {
        Self { stage, generation, granted, ..Self::default() }
    }

    /// It was ordered to join another generation.
    fn joins(&mut self, generation: Generation) {
        // One whose process is not known to run yet must still be started.
        self.stage = self.stage.min(Stage::Started);
        (self.generation, self.address, self.has_peers) = (generation, None, false);
        // The order to join takes back orders to pause and to stop.
        (self.is_paused, self.pause_sent, self.stop_sent) = (false, false, false);
    }

    /// What a hello says of it, combined with what was known before. Orders may have been lost with the
    /// former session, so they count as not sent.
    fn from_view(view: &TaskView, known: Option<Self>) -> Self {
        let generation = view.generation();
        let mut known =
            known.unwrap_or_else(|| Self::new(Stage::Started, generation, view.resources.clone()));
        if known.generation != generation {
            known.joins(generation);
        }
        let address = view.address.or(known.address);
        let stage = if address.is_some() { Stage::Listening } else { Stage::Started };
        Self {
            stage: known.stage.max(stage),
            address,
            has_peers: view.has_peers,
            holds_state: view.holds_state || known.holds_state,
            stop_sent: false,
            pause_sent: false,
            kill_sent: false,
            ..known
        }
    }
}

/// A worker that this leader has heard of.
#[derive(Clone, Debug)]
pub(super) struct Worker {
    pub(super) host: String,
    pub(super) slots: u32,
    /// Whether its release can run the heavy tasks of the leader.
    pub(super) takes_offloads: bool,
    /// Whether its release lets programs be ranks.
    pub(super) has_rank_sockets: bool,
    /// The highest level of the commands that its release can read.
    pub(super) level: u32,
    pub(super) isolation: Isolation,
    pub(super) resources: Arc<HostResources>,
    price: HostPrice,
    pub(super) incarnation: u64,
    pub(super) session: Option<SessionId>,
    /// When it last sent something.
    pub(super) heard: Millis,
    /// How often since then this leader was paused.
    excused: u32,
    /// Its lease ran out, or it left without tasks. It has no tasks then.
    pub(super) is_lost: bool,
    /// It is leaving: nothing is placed on it.
    pub(super) is_leaving: bool,
    /// How and why.
    pub(super) leave: Leave,
    /// Whether its host may be given work.
    pub(super) health: Health,
    pub(super) tasks: BTreeMap<TaskId, Task>,
    /// Tasks that have ended and of which it still stores something, and since when. They use no slot.
    pub(super) saving: BTreeMap<TaskId, Millis>,
}

impl Worker {
    /// Whether it still stores something of a process of the workload that has ended.
    pub(super) fn is_saving(&self, workload: &Name) -> bool {
        !self.is_lost && self.saving.keys().any(|task| task.workload == *workload)
    }

    /// What one of its slots costs.
    pub(super) fn rate(&self) -> SlotRate {
        self.price.per_slot(self.slots)
    }
}

/// The workers that this leader knows, with their sessions, leases, health and tasks.
#[derive(Debug)]
pub(super) struct WorkerRegistry {
    workers: BTreeMap<Name, Worker>,
    /// The reverse of [`Worker::session`]: it has exactly the open sessions.
    sessions: BTreeMap<SessionId, Name>,
    /// Workers that were lost and are no longer listed: their hosts are checked when they come back.
    lost: BTreeSet<Name>,
    roster: Roster,
    grace: GracePeriod,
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
            lost: BTreeSet::new(),
            roster: roster::read(records),
            grace: GracePeriod {
                length_ms: options.grace_ms,
                deadline: now.plus(options.grace_ms),
                extensions: 0,
            },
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

    /// The workers in the order of their names, including recently lost ones.
    pub(super) fn iter(&self) -> btree_map::Iter<'_, Name, Worker> {
        self.workers.iter()
    }

    /// Like [`Self::iter`], without the names.
    pub(super) fn values(&self) -> btree_map::Values<'_, Name, Worker> {
        self.workers.values()
    }

    /// Whether the time that a new leader gives workers to connect is over.
    pub(super) fn is_past_grace(&self, now: Millis) -> bool {
        now >= self.grace.deadline
    }

    /// The task of a place of the current gang, if its worker has it.
    pub(super) fn task(&self, workload: &Workload, place: &Placement) -> Option<&Task> {
        self.workers.get(&place.worker)?.tasks.get(&workload.task(place))
    }

    /// Whether a worker still stores a checkpoint or files of a process that has ended.
    pub(super) fn is_saving(&self, workload: &Name) -> bool {
        self.workers.values().any(|worker| worker.is_saving(workload))
    }

    /// Describes a worker for `cluster workers`.
    pub(super) fn view_of(
        &self,
        name: &Name,
        worker: &Worker,
        used_slots: u32,
        now: Millis,
    ) -> WorkerView {
        let (state, mut reason) = worker.state();
        if reason.is_empty() {
            reason = worker.health.cordon.probation().unwrap_or_default();
        }
        let mut resources = HostResources::clone(&worker.resources);
        resources.labels.remove(WORKER_LABEL);
        WorkerView {
            name: name.clone(),
            host: worker.host.clone(),
            slots: worker.slots,
            resources,
            used: used_slots,
            attached: worker.session.is_some(),
            state,
            reason,
            lease_ms: match worker.is_lost {
                true => 0,
                false => self.lease_ms.saturating_sub(now.since(worker.heard)),
            },
            last_seen_ms: None,
            price: worker.price,
            // Only its session knows.
            has_identity: false,
            tasks: worker.tasks.keys().map(ToString::to_string).collect(),
        }
    }
}
