//! Notices that a store has lost files since the last whole backup. Its backups must not replace those that have them.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{AnyRecord, KIND_JOB};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, ClusterClient};
use coordinator_core::moved::Base;
use store::StoreError;
use store::repository::{Heads, Repository};

use super::folder::{OBJECTS, Sum};
use crate::error::Result;

/// What the last whole backup had.
pub(super) struct Former {
    number: u64,
    created_ms: u64,
    /// The key of the cluster's mark. An encrypted object may have a suffix.
    mark: String,
    /// The checksum of the mark. A leader that finds none writes another one.
    sums: BTreeSet<String>,
    /// The ids of the workloads with files.
    runs: BTreeSet<String>,
}

fn run_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix("jobs/")?.split_once('/')?.0)
}

impl Former {
    /// `None`: there is nothing to compare with.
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
            let runs = files.iter().filter_map(|it| Some(run_of(&it.0)?.to_owned())).collect();
            let sums =
                files.into_iter().filter(|it| it.0.starts_with(&mark)).map(|it| it.2).collect();
            let (number, created_ms) = (head.number, head.created_ms);
            return Ok(Some(Self { number, created_ms, mark, sums, runs }));
        }
        Ok(None)
    }

    /// Whether it had more than the records.
    pub(super) fn has_store(&self) -> bool {
        !self.sums.is_empty()
    }

    /// What a copy of the store lacks, although nobody has deleted it through the cluster.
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
                    // The others are about records with this name, not this id.
                    Err(
                        ClientError::NotFound(_)
                        | ClientError::Invalid(_)
                        | ClientError::Conflict(_),
                    ) => continue,
                    found => found?.1,
                };
                // A later one can have the id of one that was deleted.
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
