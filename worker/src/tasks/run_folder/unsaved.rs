//! Recovers the files of an app (such as a notebook) that never reached the store. Restoring its
//! folder on the same host would otherwise delete them.

use std::fs;
use std::path::{Path, PathBuf};

use api::TaskId;
use store::{FileTree, SAVED_CHECKPOINTS, Store, StoreError, TreeEntry, unescape_name};

use super::{FolderLayout, LogNotes};

/// Returns the path of a marker in the command's folder, which exists from an app's start until its
/// final save succeeds.
pub(super) fn marker_path(root: &Path) -> PathBuf {
    root.join("unsaved")
}

fn recovery_dir(layout: &FolderLayout) -> PathBuf {
    layout.root.join("recovered")
}

/// Moves away the files that a restore would delete or replace. Called before the restore.
pub(super) async fn set_aside(
    store: &Store,
    task: &TaskId,
    layout: &FolderLayout,
) -> Result<(), StoreError> {
    let stored_tree = FileTree::load_saved(store, &task.workload).await?.subtree(SAVED_CHECKPOINTS);
    let folder = layout.checkpoints();
    for (path, file) in FileTree::scan_with_original_names(&folder)?.files() {
        if !matches!(stored_tree.entries.get(path), Some(TreeEntry::File(stored_file)) if stored_file.has_same_size_and_mtime(file))
        {
            let path = unescape_name(path);
            let destination = recovery_dir(layout).join(&path);
            fs::create_dir_all(destination.with_file_name(""))
                .and_then(|()| fs::rename(folder.join(path), &destination))
                .map_err(|error| StoreError::from_local_io(&destination, &error))?;
        }
    }
    Ok(())
}

/// Moves the set-aside files to where the user will find them, and creates the marker. Called after
/// the restore.
pub(super) fn recover_and_mark(
    task: &TaskId,
    layout: &FolderLayout,
    notes: &LogNotes,
) -> Result<(), StoreError> {
    let host_error = |error| StoreError::from_local_io(&layout.root, &error);
    if recovery_dir(layout).exists() {
        let name = format!("recovered-{}", task.generation);
        fs::rename(recovery_dir(layout), layout.checkpoints().join(&name)).map_err(host_error)?;
        notes.add(format!("this host had files that are not in the store: they are in `{name}`"));
    }
    fs::write(marker_path(&layout.root), "").map_err(host_error)
}
