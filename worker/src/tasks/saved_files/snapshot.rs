//! Saves the files of processes that are gone, by a list that was made while it was still known which files were complete.

use std::mem::discriminant;

use api::TaskId;
use store::{Entry, Store, StoreError, StoredFile, Tree, keys};

use super::SavedFiles;
use crate::tasks::run_folder::pending::{PendingUpload, Snapshot};
use crate::tasks::run_folder::{Listing, finished};

/// How much of the recorded files the store has got.
pub(crate) enum Uploaded {
    All,
    /// Some were incomplete or could not be listed.
    Part,
    /// The command is gone, or a later generation has begun without them.
    Nothing,
}

impl SavedFiles {
    /// Stores the recorded files.
    pub(crate) async fn save_pending(
        store: Store,
        pending: PendingUpload,
    ) -> Result<Uploaded, StoreError> {
        let PendingUpload { task, generation, writer, layout, snapshot, .. } = pending;
        let task = TaskId { generation, ..task };
        let command = &task.workload;

        let trees = store.list(&keys::files_trees(command)).await?;
        if trees.iter().any(|tree| keys::parse_files(command, &tree.key) > Some(generation)) {
            return Ok(Uploaded::Nothing);
        }

        let mut files = Self::empty(&store, &task, &writer, &layout);
        let candidates = [
            keys::files_of_host(command, generation, &writer),
            keys::files_base(command, generation),
        ];
        let newest = candidates.into_iter().find(|key| trees.iter().any(|tree| tree.key == *key));
        if let Some(key) = newest {
            files.last = Tree::read(&store, &key).await?;
        }
        let uploaded = files.save_snapshot(snapshot).await?;
        Ok(if files.is_superseded { Uploaded::Nothing } else { uploaded })
    }

    async fn save_snapshot(&mut self, snapshot: Snapshot) -> Result<Uploaded, StoreError> {
        let Snapshot { mut tree, mut incomplete, has_omissions } = snapshot;
        let on_disk = Listing::of(&self.layout, None, &self.notes).await?;

        let mut unsent = Tree::default();
        for (path, entry) in &mut tree.entries {
            let Entry::File(file) = entry else { continue };
            if let Some(stored) = same_file(&self.last, path, file) {
                file.key.clone_from(&stored.key);
            } else if same_file(&on_disk.tree, path, file).is_some() && !incomplete.contains(path) {
                unsent.entries.insert(path.clone(), entry.clone());
            }
        }

        let content = keys::files_content_of_host(&self.command, self.generation, &self.writer);
        unsent.identify(&on_disk.places, &content).await?;
        incomplete
            .extend(unsent.upload(&self.store, &on_disk.places, |_| false, &mut |_| ()).await?);
        tree.entries.extend(unsent.entries);

        // These were changed or deleted after the snapshot.
        incomplete.extend(
            tree.files().filter(|(_, file)| file.key.is_empty()).map(|(path, _)| path.clone()),
        );
        let links = self.links_to(&tree, &incomplete);
        self.take_back(&mut tree, incomplete.iter().chain(&links));

        // If anything is missing, the program must run again, and may need the checkpoint that it has deleted.
        let is_whole = incomplete.is_empty() && !has_omissions;
        if !is_whole {
            finished::mark_incomplete(&mut tree);
        }
        for (path, stored) in &self.last.entries {
            let stays = match tree.entries.get(path) {
                Some(entry) => has_omissions && discriminant(entry) != discriminant(stored),
                None => !is_whole || on_disk.tree.entries.contains_key(path),
            };
            if stays {
                tree.entries.insert(path.clone(), stored.clone());
            }
        }
        self.write(tree, &content, false).await?;
        Ok(if is_whole { Uploaded::All } else { Uploaded::Part })
    }
}

fn same_file<'a>(tree: &'a Tree, path: &str, file: &StoredFile) -> Option<&'a StoredFile> {
    match tree.entries.get(path) {
        Some(Entry::File(found)) if found.is_same(file) => Some(found),
        _ => None,
    }
}
