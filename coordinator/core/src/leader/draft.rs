//! A decision in the making: at most one transaction, and the effects that follow its commit.

use api::ids::{Generation, Name, Rank, TaskId};
use api::protocol::events::JobEvent;
use api::protocol::session::{CoordinatorMessage, RankOrder};
use serde::Serialize;

use super::decision::{Decision, Effect, Refusal, SessionId};
use crate::transaction::{RecordKey, Transaction, Write};

#[derive(Debug, Default)]
pub(super) struct Draft {
    transaction: Transaction,
    effects: Vec<Effect>,
    reply: Option<Result<RecordKey, Refusal>>,
    reason: Option<String>,
    has_decided: bool,
}

impl Draft {
    /// Whether something is to be committed.
    pub(super) fn has_writes(&self) -> bool {
        !self.transaction.writes.is_empty()
    }

    /// Creates or replaces a record.
    pub(super) fn put<T: Serialize>(&mut self, key: RecordKey, record: &T) {
        let json = serde_json::to_vec(record)
            .expect("records are structs whose maps have text keys, which JSON can always hold");
        self.transaction.writes.push(Write::Put { key, json });
    }

    pub(super) fn delete(&mut self, key: RecordKey) {
        self.transaction.writes.push(Write::Delete { key });
    }

    pub(super) fn effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn send(&mut self, session: SessionId, message: CoordinatorMessage) {
        self.effect(Effect::Send { session, message });
    }

    pub(super) fn deliver(&mut self, session: SessionId, task: &TaskId, order: RankOrder) {
        self.send(session, CoordinatorMessage::Deliver { task: task.clone(), order });
    }

    pub(super) fn publish(&mut self, job: &Name, event: JobEvent) {
        self.effect(Effect::Publish { job: job.clone(), event });
    }

    pub(super) fn note(
        &mut self,
        job: &Name,
        generation: Generation,
        rank: Option<Rank>,
        text: impl Into<String>,
    ) {
        self.publish(job, JobEvent::Note { generation, rank, text: text.into() });
    }

    pub(super) fn answer(&mut self, reply: Result<RecordKey, Refusal>) {
        self.transaction.subject = reply.as_ref().ok().cloned();
        self.reply = Some(reply);
    }

    /// Says why nothing, or little, is done. The first reason counts.
    pub(super) fn because(&mut self, reason: impl Into<String>) {
        self.reason.get_or_insert_with(|| reason.into());
    }

    /// Says what a workload waits for.
    pub(super) fn waits(&mut self, workload: &Name, text: &str) {
        self.because(format!("`{workload}`: {text}"));
    }

    /// Says why something is written. This replaces a reason why something else is not done; of several
    /// such reasons the first counts.
    pub(super) fn decided(&mut self, reason: impl Into<String>) {
        if !self.has_decided {
            self.has_decided = true;
            self.reason = Some(reason.into());
        }
    }

    pub(super) fn finish(self) -> Decision {
        let Self { transaction, effects, reply, reason, .. } = self;
        // A request that changed nothing is recorded too: repeated later, it might change something.
        let is_empty = transaction.writes.is_empty() && transaction.subject.is_none();
        let transaction = (!is_empty).then_some(transaction);
        Decision { transaction, effects, reply, reason }
    }
}
