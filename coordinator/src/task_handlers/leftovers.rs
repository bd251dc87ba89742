//! Sets aside what a removed project has left in the store, so that a later one of its name begins with nothing.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use api::config::{EncryptionSection, StoreSection};
use api::spec::prefix;
use coordinator_core::kinds::team::Leftovers;
use store::{Store, StoreError, keys};

use crate::leader::shared_store::ownership::is_shared;

/// The folders with the files of all projects, if the store is a folder. The second has the keys that end with a slash.
const IN_FOLDER: [&str; 2] = ["buckets/cohort/projects", "buckets/.folders/cohort/projects"];
/// The same in any other store.
const IN_BUCKET: &str = "files/projects";

/// The handler of [`SET_ASIDE`](coordinator_core::kinds::team::SET_ASIDE). It blocks.
pub(super) async fn set_aside(section: &StoreSection, left: Leftovers) -> Result<(), StoreError> {
    let Leftovers { project, folder, ownership } = left;
    // Objects move as they are stored.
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
    // The next project of this name would own these sources, and the lists of the hashes that it has sent.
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
