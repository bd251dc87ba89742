//! Builds up a decision: at most one transaction, and the effects that follow its commit.

use api::ids::{Generation, Name, Rank, TaskId};
use api::protocol::events::JobEvent;
use api::protocol::session::{CoordinatorMessage, RankOrder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::decision::{Decision, Effect, Refusal, SessionId};
use crate::transaction::{RecordKey, Transaction, Write};

#[derive(Debug, Default)]
pub(crate) struct Draft {
    transaction: Transaction,
    effects: Vec<Effect>,
    reply: Option<Result<RecordKey, Refusal>>,
    reason: Option<String>,
    has_decided: bool,
}

impl Draft {
    /// Returns whether there is anything to commit.
    pub(crate) fn has_writes(&self) -> bool {
        !self.transaction.writes.is_empty()
    }

    pub(crate) fn writes(&self) -> &[Write] {
        &self.transaction.writes
    }

    /// Returns the total size of the pending writes.
    pub(crate) fn bytes(&self) -> usize {
        self.transaction.writes.iter().map(Write::bytes).sum()
    }

    /// Creates or replaces a record.
    pub(crate) fn put<T: Serialize>(&mut self, key: RecordKey, record: &T) {
        let json = serde_json::to_vec(record)
            .expect("records are structs whose maps have text keys, which JSON can always hold");
        self.transaction.writes.push(Write::Put { key, json });
    }

    pub(crate) fn delete(&mut self, key: RecordKey) {
        self.transaction.writes.push(Write::Delete { key });
    }

    pub(crate) fn write(&mut self, write: Write) {
        self.transaction.writes.push(write);
    }

    pub(crate) fn has_written(&self, key: &RecordKey) -> bool {
        self.transaction.writes.iter().any(|write| write.key() == key)
    }

    /// Returns the latest value that this decision has written for a record.
    pub(crate) fn written<T: DeserializeOwned>(&self, wanted: &RecordKey) -> Option<T> {
        self.transaction.writes.iter().rev().find_map(|write| match write {
            Write::Put { key, json } if key == wanted => serde_json::from_slice(json).ok(),
            _ => None,
        })
    }

    /// Requests a garbage collection while ranks may still be writing.
    pub(crate) fn collect_garbage(&mut self, job: &Name) {
        self.effect(Effect::CollectGarbage { job: job.clone(), ended: None });
    }

    pub(crate) fn effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn send(&mut self, session: SessionId, message: CoordinatorMessage) {
        self.effect(Effect::Send { session, message });
    }

    pub(crate) fn deliver(&mut self, session: SessionId, task: &TaskId, order: RankOrder) {
        self.send(session, CoordinatorMessage::Deliver { task: task.clone(), order });
    }

    pub(crate) fn publish(&mut self, job: &Name, event: JobEvent) {
        self.effect(Effect::Publish { job: job.clone(), event });
    }

    pub(crate) fn note(
        &mut self,
        job: &Name,
        generation: Generation,
        rank: Option<Rank>,
        text: impl Into<String>,
    ) {
        self.publish(
            job,
            JobEvent::Note { generation, rank, text: text.into(), is_warning: false },
        );
    }

    pub(crate) fn answer(&mut self, reply: Result<RecordKey, Refusal>) {
        self.transaction.subject = reply.as_ref().ok().cloned();
        self.reply = Some(reply);
    }

    /// Records why little or nothing is done. The first reason wins.
    pub(crate) fn because(&mut self, reason: impl Into<String>) {
        self.reason.get_or_insert_with(|| reason.into());
    }

    /// Records what a workload is waiting for.
    pub(crate) fn waits(&mut self, workload: &Name, text: &str) {
        self.because(format!("`{workload}`: {text}"));
    }

    /// Records why something is written. This overrides any reason for inaction, and the first such
    /// reason wins.
    pub(crate) fn decided(&mut self, reason: impl Into<String>) {
        if !self.has_decided {
            self.has_decided = true;
            self.reason = Some(reason.into());
        }
    }

    pub(crate) fn finish(self) -> Decision {
        let Self { transaction, effects, reply, reason, .. } = self;
        // A request that changed nothing is still recorded, because a later retry might otherwise
        // change something.
        let is_empty = transaction.writes.is_empty() && transaction.subject.is_none();
        let transaction = (!is_empty).then_some(transaction);
        Decision { transaction, effects, reply, reason }
    }
}
