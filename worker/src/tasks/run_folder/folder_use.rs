//! Fills the folder of a process before it starts, and saves what it has left when it ends.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::protocol::events::ModelFact;
use api::spec::command::SourceId;
use api::{Generation, Name, TaskId, lock};
use sha2::{Digest, Sha256};
use store::{Entry, Locate, StoreError, Tree, keys, restore_source};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::backlog::is_store_error;
use super::layout::{Layout, Owner, Part};
use super::listing::Listing;
use super::{
    ENVIRONMENT, Ending, FolderUse, HostRun, Notes, Outcome, RunFolders, STORED, View, blocking,
    instance, unsaved,
};
use crate::exec::container::delete_changes;
use crate::exec::{OPT_ML, OptMl, StoredData, keep_requirements};
use crate::tasks::saved_files::{Ends, SavedFiles};

/// How often new files are looked for.
const INTERVAL: Duration = Duration::from_secs(2);
/// Pause before the next attempt while the store is down.
const RETRY: Duration = Duration::from_secs(2);

impl RunFolders {
    /// The generation in which the processes of a command last started together, and their files are stored. While the
    /// store is down, it waits.
    pub(crate) async fn generation_of_files(
        &self,
        task: &TaskId,
    ) -> Result<Generation, StoreError> {
        let command = &task.workload;
        let here = lock(&self.runs)
            .iter()
            .filter(|(key, counted)| key.0 == *command && !counted.processes.is_empty())
            .map(|(_, counted)| counted.run.generation)
            .max();
        if let Some(generation) = here {
            return Ok(generation);
        }
        let trees = loop {
            match self.stores.of(task).list(&keys::files_trees(command)).await {
                Ok(trees) => break trees,
                Err(error) => pause_or_fail("find the files of a command", error).await?,
            }
        };
        // Each such generation writes a tree before its processes start, except for the first.
        let found = trees.iter().filter_map(|tree| keys::parse_files(command, &tree.key));
        Ok(found.filter(|found| *found <= task.generation).max().unwrap_or(Generation(1)))
    }
}

impl HostRun {
    async fn save(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<View>>,
        ends: Option<&Ends>,
    ) -> Result<(), StoreError> {
        lock(&self.backlog.unsaved_since).get_or_insert_with(Instant::now);
        let saved = files.save(view, ends).await;
        lock(&self.backlog.unsaved_since).take_if(|_| saved.is_ok());
        if std::mem::take(&mut files.has_progressed) {
            self.progress.send_replace(());
        }
        saved
    }
}

impl FolderUse {
    /// Changes whenever a new checkpoint from these folders is in the store.
    pub(crate) fn progress(&self) -> watch::Receiver<()> {
        self.run.progress.subscribe()
    }

    /// What the log of the process should say about its files.
    pub(crate) fn notes(&self) -> Notes {
        self.run.notes.clone()
    }

    /// Prepares the folders. The first process of a generation restores what earlier ones have saved, and the others
    /// wait for it. While the store is down, all wait.
    pub(crate) async fn prepare(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        // Restoring the folders would delete what an earlier generation has not stored yet.
        let begun = Instant::now();
        while self.folders.pending.is_queued(&self.task.workload) {
            if begun.elapsed() >= self.store.patience.max(2 * RETRY)
                && let Some(refusal) = self.folders.pending.refusal(&self.task.workload)
            {
                return Err(refusal);
            }
            self.run.backlog.is_restore_delayed.store(true, Ordering::Relaxed);
            tokio::time::sleep(RETRY).await;
        }
        self.run.backlog.is_stored.store(false, Ordering::SeqCst);
        let keep_model = || Box::pin(self.keep_former_model(checkpoints));
        self.run.backlog.former_model_checked.get_or_try_init(keep_model).await?;

        let folders = Arc::clone(&self.folders);
        // It cannot fail.
        let _ = tokio::task::spawn_blocking(move || folders.remove_old()).await;
        let (own, source, checkpoints) = (self.clone(), source.cloned(), checkpoints.cloned());
        self.acting.run(async move { own.fill(source.as_ref(), checkpoints.as_ref()).await }).await
    }

