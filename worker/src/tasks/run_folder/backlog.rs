//! Tracks the results that a running command has not stored yet. If a save is slow, the files are
//! synced to this host's disk and recorded as a pending upload (`pending.rs`), so that they survive
//! a worker restart. A quick save needs neither the sync nor the record. A *generation* numbers
//! each (re)start of the command.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use store::{FileLocator, StoreError};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};

use super::finished::{self, FinishedRank};
use super::layout::{FolderLayout, LayoutPart};
use super::listing::FolderListing;
use super::pending::{FolderSnapshot, PendingUpload};
use super::{ENVIRONMENT_DIR, ExitOutcome, LogNotes, RunFolderLease, run_blocking};
use crate::host::procfs::OpenFiles;
use crate::tasks::saved_files::ProcessExits;

/// The save state of one host or instance.
#[derive(Default)]
pub(super) struct SaveBacklog {
    /// The start time of the oldest unfinished or failed save.
    pub(super) unsaved_since: Mutex<Option<Instant>>,
    /// The final save succeeded, so the folders may be cleaned up at any moment.
    pub(super) is_stored: AtomicBool,
    /// The store has failed while the folders were prepared.
    pub(super) is_restore_delayed: AtomicBool,
    /// An earlier generation already ran the program to completion.
    pub(super) was_finished: AtomicBool,
    /// Set once an earlier generation's model has been preserved, or found not to need it
    /// (`unclaimed.rs`).
    pub(super) previous_model_checked: OnceCell<()>,
    /// The process exits, once the final save has taken them over.
    pub(super) final_exits: Mutex<Arc<ProcessExits>>,
    finished_ranks: Mutex<Vec<FinishedRank>>,
    pub(super) record: AsyncMutex<Option<PendingUpload>>,
}

impl RunFolderLease {
    /// Returns whether an earlier generation ran the program to completion. If so, the prepared
    /// folders contain its results.
    pub(crate) fn was_finished(&self) -> bool {
        self.run.backlog.was_finished.load(Ordering::Relaxed)
    }

    /// Returns whether [`Self::prepare`] is waiting for the store.
    pub(crate) fn is_restore_delayed(&self) -> bool {
        self.run.backlog.is_restore_delayed.load(Ordering::Relaxed)
    }

    /// Returns how long a save has been in progress or failing.
    pub(crate) fn unsaved_duration(&self) -> Option<Duration> {
        lock(&self.run.backlog.unsaved_since).map(|since| since.elapsed())
    }

    /// Records that the process exited with code 0.
    pub(crate) fn record_success(&self, rank: FinishedRank) {
        // Many programs exit with 0 after SIGTERM, with their work half done. Also check for a stop
        // request, because Slurm and systemd signal the program directly, at the same time as the
        // worker.
        let was_interrupted = self.stop_requested.load(Ordering::Relaxed)
            || lock(&self.run.exits).was_signalled(self.task.rank);
        if !self.is_app && !was_interrupted {
            lock(&self.run.backlog.finished_ranks).push(rank);
        }
    }

    fn has_active_process(&self) -> bool {
        lock(&self.folders.runs).get(&self.key).is_some_and(|entry| entry.has_active_process())
    }

    /// Returns the layout to save, plus the completion markers of `finished.rs` if all processes
    /// here succeeded.
    pub(super) fn layout_with_finished(&self) -> FolderLayout {
        let mut layout = self.run.layout.clone();
        let outcome = *lock(&self.run.worst_outcome);
        let Some((generation, ExitOutcome::Succeeded)) = outcome else { return layout };
        let mut ranks = lock(&self.run.backlog.finished_ranks).clone();
        ranks.retain(|rank| rank.generation == generation);
        if ranks.is_empty() || self.has_active_process() {
            return layout;
        }

        // The markers do not exist on disk. Missing parts are saved as empty folders, which is all
        // a marker is.
        layout.parts.extend(ranks.iter().map(|rank| LayoutPart::new(rank.entry(), rank.entry())));
        if layout.has_model() {
            let model = finished::model_entry(generation);
            let packages = self.folders.changes_dir(&self.task).join(ENVIRONMENT_DIR);
            if self.is_bundled_by_exec && packages.exists() {
                layout.parts.push(LayoutPart::new(format!("{model}/{ENVIRONMENT_DIR}"), packages));
            }
            layout.parts.push(LayoutPart::new(model, layout.model()));
        }
        layout
    }

