//! Moves the results of a finished program that runs again to the worker's folder `unclaimed`, where nothing deletes them.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use api::spec::command::SourceId;
use api::{Generation, TaskId};
use store::{StoreError, Tree};
use tracing::warn;

use super::{FolderUse, Layout, RunFolders, finished};

impl RunFolders {
    pub(super) fn unclaimed(&self) -> PathBuf {
        self.root.with_file_name("unclaimed")
    }

    /// Moves the results and logs their new path. Returns the same as a line for the job's log.
    pub(super) fn keep_results(&self, task: &TaskId, layout: &Layout, reason: &str) -> String {
        let name = format!("{}-{}-{}", task.workload, task.rank, api::now_ms());
        let target = self.unclaimed().join(name);
        let place = format!("`{}` on `{}`", target.display(), self.worker);
        let line = match move_results(layout, &target) {
            Ok(()) => format!("the files of the earlier run are kept in {place}"),
            Err(error) => format!("cannot keep the files of the earlier run in {place}: {error}"),
        };
        warn!(%task, reason, "{line}");
        line
    }
}

impl FolderUse {
    /// Keeps this host's model if the program had finished but runs again, because a new start empties that folder.
    pub(super) async fn keep_former_model(
        &self,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        let generation = self.run.generation;
        // An instance that has stored its model has moved it to the host's folder.
        let layouts = [self.run.layout.clone(), self.folders.of_host(&self.task)];
        if self.is_joining || generation == Generation(1) || !layouts.iter().any(Layout::has_model)
        {
            return Ok(());
        }

        let saved = loop {
            match Tree::at_start(&self.store, &self.task.workload, generation, checkpoints).await {
                Ok(saved) => break saved,
                Err(error) => self.pause_restore(error).await?,
            }
        };
        let Some(reason) = finished::reason_to_run_again(&saved) else { return Ok(()) };
        for layout in layouts.iter().filter(|layout| layout.has_model()) {
            self.run.notes.add(self.folders.keep_results(&self.task, layout, reason));
        }
        Ok(())
    }
}

/// The command's folder itself stays, because the next task may already use it.
fn move_results(layout: &Layout, target: &Path) -> io::Result<()> {
    // The files leave the folder that hid them from other users.
    DirBuilder::new().recursive(true).mode(0o700).create(target)?;
    for folder in layout.result_folders() {
        match fs::rename(&folder, target.join(folder.file_name().unwrap_or_default())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            moved => moved?,
        }
    }
    Ok(())
}