    async fn fill(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        // A process that comes later does not wait for a save that is under way.
        let restore = || async {
            let files = self.restore(source, checkpoints).await?;
            *self.run.files.lock().await = Some(files);
            Ok::<_, StoreError>(())
        };
        self.run.is_ready.get_or_try_init(restore).await?;
        // A worker that was killed may have left one.
        let _ = fs::remove_file(self.folders.metrics(&self.task));
        let mut saving = lock(&self.run.saving);
        if saving.is_none() {
            let (run, stop) = (Arc::clone(&self.run), CancellationToken::new());
            *saving = Some(stop.clone().drop_guard());
            let acting = self.acting.clone();
            tokio::spawn(async move {
                // Its threads must stay when this process ends before the others.
                let _acting = acting;
                while tokio::time::timeout(INTERVAL, stop.cancelled()).await.is_err() {
                    if let Some(files) = &mut *run.files.lock().await
                        && !stop.is_cancelled()
                        && let Err(error) = run.save(files, run.view(), None).await
                    {
                        warn!(%error, "cannot save the files of a command: the next attempt follows");
                        run.notes.add(cannot_save(&error));
                    }
                }
            });
        }
        Ok(())
    }

    /// The name under which the files are stored.
    pub(super) fn writer(&self) -> Name {
        let own = self.key.2.and_then(|_| instance(&self.task, self.is_joining).parse().ok());
        own.unwrap_or_else(|| self.folders.worker.clone())
    }

