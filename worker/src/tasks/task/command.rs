//! Runs a user command: prepares its folders, runs its process, and then saves its outputs.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::protocol::events::ModelArtifact;
use api::protocol::session::{ExitCause, RankMessage, RankReport};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::Task;
use super::exit::{start_failure_cause, truncate_message};
use super::handle::LiveTaskState;
use super::link::ProgramLink;
use super::store_wait::StoreWaitMonitor;
use crate::model_server::with_model_server;
use crate::output::capture::OutputCapture;
use crate::output::hardware_error::find_hardware_error;
use crate::output::metrics::MetricsRecorder;
use crate::tasks::process::{LaunchSpec, SpawnedProcess};
use crate::tasks::program::TaskProgram;
use crate::tasks::run_folder::finished::FinishedRank;
use crate::tasks::run_folder::{ExitOutcome, FolderRole, ProcessExit, run_blocking};
use crate::tasks::warm::{self, ListenerGuard};

impl Task {
    pub(super) async fn run_as_command(
        mut self,
        log: &mut Option<OutputCapture>,
    ) -> io::Result<ExitCause> {
        let id = self.id.clone();
        let context = self.context.clone();
        let mut kill_request = self.kill_request.clone();
        let live_state = self.live_state.clone();
        let link = self.link.clone();
        let kill_future = async {
            let reason =
                kill_request.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
            match reason {
                Some(reason) => ExitCause::Killed { reason: truncate_message(&reason) },
                // The sender was dropped, so no kill request can arrive.
                None => std::future::pending().await,
            }
        };
        let mut kill_future = std::pin::pin!(kill_future);

        let serving = self.program.serving.take();
        let requirements = serving.as_ref().and_then(|serving| serving.requirements.clone());
        let role = match link.as_ref().is_some_and(|link| link.offer.is_joining) {
            true => tokio::select! {
                files = context.folders.generation_of_files(&id) => {
                    FolderRole::Joining { files_generation: files.map_err(io::Error::other)?, is_spare: live_state.is_spare.clone() }
                }
                cause = &mut kill_future => return Ok(cause),
            },
            false => FolderRole::Initial,
        };

        let mut folders = context.folders.enter(
            &id,
            role,
            self.program.layout.as_ref(),
            self.file_identity.clone(),
        );
        folders.is_bundled_by_exec =
            serving.as_ref().is_some_and(|serving| serving.is_bundled_by_exec);
        folders.chooses_model_server = serving.is_some();
        folders.is_app = self.program.app.as_ref().is_some_and(|app| !app.is_engine_ui);
        folders.saves_rerun_changes = self.program.saves_rerun_changes;
        folders.stop_requested = live_state.stop_requested.clone();
        let store_wait = StoreWaitMonitor {
            task: id.clone(),
            live_state: live_state.clone(),
            context: context.clone(),
            folders: folders.clone(),
        };

        let progress = folders.progress();
        let _progress_task = link.clone().map(|link| {
            let mut progress = progress.clone();
            AbortOnDropHandle::new(tokio::spawn(async move {
                while progress.changed().await.is_ok() {
                    link.report_progress();
                }
            }))
        });

        let TaskProgram { source, checkpoints, .. } = &self.program;
        let prepare_result = tokio::select! {
            prepare_result = folders.prepare(source.as_ref(), checkpoints.as_ref()) => prepare_result.map(|()| None),
            cause = &mut kill_future => Ok(Some(cause)),
            never = store_wait.monitor_preparation() => match never {},
        };

        let notes = folders.notes();
        let working_dir_plan = self.program.private_workdir.take();
        let mut working_dir = None;
        let exit_result = match prepare_result {
            Ok(None) => {
                let notes = notes.clone();
                match run_blocking(move || {
                    working_dir_plan
                        .map(|working_dir_plan| working_dir_plan.acquire(&notes))
                        .transpose()
                })
                .await
                {
                    Ok(created_dir) => {
                        working_dir = created_dir;
                        match folders.was_finished() {
                            true => Ok(self.skip_process(log).await),
                            false => {
                                let run = self.run_with_channel_server(folders.notes(), log);
                                store_wait.monitor_process(Box::pin(run)).await
                            }
                        }
                    }
                    Err(error) => Err(error),
                }
            }
            Ok(Some(cause)) => Ok(cause),
            Err(error) => Err(io::Error::other(error)),
        };

        let cause = exit_result.unwrap_or_else(start_failure_cause);
        let exit_info = classify_exit(&cause, &live_state, link.as_ref());
        if exit_info.is_some_and(|exit_info| exit_info.outcome == ExitOutcome::Succeeded) {
            folders.record_success(FinishedRank {
                generation: live_state.generation(),
                rank: live_state.process_identity().rank,
                world_size: live_state.world_size(),
            });
        }

        // Report the metrics first, because the worker may exit while the files are waiting for the
        // store.
        let metrics = log.as_ref().map(|log| log.recorder.last_values()).unwrap_or_default();
        let report = |report| {
            if !live_state.is_exit_reported() {
                context
                    .ledger
                    .report(&id, RankMessage { generation: live_state.generation(), report });
            }
        };
        if !metrics.is_empty() {
            report(RankReport::Measured { metrics: metrics.clone() });
        }

        let final_save = Box::pin(folders.leave(exit_info, requirements.as_deref()));
        let save_result = store_wait.monitor_final_save(final_save, log).await;
        let is_queued = match &save_result {
            Ok(_) => false,
            Err(error) => store_wait.folders.queue_unsaved(error).await,
        };

        // The leader must learn of the last checkpoint before the exit event.
        if let Some(link) = link.filter(|_| progress.has_changed().unwrap_or(false)) {
            link.report_progress();
        }

        if let Some(working_dir) = &mut working_dir {
            working_dir.set_result(metrics.clone(), cause == ExitCause::Completed);
        }
        // Release the working directory only after saving, because the outputs may link into it.
        let merge_result = run_blocking(move || {
            working_dir.map_or(Ok(()), |working_dir| working_dir.release(&notes))
        })
        .await;
        if let (Err(error), ExitCause::Completed) = (merge_result, &cause) {
            let message = truncate_message(&error.to_string());
            return Ok(ExitCause::Code {
                code: 1,
                message,
                retryable: false,
                damaged_checkpoint: None,
            });
        }

        match save_result {
            Ok(None) => {}
            Ok(Some(model)) => {
                let program = serving
                    .map(|serving| with_model_server(serving.program, model.program.as_deref()));
                let (metrics, _) = api::metrics::split_non_finite(metrics);
                report(RankReport::Finished(ModelArtifact { metrics, program, ..model }));
            }
            Err(error) if cause == ExitCause::Completed => {
                let advice = match is_queued {
                    true => "; its worker keeps them: repair the store, then use `cluster resume`",
                    false => "",
                };
                let message =
                    truncate_message(&format!("cannot save its results: {error}{advice}"));
                // A retry on another host would supersede the results retained on this one.
                return Ok(ExitCause::Code {
                    code: 1,
                    message,
                    retryable: !is_queued,
                    damaged_checkpoint: None,
                });
            }
            Err(error) => {
                warn!(task = %id, %error, is_queued, "the last files of a command are not saved")
            }
        }
        Ok(cause)
    }

