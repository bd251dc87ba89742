//! Simulates Raft commits, as in `coordinator/src/leader/term.rs`: the leader decides ahead of its
//! commits, and effects and replies wait for their commit. When the leader changes, only a prefix
//! of the pending transactions is committed, and only a prefix of those has its effects executed.

use std::collections::VecDeque;

use coordinator_core::{Effect, Input, Millis, Records, Write};

use super::World;
use crate::support::{Saved, Step};

#[derive(Default)]
pub struct Commits {
    /// Uncommitted decisions, each with its time and request index.
    waiting: VecDeque<(Step, Millis, Option<usize>)>,
    /// The records as they were before the pending decisions. `Some` only while commits are
    /// delayed.
    saved: Option<Saved>,
    /// Guards against re-entry: effects cause new inputs, whose decisions must wait their turn.
    is_draining: bool,
    is_deposed: bool,
}

impl Commits {
    pub fn are_done(&self) -> bool {
        self.saved.is_none()
    }
}

impl World {
    pub(super) fn feed(&mut self, input: Input) {
        self.feed_request(input, None);
    }

    pub(super) fn feed_request(&mut self, input: Input, request: Option<usize>) {
        if self.commits.is_deposed {
            return;
        }

        let changes_workers = matches!(input, Input::Tick | Input::WorkerHello { .. });
        let id = request.map(|number| format!("request-{number}"));
        let mut steps = self.shell.feed(input, id.as_deref());
        steps.extend(changes_workers.then(|| self.shell.call_roll()).flatten());
        self.propose(steps, request);
    }

    fn propose(&mut self, steps: Vec<Step>, mut request: Option<usize>) {
        for step in steps {
            step.decision.reason.iter().for_each(|reason| self.tell(|| reason.clone()));
            self.commits.waiting.push_back((step, self.shell.now, request.take()));
        }
        if self.commits.are_done() {
            self.commit_all();
        }
    }

    pub(super) fn slow_down(&mut self) {
        self.commits.saved.get_or_insert_with(|| self.shell.save());
    }

    pub(super) fn commit_all(&mut self) {
        self.commits.saved = None;
        if !std::mem::replace(&mut self.commits.is_draining, true) {
            while !self.commits.waiting.is_empty() {
                self.commit_next(true);
            }
            self.commits.is_draining = false;
        }
    }

    /// Commits the oldest pending decision, and returns whether it had a transaction.
    fn commit_next(&mut self, has_effects: bool) -> bool {
        let (step, time, request) = self.commits.waiting.pop_front().expect("a decision");
        let Step { decision, workloads, .. } = step;
        if let Some(transaction) = &decision.transaction {
            let command = request.map(|number| self.clients.commit(number));
            self.audit.commit(time, transaction, &workloads, command);
        }

        if !has_effects {
            self.reach.note("lost effects", !decision.effects.is_empty());
            return decision.transaction.is_some();
        }

        if let (Some(number), Some(Ok(_))) = (request, &decision.reply) {
            self.acknowledge(number);
        }
        decision.effects.into_iter().for_each(|effect| self.carry_out(effect));
        decision.transaction.is_some()
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Send { session, message } => self.obey(session, message),
            Effect::CloseSession { session, .. } => {
                self.owner_of(session).and_then(|name| self.cut(name));
            }
            Effect::Adopt { job, generation, after } => {
                self.store.searches.push_back((job, generation, after));
            }
            Effect::Diagnose { job, generation } => {
                self.store.diagnoses.push_back((job, generation));
            }
            // A deposed leader's records include changes that were never committed.
            Effect::CollectGarbage { .. } if self.commits.is_deposed => {}
            Effect::CollectGarbage { job, ended } => self.plan_collection(job, ended),
            Effect::Delete { owner, workload, model } => {
                self.delete_files(&owner, &workload, model.as_deref());
            }
            Effect::StartTask { ticket, owner, task } => self.tasks.start(ticket, owner, task),
            Effect::PlaceTask { ticket, place } => self.tasks.place(ticket, &place),
            Effect::CancelTask { ticket } => self.tasks.cancel(ticket),
            Effect::Publish { .. } | Effect::ForgetSecret { .. } => {}
        }
    }

    /// Deposes the leader, and starts a new one after `milliseconds`.
    pub(super) fn change_leader(&mut self, milliseconds: u64) {
        self.reach.add("leaders", 1);
        if let Some(saved) = self.commits.saved.take() {
            let waiting = &mut self.commits.waiting;
            waiting.retain(|(it, ..)| it.outcome.is_some() || !it.decision.effects.is_empty());
            let kept = self.dice.below(waiting.len() as u64 + 1);
            let heard = self.dice.below(kept + 1);

            self.commits.is_deposed = true;
            let committed = (0..kept).filter(|at| self.commit_next(*at < heard)).count();
            self.commits.is_deposed = false;

            let lost =
                self.commits.waiting.drain(..).filter_map(|(it, ..)| it.decision.transaction);
            let lost = lost.count() as u64;
            self.tell(|| format!("{committed} transactions are committed, and {lost} are lost"));
            self.reach.add("lost transactions", lost);
            self.shell.truncate(saved, committed);
        }

        for name in self.worker_names() {
            self.cut(name);
        }
        self.tasks.forget_all();
        self.store.searches.clear();
        self.store.diagnoses.clear();

        self.shell.now = self.shell.now.plus(milliseconds);
        self.begin_term();
    }

    pub(super) fn begin_term(&mut self) {
        let first = self.shell.create_default();
        self.propose(Vec::from_iter(first), None);
        self.shell.new_leader();
        // A request can come before the first tick.
        if self.dice.one_in(2) {
            self.feed(Input::Tick);
        }
    }

    /// Asserts that replaying the log gives the same records, even with a snapshot and restore
    /// part-way through.
    pub(super) fn check_log(&mut self) {
        let (mut again, log) = (Records::default(), &self.shell.log);
        let cut = self.steps * 7 % (log.len() + 1);
        for (index, transaction) in log.iter().enumerate() {
            if index == cut {
                let restored = Records::restore(&again.snapshot()).expect("restores");
                assert!(again == restored, "the records differ after a snapshot");
                again = restored;
            }
            again.apply(index as u64 + 1, transaction);
        }

        assert!(again == self.shell.records, "the log gives other records");
        assert!(again.snapshot() == self.shell.records.snapshot(), "the snapshots differ");

        let writes = || log.iter().flat_map(|transaction| &transaction.writes);
        let evicted = writes().filter(|it| matches!(it, Write::Evict { .. })).count();
        let buried = writes().filter(|it| matches!(it, Write::Put { .. }) && it.deletes()).count();
        self.reach.add("transactions", log.len() as u64);
        self.reach.add("evicted", evicted as u64);
        self.reach.add("tombstones", buried as u64);
    }
}
