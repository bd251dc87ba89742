//! Moves a removed project's files aside, so that a later project with the same name starts empty.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use api::config::{EncryptionSection, StoreSection};
use api::spec::prefix;
use coordinator_core::kinds::team::Leftovers;
use store::{Store, StoreError, keys};

use crate::leader::shared_store::ownership::is_shared;

/// The parents of all project folders in a local store. The second holds the keys that end with a
/// slash.
const IN_FOLDER: [&str; 2] = ["buckets/cohort/projects", "buckets/.folders/cohort/projects"];
/// The parent of all project folders in any other store.
const IN_BUCKET: &str = "files/projects";

/// Handles [`SET_ASIDE`](coordinator_core::kinds::team::SET_ASIDE). Does blocking I/O.
pub(super) async fn set_aside(section: &StoreSection, left: Leftovers) -> Result<(), StoreError> {
    let Leftovers { project, folder, ownership } = left;
    // Disable encryption, so that objects are moved byte for byte.
    let raw = StoreSection { encryption: EncryptionSection::default(), ..section.clone() };
    let store = Store::open(&raw, &raw.uri)?;

    // Another cluster may have a project of this name.
    if let Some(own) = &ownership
        && is_shared(&store, Some(own)).await?
    {
        return store::ownership::keep_project(&store, &own.mark, &project).await;
    }

    if let Some(root) = store.folder() {
        for all in IN_FOLDER.map(|all| root.join(all)) {
            rename(&all.join(&project), &all.join(&folder))?;
        }
    } else {
        let from = format!("{IN_BUCKET}/{project}");
        for object in store.list(&from).await? {
            let Some(rest) = object.key.strip_prefix(&from) else { continue };
            let (opened, to) =
                (store.open_object(&object.key).await?, format!("{IN_BUCKET}/{folder}{rest}"));
            store.put_stream(&to, Some(opened.bytes), opened.read(0..opened.bytes)).await?;
            store.delete(&object.key).await?;
        }
    }

    // Delete the project's sources and its lists of uploaded hashes, or the next project with this
    // name would inherit them.
    let own = prefix::of_project(&project);
    let is_own = |key: &str| match Vec::from_iter(key.split('/').skip(2))[..] {
        ["sent", name, ..] => name == project,
        ["folders", name] => prefix::split(name.trim_end_matches(".json")).0 == own,
        [first, ..] => first == own,
        [] => false,
    };
    store.delete_below(keys::SOURCES, |key| !is_own(key)).await.map(drop)
}

fn rename(from: &Path, to: &Path) -> Result<(), StoreError> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StoreError::Host { path: from.display().to_string(), problem: error.to_string() })
        }
        _ => Ok(()),
    }
}
