//! Simulates Raft commits, as in `coordinator/src/leader/term.rs`. The leader keeps deciding while
//! earlier transactions are uncommitted, but effects and replies wait for their commit. When the
//! leader changes, only a prefix of the pending transactions is committed, and only a prefix of
//! those has its effects executed.

use std::collections::VecDeque;

use coordinator_core::{Effect, LeaderInput, Millis, RecordWrite, Records};

use super::World;
use crate::support::{DecisionStep, RollbackPoint};

#[derive(Default)]
pub struct CommitQueue {
    /// Uncommitted decisions, each with its time and request index.
    pending: VecDeque<(DecisionStep, Millis, Option<usize>)>,
    /// The records as they were before the pending decisions. `Some` only while commits are
    /// delayed.
    rollback_point: Option<RollbackPoint>,
    /// Guards against re-entry: effects cause new inputs, whose decisions must wait their turn.
    is_draining: bool,
    is_deposed: bool,
}

impl CommitQueue {
    pub fn is_immediate(&self) -> bool {
        self.rollback_point.is_none()
    }
}

impl World {
    pub(super) fn feed(&mut self, input: LeaderInput) {
        self.feed_request(input, None);
    }

    pub(super) fn feed_request(&mut self, input: LeaderInput, request_index: Option<usize>) {
        if self.commits.is_deposed {
            return;
        }

        let changes_workers = matches!(input, LeaderInput::Tick | LeaderInput::WorkerHello { .. });
        let id = request_index.map(|number| format!("request-{number}"));
        let mut steps = self.harness.feed(input, id.as_deref());
        steps.extend(changes_workers.then(|| self.harness.record_worker_set()).flatten());
        self.store.pending_claims.extend(self.harness.leader.take_claim_requests());
        self.propose(steps, request_index);
    }

    pub(super) fn propose(&mut self, steps: Vec<DecisionStep>, mut request_index: Option<usize>) {
        for step in steps {
            step.decision
                .reason
                .iter()
                .for_each(|reason| self.append_to_transcript(|| reason.clone()));
            self.commits.pending.push_back((step, self.harness.now, request_index.take()));
        }
        if self.commits.is_immediate() {
            self.commit_all();
        }
    }

    pub(super) fn delay_commits(&mut self) {
        self.commits.rollback_point.get_or_insert_with(|| self.harness.save_rollback_point());
    }

    pub(super) fn commit_all(&mut self) {
        self.commits.rollback_point = None;
        if !std::mem::replace(&mut self.commits.is_draining, true) {
            while !self.commits.pending.is_empty() {
                // `true`: also run the decision's effects.
                self.commit_next(true);
            }
            self.commits.is_draining = false;
        }
    }

    /// Commits the oldest pending decision, and returns whether it had a transaction.
    fn commit_next(&mut self, should_run_effects: bool) -> bool {
        let (step, time, request_index) = self.commits.pending.pop_front().expect("a decision");
        let DecisionStep { decision, workloads, .. } = step;
        if let Some(transaction) = &decision.transaction {
            let command = request_index.map(|number| self.clients.mark_committed(number));
            self.audit.check_commit(time, transaction, &workloads, command);
        }

        if !should_run_effects {
            self.coverage.count_if("lost effects", !decision.effects.is_empty());
            return decision.transaction.is_some();
        }

        if let (Some(number), Some(Ok(_))) = (request_index, &decision.reply) {
            self.acknowledge(number);
        }
        decision.effects.into_iter().for_each(|effect| self.execute_effect(effect));
        decision.transaction.is_some()
    }

