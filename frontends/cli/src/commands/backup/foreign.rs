//! Keeps a restore away from the objects of other clusters.
//!
//! Several clusters can share a store, each identified by a marker under `clusters/`. A backup
//! contains the whole store, but a restore must neither revive the other clusters' objects nor mix
//! them with its own.

use std::collections::BTreeSet;

use api::ExitClass;
use coordinator_core::Records;
use coordinator_core::ownership::{has_tag, tag_from_marker};
use coordinator_core::store_move::StoreBase;
use store::ownership::{self, Heartbeat};
use store::{Store, keys};

use super::folder::BackupManifest;
use crate::error::{CliError, Result};

/// Returns the keys that a restore must skip, because they belong to other clusters. `backup` is
/// the backup's copy of the store, and `existing_keys` lists the target store.
pub(super) async fn keys_to_skip(
    backup: &Store,
    manifest: &BackupManifest,
    records: &Records,
    existing_keys: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let Some(own_cluster) = StoreBase::from_records(records) else { return Ok(Vec::new()) };
    if !existing_keys.contains(&own_cluster.marker_key()) {
        // This cluster has never used the target store, so everything is restored.
        return check_no_overlap(manifest, existing_keys).map(|()| Vec::new());
    }

    let names_below = |folder: &'static str| {
        manifest.objects.keys().filter_map(move |key| key.strip_prefix(folder))
    };
    let other_markers: Vec<&str> =
        names_below("clusters/").filter(|marker| *marker != own_cluster.marker).collect();
    if other_markers.is_empty() {
        return Ok(Vec::new());
    }

    let mut foreign_folders = Vec::new();
    for marker in &other_markers {
        foreign_folders.extend([format!("clusters/{marker}"), keys::images(marker)]);
        foreign_folders.extend(Heartbeat::read(backup, marker).await?.unwrap_or_default().folders);
    }

    let mut foreign_ids = BTreeSet::new();
    for id in names_below("owners/jobs/") {
        if ownership::id_owner(backup, id).await?.is_some_and(|owner| owner != own_cluster.marker) {
            foreign_ids.insert(id);
        }
    }

    // A *tag* is the short form of a cluster's marker that appears in its workload ids.
    let is_foreign = |key: &&String| {
        keys::workload_id(key).is_some_and(|id| foreign_ids.contains(id))
            || other_markers.iter().any(|marker| has_tag(key, tag_from_marker(marker)))
            || foreign_folders.iter().any(|folder| key.starts_with(folder))
    };
    Ok(manifest.objects.keys().filter(is_foreign).cloned().collect())
}

/// Rejects a store in which another cluster has used the ids of the backup's runs.
fn check_no_overlap(manifest: &BackupManifest, existing_keys: &BTreeSet<String>) -> Result<()> {
    let is_unknown_marker =
        |key: &String| key.starts_with("clusters/") && !manifest.objects.contains_key(key);
    if !existing_keys.iter().any(is_unknown_marker) {
        return Ok(());
    }

    let existing_ids: BTreeSet<&str> =
        existing_keys.iter().filter_map(|key| keys::workload_id(key)).collect();
    let mut backup_ids = manifest.objects.keys().filter_map(|key| keys::workload_id(key));
    let Some(id) = backup_ids.find(|id| existing_ids.contains(id)) else { return Ok(()) };

    let message =
        format!("another cluster has `jobs/{id}` in this store, which conflicts with the backup");
    Err(CliError::new(ExitClass::Conflict, message)
        .with_hint("restore to another prefix or folder"))
}
