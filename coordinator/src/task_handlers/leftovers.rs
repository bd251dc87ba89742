//! Moves a removed project's files aside, so that a later project with the same name starts empty.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use api::config::{EncryptionSection, StoreSection};
use api::spec::prefix;
use coordinator_core::kinds::team::RemovedProjectFiles;
use store::{Store, StoreError, keys};

use crate::leader::shared_store::ownership::is_store_shared;

/// The parents of all project folders in a local store. The second holds the keys that end with a
/// slash.
const LOCAL_PROJECT_ROOTS: [&str; 2] =
    ["buckets/cohort/projects", "buckets/.folders/cohort/projects"];
/// The parent of all project folders in any other store.
const BUCKET_PROJECT_ROOT: &str = "files/projects";

/// Handles [`SET_ASIDE_TASK`](coordinator_core::kinds::team::SET_ASIDE_TASK). Does blocking I/O.
pub(super) async fn set_aside(
    section: &StoreSection,
    removed_files: RemovedProjectFiles,
) -> Result<(), StoreError> {
    let RemovedProjectFiles { project, folder: target_folder, ownership } = removed_files;
    // Disable encryption, so that objects are moved byte for byte.
    let unencrypted_section =
        StoreSection { encryption: EncryptionSection::default(), ..section.clone() };
    let store = Store::open(&unencrypted_section, &unencrypted_section.uri)?;

    // In a shared store, leave the files in place, because another cluster may have a project of
    // this name.
    if let Some(cluster_ownership) = &ownership
        && is_store_shared(&store, Some(cluster_ownership)).await?
    {
        return store::ownership::mark_project_retained(
            &store,
            &cluster_ownership.marker,
            &project,
        )
        .await;
    }

    if let Some(root) = store.folder() {
        for parent in LOCAL_PROJECT_ROOTS.map(|parent| root.join(parent)) {
            rename_if_exists(&parent.join(&project), &parent.join(&target_folder))?;
        }
    } else {
        let source_prefix = format!("{BUCKET_PROJECT_ROOT}/{project}");
        for object in store.list(&source_prefix).await? {
            let Some(rest) = object.key.strip_prefix(&source_prefix) else { continue };
            let source_object = store.open_object(&object.key).await?;
            let target_key = format!("{BUCKET_PROJECT_ROOT}/{target_folder}{rest}");
            store
                .put_stream(
                    &target_key,
                    Some(source_object.bytes),
                    source_object.read(0..source_object.bytes),
                )
                .await?;
            store.delete(&object.key).await?;
        }
    }

    // Delete the project's sources and its lists of uploaded hashes, or the next project with this
    // name would inherit them.
    let project_prefix = prefix::for_project(&project);
    let belongs_to_project = |key: &str| match Vec::from_iter(key.split('/').skip(2))[..] {
        ["sent", name, ..] => name == project,
        ["folders", name] => prefix::split(name.trim_end_matches(".json")).0 == project_prefix,
        [first, ..] => first == project_prefix,
        [] => false,
    };
    store.delete_prefix(keys::SOURCES_FOLDER, |key| !belongs_to_project(key)).await.map(drop)
}

fn rename_if_exists(from: &Path, to: &Path) -> Result<(), StoreError> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StoreError::Host { path: from.display().to_string(), problem: error.to_string() })
        }
        _ => Ok(()),
    }
}
