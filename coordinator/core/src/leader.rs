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
//! The state is divided among components whose fields are private to their modules. The methods of [`Leader`], in
//! the other files of `leader/`, make the decisions that involve several components.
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
mod gang_tracker;
mod goodput;
mod idle;
mod index;
mod leadership;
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
mod rules;
mod schedule;
mod scheduler;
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
mod work_queue;
mod worker_events;
mod worker_views;
mod workers;

pub use claims::name_to_claim;
pub use worker_views::TaskPlace;

use std::collections::BTreeSet;

use api::ids::NodeId;
use api::protocol::session::{TaskEvent, WorkerMessage};
use api::records::Phase;

use self::events::Watches;
use self::gang_tracker::GangTracker;
use self::index::Index;
use self::leadership::Leadership;
use self::ledger::Ledger;
use self::owners::Owners;
use self::retain::Retention;
use self::scheduler::Scheduler;
use self::work_queue::WorkQueue;
use self::workers::WorkerRegistry;
use crate::decision::{Decision, Input, LeaderOptions, Millis, Refusal};
use crate::draft::Draft;
use crate::records::{Records, Unavailable};
use crate::transaction::RecordKey;

/// With more workloads than this, it takes too long to look at all of them after each hello and each commit.
const FEW_WORKLOADS: usize = 64;

/// What the leader knows beyond the records. Never holds a secret.
#[derive(Debug)]
pub struct Leader {
    options: LeaderOptions,
    /// The time of the present decision.
    now: Millis,
    leadership: Leadership,
    index: Index,
    gangs: GangTracker,
    work_queue: WorkQueue,
    workers: WorkerRegistry,
    scheduler: Scheduler,
    retention: Retention,
    owners: Owners,
    ledger: Ledger,
    watches: Watches,
}

impl Leader {
    /// A leader that knows no worker yet. `node`: its coordinator.
    pub fn new(options: LeaderOptions, node: NodeId, records: &Records, now: Millis) -> Self {
        let (mut index, mut owners) = (Index::new(records), Owners::new(records));
        index.take_unpublished().into_iter().for_each(|command| owners.look_at(command));

        Self {
            leadership: Leadership::new(node, now),
            gangs: GangTracker::new(&index),
            work_queue: WorkQueue::new(&index),
            workers: WorkerRegistry::new(&options, records, now),
            scheduler: Scheduler::new(records, &index),
            retention: Retention::new(options.retention_ms, records, now),
            ledger: Ledger::new(records),
            watches: Watches::default(),
            options,
            now,
            index,
            owners,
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
        self.scheduler.refresh_terms(records);
        records.take_fault();
        let is_request = matches!(input, Input::Command { .. });
        let mut decision = self.react(records, input);
        if let Some(fault) = records.take_fault() {
            if decision.transaction.take().is_some_and(|it| !it.writes.is_empty()) {
                self.leadership.record_archive_fault(fault);
                return Decision::default();
            }
            if let Some(reply) = &mut decision.reply {
                decision.reason = Some(format!("refused: {fault}"));
                *reply = Err(fault.into());
            }
        }
        if let Some(transaction) = &mut decision.transaction {
            self.watches.add_events(
                records,
                &mut self.owners,
                &mut transaction.writes,
                is_request,
                now,
            );
            self.owners.written(&transaction.writes);
            self.scheduler.records_written(&transaction.writes);
            records.bury(&mut transaction.writes);
        }
        decision
    }

    /// Why the last decision was dropped, if the archive failed in the middle of it. This leader must then not be used.
    pub fn misled(&self) -> Option<&Unavailable> {
        self.leadership.archive_fault()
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
                    self.work_queue.extend(hello.tasks.iter().map(|it| it.task.workload.clone()));
                    self.scheduler.request_cycle();
                    reach = Reach::Slots;
                }
                self.hello(&mut draft, records, session, hello);
            }
            Input::WorkerMessage { session, message } => {
                if let WorkerMessage::Task { task, event } = &message {
                    reach = match event {
                        TaskEvent::Exited { .. } => {
                            // Running workloads that lack a task take the free slot before the queue does.
                            self.work_queue.slot_freed();
                            self.scheduler.task_exited(&task.workload);
                            Reach::Slots
                        }
                        _ => Reach::Workload,
                    };
                    self.work_queue.push(task.workload.clone());
                }
                let Some(worker) = self.workers.heard(session, self.now) else {
                    draft.because(format!("ignored a message of the closed session {session}"));
                    return draft.finish();
                };
                if !self.message(&mut draft, records, &worker, message) {
                    return draft.finish();
                }
            }
            Input::WorkerDetached { session } => {
                self.workers.detached(&mut draft, session);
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

    /// Updates what is known of the gangs of workloads that were written.
    fn follow(&mut self) {
        for id in self.work_queue.requeue_written() {
            let live = self.index.get(&id);
            if live.is_none_or(|workload| workload.phase() == Phase::Queued) {
                self.scheduler.request_cycle();
            }

            match live {
                Some(workload) => self.gangs.track(workload),
                None => self.gangs.forget(&id),
            }
        }
    }

    /// Ends the decision about a client's request, which contains nothing else.
    fn answer(&mut self, mut draft: Draft, reply: Result<RecordKey, Refusal>) -> Decision {
        if let Err(refusal) = &reply {
            draft.because(format!("refused: {refusal}"));
        }
        draft.answer(reply);
        self.scheduler.request_cycle();
        self.kill_unneeded(&mut draft, Some(&BTreeSet::new()));
        draft.finish()
    }

    /// Moves the workloads that are due one step, until one of them has something to commit.
    fn move_on(&mut self, draft: &mut Draft, records: &Records, reach: Reach) {
        let now = self.now;
        if reach == Reach::Cluster {
            self.work_queue.extend(self.index.placed().map(|workload| workload.id.clone()));
            self.scheduler.reset_starting(self.work_queue.due().clone());
            debug_assert_eq!(*self.scheduler.usage(), usage::Usage::new(self.index.placed()));
            let has_cordons = self.workers.has_cordons();
            let to_review = self.index.queue().filter(|workload| {
                has_cordons
                    || workload.overdue(now).is_some()
                    || !workload.status.setup.failed.is_empty()
            });
            self.work_queue.extend(to_review.map(|workload| workload.id.clone()));
            self.scheduler.request_full_cycle();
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
            && let Some(id) = self.work_queue.pop()
        {
            if let Some(workload) = self.index.get(&id).cloned() {
                self.advance(draft, records, &workload);
                if self.gangs.lacks_task(&workload) {
                    self.work_queue.wait_for_slot(id.clone());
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
            self.retention.collect_left(draft, &self.workers);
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
