//! Tracks what a running command has not stored yet. If a save takes long, the files are synced to this host's disk and get
//! a record (`pending.rs`). A quick save costs neither.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;
use store::{Locate, StoreError};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};

use super::finished::{self, FinishedRank};
use super::layout::{Layout, Part};
use super::listing::Listing;
use super::pending::{PendingUpload, Snapshot};
use super::{ENVIRONMENT, FolderUse, Notes, Outcome, blocking};
use crate::host::procfs::OpenFiles;
use crate::tasks::saved_files::Ends;

/// The state of the saves of one host or instance.
#[derive(Default)]
pub(super) struct Backlog {
    /// When the first save began that has not succeeded.
    pub(super) unsaved_since: Mutex<Option<Instant>>,
    /// The last save has succeeded, so the folders may be tidied at any moment.
    pub(super) is_stored: AtomicBool,
    /// The store has failed while the folders were prepared.
    pub(super) is_restore_delayed: AtomicBool,
    /// An earlier generation has run the program to its end.
    pub(super) was_finished: AtomicBool,
    /// Set when the model of an earlier generation is kept, or need not be (`unclaimed.rs`).
    pub(super) former_model_checked: OnceCell<()>,
    /// How the processes have ended, once the last save has taken that over.
    pub(super) last_ends: Mutex<Arc<Ends>>,
    finished_ranks: Mutex<Vec<FinishedRank>>,
    pub(super) record: AsyncMutex<Option<PendingUpload>>,
}

impl FolderUse {
    /// Whether an earlier generation has run the program to its end. The prepared folders then contain its results.
    pub(crate) fn was_finished(&self) -> bool {
        self.run.backlog.was_finished.load(Ordering::Relaxed)
    }

    /// Whether [`Self::prepare`] is held up by the store.
    pub(crate) fn is_restore_delayed(&self) -> bool {
        self.run.backlog.is_restore_delayed.load(Ordering::Relaxed)
    }

    /// For how long a save has been under way or failing.
    pub(crate) fn unsaved_for(&self) -> Option<Duration> {
        lock(&self.run.backlog.unsaved_since).map(|since| since.elapsed())
    }

    /// The process has exited with code 0.
    pub(crate) fn note_success(&self, rank: FinishedRank) {
        // Many programs exit with 0 after SIGTERM, with their work half done.
        // Slurm and systemd send it to the worker and the program at once.
        let was_interrupted = self.stop_requested.load(Ordering::Relaxed)
            || lock(&self.run.ends).was_signalled(self.task.rank);
        if !self.is_app && !was_interrupted {
            lock(&self.run.backlog.finished_ranks).push(rank);
        }
    }

    fn is_working(&self) -> bool {
        lock(&self.folders.runs).get(&self.key).is_some_and(|counted| counted.is_working())
    }

    /// The saved folders, with the entries of `finished.rs` if all processes here have succeeded.
    pub(super) fn layout_with_finished(&self) -> Layout {
        let mut layout = self.run.layout.clone();
        let outcome = *lock(&self.run.outcome);
        let Some((generation, Outcome::Succeeded)) = outcome else { return layout };
        let mut ranks = lock(&self.run.backlog.finished_ranks).clone();
        ranks.retain(|rank| rank.generation == generation);
        if ranks.is_empty() || self.is_working() {
            return layout;
        }

        // A part that is not on the disk is saved as an empty folder.
        layout.parts.extend(ranks.iter().map(|rank| Part::new(rank.entry(), rank.entry())));
        if layout.has_model() {
            let model = finished::model_entry(generation);
            let packages = self.folders.changes(&self.task).join(ENVIRONMENT);
            if self.is_kept && packages.exists() {
                layout.parts.push(Part::new(format!("{model}/{ENVIRONMENT}"), packages));
            }
            layout.parts.push(Part::new(model, layout.model()));
        }
        layout
    }

