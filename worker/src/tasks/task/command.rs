//! The life of a process of a command: its folders are filled before it, and what it leaves is saved after it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api::protocol::events::ModelFact;
use api::protocol::session::{ExitCause, RankLine, RankReport};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::Task;
use super::exit::{clip, not_started};
use super::handle::Now;
use super::link::Link;
use super::store_wait::StoreWait;
use crate::output::capture::Capture;
use crate::output::metrics::Recorder;
use crate::tasks::program::Program;
use crate::tasks::run_folder::finished::FinishedRank;
use crate::tasks::run_folder::{Ending, Outcome, Role, blocking};

impl Task {
    pub(super) async fn live_as_command(
        mut self,
        log: &mut Option<Capture>,
    ) -> io::Result<ExitCause> {
        let (id, shared, mut kill) = (self.id.clone(), self.shared.clone(), self.kill.clone());
        let (now, link) = (self.now.clone(), self.link.clone());
        let killed = async {
            let reason =
                kill.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
            match reason {
                Some(reason) => ExitCause::Killed { reason: clip(&reason) },
                // Nobody can kill it any more.
                None => std::future::pending().await,
            }
        };
        let mut killed = std::pin::pin!(killed);
        let serving = self.program.serving.take();
        let requirements = serving.as_ref().and_then(|serving| serving.requirements.clone());
        let role = match link.as_ref().is_some_and(|link| link.offer.is_joining) {
            true => tokio::select! {
                files = shared.folders.generation_of_files(&id) => {
                    Role::Joining { files: files.map_err(io::Error::other)?, is_spare: now.is_spare.clone() }
                }
                cause = &mut killed => return Ok(cause),
            },
            false => Role::First,
        };
        let mut folders =
            shared.folders.enter(&id, role, self.program.layout.as_ref(), self.acting.clone());
        folders.is_kept = serving.as_ref().is_some_and(|serving| serving.is_kept);
        folders.is_app = self.program.app.is_some();
        folders.stop_requested = now.stop_requested.clone();
        let store_wait = StoreWait {
            task: id.clone(),
            now: now.clone(),
            shared: shared.clone(),
            folders: folders.clone(),
        };
        let progress = folders.progress();
        let _following = link.clone().map(|link| {
            let mut progress = progress.clone();
            AbortOnDropHandle::new(tokio::spawn(async move {
                while progress.changed().await.is_ok() {
                    link.progressed();
                }
            }))
        });
        let Program { source, checkpoints, .. } = &self.program;
        let prepared = tokio::select! {
            prepared = folders.prepare(source.as_ref(), checkpoints.as_ref()) => prepared.map(|()| None),
            cause = &mut killed => Ok(Some(cause)),
            never = store_wait.while_preparing() => match never {},
        };
        let (notes, own, mut working) = (folders.notes(), self.program.working.take(), None);
        let ended = match prepared {
            Ok(None) => {
                let notes = notes.clone();
                match blocking(move || own.map(|own| own.begin(&notes)).transpose()).await {
                    Ok(begun) => {
                        working = begun;
                        match folders.was_finished() {
                            true => Ok(self.skip_process(log).await),
                            false => {
                                store_wait.while_running(Box::pin(self.run_process(log))).await
                            }
                        }
                    }
                    Err(error) => Err(error),
                }
            }
            Ok(Some(cause)) => Ok(cause),
            Err(error) => Err(io::Error::other(error)),
        };
        let cause = ended.unwrap_or_else(not_started);
        let ending = ending(&cause, &now, link.as_ref());
        if ending.is_some_and(|ending| ending.outcome == Outcome::Succeeded) {
            folders.note_success(FinishedRank {
                generation: now.generation(),
                rank: now.subject().rank,
                world_size: now.world_size(),
            });
        }

        // The metrics come first, because the worker may end while the files wait for the store.
        let metrics = log.as_ref().map(|log| log.recorder.last_values()).unwrap_or_default();
        let report = |report| {
            if !now.has_left() {
                shared.ledger.report(&id, RankLine { generation: now.generation(), report });
            }
        };
        if !metrics.is_empty() {
            report(RankReport::Measured { metrics: metrics.clone() });
        }

        let last_save = Box::pin(folders.leave(ending, requirements.as_deref()));
        let left = store_wait.while_saving(last_save, log).await;
        let is_queued = match &left {
            Ok(_) => false,
            Err(error) => store_wait.folders.queue_unsaved(error).await,
        };
        // The leader must know of the last checkpoint before the exit.
        if let Some(link) = link.filter(|_| progress.has_changed().unwrap_or(false)) {
            link.progressed();
        }
        if let Some(working) = &mut working {
            working.set_result(metrics.clone(), cause == ExitCause::Completed);
        }
        // Only now, because what it has saved may link to its working folder.
        let merged = blocking(move || working.map_or(Ok(()), |working| working.end(&notes))).await;
        if let (Err(error), ExitCause::Completed) = (merged, &cause) {
            let message = clip(&error.to_string());
            return Ok(ExitCause::Code { code: 1, message, retryable: false, damaged: None });
        }
        match left {
            Ok(None) => {}
            Ok(Some(model)) => {
                let program = serving.map(|serving| Box::new(serving.program));
                let (metrics, _) = api::metrics::split(metrics);
                report(RankReport::Finished(ModelFact { metrics, program, ..model }));
            }
            Err(error) if cause == ExitCause::Completed => {
                let advice = match is_queued {
                    true => "; its worker keeps them: repair the store, then use `cluster resume`",
                    false => "",
                };
                let message = clip(&format!("cannot save its results: {error}{advice}"));
                // A retry on another host would supersede the results that this one keeps.
                return Ok(ExitCause::Code {
                    code: 1,
                    message,
                    retryable: !is_queued,
                    damaged: None,
                });
            }
            Err(error) => {
                warn!(task = %id, %error, is_queued, "the last files of a command are not saved")
            }
        }
        Ok(cause)
    }

