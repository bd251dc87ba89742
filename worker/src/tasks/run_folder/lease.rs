//! Restores a process's folders before it starts, and saves its results when it exits.
//!
//! A *command* runs a user's program, and a *generation* numbers each of its (re)starts. A *tree*
//! is a manifest of saved files, and a *spare* is a standby process. A *view* gives access to files
//! as a process sees them.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use api::protocol::events::ModelArtifact;
use api::spec::command::SourceId;
use api::{Generation, Name, TaskId, lock};
use store::{SAVED_OUTPUT, StoreError, keys, restore_source};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::backlog::is_store_error;
use super::layout::{LayoutOwner, LayoutPart, MODEL_DIR};
use super::{
    ExitOutcome, HostRun, LogNotes, ProcessExit, ProcessView, RunFolderLease, RunFolders,
    STORED_DATA_DIR, instance_name, run_blocking, unsaved,
};
use crate::exec::container::force_remove_dir;
use crate::exec::{OPT_ML, OptMlSpec, RerunFolders, StoredData};
use crate::tasks::saved_files::{ProcessExits, SavedFiles};

/// How often to check for new files to save.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// Pause before the next attempt while the store is down.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the final save of a stopped or failed program waits for a streamed channel.
const STREAM_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// The folder in the output that gets a model which cannot become a version.
const FAILED_RUN_MODEL_DIR: &str = "model-of-failed-run";

impl RunFolders {
    /// Returns the generation in which a command's processes last started together, under which
    /// their files are stored. Waits while the store is down.
    pub(crate) async fn generation_of_files(
        &self,
        task: &TaskId,
    ) -> Result<Generation, StoreError> {
        let command = &task.workload;
        let local_generation = lock(&self.runs)
            .iter()
            .filter(|(key, entry)| key.0 == *command && !entry.processes.is_empty())
            .map(|(_, entry)| entry.run.generation)
            .max();
        if let Some(generation) = local_generation {
            return Ok(generation);
        }

        let trees = loop {
            match self.stores.for_task(task).list(&keys::files_trees(command)).await {
                Ok(trees) => break trees,
                Err(error) => wait_or_fail("find the files of a command", error).await?,
            }
        };

        // A generation whose processes start together writes a tree first. Generation 1 may write
        // none, so it is the default.
        let generations =
            trees.iter().filter_map(|tree| keys::parse_files_generation(command, &tree.key));
        Ok(generations
            .filter(|candidate| *candidate <= task.generation)
            .max()
            .unwrap_or(Generation(1)))
    }
}

impl HostRun {
    async fn save(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<ProcessView>>,
        exits: Option<&ProcessExits>,
    ) -> Result<(), StoreError> {
        lock(&self.backlog.unsaved_since).get_or_insert_with(Instant::now);
        let save_result = files.save(view, exits).await;
        lock(&self.backlog.unsaved_since).take_if(|_| save_result.is_ok());
        if std::mem::take(&mut files.has_progressed) {
            self.progress.send_replace(());
        }
        save_result
    }
}

impl RunFolderLease {
    /// Returns a receiver that is notified whenever a new checkpoint reaches the store.
    pub(crate) fn progress(&self) -> watch::Receiver<()> {
        self.run.progress.subscribe()
    }

    /// Returns the pending log messages about the process's files.
    pub(crate) fn notes(&self) -> LogNotes {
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
        let started_at = Instant::now();
        while self.folders.pending.is_queued(&self.task.workload) {
            if started_at.elapsed() >= self.store.retry_window.max(2 * RETRY_DELAY)
                && let Some(rejection) = self.folders.pending.permanent_error(&self.task.workload)
            {
                return Err(rejection);
            }
            self.run.backlog.is_restore_delayed.store(true, Ordering::Relaxed);
            tokio::time::sleep(RETRY_DELAY).await;
        }

        self.run.backlog.is_stored.store(false, Ordering::SeqCst);
        let keep_model = || Box::pin(self.preserve_previous_model(checkpoints));
        self.run.backlog.previous_model_checked.get_or_try_init(keep_model).await?;

        let folders = Arc::clone(&self.folders);
        // `remove_old` cannot fail.
        let _ = tokio::task::spawn_blocking(move || folders.remove_old()).await;

        let lease = self.clone();
        let source = source.cloned();
        let checkpoints = checkpoints.cloned();
        self.run_as
            .run(async move {
                lease.restore_and_start_saving(source.as_ref(), checkpoints.as_ref()).await
            })
            .await
    }

