//! Saves the model of a command whose processes have succeeded.

use std::path::Path;
use std::sync::Arc;

use api::protocol::events::ModelArtifact;
use api::{Generation, Name};
use sha2::{Digest, Sha256};
use store::{FileLocator, FileTree, Store, StoreError, TreeEntry, keys};

use super::layout::{FolderLayout, LayoutPart};
use super::listing::FolderListing;
use super::{ENVIRONMENT_DIR, ProcessView, RunFolderLease, run_blocking};
use crate::exec::bundle_requirements;
use crate::model_server::load_model_server;

impl RunFolderLease {
    /// Checks that the output is complete, and saves the model if it becomes a version.
    pub(super) async fn save_results(
        &self,
        generation: Generation,
        view: Option<Arc<ProcessView>>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        let layout = &self.run.layout;
        FolderListing::scan(layout, view.clone(), &self.run.notes).await?.check_complete()?;
        match layout.model_layout() {
            Some(model) => self.save_model(&model, generation, view, requirements).await,
            None => Ok(None),
        }
    }

    /// Saves this host's part of the model, bundled with its serving `requirements`. Returns `None`
    /// if there is nothing to add.
    async fn save_model(
        &self,
        layout: &FolderLayout,
        generation: Generation,
        view: Option<Arc<ProcessView>>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        let task = &self.task;
        let store = &self.store;
        let notes = &self.run.notes;
        let mut listing = FolderListing::scan(layout, view.clone(), notes).await?;
        listing.check_complete()?;

        let is_empty = listing.tree.total_bytes() == 0;
        if is_empty && listing.tree.entries.values().any(|entry| *entry != TreeEntry::Folder) {
            notes.add("empty files and broken links do not count as a model, and CLUSTER_MODEL_DIR has nothing else".into());
        }
        if listing.tree.files().next().is_none() {
            return Ok(None);
        }

        if let Some(requirements) = requirements.map(Path::to_owned) {
            // Bundle the requirements outside the model folder, which may be a symlink.
            let environment_dir = self.folders.changes_dir(task).join(ENVIRONMENT_DIR);
            if !self.is_bundled_by_exec {
                let folder = environment_dir.clone();
                let cache = self.folders.cache("environments");
                let bundling =
                    run_blocking(move || bundle_requirements(&requirements, &folder, &cache));
                bundling
                    .await
                    .map_err(|error| StoreError::from_local_io(&environment_dir, &error))?;
            }
            let mut layout = layout.clone();
            layout.parts.push(LayoutPart::new(ENVIRONMENT_DIR, environment_dir));
            listing = FolderListing::scan(&layout, view, notes).await?;
            listing.check_complete()?;
        }

        let FolderListing { mut tree, locations, .. } = listing;
        let key = keys::model(&task.workload, generation);
        tree.compute_keys(&locations, &key).await?;
        let changed_files = tree.upload(store, &locations, |_| false, &mut |_| ()).await?;
        if let Some(path) = changed_files.first() {
            let problem = "a process is still writing to it".to_owned();
            return Err(StoreError::Host {
                path: locations.locate(path).display().to_string(),
                problem,
            });
        }

        let mut writer = self.writer_name();
        if generation != self.run.generation {
            // Another host may still have the files of an earlier rank 0. In a conflict, the tree
            // whose name sorts last wins. Prefix the name with the modification time, so that the
            // newest files win.
            let model_files =
                tree.files().filter(|(path, _)| !Path::new(path).starts_with(ENVIRONMENT_DIR));
            let newest_ms =
                model_files.map(|(_, file)| file.modified_ns / 1_000_000).max().unwrap_or(0);
            let name = format!("{newest_ms:014}-{:.40}", writer.as_str());
            writer = name.trim_end_matches('-').parse().unwrap_or(writer);
        }

        tree.write(store, &keys::model_files(&key, &writer)).await?;
        let tree_key = |writer: &Name| keys::model_files(&key, writer);
        notes.add_conflicts(store, &key, &tree_key, &writer, &FileTree::default(), &tree).await;

        // `cluster run --local` reports this folder as the model, so its symlinks must not point to
        // files that vanish with the process.
        if store.folder().is_some() && !layout.model().is_symlink() {
            complete_local_copy(&tree, store, &layout.model()).await?;
        }

        // The empty files were still saved, since they may belong to a model that another host
        // saves.
        if is_empty {
            return Ok(None);
        }

        let mut hasher = Sha256::new();
        for (path, file) in tree.files() {
            hasher.update(format!("{} {path}\n", file.hash()));
        }
        let sha256 = api::hex(hasher.finalize());
        let (program, serving_problem) = if self.chooses_model_server {
            load_model_server(store, &tree, &task.workload).await?
        } else {
            (None, None)
        };
        if let Some(problem) = &serving_problem {
            notes.add(format!("the model cannot be served: {problem}"));
        }
        Ok(Some(ModelArtifact {
            program,
            key,
            sha256,
            bytes: tree.total_bytes(),
            failed_check: tree.read_failed_check(store).await?,
            serving_problem,
            ..ModelArtifact::default()
        }))
    }
}

/// Makes `folder` hold all files of the saved model.
async fn complete_local_copy(
    tree: &FileTree,
    store: &Store,
    folder: &Path,
) -> Result<(), StoreError> {
    // Never report an error of the store, after which the model is saved again: the folder may have
    // lost a link by now.
    tree.restore_with_original_names(store, folder, true).await.map_err(|error| StoreError::Host {
        path: folder.display().to_string(),
        problem: format!(
            "cannot complete this host's copy of the model: {error}; expected a writable folder \
             with room for the files that its links lead to"
        ),
    })
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[tokio::test]
    async fn an_incomplete_local_copy_is_an_error_that_is_not_retried() {
        let root = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", root.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let folder = root.path().join("model");
        std::fs::write(&folder, "not a folder").expect("written");

        let result = complete_local_copy(&FileTree::default(), &store, &folder).await;
        assert!(matches!(result, Err(StoreError::Host { .. })), "{result:?}");
    }
}