    /// Takes the place of a program that an earlier generation has run to its end.
    async fn skip_process(self, log: &mut Option<Capture>) -> ExitCause {
        let Self { id, shared, .. } = self;
        let recorder = Recorder::new(id.clone(), shared.spooler.clone(), shared.ledger.clone());
        shared.archive.follow(&id, recorder.clone()).await;

        let mut capture =
            Capture::new(id.clone(), shared.ledger.clone(), shared.spooler.clone(), None, recorder);
        capture.notes = shared.folders.notes(&id);
        capture.note(
            "cluster: the program had finished, so its results are used and it does not run again"
                .into(),
        );
        capture.recorder.finish().await;
        *log = Some(capture);
        ExitCause::Completed
    }

    /// The process has ended. If it has failed, the other ranks must not wait until its files, its output and its checkpoint
    /// are in the store. So its exit is reported now, and the end of the uploads later.
    pub(super) fn leave_early(&self, cause: &ExitCause, recorder: &Recorder) {
        let Some(link) = &self.link else { return };
        let is_saving = link.staged.get().is_some_and(|staged| staged.end());
        if *cause == ExitCause::Completed || !is_saving && !link.is_replaceable() {
            return;
        }
        let metrics = recorder.last_values();
        if !metrics.is_empty() {
            link.report(RankReport::Measured { metrics });
        }
        self.now.has_left.store(true, Ordering::Relaxed);
        self.shared.ledger.ended(&self.id, cause.clone(), true);
    }
}

/// What the end of a process means for its folders. `None`: it is a spare.
fn ending(cause: &ExitCause, now: &Now, link: Option<&Arc<Link>>) -> Option<Ending> {
    let is_stopped = link.is_some_and(|link| link.has_stopped_early());
    let outcome = match cause {
        ExitCause::Completed if is_stopped => Outcome::Stopped,
        ExitCause::Completed => Outcome::Succeeded,
        ExitCause::Signal { signal: 15, .. } | ExitCause::Code { code: 143, .. } => {
            Outcome::Terminated
        }
        _ => Outcome::Failed,
    };
    let is_replaceable = link.is_some_and(|link| link.is_replaceable());
    let ending = Ending { generation: now.generation(), outcome, is_replaceable };
    (!now.is_spare.load(Ordering::Relaxed)).then_some(ending)
}
