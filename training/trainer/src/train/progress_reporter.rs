//! Extends a rank's deadlines while it loads or saves a model, as long as that work advances.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use api::progress::completed_chunks;
use api::protocol::control::ControlSocket;
use api::protocol::session::RankReport;

/// The deadline for starting is half an hour.
const LOADING_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// A worker's grace period for stopping can be a few seconds.
const SAVING_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends a report after each interval in which [`api::progress`] has advanced, until it is dropped.
pub struct ProgressReporter {
    stop: Sender<()>,
    /// Present until dropped.
    thread: Option<JoinHandle<()>>,
}

impl ProgressReporter {
    /// Reports progress in restoring or receiving the state.
    pub fn for_loading(control: &ControlSocket) -> Self {
        let report = RankReport::Busy { activity: "the state to load".into() };
        Self::start(control.clone(), report, LOADING_REPORT_INTERVAL, false)
    }

    /// Reports progress in writing or packing the model. This counts as a wait for the store,
    /// which also postpones time limits and the kill that follows a stop order.
    ///
    /// Each rank is killed on its own timer. After a stop order, the other ranks therefore report
    /// even while they only wait. Rank 0 does not, so a stalled save still ends.
    pub fn for_saving(control: &ControlSocket, is_rank_zero: bool) -> Self {
        let report = RankReport::waiting_for_store();
        Self::start(control.clone(), report, SAVING_REPORT_INTERVAL, !is_rank_zero)
    }

    fn start(
        control: ControlSocket,
        report: RankReport,
        interval: Duration,
        waits_for_rank_zero: bool,
    ) -> Self {
        let (stop, stop_receiver) = mpsc::channel();
        let mut reported_chunks = completed_chunks();
        let thread = thread::spawn(move || {
            while stop_receiver.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let chunks = completed_chunks();
                if chunks != reported_chunks || (waits_for_rank_zero && control.stop_requested()) {
                    reported_chunks = chunks;
                    // A report fails only if the worker is gone, and then this process exits too.
                    let _ = control.report(&report);
                }
            }
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        // Wait for the thread, so that no report follows the work. Errors mean that it has ended.
        let _ = self.stop.send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
