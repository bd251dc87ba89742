//! Keeps a restore away from the objects of other clusters.
//!
//! Several clusters can share a store, each identified by a marker under `clusters/`. A backup
//! contains the whole store, but a restore must neither revive the other clusters' objects nor mix
//! them with its own.

use std::collections::BTreeSet;

use api::ExitClass;
use coordinator_core::Records;
use coordinator_core::moved::Base;
use coordinator_core::ownership::{has_tag, tag_of_mark};
use store::ownership::{self, Heartbeat};
use store::{Store, keys};

use super::folder::Manifest;
use crate::error::{CliError, Result};

/// Returns the keys that a restore must skip. `backup` holds the manifest's objects, and
/// `existing_keys` lists the target store.
pub(super) async fn keys_to_skip(
    backup: &Store,
    manifest: &Manifest,
    records: &Records,
    present: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let Some(base) = Base::of(records) else { return Ok(Vec::new()) };
    if !present.contains(&base.mark_key()) {
        // This cluster has never used the target store, so everything is restored.
        return check_no_overlap(manifest, present).map(|()| Vec::new());
    }

    let names_below = |folder: &'static str| {
        manifest.objects.keys().filter_map(move |key| key.strip_prefix(folder))
    };
    let other_marks: Vec<&str> =
        names_below("clusters/").filter(|mark| *mark != base.mark).collect();
    if other_marks.is_empty() {
        return Ok(Vec::new());
    }

    let mut foreign_folders = Vec::new();
    for mark in &other_marks {
        foreign_folders.extend([format!("clusters/{mark}"), keys::images(mark)]);
        foreign_folders.extend(Heartbeat::read(backup, mark).await?.unwrap_or_default().folders);
    }

    let mut foreign_ids = BTreeSet::new();
    for id in names_below("owners/jobs/") {
        if ownership::id_owner(backup, id).await?.is_some_and(|owner| owner != base.mark) {
            foreign_ids.insert(id);
        }
    }

    let is_foreign = |key: &&String| {
        keys::workload_id(key).is_some_and(|id| foreign_ids.contains(id))
            || other_marks.iter().any(|mark| has_tag(key, tag_of_mark(mark)))
            || foreign_folders.iter().any(|folder| key.starts_with(folder))
    };
    Ok(manifest.objects.keys().filter(is_foreign).cloned().collect())
}

/// Refuses a store in which another cluster has used the ids of the backup's runs.
fn check_no_overlap(manifest: &Manifest, present: &BTreeSet<String>) -> Result<()> {
    let is_unknown_mark =
        |key: &String| key.starts_with("clusters/") && !manifest.objects.contains_key(key);
    if !present.iter().any(is_unknown_mark) {
        return Ok(());
    }

    let used: BTreeSet<&str> = present.iter().filter_map(|key| keys::workload_id(key)).collect();
    let mut own_ids = manifest.objects.keys().filter_map(|key| keys::workload_id(key));
    let Some(id) = own_ids.find(|id| used.contains(id)) else { return Ok(()) };
    let text = format!("another cluster has `jobs/{id}` in this store, and so has the backup");
    Err(CliError::new(ExitClass::Conflict, text).with_hint("restore to another prefix or folder"))
}
