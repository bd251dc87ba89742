//! Keeps the files of an app that the store has never got. Restoring its folder on the same host would delete them.

use std::fs;
use std::path::{Path, PathBuf};

use api::TaskId;
use store::{Entry, SAVED_CHECKPOINTS, Store, StoreError, Tree};

use super::{Layout, Notes};

/// Exists from the start of an app until its last save has succeeded. `root`: the folder of its command.
pub(super) fn marker(root: &Path) -> PathBuf {
    root.join("unsaved")
}

fn aside(layout: &Layout) -> PathBuf {
    layout.root.join("recovered")
}

/// Before the folder is restored: moves away what that would delete or replace.
pub(super) async fn set_aside(
    store: &Store,
    task: &TaskId,
    layout: &Layout,
) -> Result<(), StoreError> {
    let stored = Tree::of_saved(store, &task.workload).await?.folder(SAVED_CHECKPOINTS);
    let folder = layout.checkpoints();
    for (path, file) in Tree::of_folder(&folder)?.files() {
        if !matches!(stored.entries.get(path), Some(Entry::File(known)) if known.is_same(file)) {
            let to = aside(layout).join(path);
            fs::create_dir_all(to.with_file_name(""))
                .and_then(|()| fs::rename(folder.join(path), &to))
                .map_err(|error| StoreError::host(&to, &error))?;
        }
    }
    Ok(())
}

/// After it: puts these files where the user finds them, and marks the folder.
pub(super) fn begin(task: &TaskId, layout: &Layout, notes: &Notes) -> Result<(), StoreError> {
    let failed = |error| StoreError::host(&layout.root, &error);
    if aside(layout).exists() {
        let name = format!("recovered-{}", task.generation);
        fs::rename(aside(layout), layout.checkpoints().join(&name)).map_err(failed)?;
        notes.add(format!("this host had files that are not in the store: they are in `{name}`"));
    }
    fs::write(marker(&layout.root), "").map_err(failed)
}