    async fn restore_and_start_saving(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        // Restore only once, so that a later process does not wait for a save in progress.
        let restore = || async {
            let files = self.restore(source, checkpoints).await?;
            *self.run.files.lock().await = Some(files);
            Ok::<_, StoreError>(())
        };
        self.run.is_ready.get_or_try_init(restore).await?;

        // A killed worker may have left a metrics file behind.
        let _ = fs::remove_file(self.folders.metrics_file(&self.task));

        let mut periodic_save = lock(&self.run.periodic_save);
        if periodic_save.is_none() {
            let run = Arc::clone(&self.run);
            let stop = CancellationToken::new();
            *periodic_save = Some(stop.clone().drop_guard());
            let run_as = self.run_as.clone();
            tokio::spawn(async move {
                // Keep the threads that access files as the project's user alive, even if this
                // process exits before the others.
                let _run_as = run_as;
                while tokio::time::timeout(SAVE_INTERVAL, stop.cancelled()).await.is_err() {
                    if let Some(files) = &mut *run.files.lock().await
                        && !stop.is_cancelled()
                        && let Err(error) = run.save(files, run.view(), None).await
                    {
                        warn!(%error, "cannot save the files of a command: will retry");
                        run.notes.add(save_failure_note(&error));
                    }
                }
            });
        }
        Ok(())
    }

    /// Returns the name under which the files are stored.
    pub(super) fn writer_name(&self) -> Name {
        // The key has a rank (field 2) only if the process has its own folders.
        let instance_writer =
            self.key.2.and_then(|_| instance_name(&self.task, self.is_joining).parse().ok());
        instance_writer.unwrap_or_else(|| self.folders.worker.clone())
    }

    async fn restore(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<SavedFiles, StoreError> {
        let HostRun { layout, notes, generation, .. } = &*self.run;
        let task = &TaskId { generation: *generation, ..self.task.clone() };
        let had_model = layout.has_model();
        let layout_copy = layout.clone();
        let clear_result = run_blocking(move || layout_copy.clear());
        clear_result.await.map_err(|error| StoreError::from_local_io(&layout.root, &error))?;

        let store = &self.store;
        let fetch_source = || async {
            let Some(source) = source else { return Ok(()) };
            let folder = self.folders.source_dir(&task.workload);
            while let Err(error) = restore_source(store, source, &folder).await {
                self.wait_to_retry_restore(error).await?;
            }
            Ok::<_, StoreError>(())
        };
        self.run.source_ready.get_or_try_init(fetch_source).await?;

        let writer = self.writer_name();
        while unsaved::marker_path(&layout.root).exists()
            && let Err(error) = unsaved::set_aside(store, task, layout).await
        {
            self.wait_to_retry_restore(error).await?;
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
                Err(error) => self.wait_to_retry_restore(error).await?,
            }
        };

        if let Some(reason) = files.reason_to_run_again().filter(|_| !self.is_joining) {
            notes.add(format!("the program will run again: {reason}"));
        }
        if let Some(model) = files.finished_model().filter(|_| !self.is_joining) {
            while let Err(error) =
                model.restore_with_original_names(store, &layout.model(), true).await
            {
                self.wait_to_retry_restore(error).await?;
            }
            self.run.backlog.was_finished.store(true, Ordering::Relaxed);
        } else if had_model {
            notes.add(
                "CLUSTER_MODEL_DIR is emptied for this start; anything that must survive a \
                 restart belongs in CLUSTER_CHECKPOINT_DIR"
                    .into(),
            );
        }

        for folder in [layout.checkpoints(), layout.output(), layout.model()] {
            if !folder.is_dir() {
                // The path may be a symlink whose target exists only on another host.
                let _ = fs::remove_file(&folder);
                fs::create_dir_all(&folder)
                    .map_err(|error| StoreError::from_local_io(&folder, &error))?;
            }
        }

        if self.is_app && layout.owner == LayoutOwner::Host {
            unsaved::recover_and_mark(task, layout, notes)?;
        }
        Ok(files)
    }

