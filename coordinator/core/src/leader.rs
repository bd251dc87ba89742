//! The leader's decisions.
//!
//! [`Leader::decide`] is a function of the records, what is known of the workers, an input and the time. What
//! must survive a change of leader is in the records. What workers can report again (which are attached,
//! what they run) is only in memory.
//!
//! Each input first updates what is known of the workers. Then the workloads that it may concern are moved
//! one step from their present state towards the wanted one; a tick concerns all that have tasks. A new
//! leader can therefore continue from the records and the workers' hellos, and a repeated message changes
//! nothing.
//!
//! Invariants:
//! - a decision has at most one transaction, about one record and its children; the caller ticks until there is none;
//! - the transaction of a client's request contains only what it asks for, and the events of triggers;
//! - reported metrics and heartbeats lead to no transaction;
//! - a generation is placed only when no task of the former one can still run.

mod adoption;
mod archive;
mod asks;
mod backfill;
mod claims;
mod client;
mod cordon;
mod cycle;
mod dedicated;
mod deploy;
mod engine;
mod events;
mod excluded;
mod explain;
mod fallback;
mod gang;
mod goodput;
mod health;
mod idle;
mod index;
mod leave;
mod ledger;
mod offload;
mod owners;
mod policy;
mod preempt;
mod presence;
mod program;
mod queue;
mod reconcile;
mod regroup;
mod replicas;
mod reports;
mod retain;
mod room;
mod roster;
mod rules;
mod schedule;
mod setup;
mod shared_folder;
mod shares;
mod spares;
mod starting;
mod tracking;
mod train;
mod unconfirmed;
mod usage;
pub(crate) mod wait;
mod watchdog;
mod workers;

pub use claims::name_to_claim;
pub use workers::TaskPlace;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::ids::{Name, NodeId};
use api::protocol::session::{TaskEvent, WorkerMessage};
use api::records::{Moment, Phase};

use self::gang::Gang;
use self::index::{Index, Workload};
use self::owners::Owners;
use self::workers::Worker;
use crate::decision::{Decision, Input, LeaderOptions, Millis, Refusal, SessionId};
use crate::draft::Draft;
use crate::kinds::Kind;
use crate::kinds::team::{self, Project};
use crate::names;
use crate::records::{Records, Unavailable};
use crate::transaction::RecordKey;

/// With more workloads than this, it takes too long to look at all of them after each hello and each commit.
const FEW_WORKLOADS: usize = 64;

/// What the leader knows beyond the records. Never holds a secret.
#[derive(Debug)]
pub struct Leader {
    options: LeaderOptions,
    node: NodeId,
    /// When it began to lead.
    since: Millis,
    /// Until when it waits for the workers, and how often its pauses have extended that since one has come back.
    grace: (Millis, u32),
    /// The time of the present decision.
    now: Millis,
    index: Index,
    usage: usage::Usage,
    owners: Owners,
    ledger: ledger::Ledger,
    watches: events::Watches,
    workers: BTreeMap<Name, Worker>,
    /// Workers that were lost and are no longer listed: their hosts are checked when they come back.
    lost: BTreeSet<Name>,
    roster: roster::Roster,
    /// Moments that are added to a job's history with the next change of its record.
    moments: BTreeMap<Name, Vec<Moment>>,
    sessions: BTreeMap<SessionId, Name>,
    /// What is known of the current generation of every workload that has not ended.
    gangs: BTreeMap<Name, Gang>,
    /// Jobs that have ended while some of their ranks may still run.
    uncollected: VecDeque<Workload>,
    /// Workloads that were written since the last decision.
    changed: BTreeSet<Name>,
    /// Workloads that are to be looked at.
    due: BTreeSet<Name>,
    /// Workloads that may have places whose tasks are not on their workers yet.
    starting: BTreeSet<Name>,
    /// The queue was looked at, and nothing that could change the result has happened since.
    is_settled: bool,
    /// Workloads that have ended, by the time of their end, if records are deleted after a while.
    ended: BTreeSet<(u64, Name)>,
    /// When the archive is next searched for further ones.
    next_expiry: Millis,
    /// When further archived children may be deleted. Absent: a portion has just been.
    next_portion: Option<Millis>,
    /// A decision has missed archived records.
    misled: Option<Unavailable>,
    /// The largest number that was used in an id.
    numbers: u64,
    /// How many ranks elastic jobs give up because others wait for their slots.
    gives: BTreeMap<Name, u32>,
    queue_state: queue::QueueState,
    /// The quotas and budgets of projects.
    terms: BTreeMap<String, shares::Terms>,
    /// Whether roles are on with `--strict`.
    is_strict: bool,
    /// A project or the roles were written since these were read.
    has_old_terms: bool,
    /// Workloads that lacked a task when they were last looked at.
    lacking: BTreeSet<Name>,
    /// Workloads whose replicas were ready under the former leader, until they are marked as unconfirmed.
    inherited_replicas: Vec<Name>,
}

