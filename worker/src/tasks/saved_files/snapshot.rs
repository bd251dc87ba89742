//! Saves the files of processes that are gone, using a snapshot taken while it was still known
//! which files were complete.

use std::mem::discriminant;

use api::TaskId;
use store::{FileTree, Store, StoreError, StoredFile, TreeEntry, keys};

use super::SavedFiles;
use crate::tasks::run_folder::pending::{FolderSnapshot, PendingUpload};
use crate::tasks::run_folder::{FolderListing, finished};

/// How many of the recorded files reached the store.
pub(crate) enum UploadOutcome {
    All,
    /// Some were incomplete or could not be listed.
    Partial,
    /// The command is gone, or has been restarted without these files.
    Nothing,
}

impl SavedFiles {
    /// Stores the recorded files.
    pub(crate) async fn save_pending(
        store: Store,
        pending: PendingUpload,
    ) -> Result<UploadOutcome, StoreError> {
        let PendingUpload { task, generation, writer, layout, snapshot, .. } = pending;
        let task = TaskId { generation, ..task };
        let command = &task.workload;

        let trees = store.list(&keys::files_trees(command)).await?;
        if trees
            .iter()
            .any(|tree| keys::parse_files_generation(command, &tree.key) > Some(generation))
        {
            return Ok(UploadOutcome::Nothing);
        }

        let mut files = Self::empty(&store, &task, &writer, &layout);
        let candidates = [
            keys::host_files_tree(command, generation, &writer),
            keys::base_files_tree(command, generation),
        ];
        let newest_key =
            candidates.into_iter().find(|key| trees.iter().any(|tree| tree.key == *key));
        if let Some(key) = newest_key {
            files.stored = FileTree::read(&store, &key).await?;
        }

        let outcome = files.save_snapshot(snapshot).await?;
        Ok(if files.is_superseded { UploadOutcome::Nothing } else { outcome })
    }

    async fn save_snapshot(
        &mut self,
        snapshot: FolderSnapshot,
    ) -> Result<UploadOutcome, StoreError> {
        let FolderSnapshot { mut tree, mut incomplete, has_omissions } = snapshot;
        let on_disk = FolderListing::scan(&self.layout, None, &self.notes).await?;

        let mut to_upload = FileTree::default();
        for (path, entry) in &mut tree.entries {
            let TreeEntry::File(file) = entry else { continue };
            if let Some(stored) = find_unchanged_file(&self.stored, path, file) {
                file.key.clone_from(&stored.key);
            } else if find_unchanged_file(&on_disk.tree, path, file).is_some()
                && !incomplete.contains(path)
            {
                to_upload.entries.insert(path.clone(), entry.clone());
            }
        }

        let content_prefix = keys::host_files_content(&self.command, self.generation, &self.writer);
        to_upload.compute_keys(&on_disk.locations, &content_prefix).await?;
        incomplete.extend(
            to_upload.upload(&self.store, &on_disk.locations, |_| false, &mut |_| ()).await?,
        );
        tree.entries.extend(to_upload.entries);

        // Files without a key were changed or deleted after the snapshot.
        incomplete.extend(
            tree.files().filter(|(_, file)| file.key.is_empty()).map(|(path, _)| path.clone()),
        );
        let links = self.links_to_incomplete(&tree, &incomplete);
        self.revert_paths(&mut tree, incomplete.iter().chain(&links));

        // If anything is missing, the program must run again. It may then need a checkpoint that it
        // had deleted, so the stored files are kept.
        let is_complete = incomplete.is_empty() && !has_omissions;
        if !is_complete {
            finished::mark_incomplete(&mut tree);
        }
        for (path, stored) in &self.stored.entries {
            let keep_stored = match tree.entries.get(path) {
                Some(entry) => has_omissions && discriminant(entry) != discriminant(stored),
                None => !is_complete || on_disk.tree.entries.contains_key(path),
            };
            if keep_stored {
                tree.entries.insert(path.clone(), stored.clone());
            }
        }

        self.write_tree(tree, &content_prefix, false).await?;
        Ok(if is_complete { UploadOutcome::All } else { UploadOutcome::Partial })
    }
}

fn find_unchanged_file<'a>(
    tree: &'a FileTree,
    path: &str,
    file: &StoredFile,
) -> Option<&'a StoredFile> {
    match tree.entries.get(path) {
        Some(TreeEntry::File(candidate)) if candidate.has_same_size_and_mtime(file) => {
            Some(candidate)
        }
        _ => None,
    }
}
