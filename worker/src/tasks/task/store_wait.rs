//! While a command waits for the store, reports that to the leader and the log, and records the unsaved results on
//! this host.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::TaskId;
use api::protocol::session::{RankLine, RankReport};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::handle::Now;
use crate::output::capture::Capture;
use crate::tasks::run_folder::FolderUse;
use crate::tasks::surroundings::Surroundings;

const INTERVAL: Duration = Duration::from_secs(1);
/// A save that takes longer counts as a wait.
const SLOW_SAVE: Duration = Duration::from_secs(2);
/// After this time, the log explains the wait.
const LONG_WAIT: Duration = Duration::from_secs(15);

pub(super) struct StoreWait {
    pub(super) task: TaskId,
    pub(super) now: Arc<Now>,
    pub(super) shared: Arc<Surroundings>,
    pub(super) folders: FolderUse,
}

impl StoreWait {
    /// Reports a delay of the folders' preparation, until it is dropped.
    pub(super) async fn while_preparing(&self) -> Infallible {
        loop {
            sleep(INTERVAL).await;
            if self.folders.is_restore_delayed() {
                self.report();
            }
        }
    }

    /// Awaits the process, and records its checkpoints whenever the store falls behind.
    pub(super) async fn while_running<T>(&self, process: impl Future<Output = T>) -> T {
        let done = CancellationToken::new();
        let watch = async {
            while timeout(INTERVAL, done.cancelled()).await.is_err() {
                match self.folders.unsaved_for() {
                    Some(time) if time >= SLOW_SAVE => self.record().await,
                    _ => self.folders.forget_if_saved().await,
                }
            }
        };
        tokio::join!(cancel_after(process, &done), watch).0
    }

    /// Awaits the last save.
    pub(super) async fn while_saving<T>(
        &self,
        save: impl Future<Output = T>,
        log: &mut Option<Capture>,
    ) -> T {
        let begun = Instant::now();
        let done = CancellationToken::new();
        let watch = async {
            if timeout(SLOW_SAVE, done.cancelled()).await.is_ok() {
                return;
            }
            self.record().await;
            while !done.is_cancelled() {
                self.report();
                if begun.elapsed() >= LONG_WAIT {
                    self.explain();
                }
                if let Some(log) = log.as_mut() {
                    log.write_notes();
                }
                done.run_until_cancelled(sleep(INTERVAL)).await;
            }
        };
        let saved = tokio::join!(cancel_after(save, &done), watch).0;
        self.folders.forget_if_saved().await;
        saved
    }

    async fn record(&self) {
        if let Err(error) = self.folders.record_unsaved().await {
            let text = format!("unsaved files would not survive a restart of the worker: {error}");
            self.folders.notes().add(text);
        }
    }

    fn explain(&self) {
        let folders = &self.shared.folders;
        self.folders.notes().add(format!(
            "waiting for the store: the results stay on `{}` until {} has them",
            folders.worker(),
            folders.stores.own().place()
        ));
    }

    fn report(&self) {
        let report = RankReport::waiting_for_store();
        self.shared
            .ledger
            .report_once(&self.task, RankLine { generation: self.now.generation(), report });
    }
}

/// The watch beside the work is asked to end instead of being dropped, because it may be writing a record.
async fn cancel_after<T>(work: impl Future<Output = T>, done: &CancellationToken) -> T {
    let output = work.await;
    done.cancel();
    output
}