    /// Writes or updates the record of what the folders contain.
    pub(crate) async fn record_unsaved(&self) -> Result<(), StoreError> {
        // An app's files are recovered beside the stored ones instead (`unsaved.rs`).
        if self.is_app || !self.run.is_ready.initialized() {
            return Ok(());
        }
        let mut record = self.run.backlog.record.lock().await;
        let former = record.as_ref().map(|record| record.snapshot.clone()).unwrap_or_default();
        let (layout, snapshot) = self.acting.run(self.clone().take_snapshot(former)).await?;

        let is_known = record.as_ref().is_some_and(|record| record.snapshot == snapshot);
        if is_known || self.run.backlog.is_stored.load(Ordering::SeqCst) {
            return Ok(());
        }
        let upload = PendingUpload {
            task: self.task.clone(),
            generation: self.run.generation,
            writer: self.writer(),
            layout,
            snapshot,
            jail: self.acting.jail(),
            store_mark: self.folders.stores.mark(),
            recorded_ms: api::now_ms(),
            refusal: None,
        };
        *record = Some(upload.clone());

        let folders = Arc::clone(&self.folders);
        let written = blocking(move || folders.pending.write(&upload)).await;
        written.map_err(|error| StoreError::host(&self.folders.root, &error))
    }

    /// Lists the files, and syncs those that are complete.
    async fn take_snapshot(self, former: Snapshot) -> Result<(Layout, Snapshot), StoreError> {
        let layout = self.layout_with_finished();
        let is_working = self.is_working();

        // The mounts of the processes will be gone after a restart, so no link is followed.
        let omissions = Notes::default();
        let Listing { tree, places, .. } = Listing::of(&layout, None, &omissions).await?;
        let has_omissions = !omissions.take().is_empty();

        let snapshot = blocking(move || {
            let open = if is_working { OpenFiles::of(|_, _| true) } else { OpenFiles::default() };
            let last_ends = Arc::clone(&lock(&self.run.backlog.last_ends));
            let has_failed = lock(&self.run.outcome).is_some_and(|(_, it)| it > Outcome::Stopped);

            let mut incomplete = Vec::new();
            for (name, file) in tree.files() {
                let path = places.locate(name);
                let id =
                    fs::metadata(&path).map(|found| (found.dev(), found.ino())).unwrap_or_default();
                let was_open = former.incomplete.contains(name);
                let is_cut_off =
                    |ends: &Ends| ends.may_be_incomplete(id, file.modified(), was_open);
                let is_suspect = open.rewritten.contains(&id)
                    || has_failed && (is_cut_off(&last_ends) || is_cut_off(&lock(&self.run.ends)));
                let is_synced =
                    !was_open && former.tree.entries.get(name) == tree.entries.get(name);

                if is_suspect
                    || !is_synced && File::open(path).and_then(|it| it.sync_all()).is_err()
                {
                    incomplete.push(name.clone());
                }
            }
            Ok(Snapshot { tree, incomplete, has_omissions })
        });
        let snapshot = snapshot.await.map_err(|error| StoreError::host(&layout.root, &error))?;
        Ok((layout, snapshot))
    }

    /// Deletes the record if the store has caught up.
    pub(crate) async fn forget_if_saved(&self) {
        let mut record = self.run.backlog.record.lock().await;
        let is_saved = self.run.backlog.is_stored.load(Ordering::SeqCst)
            || self.is_working() && self.unsaved_for().is_none();
        if let Some(upload) = record.take_if(|_| is_saved) {
            self.folders.pending.remove(&upload);
        }
    }

    /// A later generation has begun elsewhere. Returns whether there are finished results, which the uploader then keeps.
    pub(super) async fn queue_superseded(&self) -> bool {
        let mut record = self.run.backlog.record.lock().await;
        let upload = record.take_if(|upload| finished::has_entries(&upload.snapshot.tree));
        let Some(upload) = upload else { return false };
        lock(&self.folders.pending.queue).push(upload);
        true
    }

    /// The last save has failed. Returns whether the worker keeps the results and goes on trying.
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

/// Whether a repair of the store or its settings can help, as opposed to a fault of the files.
pub(super) fn is_store_error(error: &StoreError) -> bool {
    !matches!(
        error,
        StoreError::Host { .. }
            | StoreError::Key { .. }
            | StoreError::TooLarge { .. }
            | StoreError::Corrupt { .. }
    )
}
