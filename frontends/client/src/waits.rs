//! Looks up why records are waiting: queued workloads, and the searches, monitors and other records
//! that own them. These reasons are not stored, because they change whenever another workload
//! starts.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use coordinator_core::kinds::Envelope;
use coordinator_core::kinds::pipeline::{RunStatus, StepState};
use serde_json::Value;

use crate::client::ClusterClient;
use crate::entry::Entry;
use crate::error::{Optional, Result};

/// The reason why each waiting record waits, keyed by record kind and id.
#[derive(Debug, Default)]
pub struct Waits(BTreeMap<(String, String), Wait>);

/// Why one record waits.
#[derive(Debug)]
enum Wait {
    /// The record is in the queue, for this reason.
    Queued(String),
    /// The record owns a workload that is in the queue, for this reason.
    OwnsQueued(String),
}

impl Wait {
    fn queue_reason(&self) -> &str {
        let (Self::Queued(reason) | Self::OwnsQueued(reason)) = self;
        reason
    }

    fn message(&self) -> String {
        match self {
            Self::Queued(reason) => format!("{QUEUED}{reason}"),
            Self::OwnsQueued(reason) => format!("{OWNS_QUEUED}{reason}"),
        }
    }
}

/// The prefix of a queued workload's reason.
const QUEUED: &str = "queued: ";
/// The prefix of the reason for a record that owns a queued workload.
const OWNS_QUEUED: &str = "it has work in the queue: ";

impl Waits {
    /// Why a record waits, or the first in the queue of those that it owns.
    pub fn of(&self, kind: &str, id: &str) -> Option<String> {
        self.find(kind, id).map(Wait::message)
    }

    fn find(&self, kind: &str, id: &str) -> Option<&Wait> {
        self.0.get(&(kind.to_owned(), id.to_owned()))
    }

    /// Returns the ids of the waiting records of one kind.
    pub fn ids(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.0.keys().filter(move |(own, _)| own == kind).map(|(_, id)| id.as_str())
    }

    /// Returns the reason to display for a record, in place of the `stored_reason` in its status.
    pub fn reason(&self, kind: &str, id: &str, recorded: &str) -> String {
        let Some(wait) = self.find(kind, id) else { return recorded.to_owned() };

        match wait {
            Wait::Queued(reason) => reason.clone(),
            Wait::OwnsQueued(_) if recorded.is_empty() => wait.message(),
            Wait::OwnsQueued(reason) if recorded.contains(reason) => recorded.to_owned(),
            Wait::OwnsQueued(_) => format!("{recorded}; {}", wait.message()),
        }
    }

    /// Adds `wait_reason` to the JSON document of a record that waits.
    pub fn add_to(&self, document: &mut Value, kind: &str, id: &str) {
        if let Some(why) = self.bare(kind, id) {
            document["wait_reason"] = why.into();
        }
    }

    /// Returns the reason as the queue reports it, without a prefix.
    pub fn bare(&self, kind: &str, id: &str) -> Option<&str> {
        self.find(kind, id).map(Wait::queue_reason)
    }

    /// Sets the reason of each waiting step in a pipeline run, and returns the names of those
    /// steps.
    pub fn explain(&self, run: &mut RunStatus) -> Vec<String> {
        let mut names = Vec::new();
        for (name, step) in &mut run.steps {
            let record = step.record.as_ref().filter(|_| step.state == StepState::Running);
            if let Some(why) = record.and_then(|it| self.of(&it.kind, &it.id)) {
                step.reason = why;
                names.push(name.clone());
            }
        }
        names
    }
}

impl ClusterClient {
    /// Sets the reason of each waiting entry, and returns all wait reasons. If the queue cannot be
    /// read, for example because the cluster is stopped, the entries keep their stored reasons.
    pub async fn explain(&self, entries: &mut [Entry]) -> Waits {
        if entries.iter().all(|entry| entry.row.ended_ms.is_some()) {
            return Waits::default();
        }

        let waits = self.waits().await.unwrap_or_default();
        for Entry { kind, envelope, row, .. } in entries {
            row.reason = waits.reason(kind, &envelope.id, &row.reason);
        }
        waits
    }

    /// Returns the current wait reasons of the records that the caller may see.
    ///
    /// # Errors
    /// See [`crate::ClientError`].
    pub async fn waits(&self) -> Result<Waits> {
        let (waiting, mut reasons) = (self.queue().await?.waiting, BTreeMap::new());
        if waiting.is_empty() {
            return Ok(Waits::default());
        }

        let kinds = api::Spec::KINDS.iter().map(ToString::to_string).collect();
        let filter = vec![Condition::new("state", Operator::Equal, Phase::Queued.to_string())];
        let queued =
            self.query_all::<Envelope>(Query { kinds, filter, ..Query::default() }).await?;
        let mut parents = BTreeMap::new();
        for listed in queued {
            parents.insert((listed.kind, listed.record.id), listed.record.parent);
        }

        for one in waiting {
            let key = (one.kind, one.id.to_string());
            // An endpoint that is only missing some replicas does not block anything.
            let Some(mut parent) = parents.remove(&key) else { continue };
            reasons.insert(key, Wait::Queued(one.reason.clone()));
            while let Some(owner) = parent.take() {
                let key = (owner.kind, owner.id);
                if reasons.contains_key(&key) {
                    break;
                }
                let found = self.get::<Envelope>(&key.0, &key.1).await.optional()?;
                parent = found.and_then(|(_, record)| record.parent);
                reasons.insert(key, Wait::OwnsQueued(one.reason.clone()));
            }
        }

        Ok(Waits(reasons))
    }
}
