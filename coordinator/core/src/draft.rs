//! Builds up the leader's decision for one input: at most one transaction, and the effects that
//! follow its commit.

use api::ids::{Generation, Name, Rank, TaskId};
use api::protocol::events::JobEvent;
use api::protocol::session::{CoordinatorMessage, RankOrder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::decision::{Decision, Effect, Rejection, SessionId};
use crate::transaction::{RecordKey, RecordWrite, Transaction};

#[derive(Debug, Default)]
pub(crate) struct DecisionBuilder {
    transaction: Transaction,
    effects: Vec<Effect>,
    reply: Option<Result<RecordKey, Rejection>>,
    reason: Option<String>,
    has_decision_reason: bool,
}

impl DecisionBuilder {
    /// Returns whether there is anything to commit.
    pub(crate) fn has_writes(&self) -> bool {
        !self.transaction.writes.is_empty()
    }

    pub(crate) fn writes(&self) -> &[RecordWrite] {
        &self.transaction.writes
    }

    /// Returns the total size of the pending writes.
    pub(crate) fn write_bytes(&self) -> usize {
        self.transaction.writes.iter().map(RecordWrite::approximate_size).sum()
    }

    /// Creates or replaces a record.
    pub(crate) fn put<T: Serialize>(&mut self, key: RecordKey, record: &T) {
        let json = serde_json::to_vec(record)
            .expect("records are structs whose maps have text keys, which JSON can always hold");
        self.transaction.writes.push(RecordWrite::Put { key, json });
    }

    pub(crate) fn delete(&mut self, key: RecordKey) {
        self.transaction.writes.push(RecordWrite::Delete { key });
    }

    pub(crate) fn write(&mut self, write: RecordWrite) {
        self.transaction.writes.push(write);
    }

    pub(crate) fn has_written(&self, key: &RecordKey) -> bool {
        self.transaction.writes.iter().any(|write| write.key() == key)
    }

    /// Returns the latest value that this decision has written for a record.
    pub(crate) fn pending_value<T: DeserializeOwned>(&self, target_key: &RecordKey) -> Option<T> {
        self.transaction.writes.iter().rev().find_map(|write| match write {
            RecordWrite::Put { key, json } if key == target_key => {
                serde_json::from_slice(json).ok()
            }
            _ => None,
        })
    }

    /// Requests the deletion of old checkpoints. Incomplete ones are left alone, because ranks may
    /// still be writing them.
    pub(crate) fn collect_garbage(&mut self, job: &Name) {
        self.push_effect(Effect::CollectGarbage { job: job.clone(), ended_generation: None });
    }

    pub(crate) fn push_effect(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn send(&mut self, session: SessionId, message: CoordinatorMessage) {
        self.push_effect(Effect::Send { session, message });
    }

    /// Sends an order to a rank through its worker's session.
    pub(crate) fn deliver(&mut self, session: SessionId, task: &TaskId, order: RankOrder) {
        self.send(session, CoordinatorMessage::Deliver { task: task.clone(), order });
    }

    pub(crate) fn publish(&mut self, job: &Name, event: JobEvent) {
        self.push_effect(Effect::Publish { job: job.clone(), event });
    }

    pub(crate) fn publish_note(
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

    pub(crate) fn set_reply(&mut self, reply: Result<RecordKey, Rejection>) {
        self.transaction.subject = reply.as_ref().ok().cloned();
        self.reply = Some(reply);
    }

    /// Records why little or nothing is done. The first reason wins.
    pub(crate) fn explain_inaction(&mut self, reason: impl Into<String>) {
        self.reason.get_or_insert_with(|| reason.into());
    }

    /// Records what a workload is waiting for.
    pub(crate) fn explain_wait(&mut self, workload: &Name, text: &str) {
        self.explain_inaction(format!("`{workload}`: {text}"));
    }

    /// Records why something is written. This overrides any reason for inaction, and the first such
    /// reason wins.
    pub(crate) fn explain_decision(&mut self, reason: impl Into<String>) {
        if !self.has_decision_reason {
            self.has_decision_reason = true;
            self.reason = Some(reason.into());
        }
    }

    pub(crate) fn finish(self) -> Decision {
        let Self { transaction, effects, reply, reason, .. } = self;
        // Commit a successful request even if it wrote nothing. Its retries are then recognized,
        // instead of running again at a time when they might change something.
        let is_empty = transaction.writes.is_empty() && transaction.subject.is_none();
        let transaction = (!is_empty).then_some(transaction);
        Decision { transaction, effects, reply, reason }
    }
}
