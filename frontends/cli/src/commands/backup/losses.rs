//! Detects that a store has lost files since the last complete backup. Backups of such a store must
//! not replace the older backups that still have these files.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{AnyRecord, KIND_JOB};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, ClusterClient};
use coordinator_core::store_move::StoreBase;
use store::StoreError;
use store::repository::{BackupList, BackupRepository};

use super::folder::{OBJECTS_FOLDER, ObjectChecksum};
use crate::error::Result;

/// A summary of the last complete backup.
pub(super) struct PreviousBackup {
    number: u64,
    created_ms: u64,
    /// The key of the marker object that identifies the cluster in its store. In an encrypted
    /// store, the actual key may have a suffix.
    marker_key: String,
    /// The marker's checksums. A leader that finds no marker writes one with new random content, so
    /// a different checksum means that the store was emptied or replaced.
    marker_checksums: BTreeSet<String>,
    /// The ids of the workloads with files.
    workload_ids: BTreeSet<String>,
}

fn workload_id_of(key: &str) -> Option<&str> {
    Some(key.strip_prefix("jobs/")?.split_once('/')?.0)
}

impl PreviousBackup {
    /// Reads the newest complete, uncorrupted backup. Returns `None` if there is nothing to compare
    /// with.
    pub(super) async fn read(
        repository: &BackupRepository,
        backups: &BackupList,
        store_base: Option<&StoreBase>,
    ) -> Result<Option<Self>> {
        let Some(marker_key) = store_base.map(StoreBase::marker_key) else { return Ok(None) };
        for backup in backups.readable.iter().rev().filter(|it| it.missing.is_empty()) {
            let files = match repository.snapshot(backup).await {
                Err(StoreError::Corrupt { .. }) => continue,
                result => result?.checksums(OBJECTS_FOLDER),
            };

            let workload_ids = files
                .iter()
                .filter_map(|(key, _, _)| Some(workload_id_of(key)?.to_owned()))
                .collect();
            let marker_checksums = files
                .into_iter()
                .filter(|(key, _, _)| key.starts_with(&marker_key))
                .map(|(_, _, sha256)| sha256)
                .collect();
            return Ok(Some(Self {
                number: backup.number,
                created_ms: backup.created_ms,
                marker_key,
                marker_checksums,
                workload_ids,
            }));
        }
        Ok(None)
    }

    /// Returns whether the backup included the store, and not just the records.
    pub(super) fn has_store(&self) -> bool {
        !self.marker_checksums.is_empty()
    }

    /// Describes data that `copied_objects` lacks even though nobody deleted it through the
    /// cluster. Returns `None` if nothing was lost.
    pub(super) async fn describe_lost_data(
        &self,
        client: &ClusterClient,
        copied_objects: &BTreeMap<String, ObjectChecksum>,
    ) -> Result<Option<String>> {
        let Self { number, marker_key, marker_checksums, .. } = self;
        let mut markers = copied_objects.iter().filter(|(key, _)| key.starts_with(marker_key));
        if !markers.any(|(_, checksum)| {
            marker_checksums.is_empty() || marker_checksums.contains(&checksum.sha256)
        }) {
            return Ok(Some(format!(
                "the store contents as of backup {number}, because it was emptied, is not mounted \
                 or is a different store (mount or restore it; to continue with its current \
                 contents, give the schedule a new location)"
            )));
        }

        let copied_ids =
            BTreeSet::from_iter(copied_objects.keys().filter_map(|key| workload_id_of(key)));
        for id in self.workload_ids.iter().filter(|id| !copied_ids.contains(id.as_str())) {
            for kind in [KIND_JOB, KIND_COMMAND] {
                let record = match client.get::<AnyRecord>(kind, id).await {
                    // No workload has this id. `Invalid` and `Conflict` arise only when the lookup
                    // falls back to treating `id` as a name.
                    Err(
                        ClientError::NotFound(_)
                        | ClientError::Invalid(_)
                        | ClientError::Conflict(_),
                    ) => continue,
                    result => result?.1,
                };

                // A newer workload can reuse the id of a deleted one, so count only a workload that
                // had ended before the backup.
                let ended_ms = record.status["ended_ms"].as_u64();
                if record.id == *id && ended_ms.is_some_and(|ms| ms < self.created_ms) {
                    return Ok(Some(format!(
                        "the files of `{id}`, which backup {number} contains (mount or restore \
                         `jobs/{id}` in the store, or run `cluster delete {id}`)"
                    )));
                }
            }
        }

        Ok(None)
    }
}