    pub(super) async fn wait_to_retry_restore(&self, error: StoreError) -> Result<(), StoreError> {
        self.run.backlog.is_restore_delayed.store(true, Ordering::Relaxed);
        wait_or_fail("restore the files of a command", error).await
    }

    /// Waits before retrying the final save, or returns the error if it should be abandoned.
    async fn wait_to_retry_final_save(
        &self,
        error: StoreError,
        started_at: Instant,
    ) -> Result<(), StoreError> {
        let may_wait = !self.stop_requested.load(Ordering::Relaxed);
        let should_retry = match &error {
            StoreError::Unavailable { .. } => true,
            StoreError::Full { .. } => may_wait || self.is_app,
            other => {
                may_wait && is_store_error(other) && started_at.elapsed() < self.store.retry_window
            }
        };
        if !should_retry {
            return Err(error);
        }

        warn!(task = %self.task, %error, "waiting for the store to accept the results of a command");
        self.run.notes.add(save_failure_note(&error));
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Releases the folders after the process has exited. `exit` is `None` for a spare.
    ///
    /// If only spares remain, waits until the files are in the store. That includes the model if
    /// all processes succeeded, or if a built-in algorithm was stopped.
    pub(crate) async fn leave(
        self,
        exit: Option<ProcessExit>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        let run_as = self.run_as.clone();
        let requirements = requirements.map(Path::to_owned);
        let stream_watchdog = self.stream_watchdog();
        tokio::select! {
            result = run_as.run(async move { self.finish(exit, requirements.as_deref()).await }) => result,
            never = stream_watchdog => match never {},
        }
    }

    /// Keeps a link into a streamed channel whose store is down from blocking the other files. A
    /// program that has run to completion does wait, because its results must be complete.
    fn stream_watchdog(&self) -> impl Future<Output = !> + use<> {
        let views = Vec::from_iter(lock(&self.run.views).values().flatten().map(Arc::downgrade));
        // A stop that arrives after the exit must not cost a finished program its results.
        let was_stopped = self.stop_requested.load(Ordering::Relaxed);
        let run = Arc::clone(&self.run);

        async move {
            tokio::time::sleep(STREAM_GRACE_PERIOD).await;
            loop {
                let has_succeeded = lock(&run.worst_outcome)
                    .is_some_and(|(_, outcome)| outcome == ExitOutcome::Succeeded);
                if !has_succeeded || was_stopped {
                    let servers = views
                        .iter()
                        .filter_map(|view| view.upgrade()?.channel_server.get().cloned());
                    servers.for_each(|server| server.disconnect_if_stalled());
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Leaves the final save to the remaining processes. Deletes a replaced process's changes now,
    /// so that they do not pile up.
    async fn leave_without_saving(
        &self,
        exit: Option<ProcessExit>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        if exit.is_none_or(|it| it.is_replaceable && it.outcome != ExitOutcome::Succeeded) {
            let view = lock(&self.run.views).remove(&self.task);
            let folders = Arc::clone(&self.folders);
            let task = self.task.clone();
            let deletion = run_blocking(move || {
                drop(view);
                folders.remove_changes(&task)
            });
            // Anything left over is deleted with the command's folder.
            let _ = deletion.await;
        }
        Ok(None)
    }

    async fn finish(
        self,
        exit: Option<ProcessExit>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        let Self { folders, task, key, run, .. } = &self;
        let _ = fs::remove_file(folders.metrics_file(task));
        {
            let mut worst_outcome = lock(&run.worst_outcome);
            *worst_outcome = exit.map(|it| (it.generation, it.outcome)).max(*worst_outcome);
        }
        if let Some(entry) = lock(&folders.runs).get_mut(key) {
            entry.processes.remove(task);
            entry.last_exit_at = Instant::now();
            if entry.processes.is_empty() {
                drop(lock(&run.periodic_save).take());
            }
        }

        let has_others = || lock(&folders.runs).get(key).is_some_and(|it| it.has_active_process());
        if has_others() {
            return self.leave_without_saving(exit).await;
        }

        // Wait for any save in progress.
        let mut files = run.files.lock().await;
        if has_others() {
            // Another process has started meanwhile, and does the rest.
            return self.leave_without_saving(exit).await;
        }

        let views: Vec<_> = {
            let runs = lock(&folders.runs);
            let is_running =
                |other: &TaskId| runs.get(key).is_some_and(|it| it.processes.contains_key(other));
            lock(&run.views).extract_if(.., |other, _| !is_running(other)).collect()
        };

        let worst_outcome = *lock(&run.worst_outcome);
        let has_failed = worst_outcome.is_some_and(|(_, outcome)| outcome > ExitOutcome::Stopped);
        // Ignore failures in earlier generations. The processes that continued have accepted the
        // files as they are.
        let recorded_exits = std::mem::take(&mut *lock(&run.exits));
        let mut exits = if has_failed { recorded_exits } else { Default::default() };
        exits.has_failed = has_failed;
        let exits = Arc::new(exits);
        *lock(&run.backlog.final_exits) = Arc::clone(&exits);

        let view = views.iter().find_map(|(_, view)| view.clone());
        let model_generation = worst_outcome.filter(|(_, outcome)| match outcome {
            ExitOutcome::Terminated => run.layout.owner == LayoutOwner::Library,
            outcome => *outcome == ExitOutcome::Succeeded,
        });
        // The leader takes no model from a spare.
        let model_generation =
            model_generation.filter(|_| exit.is_some()).map(|(generation, _)| generation);

        let reruns = if self.saves_rerun_changes { views.as_slice() } else { &[] };
        for (task, _) in reruns {
            let changes_dir = folders.overlays_dir(task).join(RerunFolders::CHANGES_DIR);
            let (source_dir, output) = (folders.source_dir(&task.workload), run.layout.output());
            let save = move || RerunFolders::save_changes(&changes_dir, &source_dir, &output);
            let explain = |error: std::io::Error| {
                Some(format!("the rerun's changed files are not saved: {error}"))
            };
            if let Some(note) = run_blocking(save).await.unwrap_or_else(explain) {
                run.notes.add(note);
            }
        }

        let save_result = match &mut *files {
            Some(files) => {
                self.save_final(files, view, &exits, model_generation, requirements).await
            }
            None => Ok(None),
        };
        if let Err(error) = &save_result {
            run.notes.add(format!("the last files are not saved: {error}"));
            // Cleaning up would delete results that will be uploaded later.
            if is_store_error(error) {
                return save_result;
            }
        }

        run.backlog.is_stored.store(true, Ordering::SeqCst);
        if files.as_ref().is_some_and(|files| files.is_superseded) && self.queue_superseded().await
        {
            run.notes.add(format!(
                "the program had finished, but was started again while `{}` was unreachable: that worker \
                 keeps the files in `{}`",
                folders.worker,
                folders.unclaimed_dir().display()
            ));
            return save_result;
        }

        if model_generation.is_none()
            && exit.is_some_and(|it| it.is_replaceable)
            && run.layout.has_model()
        {
            run.notes.add(
                "no rank is left on this host, so its files in CLUSTER_MODEL_DIR may be lost: \
                 write the model after the training loop"
                    .into(),
            );
        }

        let is_fully_saved = files.is_some() && save_result.is_ok() && model_generation.is_some();
        if is_fully_saved {
            // Only apps have this marker.
            let _ = fs::remove_file(unsaved::marker_path(&run.layout.root));
        }

        let layout = run.layout.clone();
        let host_layout = folders.host_layout_for(task);
        let tasks: Vec<TaskId> = views.iter().map(|(task, _)| task.clone()).collect();
        // No later process reuses a joining instance's folder.
        let is_disposable = self.is_joining && save_result.is_ok();
        let stored_data_dir = |task: &TaskId| folders.overlays_dir(task).join(STORED_DATA_DIR);
        if tasks.iter().any(|task| StoredData::was_changed(&stored_data_dir(task))) {
            run.notes.add(
                "the changes to its data are dropped, because other runs also read that data: \
                 results belong in CLUSTER_OUTPUT_DIR"
                    .into(),
            );
        }

        let run_folders = Arc::clone(folders);
        let notes = run.notes.clone();
        let cleanup = run_blocking(move || {
            // Dropping the views releases the processes' mounts.
            drop(views);
            for task in &tasks {
                let overlays_dir = run_folders.overlays_dir(task);
                if let Some(line) = OptMlSpec::discarded_files_warning(&overlays_dir) {
                    notes.add(line);
                }
            }
            tasks.iter().try_for_each(|task| run_folders.remove_changes(task))?;
            match layout.owner {
                LayoutOwner::Host => return Ok(()),
                LayoutOwner::Instance | LayoutOwner::Library if is_fully_saved => {
                    layout.move_results_to(&host_layout).and_then(|()| layout.clear())
                }
                _ => layout.clear(),
            }?;
            if is_disposable { force_remove_dir(&layout.root) } else { Ok(()) }
        });
        if let Err(error) = cleanup.await {
            warn!(%task, %error, "cannot clean up the folders of a command");
        }

        save_result
    }

    /// Runs the final save, including the model if `model_generation` is set.
    async fn save_final(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<ProcessView>>,
        exits: &ProcessExits,
        model_generation: Option<Generation>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelArtifact>, StoreError> {
        let started_at = Instant::now();
        // A stream that is disconnected fails the save in progress. The next one leaves it out.
        let channel_server = view.as_ref().and_then(|view| view.channel_server.get());
        let mut may_retry_once = channel_server.is_some();
        while let Err(error) = self.run.save(files, view.clone(), Some(exits)).await {
            if !is_store_error(&error) && std::mem::take(&mut may_retry_once) {
                continue;
            }
            self.wait_to_retry_final_save(error, started_at).await?;
        }
        for path in self.run.layout.misplaced_outputs() {
            let path = Path::new(OPT_ML).join(path);
            let text =
                format!("`{}` is not saved: write it to {OPT_ML}/output/data", path.display());
            self.run.notes.add(text);
        }

        let mut artifact = None;
        if let Some(generation) = model_generation {
            artifact = loop {
                match self.save_results(generation, view.clone(), requirements).await {
                    Ok(artifact) => break artifact,
                    Err(error) if is_store_error(&error) => {
                        self.wait_to_retry_final_save(error, started_at).await?;
                    }
                    Err(error) => {
                        let saving = self.save_model_as_output(files, view.clone(), exits);
                        if let Err(error) = Box::pin(saving).await {
                            self.run.notes.add(format!("the model is not saved: {error}"));
                        }
                        return Err(error);
                    }
                }
            };
        }

        // If a stop arrived while waiting for the store, the leader will not count this exit as a
        // success. Save completion markers, so that the next generation succeeds without rerunning
        // the program.
        if self.stop_requested.load(Ordering::Relaxed)
            && self.run.backlog.record.lock().await.is_some()
        {
            files.set_layout(self.layout_with_finished());
            while let Err(error) = self.run.save(files, view.clone(), Some(exits)).await {
                self.wait_to_retry_final_save(error, started_at).await?;
            }
        }
        Ok(artifact)
    }

    /// Saves every readable file of the model with the output. A run with incomplete results fails
    /// and registers no model, but its training must not be lost.
    async fn save_model_as_output(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<ProcessView>>,
        exits: &ProcessExits,
    ) -> Result<(), StoreError> {
        let mut layout = self.run.layout.clone();
        if !layout.has_model() {
            return Ok(());
        }

        let part = LayoutPart::new(format!("{SAVED_OUTPUT}/{FAILED_RUN_MODEL_DIR}"), MODEL_DIR);
        layout.parts.push(part);
        files.set_layout(layout);
        let started_at = Instant::now();
        while let Err(error) = self.run.save(files, view.clone(), Some(exits)).await {
            self.wait_to_retry_final_save(error, started_at).await?;
        }
        self.run.notes.add(format!(
            "the model's readable files are saved with the output, in `{FAILED_RUN_MODEL_DIR}`: \
             `cluster download` gets them"
        ));
        Ok(())
    }
}

/// Returns the log message for a failed save. An outage always yields the same text, so it is
/// logged once.
fn save_failure_note(error: &StoreError) -> String {
    let reason = if error.is_retryable() { "the store is down".into() } else { error.to_string() };
    format!("the newest files are not saved yet: {reason}")
}

/// Waits before a retry, or returns the error if it is not retryable.
async fn wait_or_fail(action: &str, error: StoreError) -> Result<(), StoreError> {
    if !error.is_retryable() {
        return Err(error);
    }
    warn!(%error, "cannot {action} yet");
    tokio::time::sleep(RETRY_DELAY).await;
    Ok(())
}
