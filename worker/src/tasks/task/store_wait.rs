//! While a command waits for the store, reports that to the leader and the log, and records the unsaved results on
//! this host.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::TaskId;
use api::protocol::session::{RankMessage, RankReport};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::handle::LiveTaskState;
use crate::output::capture::OutputCapture;
use crate::tasks::context::WorkerContext;
use crate::tasks::run_folder::RunFolderLease;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A save that takes longer than this counts as waiting for the store.
const SLOW_SAVE_THRESHOLD: Duration = Duration::from_secs(2);
/// After this time, the log explains the wait.
const LONG_WAIT_THRESHOLD: Duration = Duration::from_secs(15);

pub(super) struct StoreWaitMonitor {
    pub(super) task: TaskId,
    pub(super) live_state: Arc<LiveTaskState>,
    pub(super) context: Arc<WorkerContext>,
    pub(super) folders: RunFolderLease,
}

impl StoreWaitMonitor {
    /// Reports store delays while the run folders are prepared. Runs until dropped.
    pub(super) async fn monitor_preparation(&self) -> ! {
        loop {
            sleep(POLL_INTERVAL).await;
            if self.folders.is_restore_delayed() {
                self.report_waiting();
            }
        }
    }

    /// Awaits the process, and records its checkpoints whenever the store falls behind.
    pub(super) async fn monitor_process<T>(&self, process: impl Future<Output = T>) -> T {
        let done_token = CancellationToken::new();
        let monitor = async {
            while timeout(POLL_INTERVAL, done_token.cancelled()).await.is_err() {
                match self.folders.unsaved_duration() {
                    Some(lag) if lag >= SLOW_SAVE_THRESHOLD => self.record_unsaved_files().await,
                    _ => self.folders.clear_record_if_saved().await,
                }
            }
        };

        tokio::join!(cancel_after(process, &done_token), monitor).0
    }

    /// Awaits the final save, and reports the wait if the save is slow.
    pub(super) async fn monitor_final_save<T>(
        &self,
        save: impl Future<Output = T>,
        log: &mut Option<OutputCapture>,
    ) -> T {
        let started_at = Instant::now();
        let done_token = CancellationToken::new();
        let monitor = async {
            if timeout(SLOW_SAVE_THRESHOLD, done_token.cancelled()).await.is_ok() {
                return;
            }

            self.record_unsaved_files().await;
            while !done_token.is_cancelled() {
                self.report_waiting();
                if started_at.elapsed() >= LONG_WAIT_THRESHOLD {
                    self.log_wait_reason();
                }
                if let Some(log) = log.as_mut() {
                    log.write_notes();
                }
                done_token.run_until_cancelled(sleep(POLL_INTERVAL)).await;
            }
        };

        let save_result = tokio::join!(cancel_after(save, &done_token), monitor).0;
        self.folders.clear_record_if_saved().await;
        save_result
    }

    async fn record_unsaved_files(&self) {
        if let Err(error) = self.folders.record_unsaved().await {
            let text = format!("unsaved files would not survive a restart of the worker: {error}");
            self.folders.notes().add(text);
        }
    }

    fn log_wait_reason(&self) {
        let folders = &self.context.folders;
        self.folders.notes().add(format!(
            "waiting for the store: the results stay on `{}` until {} has them",
            folders.worker(),
            folders.stores.worker_store().location()
        ));
    }

    fn report_waiting(&self) {
        let report = RankReport::waiting_for_store();
        self.context.ledger.report_once(
            &self.task,
            RankMessage { generation: self.live_state.generation(), report },
        );
    }
}

/// Awaits `work`, then cancels `done_token`. The monitor is signalled rather than dropped, because
/// it may be writing a record.
async fn cancel_after<T>(work: impl Future<Output = T>, done_token: &CancellationToken) -> T {
    let output = work.await;
    done_token.cancel();
    output
}