    /// Writes or updates the record of what the folders contain.
    pub(crate) async fn record_unsaved(&self) -> Result<(), StoreError> {
        // Apps such as notebooks need no record, because `unsaved.rs` recovers their files.
        if self.is_app || !self.run.is_ready.initialized() {
            return Ok(());
        }

        let mut record = self.run.backlog.record.lock().await;
        let previous = record.as_ref().map(|record| record.snapshot.clone()).unwrap_or_default();
        let (layout, snapshot) = self.run_as.run(self.clone().take_snapshot(previous)).await?;

        let is_unchanged = record.as_ref().is_some_and(|record| record.snapshot == snapshot);
        if is_unchanged || self.run.backlog.is_stored.load(Ordering::SeqCst) {
            return Ok(());
        }

        let upload = PendingUpload {
            task: self.task.clone(),
            generation: self.run.generation,
            writer: self.writer_name(),
            layout,
            snapshot,
            jail: self.run_as.jail(),
            store_mark: self.folders.stores.marker(),
            recorded_ms: api::now_ms(),
            permanent_error: None,
        };
        *record = Some(upload.clone());

        let folders = Arc::clone(&self.folders);
        let write_result = run_blocking(move || folders.pending.write(&upload)).await;
        write_result.map_err(|error| StoreError::from_local_io(&self.folders.root, &error))
    }

    /// Lists the files, and syncs those that are complete.
    async fn take_snapshot(
        self,
        previous: FolderSnapshot,
    ) -> Result<(FolderLayout, FolderSnapshot), StoreError> {
        let layout = self.layout_with_finished();
        let has_active_process = self.has_active_process();

        // Do not follow symlinks: they may point into the processes' mounts, which will be gone
        // after a restart.
        let omissions = LogNotes::default();
        let FolderListing { tree, locations, .. } =
            FolderListing::scan(&layout, None, &omissions).await?;
        let has_omissions = !omissions.take().is_empty();

        let snapshot = run_blocking(move || {
            let open_files = if has_active_process {
                OpenFiles::collect(|_, _| true)
            } else {
                OpenFiles::default()
            };
            let final_exits = Arc::clone(&lock(&self.run.backlog.final_exits));
            let has_failed =
                lock(&self.run.worst_outcome).is_some_and(|(_, it)| it > ExitOutcome::Stopped);

            let mut incomplete = Vec::new();
            for (name, file) in tree.files() {
                let path = locations.locate(name);
                let inode = fs::metadata(&path)
                    .map(|metadata| (metadata.dev(), metadata.ino()))
                    .unwrap_or_default();
                let was_incomplete = previous.incomplete.contains(name);
                let may_be_truncated = |exits: &ProcessExits| {
                    exits.may_be_incomplete(inode, file.modified(), was_incomplete)
                };
                let is_suspect = open_files.rewritten.contains(&inode)
                    || has_failed
                        && (may_be_truncated(&final_exits)
                            || may_be_truncated(&lock(&self.run.exits)));
                let is_synced =
                    !was_incomplete && previous.tree.entries.get(name) == tree.entries.get(name);

                if is_suspect
                    || !is_synced && File::open(path).and_then(|it| it.sync_all()).is_err()
                {
                    incomplete.push(name.clone());
                }
            }
            Ok(FolderSnapshot { tree, incomplete, has_omissions })
        });
        let snapshot =
            snapshot.await.map_err(|error| StoreError::from_local_io(&layout.root, &error))?;
        Ok((layout, snapshot))
    }

    /// Deletes the record if the store has caught up.
    pub(crate) async fn clear_record_if_saved(&self) {
        let mut record = self.run.backlog.record.lock().await;
        let is_saved = self.run.backlog.is_stored.load(Ordering::SeqCst)
            || self.has_active_process() && self.unsaved_duration().is_none();
        if let Some(upload) = record.take_if(|_| is_saved) {
            self.folders.pending.remove(&upload);
        }
    }

    /// Hands any finished results to the uploader after a later generation has started elsewhere.
    /// Returns whether there were any.
    pub(super) async fn queue_superseded(&self) -> bool {
        let mut record = self.run.backlog.record.lock().await;
        let upload = record.take_if(|upload| finished::has_markers(&upload.snapshot.tree));
        let Some(upload) = upload else { return false };
        lock(&self.folders.pending.queue).push(upload);
        true
    }

    /// Handles a failed final save. Returns whether the results were queued for further attempts.
    pub(crate) async fn queue_unsaved(&self, error: &StoreError) -> bool {
        let is_queued = is_store_error(error);
        if is_queued {
            // If this host's disk is full, too, the record is at least in memory.
            let _ = self.record_unsaved().await;
        }

        let Some(upload) = self.run.backlog.record.lock().await.take() else { return false };
        match is_queued {
            true => lock(&self.folders.pending.queue).push(upload),
            false => self.folders.pending.remove(&upload),
        }
        is_queued
    }
}

/// Returns whether fixing the store or its settings could help, as opposed to a problem with the
/// files.
pub(super) fn is_store_error(error: &StoreError) -> bool {
    !matches!(
        error,
        StoreError::Host { .. }
            | StoreError::Key { .. }
            | StoreError::TooLarge { .. }
            | StoreError::Corrupt { .. }
    )
}