impl Leader {
    /// A leader that knows no worker yet. `node`: its coordinator.
    pub fn new(options: LeaderOptions, node: NodeId, records: &Records, now: Millis) -> Self {
        let (mut index, mut owners) = (Index::new(records), Owners::new(records));
        index.take_unpublished().into_iter().for_each(|command| owners.look_at(command));
        // Placed by an earlier leader, or not placed at all.
        let found =
            |workload: &Workload| (workload.id.clone(), Gang::new(workload.generation(), None));
        let gangs = index.live().map(found).collect();
        let ended = names::ended(records, options.retention_ms.is_some());
        let starting = index.placed().map(|workload| workload.id.clone()).collect();
        let serving = index.placed().filter(|workload| {
            workload.phase() == Phase::Running && !workload.status.replicas.is_empty()
        });
        let inherited_replicas = serving.map(|workload| workload.id.clone()).collect();
        Self {
            grace: (now.plus(options.grace_ms), 0),
            options,
            node,
            since: now,
            now,
            usage: usage::Usage::new(index.placed()),
            index,
            owners,
            ledger: ledger::Ledger::new(records),
            watches: BTreeMap::new(),
            workers: BTreeMap::new(),
            lost: BTreeSet::new(),
            roster: roster::read(records),
            moments: BTreeMap::new(),
            sessions: BTreeMap::new(),
            gangs,
            uncollected: VecDeque::new(),
            changed: BTreeSet::new(),
            due: BTreeSet::new(),
            starting,
            is_settled: false,
            ended,
            next_expiry: now,
            next_portion: Some(now),
            misled: None,
            numbers: 0,
            gives: BTreeMap::new(),
            queue_state: queue::QueueState::default(),
            terms: shares::terms(records),
            is_strict: team::is_strict(records),
            has_old_terms: false,
            lacking: BTreeSet::new(),
            inherited_replicas,
        }
    }

    /// Decides what to do about one input. `records` must contain everything that was decided before. If a
    /// decision could not be committed, drop the leader.
    ///
    /// The caller answers a repeated request id from [`Records::outcome`]: a new decision would refuse the
    /// request, because the first attempt has already used the name.
    pub fn decide(&mut self, records: &Records, now: Millis, input: Input) -> Decision {
        self.now = now;
        self.follow();
        if std::mem::take(&mut self.has_old_terms) {
            (self.terms, self.is_settled) = (shares::terms(records), false);
            self.is_strict = team::is_strict(records);
        }
        records.take_fault();
        let is_request = matches!(input, Input::Command { .. });
        let mut decision = self.react(records, input);
        if let Some(fault) = records.take_fault() {
            if decision.transaction.take().is_some_and(|it| !it.writes.is_empty()) {
                self.misled = Some(fault);
                return Decision::default();
            }
            if let Some(reply) = &mut decision.reply {
                decision.reason = Some(format!("refused: {fault}"));
                *reply = Err(fault.into());
            }
        }
        if let Some(transaction) = &mut decision.transaction {
            self.add_events(records, &mut transaction.writes, is_request);
            self.owners.written(&transaction.writes);
            self.has_old_terms = transaction
                .writes
                .iter()
                .map(|it| it.key())
                .any(|key| key.kind == Project::NAME || team::sets_strictness(&key.kind));
            records.bury(&mut transaction.writes);
        }
        decision
    }

    /// Why the last decision was dropped, if the archive failed in the middle of it. This leader must then not be used.
    pub fn misled(&self) -> Option<&Unavailable> {
        self.misled.as_ref()
    }

    /// Whether only the periodic ticks should look at all workloads.
    pub fn is_large(&self) -> bool {
        self.index.len() > FEW_WORKLOADS
    }

    fn react(&mut self, records: &Records, input: Input) -> Decision {
        let mut draft = Draft::default();
        let mut reach = Reach::Cluster;
        match input {
            Input::WasAway { milliseconds } => {
                self.was_away(milliseconds);
                return draft.finish();
            }
            Input::Archive(step) => {
                self.archive(&mut draft, records, step);
                return draft.finish();
            }
            Input::Command { caller, command } => {
                let reply = self.enter(&mut draft, records, &caller, command);
                return self.answer(draft, reply);
            }
            Input::WorkerHello { session, hello } => {
                // All workers say hello to a new leader at once.
                if self.is_large() {
                    self.due.extend(hello.tasks.iter().map(|it| it.task.workload.clone()));
                    (self.is_settled, reach) = (false, Reach::Slots);
                }
                self.hello(&mut draft, records, session, hello);
            }
            Input::WorkerMessage { session, message } => {
                if let WorkerMessage::Task { task, event } = &message {
                    reach = match event {
                        TaskEvent::Exited { .. } => {
                            // Running workloads that lack a task take the free slot before the queue does.
                            self.due.append(&mut self.lacking);
                            self.is_settled = false;
                            self.starting.insert(task.workload.clone());
                            Reach::Slots
                        }
                        _ => Reach::Workload,
                    };
                    self.due.insert(task.workload.clone());
                }
                let Some(worker) = self.heard(session) else {
                    draft.because(format!("ignored a message of the closed session {session}"));
                    return draft.finish();
                };
                if !self.message(&mut draft, records, &worker, message) {
                    return draft.finish();
                }
            }
            Input::WorkerDetached { session } => {
                self.detached(&mut draft, session);
                reach = if self.is_large() { Reach::Workload } else { reach };
            }
            Input::Adopted { job, generation, facts } => {
                self.adopted(&mut draft, records, &job, generation, facts);
            }
            Input::Diagnosed { job, generation, suspect, text } => {
                self.diagnosed(&mut draft, &job, generation, suspect, text);
            }
            Input::TaskReady { ticket, workers, attempt } => {
                self.offload(&mut draft, ticket, &workers, &attempt);
                reach = Reach::Workload;
            }
            Input::TaskEnded { ticket, result } => {
                self.owners.task_ended(ticket, result);
                reach = Reach::Workload;
            }
            Input::Demand { source, demands } => {
                self.note_demands(records, &source, demands);
                reach = Reach::Workload;
            }
            Input::Tick => self.owners.wake(self.now),
            Input::Committed => reach = Reach::Slots,
        }
        self.move_on(&mut draft, records, reach);
        draft.finish()
    }

