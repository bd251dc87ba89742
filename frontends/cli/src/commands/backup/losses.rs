//! Detects that a store has lost files since the last complete backup. Backups of such a store must
//! not replace the older backups that still have these files.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{AnyRecord, KIND_JOB};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, ClusterClient};
use coordinator_core::moved::Base;
use store::StoreError;
use store::repository::{Heads, Repository};

use super::folder::{OBJECTS, Sum};
use crate::error::Result;

/// A summary of the last complete backup.
pub(super) struct Former {
    number: u64,
    created_ms: u64,
    /// The key of the marker object that identifies the cluster. If encrypted, the object may have
    /// a suffix.
    mark: String,
    /// The marker's checksums. A leader that finds no marker writes a different one.
    sums: BTreeSet<String>,
    /// The ids of the workloads with files.
    runs: BTreeSet<String>,
}

fn run_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix("jobs/")?.split_once('/')?.0)
}

impl Former {
    /// Reads the newest complete, uncorrupted backup. Returns `None` if there is nothing to compare
    /// with.
    pub(super) async fn read(
        repository: &Repository,
        heads: &Heads,
        base: Option<&Base>,
    ) -> Result<Option<Self>> {
        let Some(mark) = base.map(Base::mark_key) else { return Ok(None) };
        for head in heads.readable.iter().rev().filter(|it| it.missing.is_empty()) {
            let files = match repository.snapshot(head).await {
                Err(StoreError::Corrupt { .. }) => continue,
                found => found?.sums(OBJECTS),
            };

            let workload_ids =
                files.iter().filter_map(|(key, _, _)| Some(run_of(key)?.to_owned())).collect();
            let marker_checksums = files
                .into_iter()
                .filter(|(key, _, _)| key.starts_with(&mark))
                .map(|(_, _, sha256)| sha256)
                .collect();
            return Ok(Some(Self {
                number: head.number,
                created_ms: head.created_ms,
                mark,
                sums: marker_checksums,
                runs: workload_ids,
            }));
        }
        Ok(None)
    }

    /// Returns whether the backup included the store, and not just the records.
    pub(super) fn has_store(&self) -> bool {
        !self.sums.is_empty()
    }

    /// Describes data that `copied` lacks even though nobody deleted it through the cluster.
    /// Returns `None` if nothing was lost.
    pub(super) async fn lost(
        &self,
        client: &ClusterClient,
        copy: &BTreeMap<String, Sum>,
    ) -> Result<Option<String>> {
        let Self { number, mark, sums, .. } = self;
        let mut marks = copy.iter().filter(|(key, _)| key.starts_with(mark));
        if !marks.any(|(_, it)| sums.is_empty() || sums.contains(&it.sha256)) {
            return Ok(Some(format!(
                "what the store had at backup {number}, because it was emptied, is not mounted or is another one (mount or \
                 restore it; to go on with what it has now, give the schedule a new place)"
            )));
        }

        let present = BTreeSet::from_iter(copy.keys().filter_map(|key| run_of(key)));
        for id in self.runs.iter().filter(|id| !present.contains(id.as_str())) {
            for kind in [KIND_JOB, KIND_COMMAND] {
                let record = match client.get::<AnyRecord>(kind, id).await {
                    // `Invalid` and `Conflict` concern records that have `id` as their name, not
                    // their id.
                    Err(
                        ClientError::NotFound(_)
                        | ClientError::Invalid(_)
                        | ClientError::Conflict(_),
                    ) => continue,
                    found => found?.1,
                };

                // A newer workload can reuse the id of a deleted one.
                let ended = record.status["ended_ms"].as_u64();
                if record.id == *id && ended.is_some_and(|ms| ms < self.created_ms) {
                    return Ok(Some(format!(
                        "the files of `{id}`, which backup {number} has (mount or restore `jobs/{id}` of the store, or run \
                         `cluster delete {id}`)"
                    )));
                }
            }
        }

        Ok(None)
    }
}