    async fn restore(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<SavedFiles, StoreError> {
        let HostRun { layout, notes, generation, .. } = &*self.run;
        let task = &TaskId { generation: *generation, ..self.task.clone() };
        let had_model = layout.has_model();
        let own = layout.clone();
        let cleared = blocking(move || own.clear());
        cleared.await.map_err(|error| StoreError::host(&layout.root, &error))?;
        let store = &self.store;
        let fetch = || async {
            let Some(source) = source else { return Ok(()) };
            let folder = self.folders.source(&task.workload);
            while let Err(error) = restore_source(store, source, &folder).await {
                self.pause_restore(error).await?;
            }
            Ok::<_, StoreError>(())
        };
        self.run.source.get_or_try_init(fetch).await?;
        let writer = self.writer();
        while unsaved::marker(&layout.root).exists()
            && let Err(error) = unsaved::set_aside(store, task, layout).await
        {
            self.pause_restore(error).await?;
        }
        let files = loop {
            match SavedFiles::restore(
                store,
                task,
                &writer,
                layout,
                checkpoints,
                notes,
                self.is_joining,
            )
            .await
            {
                Ok(files) => break files,
                Err(error) => self.pause_restore(error).await?,
            }
        };
        if let Some(reason) = files.reason_to_run_again().filter(|_| !self.is_joining) {
            notes.add(format!("the program runs again: {reason}"));
        }
        if let Some(model) = files.finished_model().filter(|_| !self.is_joining) {
            while let Err(error) = model.restore(store, &layout.model(), true).await {
                self.pause_restore(error).await?;
            }
            self.run.backlog.was_finished.store(true, Ordering::Relaxed);
        } else if had_model {
            notes.add(
                "CLUSTER_MODEL_DIR is emptied for this start; what must survive a restart belongs \
                 in CLUSTER_CHECKPOINT_DIR"
                    .into(),
            );
        }
        for folder in [layout.checkpoints(), layout.output(), layout.model()] {
            if !folder.is_dir() {
                // It may be a link to what only another host has.
                let _ = fs::remove_file(&folder);
                fs::create_dir_all(&folder).map_err(|error| StoreError::host(&folder, &error))?;
            }
        }
        if self.is_app && layout.owner == Owner::Host {
            unsaved::begin(task, layout, notes)?;
        }
        Ok(files)
    }

    pub(super) async fn pause_restore(&self, error: StoreError) -> Result<(), StoreError> {
        self.run.backlog.is_restore_delayed.store(true, Ordering::Relaxed);
        pause_or_fail("restore the files of a command", error).await
    }

    /// Waits before the next attempt at the last save, which began at `begun`. Returns the error to give up.
    async fn pause_last_save(&self, error: StoreError, begun: Instant) -> Result<(), StoreError> {
        let may_wait = !self.stop_requested.load(Ordering::Relaxed);
        let tries_again = match &error {
            StoreError::Unavailable { .. } => true,
            StoreError::Full { .. } => may_wait || self.is_app,
            other => may_wait && is_store_error(other) && begun.elapsed() < self.store.patience,
        };
        if !tries_again {
            return Err(error);
        }

        warn!(task = %self.task, %error, "waiting for the store to take the results of a command");
        self.run.notes.add(cannot_save(&error));
        tokio::time::sleep(RETRY).await;
        Ok(())
    }

    /// The process has ended; `ending` is absent for a spare. If only spares are left, returns when everything in the folders
    /// is in the store: what was saved, and the model if all have succeeded or a library was stopped.
    pub(crate) async fn leave(
        self,
        ending: Option<Ending>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let (acting, requirements) = (self.acting.clone(), requirements.map(Path::to_owned));
        acting.run(async move { self.finish(ending, requirements.as_deref()).await }).await
    }

    /// Leaves the folders to the others. What a replaced process has changed must not pile up until their end.
    async fn withdraw(&self, ending: Option<Ending>) -> Result<Option<ModelFact>, StoreError> {
        if ending.is_none_or(|it| it.is_replaceable && it.outcome != Outcome::Succeeded) {
            let view = lock(&self.run.views).remove(&self.task);
            let changes = self.folders.changes(&self.task);
            let deleted = blocking(move || {
                drop(view);
                delete_changes(&changes)
            });
            // What stays is deleted with the folder of the command.
            let _ = deleted.await;
        }
        Ok(None)
    }

    async fn finish(
        self,
        ending: Option<Ending>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let Self { folders, task, key, run, .. } = &self;
        let _ = fs::remove_file(folders.metrics(task));
        {
            let mut worst = lock(&run.outcome);
            *worst = ending.map(|it| (it.generation, it.outcome)).max(*worst);
        }
        if let Some(counted) = lock(&folders.runs).get_mut(key) {
            counted.processes.remove(task);
            counted.ended = Instant::now();
            if counted.processes.is_empty() {
                drop(lock(&run.saving).take());
            }
        }
        let has_others = || lock(&folders.runs).get(key).is_some_and(|it| it.is_working());
        if has_others() {
            return self.withdraw(ending).await;
        }
        // Waits for the end of a save that is under way.
        let mut files = run.files.lock().await;
        if has_others() {
            // Another process has started meanwhile, and does the rest.
            return self.withdraw(ending).await;
        }
        let views: Vec<_> = {
            let runs = lock(&folders.runs);
            let is_running =
                |other: &TaskId| runs.get(key).is_some_and(|it| it.processes.contains_key(other));
            lock(&run.views).extract_if(.., |other, _| !is_running(other)).collect()
        };
        let worst = *lock(&run.outcome);
        let has_failed = worst.is_some_and(|(_, outcome)| outcome > Outcome::Stopped);
        // If the command has gone on after a failure, its processes have seen the files as they are.
        let mut ends =
            Some(std::mem::take(&mut *lock(&run.ends))).filter(|_| has_failed).unwrap_or_default();
        ends.has_failed = has_failed;
        let ends = Arc::new(ends);
        *lock(&run.backlog.last_ends) = Arc::clone(&ends);
        let view = views.iter().find_map(|(_, view)| view.clone());
        let model_of = worst.filter(|(_, outcome)| match outcome {
            Outcome::Terminated => run.layout.owner == Owner::Library,
            outcome => *outcome == Outcome::Succeeded,
        });
        // The leader takes no model from a spare.
        let model_of = model_of.filter(|_| ending.is_some()).map(|(generation, _)| generation);
        let saved = match &mut *files {
            Some(files) => self.save(files, view, &ends, model_of, requirements).await,
            None => Ok(None),
        };
        if let Err(error) = &saved {
            run.notes.add(format!("the last files are not saved: {error}"));
            // Tidying would delete results that are uploaded later.
            if is_store_error(error) {
                return saved;
            }
        }
        run.backlog.is_stored.store(true, Ordering::SeqCst);
        if files.as_ref().is_some_and(|files| files.is_superseded) && self.queue_superseded().await
        {
            run.notes.add(format!(
                "the program had finished, but was started again while `{}` was unreachable: that worker \
                 keeps the files in `{}`",
                folders.worker,
                folders.unclaimed().display()
            ));
            return saved;
        }
        if model_of.is_none()
            && ending.is_some_and(|it| it.is_replaceable)
            && run.layout.has_model()
        {
            run.notes.add(
                "no rank is left on this host, so what it has in CLUSTER_MODEL_DIR may be lost: write the model \
                 after the training loop"
                    .into(),
            );
        }
        let is_done = files.is_some() && saved.is_ok() && model_of.is_some();
        if is_done {
            // Only apps have one.
            let _ = fs::remove_file(unsaved::marker(&run.layout.root));
        }
        let (layout, host) = (run.layout.clone(), folders.of_host(task));
        let changes: Vec<PathBuf> = views.iter().map(|(task, _)| folders.changes(task)).collect();
        // No later process uses the folder of such an instance.
        let is_spent = self.is_joining && saved.is_ok();
        if changes.iter().any(|folder| StoredData::was_changed(&folder.join(STORED))) {
            run.notes.add(
                "the changes to its data are dropped, because other runs read them, too: results belong in \
                 CLUSTER_OUTPUT_DIR"
                    .into(),
            );
        }
        let runs = folders.root();
        let notes = run.notes.clone();
        let cleaned = blocking(move || {
            // This ends the mounts of the processes.
            drop(views);
            changes
                .iter()
                .filter_map(|folder| OptMl::keep_dropped(folder, &runs))
                .for_each(|line| notes.add(line));
            changes.iter().try_for_each(|folder| delete_changes(folder))?;
            match layout.owner {
                Owner::Host => return Ok(()),
                Owner::Instance | Owner::Library if is_done => {
                    layout.hand_over(&host).and_then(|()| layout.clear())
                }
                _ => layout.clear(),
            }?;
            if is_spent { delete_changes(&layout.root) } else { Ok(()) }
        });
        if let Err(error) = cleaned.await {
            warn!(%task, %error, "cannot tidy the folders of a command");
        }
        saved
    }

    /// `model_of`: the generation whose model is saved, too.
    async fn save(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<View>>,
        ends: &Ends,
        model_of: Option<Generation>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let begun = Instant::now();
        while let Err(error) = self.run.save(files, view.clone(), Some(ends)).await {
            self.pause_last_save(error, begun).await?;
        }
        for path in self.run.layout.misplaced() {
            let path = Path::new(OPT_ML).join(path);
            let text =
                format!("`{}` is not saved: write it to {OPT_ML}/output/data", path.display());
            self.run.notes.add(text);
        }

        let mut fact = None;
        if let Some((model, generation)) = self.run.layout.of_model().zip(model_of) {
            fact = loop {
                match self.save_model(&model, generation, view.clone(), requirements).await {
                    Ok(fact) => break fact,
                    Err(error) => self.pause_last_save(error, begun).await?,
                }
            };
        }

        // After a stop during the wait, the leader does not take this end for a success. The next generation makes up for that.
        if self.stop_requested.load(Ordering::Relaxed)
            && self.run.backlog.record.lock().await.is_some()
        {
            files.set_layout(self.layout_with_finished());
            while let Err(error) = self.run.save(files, view.clone(), Some(ends)).await {
                self.pause_last_save(error, begun).await?;
            }
        }
        Ok(fact)
    }

    /// Saves what these folders add to the model. `None`: nothing. `requirements`: the packages with which it is served.
    async fn save_model(
        &self,
        layout: &Layout,
        generation: Generation,
        view: Option<Arc<View>>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let (task, store, notes) = (&self.task, &self.store, &self.run.notes);
        let mut listing = Listing::of(layout, view.clone(), notes).await?;
        let is_empty = listing.tree.bytes() == 0;
        if is_empty && listing.tree.entries.values().any(|entry| *entry != Entry::Folder) {
            notes.add("empty files and links to nothing make no model, and CLUSTER_MODEL_DIR has nothing else".into());
        }
        if listing.tree.files().next().is_none() {
            return Ok(None);
        }
        if let Some(requirements) = requirements.map(Path::to_owned) {
            // The folder of the model may be a link.
            let to = self.folders.changes(task).join(ENVIRONMENT);
            if !self.is_kept {
                let (folder, cache) = (to.clone(), self.folders.cache("environments"));
                let kept = blocking(move || keep_requirements(&requirements, &folder, &cache));
                kept.await.map_err(|error| StoreError::host(&to, &error))?;
            }
            let mut layout = layout.clone();
            layout.parts.push(Part::new(ENVIRONMENT, to));
            listing = Listing::of(&layout, view, notes).await?;
        }
        let Listing { mut tree, places, .. } = listing;
        let key = keys::model(&task.workload, generation);
        tree.identify(&places, &key).await?;
        let changed = tree.upload(store, &places, |_| false, &mut |_| ()).await?;
        if let Some(path) = changed.first() {
            let problem = "a process still writes to it".to_owned();
            return Err(StoreError::Host {
                path: places.locate(path).display().to_string(),
                problem,
            });
        }
        let mut writer = self.writer();
        if generation != self.run.generation {
            // Another host may still have the files of an earlier rank 0. Of two with one name, the last tree wins.
            let newest = tree.files().filter(|(path, _)| !Path::new(path).starts_with(ENVIRONMENT));
            let newest_ms = newest.map(|(_, file)| file.modified_ns / 1_000_000).max().unwrap_or(0);
            let name = format!("{newest_ms:014}-{:.40}", writer.as_str());
            writer = name.trim_end_matches('-').parse().unwrap_or(writer);
        }
        tree.write(store, &keys::model_files(&key, &writer)).await?;
        let of = |writer: &Name| keys::model_files(&key, writer);
        notes.add_conflicts(store, &key, &of, &writer, &Tree::default(), &tree).await;
        // `cluster run --local` names this folder as the model, so its links must not lead to what ends with the process.
        if store.folder().is_some()
            && !layout.model().is_symlink()
            && let Err(error) = tree.restore(store, &layout.model(), true).await
        {
            warn!(%task, %error, "cannot complete this host's copy of a model");
        }
        // Its files still belong to a model that another host saves.
        if is_empty {
            return Ok(None);
        }
        let mut hash = Sha256::new();
        for (path, file) in tree.files() {
            hash.update(format!("{} {path}\n", file.hash()));
        }
        let sha256 = api::hex(hash.finalize());
        Ok(Some(ModelFact { key, sha256, bytes: tree.bytes(), ..ModelFact::default() }))
    }
}

/// What the log of a process says about a save that has failed. An outage gets one line, whatever the files are.
fn cannot_save(error: &StoreError) -> String {
    let why = if error.is_retryable() { "the store is down".into() } else { error.to_string() };
    format!("the newest files are not saved yet: {why}")
}

/// Waits before the next attempt. Returns the error if another one is of no use.
async fn pause_or_fail(what: &str, error: StoreError) -> Result<(), StoreError> {
    if !error.is_retryable() {
        return Err(error);
    }
    warn!(%error, "cannot {what} yet");
    tokio::time::sleep(RETRY).await;
    Ok(())
}
