//! The decision logic of the Raft leader, as a state machine without I/O.
//!
//! [`Leader::decide`] is a function of the replicated records, the known worker state, an input and
//! the time. Anything that must survive a leader change is stored in the records. Anything that
//! workers can report again (which are connected, what they run) is held only in memory.
//!
//! Each input first updates the worker state. The affected workloads then advance one step from
//! their current state towards the desired one; a tick affects every workload that has tasks. A new
//! leader can therefore continue from the records and the workers' hello messages, and duplicate
//! messages are harmless.
//!
//! A *workload* is a training job, a command (a user program) or a set of endpoint replicas. Its
//! *gang* is the group of tasks that are scheduled together, and each placement of the gang is a
//! new *generation*. A `draft` is a decision that is still being built. The *archive* holds ended
//! records that have moved from Raft to the object store.
//!
//! The state is split into components whose fields are private to their modules. Decisions that
//! involve several components are methods of [`Leader`] in the other files of `leader/`.
//!
//! Invariants:
//! - A decision has at most one transaction, covering one record and its children. The caller ticks
//!   until no transaction is produced.
//! - The transaction for a client request contains only the requested change and trigger events.
//! - Metric reports and heartbeats never cause a transaction.
//! - A generation is placed only when no task of the previous one can still be running. Tasks on a
//!   lost worker count as exited; `standby.rs` may conclude that before the lease expires.

mod adoption;
mod archive;
mod backfill;
mod capabilities;
mod checkpoints;
mod claims;
mod client;
mod cordon;
mod cycle;
mod dedicated;
mod engine;
mod engine_nodes;
mod events;
mod excluded;
mod explain;
mod fallback;
mod free_resources;
mod gang;
mod gang_tracker;
mod goodput;
mod gpu_memory;
mod idle;
mod ignored;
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
mod replica_groups;
mod replicas;
mod reports;
mod resize;
mod resource_request;
mod resume;
mod retain;
mod rules;
mod schedule;
mod scheduler;
mod serving_engine;
mod setup;
mod shared_folder;
mod shares;
mod sizes;
mod snapshots;
mod spares;
mod standby;
mod starting;
pub(crate) mod time_limits;
mod tracking;
mod train;
mod unconfirmed;
mod usage;
mod watchdog;
mod work_queue;
mod worker_events;
mod worker_views;
mod workers;

pub use claims::name_to_claim;
pub use worker_views::TaskLocation;

use std::collections::BTreeSet;

use api::ids::NodeId;
use api::protocol::session::{TaskEvent, WorkerMessage};
use api::records::Phase;