    fn execute_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Send { session, message } => self.handle_leader_message(session, message),
            Effect::CloseSession { session, .. } => {
                self.worker_for_session(session).and_then(|name| self.drop_connection(name));
            }
            Effect::Adopt { job, generation, after } => {
                self.store.searches.push_back((job, generation, after));
            }
            Effect::Diagnose { job, generation } => {
                self.store.diagnoses.push_back((job, generation));
            }
            // Skip garbage collection for a deposed leader, because its records include changes
            // that were never committed.
            Effect::CollectGarbage { .. } if self.commits.is_deposed => {}
            Effect::CollectGarbage { job, ended_generation: exited_generation } => {
                self.schedule_garbage_collection(job, exited_generation)
            }
            Effect::Delete { owner, workload, model } => {
                self.delete_files(&owner, &workload, model.as_deref());
            }
            Effect::StartTask { ticket, owner, task } => self.tasks.start(ticket, owner, task),
            Effect::PlaceTask { ticket, placement: task_placement } => {
                self.tasks.place(ticket, &task_placement)
            }
            Effect::CancelTask { ticket } => self.tasks.cancel(ticket),
            Effect::Publish { .. } | Effect::ForgetSecret { .. } => {}
        }
    }

    /// Deposes the leader, and starts a new one after `outage_ms`.
    pub(super) fn change_leader(&mut self, outage_ms: u64) {
        self.coverage.add("leaders", 1);
        if let Some(rollback_point) = self.commits.rollback_point.take() {
            let pending = &mut self.commits.pending;
            pending.retain(|(it, ..)| it.outcome.is_some() || !it.decision.effects.is_empty());
            let surviving_count = self.rng.below(pending.len() as u64 + 1);
            let executed_count = self.rng.below(surviving_count + 1);

            self.commits.is_deposed = true;
            let committed_count = (0..surviving_count)
                .filter(|index| self.commit_next(*index < executed_count))
                .count();
            self.commits.is_deposed = false;

            let lost_transactions =
                self.commits.pending.drain(..).filter_map(|(it, ..)| it.decision.transaction);
            let lost_count = lost_transactions.count() as u64;
            self.append_to_transcript(|| {
                format!("{committed_count} transactions are committed, and {lost_count} are lost")
            });
            self.coverage.add("lost transactions", lost_count);
            self.harness.truncate_log(rollback_point, committed_count);
        }

        for name in self.worker_names() {
            self.drop_connection(name);
        }
        self.tasks.forget_all();
        self.store.searches.clear();
        self.store.diagnoses.clear();
        self.store.pending_claims.clear();

        self.harness.now = self.harness.now.plus(outage_ms);
        self.start_term();
    }

    pub(super) fn start_term(&mut self) {
        let initial_step = self.harness.create_default_experiment();
        self.propose(Vec::from_iter(initial_step), None);
        self.harness.fail_over();
        // A request can come before the first tick.
        if self.rng.one_in(2) {
            self.feed(LeaderInput::Tick);
        }
    }

    /// Asserts that replaying the log gives the same records, even with a snapshot and restore
    /// part-way through.
    pub(super) fn check_log_replay(&mut self) {
        let mut replayed = Records::default();
        let log = &self.harness.log;
        // An arbitrary but reproducible position in the log.
        let snapshot_index = self.steps_started * 7 % (log.len() + 1);
        for (index, transaction) in log.iter().enumerate() {
            if index == snapshot_index {
                let restored = Records::restore(&replayed.snapshot()).expect("restores");
                assert!(replayed == restored, "the records differ after a snapshot");
                replayed = restored;
            }
            replayed.apply(index as u64 + 1, transaction);
        }

        assert!(replayed == self.harness.records, "the log gives other records");
        assert!(replayed.snapshot() == self.harness.records.snapshot(), "the snapshots differ");

        let writes = || log.iter().flat_map(|transaction| &transaction.writes);
        let evicted_count = writes().filter(|it| matches!(it, RecordWrite::Evict { .. })).count();
        let tombstone_count =
            writes().filter(|it| matches!(it, RecordWrite::Put { .. }) && it.is_delete()).count();
        self.coverage.add("transactions", log.len() as u64);
        self.coverage.add("evicted", evicted_count as u64);
        self.coverage.add("tombstones", tombstone_count as u64);
    }
}
