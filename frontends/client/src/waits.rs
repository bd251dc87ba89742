//! Why records wait: the reasons of the queue, also for the searches, monitors and other records that own what is queued.
//! They are not recorded, because they change with every start of another workload.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::Phase;
use coordinator_core::kinds::Envelope;
use coordinator_core::kinds::pipeline::{RunStatus, StepState};
use serde_json::Value;

use crate::client::ClusterClient;
use crate::entry::Entry;
use crate::error::{Optional, Result};

/// The reasons, by the kinds and ids of the records.
#[derive(Debug, Default)]
pub struct Waits(BTreeMap<(String, String), String>);

/// What comes before the reason of a workload, and before that of a record that owns one.
const QUEUED: &str = "queued: ";
const OWNS_QUEUED: &str = "it has work in the queue: ";

impl Waits {
    /// Why a record waits, or the first in the queue of those that it owns.
    pub fn of(&self, kind: &str, id: &str) -> Option<&str> {
        self.0.get(&(kind.to_owned(), id.to_owned())).map(String::as_str)
    }

    /// The ids of the records of a kind that wait.
    pub fn ids(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.0.keys().filter(move |(own, _)| own == kind).map(|(_, id)| id.as_str())
    }

    /// The reason to show for a record, in place of the one that is `recorded` in its status.
    pub fn reason(&self, kind: &str, id: &str, recorded: &str) -> String {
        let Some(why) = self.of(kind, id) else { return recorded.to_owned() };
        match why.strip_prefix(QUEUED) {
            Some(own) => own.to_owned(),
            None if recorded.contains(why.trim_start_matches(OWNS_QUEUED)) => recorded.to_owned(),
            None if recorded.is_empty() => why.to_owned(),
            None => format!("{recorded}; {why}"),
        }
    }

    /// Adds `wait_reason` to the JSON document of a record that waits.
    pub fn add_to(&self, document: &mut Value, kind: &str, id: &str) {
        if let Some(why) = self.bare(kind, id) {
            document["wait_reason"] = why.into();
        }
    }

    /// The reason as the queue gives it.
    pub fn bare(&self, kind: &str, id: &str) -> Option<&str> {
        Some(self.of(kind, id)?.trim_start_matches(QUEUED).trim_start_matches(OWNS_QUEUED))
    }

    /// Gives the steps of a run that wait their reasons. Returns the names of these steps.
    pub fn explain(&self, run: &mut RunStatus) -> Vec<String> {
        let mut names = Vec::new();
        for (name, step) in &mut run.steps {
            let record = step.record.as_ref().filter(|_| step.state == StepState::Running);
            if let Some(why) = record.and_then(|it| self.of(&it.kind, &it.id)) {
                why.clone_into(&mut step.reason);
                names.push(name.clone());
            }
        }
        names
    }
}

impl ClusterClient {
    /// Gives those of the entries that wait their reasons, and returns all reasons. If the queue cannot be read, as that of
    /// a stopped cluster, they keep the recorded ones.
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

    /// Why the records that the caller may see wait now.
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
            // An endpoint that only lacks some of its replicas holds nothing up.
            let Some(mut parent) = parents.remove(&key) else { continue };
            reasons.insert(key, format!("{QUEUED}{}", one.reason));
            while let Some(owner) = parent.take() {
                let key = (owner.kind, owner.id);
                if reasons.contains_key(&key) {
                    break;
                }
                let found = self.get::<Envelope>(&key.0, &key.1).await.optional()?;
                parent = found.and_then(|(_, record)| record.parent);
                reasons.insert(key, format!("{OWNS_QUEUED}{}", one.reason));
            }
        }
        Ok(Waits(reasons))
    }
}