    fn lacks_task(&self, workload: &Workload) -> bool {
        let has_ends = || self.gangs.get(&workload.id).is_some_and(|gang| !gang.ends.is_empty());
        workload.is_placed() && (workload.gang().len() < workload.tasks().1 as usize || has_ends())
    }

    /// Updates what is known of the gangs of workloads that were written.
    fn follow(&mut self) {
        for id in std::mem::take(&mut self.changed) {
            self.due.insert(id.clone());
            let found = self.index.get(&id);
            self.is_settled &= found.is_some_and(|workload| workload.phase() != Phase::Queued);
            let Some(workload) = found else {
                self.gangs.remove(&id);
                self.moments.remove(&id);
                continue;
            };
            let generation = workload.generation();
            let gang = self.gangs.entry(id).or_insert_with(|| Gang::new(generation, None));
            if gang.generation != generation {
                *gang = Gang::new(generation, None);
            }
        }
    }

    /// Ends the decision about a client's request, which contains nothing else.
    fn answer(&mut self, mut draft: Draft, reply: Result<RecordKey, Refusal>) -> Decision {
        if let Err(refusal) = &reply {
            draft.because(format!("refused: {refusal}"));
        }
        draft.answer(reply);
        self.is_settled = false;
        self.kill_unneeded(&mut draft, Some(&BTreeSet::new()));
        draft.finish()
    }

    /// Moves the workloads that are due one step, until one of them has something to commit.
    fn move_on(&mut self, draft: &mut Draft, records: &Records, reach: Reach) {
        let now = self.now;
        if reach == Reach::Cluster {
            self.due.extend(self.index.placed().map(|workload| workload.id.clone()));
            self.starting.clone_from(&self.due);
            debug_assert_eq!(self.usage, usage::Usage::new(self.index.placed()));
            let has_cordons = self.has_cordons();
            let to_review = self.index.queue().filter(|workload| {
                has_cordons
                    || workload.overdue(now).is_some()
                    || !workload.status.setup.failed.is_empty()
            });
            self.due.extend(to_review.map(|workload| workload.id.clone()));
            (self.is_settled, self.queue_state.is_unfinished) = (false, true);
            self.expire(draft);
        }
        if reach >= Reach::Slots {
            self.check_hosts(draft);
        }
        // Parents come first: an endpoint gives up a model before its replica is started again.
        if self.options.reconciles {
            self.mark_unconfirmed(draft);
            self.reconcile_due(draft, records);
        }
        let mut looked_at = BTreeSet::new();
        while !draft.has_writes()
            && let Some(id) = self.due.pop_first()
        {
            if let Some(workload) = self.index.get(&id).cloned() {
                self.advance(draft, records, &workload);
                if self.lacks_task(&workload) {
                    self.lacking.insert(id.clone());
                }
            }
            looked_at.insert(id);
        }
        if reach >= Reach::Slots && !draft.has_writes() {
            self.schedule(draft);
        }
        if reach >= Reach::Slots && !draft.has_writes() {
            self.expire_records(draft, records);
        }
        if reach >= Reach::Slots || draft.has_writes() {
            self.kill_unneeded(draft, (reach != Reach::Cluster).then_some(&looked_at));
            self.collect_left(draft);
        }
    }

    /// Why the record of a workload cannot be read, if there is such a one. This leader must then not be used: it would
    /// kill the tasks of that workload.
    pub fn unreadable(&self) -> Option<&str> {
        self.index.unreadable()
    }
}

/// How much an input may have changed. The rest is looked at with the next tick.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Reach {
    /// One workload.
    Workload,
    /// One workload, and how many slots are free.
    Slots,
    /// Anything: a worker connected or left, or time has passed.
    Cluster,
}