    /// Completes the task without running the program, which had already finished before the
    /// command was restarted.
    async fn skip_process(self, log: &mut Option<OutputCapture>) -> ExitCause {
        let Self { id, context, .. } = self;
        let recorder =
            MetricsRecorder::new(id.clone(), context.spooler.clone(), context.ledger.clone());
        context.archive.follow(&id, recorder.clone()).await;

        let mut capture = OutputCapture::new(
            id.clone(),
            context.ledger.clone(),
            context.spooler.clone(),
            None,
            recorder,
        );
        capture.notes = context.folders.notes(&id);
        capture.add_note(
            "cluster: the program had finished, so its results are used and it does not run again"
                .into(),
        );
        capture.recorder.finish().await;
        *log = Some(capture);
        ExitCause::Completed
    }

    /// Starts the task's process, warm if possible.
    pub(super) async fn spawn_process(
        &mut self,
        launch: LaunchSpec,
    ) -> io::Result<(SpawnedProcess, ListenerGuard)> {
        let link = self.link.clone();
        let report_ready = move || {
            if let Some(link) = link {
                link.report(RankReport::Ready { fingerprint: String::new() });
            }
        };

        let context = &self.context;
        let role = self.program.standby_role;
        let kill_request = self.kill_request.clone();
        warm::spawn(
            &context.spawner,
            &context.fork_servers,
            &context.folders,
            launch,
            role,
            report_ready,
            kill_request,
        )
        .await
    }

    /// Tells the leader if broken hardware has ended a user's program. `logged_fault` comes from the
    /// program's standard error.
    pub(super) fn report_hardware_error(
        &self,
        cause: &ExitCause,
        logged_fault: Option<&'static str>,
    ) {
        if let ExitCause::Code { message, .. } | ExitCause::Signal { message, .. } = cause
            && let Some(fault) = find_hardware_error(message).or(logged_fault)
            && let Some(link) = &self.link
        {
            link.report(RankReport::HardwareError { message: fault.to_owned() });
        }
    }

    /// Reports a failed process's exit immediately, so that the other ranks do not wait for its
    /// files, output and checkpoint to reach the store. The completion of the uploads is reported
    /// later.
    pub(super) fn report_exit_early(&self, cause: &ExitCause, recorder: &MetricsRecorder) {
        let Some(link) = &self.link else { return };
        let is_saving = link.staged_checkpoints.get().is_some_and(|staged| staged.mark_exited());
        if *cause == ExitCause::Completed || !is_saving && !link.is_replaceable() {
            return;
        }

        let metrics = recorder.last_values();
        if !metrics.is_empty() {
            link.report(RankReport::Measured { metrics });
        }

        self.live_state.is_exit_reported.store(true, Ordering::Relaxed);
        self.context.ledger.record_exit_with_saving(&self.id, cause.clone(), true);
    }
}

/// Classifies a process exit for the run folders. Returns `None` for a spare (standby) process.
fn classify_exit(
    cause: &ExitCause,
    live_state: &LiveTaskState,
    link: Option<&Arc<ProgramLink>>,
) -> Option<ProcessExit> {
    let has_stopped_early = link.is_some_and(|link| link.has_stopped_early());
    let outcome = match cause {
        ExitCause::Completed if has_stopped_early => ExitOutcome::Stopped,
        ExitCause::Completed => ExitOutcome::Succeeded,
        // 15 is SIGTERM, and 143 (128 + 15) is how a shell reports it.
        ExitCause::Signal { signal: 15, .. } | ExitCause::Code { code: 143, .. } => {
            ExitOutcome::Terminated
        }
        _ => ExitOutcome::Failed,
    };

    // Check this before reading the generation, because a spare may be joining one right now.
    if live_state.is_spare.load(Ordering::Acquire) {
        return None;
    }

    let is_replaceable = link.is_some_and(|link| link.is_replaceable());
    Some(ProcessExit { generation: live_state.generation(), outcome, is_replaceable })
}
