//! Preserves the results of a finished program that has to run again, by moving them to the
//! worker's `unclaimed` folder, which is never cleaned up.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use api::spec::command::SourceId;
use api::{Generation, TaskId};
use store::{FileTree, StoreError};
use tracing::warn;

use super::{FolderLayout, RunFolderLease, RunFolders, finished};

impl RunFolders {
    pub(super) fn unclaimed_dir(&self) -> PathBuf {
        self.root.with_file_name("unclaimed")
    }

    /// Moves the results and logs their new path. Returns the same message for the job's log.
    pub(super) fn move_to_unclaimed(
        &self,
        task: &TaskId,
        layout: &FolderLayout,
        reason: &str,
    ) -> String {
        let name = format!("{}-{}-{}", task.workload, task.rank, api::now_ms());
        let target = self.unclaimed_dir().join(name);
        let location = format!("`{}` on `{}`", target.display(), self.worker);

        let line = match move_results(layout, &target) {
            Ok(()) => format!("the files of the earlier run are kept in {location}"),
            Err(error) => {
                format!("cannot keep the files of the earlier run in {location}: {error}")
            }
        };
        warn!(%task, reason, "{line}");
        line
    }
}

impl RunFolderLease {
    /// Preserves this host's model if the program had finished but runs again, because a new start
    /// empties the model folder.
    pub(super) async fn preserve_previous_model(
        &self,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        let generation = self.run.generation;
        // An instance that has stored its model has moved it to the host's folder.
        let layouts = [self.run.layout.clone(), self.folders.host_layout_for(&self.task)];
        if self.is_joining
            || generation == Generation(1)
            || !layouts.iter().any(FolderLayout::has_model)
        {
            return Ok(());
        }

        let saved_tree = loop {
            match FileTree::load_or_create_base(
                &self.store,
                &self.task.workload,
                generation,
                checkpoints,
            )
            .await
            {
                Ok(saved_tree) => break saved_tree,
                Err(error) => self.wait_to_retry_restore(error).await?,
            }
        };
        let Some(reason) = finished::reason_to_run_again(&saved_tree) else { return Ok(()) };
        for layout in layouts.iter().filter(|layout| layout.has_model()) {
            self.run.notes.add(self.folders.move_to_unclaimed(&self.task, layout, reason));
        }
        Ok(())
    }
}

/// Moves the result folders only. The command's folder stays, because the next task may already be
/// using it.
fn move_results(layout: &FolderLayout, target: &Path) -> io::Result<()> {
    // Make the target private, because the files are leaving a folder that hid them from other
    // users.
    DirBuilder::new().recursive(true).mode(0o700).create(target)?;
    for folder in layout.result_folders() {
        match fs::rename(&folder, target.join(folder.file_name().unwrap_or_default())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}