use self::events::TriggerWatches;
use self::gang_tracker::GangTracker;
use self::index::WorkloadIndex;
use self::leadership::LeaderTerm;
use self::ledger::UsageLedger;
use self::owners::ReconcileTracker;
use self::retain::RetentionManager;
use self::scheduler::Scheduler;
use self::work_queue::WorkQueue;
use self::workers::WorkerRegistry;
use crate::decision::{Decision, LeaderInput, LeaderOptions, Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::records::{ArchiveUnavailable, Records};
use crate::transaction::RecordKey;

/// Above this many workloads, scanning all of them after every worker hello and commit is too slow.
const MAX_WORKLOADS_FOR_FULL_SCAN: usize = 64;

/// The leader's in-memory state, which supplements the records. Never holds secrets.
#[derive(Debug)]
pub struct Leader {
    options: LeaderOptions,
    /// The time of the current decision.
    now: Millis,
    leadership: LeaderTerm,
    index: WorkloadIndex,
    gangs: GangTracker,
    work_queue: WorkQueue,
    workers: WorkerRegistry,
    scheduler: Scheduler,
    retention: RetentionManager,
    reconcile_tracker: ReconcileTracker,
    ledger: UsageLedger,
    watches: TriggerWatches,
}

impl Leader {
    /// Creates the leader state for the coordinator `node`, with no workers connected yet.
    pub fn new(options: LeaderOptions, node: NodeId, records: &Records, now: Millis) -> Self {
        let mut index = WorkloadIndex::new(records);
        let mut reconcile_tracker = ReconcileTracker::new(records);
        index
            .take_unpublished()
            .into_iter()
            .for_each(|command| reconcile_tracker.mark_due(command));

        Self {
            leadership: LeaderTerm::new(node, now),
            gangs: GangTracker::new(&index),
            work_queue: WorkQueue::new(&index),
            workers: WorkerRegistry::new(&options, records, now),
            scheduler: Scheduler::new(records, &index),
            retention: RetentionManager::new(options.retention_ms, records, now),
            ledger: UsageLedger::new(records),
            watches: TriggerWatches::default(),
            options,
            now,
            index,
            reconcile_tracker,
        }
    }

    /// Decides how to handle one input. `records` must reflect all earlier decisions. If a decision
    /// cannot be committed, the caller must drop this leader.
    ///
    /// The caller must respond to a repeated request ID from [`Records::request_outcome`]. Deciding again
    /// would reject the request, because the first attempt has already taken the name.
    pub fn decide(&mut self, records: &Records, now: Millis, input: LeaderInput) -> Decision {
        self.now = now;
        self.sync_written_workloads();
        self.scheduler.refresh_quotas(records);

        // Clear any earlier archive read error, so that the check below covers only this decision.
        records.take_archive_error();
        let is_request = matches!(input, LeaderInput::Command { .. });
        let mut decision = self.handle_input(records, input);

        if let Some(error) = records.take_archive_error() {
            // The writes may be based on missing records, so discard them.
            if decision.transaction.take().is_some_and(|it| !it.writes.is_empty()) {
                self.leadership.record_archive_error(error);
                return Decision::default();
            }
            if let Some(reply) = &mut decision.reply {
                decision.reason = Some(format!("refused: {error}"));
                *reply = Err(error.into());
            }
        }

        if let Some(transaction) = &mut decision.transaction {
            self.watches.add_events(
                records,
                &mut self.reconcile_tracker,
                &mut transaction.writes,
                is_request,
                now,
            );
            self.reconcile_tracker.on_records_written(&transaction.writes);
            self.scheduler.on_records_written(&transaction.writes);
            records.convert_deletes_to_tombstones(&mut transaction.writes);
        }
        decision
    }

    /// Returns the archive error that caused the last decision to be discarded, if any. This leader
    /// must not be used after such an error.
    pub fn archive_error(&self) -> Option<&ArchiveUnavailable> {
        self.leadership.archive_error()
    }

    /// Returns whether there are so many workloads that only periodic ticks should scan them all.
    pub fn has_many_workloads(&self) -> bool {
        self.index.len() > MAX_WORKLOADS_FOR_FULL_SCAN
    }

    fn handle_input(&mut self, records: &Records, input: LeaderInput) -> Decision {
        let mut draft = DecisionBuilder::default();
        let mut scope = ChangeScope::Cluster;
        match input {
            LeaderInput::WasPaused { milliseconds } => {
                self.compensate_for_pause(milliseconds);
                return draft.finish();
            }
            LeaderInput::PoolAnnounced { valid_for_ms } => {
                self.workers.expect_pool_until(self.now.plus(valid_for_ms));
                return draft.finish();
            }
            LeaderInput::Archive(step) => {
                self.apply_archive_step(&mut draft, records, step);
                return draft.finish();
            }
            LeaderInput::Command { caller, command } => {
                let reply = self.authorize_and_execute(&mut draft, records, &caller, command);
                return self.finish_request(draft, reply);
            }
            LeaderInput::WorkerHello { session, hello } => {
                // All workers reconnect to a new leader at once, so avoid a full scan for each.
                if self.has_many_workloads() {
                    self.work_queue.extend(hello.tasks.iter().map(|it| it.task.workload.clone()));
                    self.scheduler.request_cycle();
                    scope = ChangeScope::Slots;
                }
                self.handle_worker_hello(&mut draft, records, session, hello);
            }
            LeaderInput::WorkerMessage { session, message } => {
                if let WorkerMessage::Task { task, event } = &message {
                    scope = match event {
                        TaskEvent::Exited { .. } => {
                            // Running workloads that are missing a task get the freed slot before
                            // queued ones.
                            self.work_queue.on_slot_freed();
                            self.scheduler.on_task_exited(&task.workload);
                            ChangeScope::Slots
                        }
                        _ => ChangeScope::Workload,
                    };
                    self.work_queue.push(task.workload.clone());
                }

                let Some(worker) = self.workers.renew_lease(session, self.now) else {
                    draft.explain_inaction(format!(
                        "ignored a message from closed session {session}"
                    ));
                    return draft.finish();
                };
                if !self.handle_worker_message(&mut draft, records, &worker, message) {
                    return draft.finish();
                }
            }
            LeaderInput::WorkerDetached { session } => {
                self.workers.detach(&mut draft, session, self.now);
                scope = if self.has_many_workloads() { ChangeScope::Workload } else { scope };
            }
            LeaderInput::Adopted { job, generation, checkpoints } => {
                self.adopt_checkpoints(&mut draft, records, &job, generation, checkpoints);
            }
            LeaderInput::Diagnosed { job, generation, suspect, text } => {
                self.handle_diagnosis(&mut draft, &job, generation, suspect, text);
            }
            LeaderInput::TaskReady { ticket, workers, attempt } => {
                self.offload_task(&mut draft, ticket, &workers, &attempt);
                scope = ChangeScope::Workload;
            }
            LeaderInput::TaskEnded { ticket, result } => {
                self.reconcile_tracker.record_task_result(ticket, result);
                scope = ChangeScope::Workload;
            }
            LeaderInput::Demand { source, demands } => {
                self.record_demand_reports(records, &source, demands);
                scope = ChangeScope::Workload;
            }
            LeaderInput::Tick => self.reconcile_tracker.fire_timers(self.now),
            LeaderInput::Committed => scope = ChangeScope::Slots,
        }

        self.advance_workloads(&mut draft, records, scope);
        draft.finish()
    }

    /// Updates gang tracking for the workloads whose records were written.
    fn sync_written_workloads(&mut self) {
        for id in self.work_queue.requeue_written() {
            let live_workload = self.index.get(&id);
            if live_workload.is_none_or(|workload| workload.phase() == Phase::Queued) {
                self.scheduler.request_cycle();
            }

            match live_workload {
                Some(workload) => self.gangs.track(workload),
                None => self.gangs.forget(&id),
            }
        }
    }

    /// Completes the decision for a client request, without adding unrelated writes.
    fn finish_request(
        &mut self,
        mut draft: DecisionBuilder,
        reply: Result<RecordKey, Rejection>,
    ) -> Decision {
        if let Err(rejection) = &reply {
            draft.explain_inaction(format!("refused: {rejection}"));
        }
        draft.set_reply(reply);

        self.scheduler.request_cycle();
        self.kill_unneeded_tasks(&mut draft, Some(&BTreeSet::new()));
        draft.finish()
    }

    /// Advances each due workload by one step, stopping when one has something to commit.
    fn advance_workloads(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        scope: ChangeScope,
    ) {
        let now = self.now;
        if scope == ChangeScope::Cluster {
            self.work_queue.extend(self.index.placed().map(|workload| workload.id.clone()));
            self.scheduler.set_starting_workloads(self.work_queue.due().clone());
            debug_assert_eq!(
                *self.scheduler.usage(),
                usage::UsageTracker::new(self.index.placed())
            );

            let has_cordons = self.workers.has_cordons();
            let workloads_to_check = self.index.queued().filter(|workload| {
                has_cordons
                    || workload.exceeded_limit(now).is_some()
                    || !workload.status.setup.failures.is_empty()
            });
            self.work_queue.extend(workloads_to_check.map(|workload| workload.id.clone()));
            self.scheduler.request_full_cycle();
            self.expire_leases(draft);
        }

        if scope >= ChangeScope::Slots {
            self.check_hosts(draft);
        }

        // Reconcile parents first, so that an endpoint can abandon a model before its replica is
        // restarted.
        if self.options.should_reconcile {
            self.mark_unconfirmed(draft);
            self.reconcile_due(draft, records);
        }

        let mut visited_ids = BTreeSet::new();
        while !draft.has_writes()
            && let Some(id) = self.work_queue.pop()
        {
            if let Some(workload) = self.index.get(&id).cloned() {
                self.advance_workload(draft, records, &workload);
                if self.gangs.is_missing_tasks(&workload) {
                    self.work_queue.wait_for_slot(id.clone());
                }
            }
            visited_ids.insert(id);
        }

        if scope >= ChangeScope::Slots && !draft.has_writes() {
            self.schedule(draft);
        }
        if scope >= ChangeScope::Slots && !draft.has_writes() {
            self.expire_records(draft, records);
        }
        if scope >= ChangeScope::Slots || draft.has_writes() {
            self.kill_unneeded_tasks(
                draft,
                (scope != ChangeScope::Cluster).then_some(&visited_ids),
            );
            self.retention.collect_exited_jobs(draft, &self.workers);
        }
    }

    /// Returns the error for a workload record that cannot be read, if any. This leader must not be
    /// used in that case, because it would kill the workload's tasks.
    pub fn unreadable_workload_error(&self) -> Option<&str> {
        self.index.read_error()
    }
}

/// How much state an input may have changed. Everything else is checked on the next tick.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum ChangeScope {
    /// A single workload.
    Workload,
    /// A single workload and the number of free slots.
    Slots,
    /// Anything: a worker connected or left, or time has passed.
    Cluster,
}
