//! Looks up why records are waiting: queued workloads, and the searches, monitors and other records
//! that own them. These reasons are not stored, because they change whenever another workload
//! starts.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use coordinator_core::kinds::Envelope;
use coordinator_core::kinds::pipeline::{PipelineRunStatus, StepState};
use serde_json::Value;

use crate::client::ClusterClient;
use crate::entry::ListEntry;
use crate::error::{Optional, Result};

/// The reason why each waiting record waits, keyed by record kind and id.
#[derive(Debug, Default)]
pub struct WaitReasons(BTreeMap<(String, String), WaitReason>);

/// Why one record waits.
#[derive(Debug)]
enum WaitReason {
    /// The record is in the queue, for this reason.
    Queued(String),
    /// The record owns a workload that is in the queue, for this reason.
    OwnsQueued(String),
}

impl WaitReason {
    fn queue_reason(&self) -> &str {
        let (Self::Queued(reason) | Self::OwnsQueued(reason)) = self;
        reason
    }

    fn message(&self) -> String {
        match self {
            Self::Queued(reason) => format!("{QUEUED_PREFIX}{reason}"),
            Self::OwnsQueued(reason) => format!("{OWNS_QUEUED_PREFIX}{reason}"),
        }
    }
}

/// The prefix of a queued workload's reason.
const QUEUED_PREFIX: &str = "queued: ";
/// The prefix of the reason for a record that owns a queued workload.
const OWNS_QUEUED_PREFIX: &str = "it has work in the queue: ";

impl WaitReasons {
    /// Returns why a record is waiting. For a record that owns workloads, this is the reason of the
    /// first workload in the queue.
    pub fn message_for(&self, kind: &str, id: &str) -> Option<String> {
        self.find(kind, id).map(WaitReason::message)
    }

    fn find(&self, kind: &str, id: &str) -> Option<&WaitReason> {
        self.0.get(&(kind.to_owned(), id.to_owned()))
    }

    /// Returns the ids of the waiting records of one kind.
    pub fn ids(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.0.keys().filter(move |(record_kind, _)| record_kind == kind).map(|(_, id)| id.as_str())
    }

    /// Returns the reason to display for a record, in place of the `stored_reason` in its status.
    pub fn display_reason(&self, kind: &str, id: &str, stored_reason: &str) -> String {
        let Some(wait) = self.find(kind, id) else { return stored_reason.to_owned() };

        match wait {
            WaitReason::Queued(reason) => reason.clone(),
            WaitReason::OwnsQueued(_) if stored_reason.is_empty() => wait.message(),
            WaitReason::OwnsQueued(reason) if stored_reason.contains(reason) => {
                stored_reason.to_owned()
            }
            WaitReason::OwnsQueued(_) => format!("{stored_reason}; {}", wait.message()),
        }
    }

    /// Adds `wait_reason` to the JSON document of a record that waits.
    pub fn add_to_json(&self, document: &mut Value, kind: &str, id: &str) {
        if let Some(reason) = self.queue_reason(kind, id) {
            document["wait_reason"] = reason.into();
        }
    }

    /// Returns the reason as the queue reports it, without a prefix.
    pub fn queue_reason(&self, kind: &str, id: &str) -> Option<&str> {
        self.find(kind, id).map(WaitReason::queue_reason)
    }

    /// Sets the reason of each waiting step in a pipeline run, and returns the names of those
    /// steps.
    pub fn annotate_steps(&self, run: &mut PipelineRunStatus) -> Vec<String> {
        let mut names = Vec::new();
        for (name, step) in &mut run.steps {
            let record = step.record.as_ref().filter(|_| step.state == StepState::Running);
            if let Some(reason) = record.and_then(|it| self.message_for(&it.kind, &it.id)) {
                step.reason = reason;
                names.push(name.clone());
            }
        }
        names
    }
}

impl ClusterClient {
    /// Sets the reason of each waiting entry, and returns all wait reasons. If the queue cannot be
    /// read, for example because the cluster is stopped, the entries keep their stored reasons.
    pub async fn annotate_wait_reasons(&self, entries: &mut [ListEntry]) -> WaitReasons {
        if entries.iter().all(|entry| entry.row.ended_ms.is_some()) {
            return WaitReasons::default();
        }

        let reasons = self.wait_reasons().await.unwrap_or_default();
        for ListEntry { kind, envelope, row, .. } in entries {
            row.reason = reasons.display_reason(kind, &envelope.id, &row.reason);
        }
        reasons
    }

    /// Returns the current wait reasons of the records that the caller may see.
    ///
    /// # Errors
    /// See [`crate::ClientError`].
    pub async fn wait_reasons(&self) -> Result<WaitReasons> {
        let queue_entries = self.queue().await?.waiting;
        let mut reasons = BTreeMap::new();
        if queue_entries.is_empty() {
            return Ok(WaitReasons::default());
        }

        let kinds = api::WorkloadSpec::KINDS.iter().map(ToString::to_string).collect();
        let filter = vec![Condition::new("state", Operator::Equal, Phase::Queued.to_string())];
        let queued_records =
            self.query_all::<Envelope>(Query { kinds, filter, ..Query::default() }).await?;
        let mut parents = BTreeMap::new();
        for item in queued_records {
            parents.insert((item.kind, item.record.id), item.record.parent);
        }

        for entry in queue_entries {
            let key = (entry.kind, entry.id.to_string());
            // Skip queue entries whose record is not in the queued phase, such as a running
            // endpoint that is only waiting for more replicas.
            let Some(mut parent) = parents.remove(&key) else { continue };
            reasons.insert(key, WaitReason::Queued(entry.reason.clone()));
            while let Some(owner) = parent.take() {
                let key = (owner.kind, owner.id);
                if reasons.contains_key(&key) {
                    break;
                }
                let owner_record = self.get::<Envelope>(&key.0, &key.1).await.optional()?;
                parent = owner_record.and_then(|(_, record)| record.parent);
                reasons.insert(key, WaitReason::OwnsQueued(entry.reason.clone()));
            }
        }

        Ok(WaitReasons(reasons))
    }
}
