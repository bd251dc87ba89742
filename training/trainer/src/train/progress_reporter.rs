//! Extends a rank's deadlines while it loads, validates or saves a model, as long as that advances.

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

/// Watches [`api::progress`] and sends reports at intervals, until it is dropped.
pub struct ProgressReporter {
    stop: Sender<()>,
    /// Present until dropped.
    thread: Option<JoinHandle<()>>,
}

impl ProgressReporter {
    /// Reports progress in restoring or receiving the state.
    pub fn for_loading(control: &ControlSocket) -> Self {
        let report = RankReport::Busy { activity: "the state to load".into() };
        Self::start(control.clone(), report, LOADING_REPORT_INTERVAL, |_, has_advanced| {
            has_advanced
        })
    }

    /// Reports progress in writing or packing the model. This counts as a wait for the store,
    /// which also postpones time limits and the kill that follows a stop order.
    ///
    /// Each rank is killed on its own timer. After a stop order, the other ranks therefore report
    /// even while they only wait. Rank 0 does not, so a stalled save still ends.
    pub fn for_saving(control: &ControlSocket, is_rank_zero: bool) -> Self {
        let report = RankReport::waiting_for_store();
        Self::start(
            control.clone(),
            report,
            SAVING_REPORT_INTERVAL,
            move |control, has_advanced| {
                has_advanced || (!is_rank_zero && control.stop_requested())
            },
        )
    }

    /// Postpones the kill that follows a stop order while a rank waits for rank 0, which writes
    /// the manifest. If rank 0 stalls, it is killed, and that ends the wait.
    pub fn for_awaiting_rank_zero(control: &ControlSocket) -> Self {
        let report = RankReport::waiting_for_store();
        Self::start(control.clone(), report, SAVING_REPORT_INTERVAL, |control, _| {
            control.stop_requested()
        })
    }

    /// Postpones the kill that follows a stop order while a validation advances, because the ranks
    /// can save only afterwards. Workers do that for no other report than a wait for the store.
    pub fn for_validation(control: &ControlSocket) -> Self {
        let mut progress = ValidationProgress::default();
        let report = RankReport::waiting_for_store();
        Self::start(
            control.clone(),
            report,
            SAVING_REPORT_INTERVAL,
            move |control, has_advanced| {
                progress.record_interval(has_advanced);
                control.stop_requested() && !progress.is_stalled()
            },
        )
    }

    /// Calls `should_report` after each interval, with whether the work has advanced in it.
    fn start(
        control: ControlSocket,
        report: RankReport,
        interval: Duration,
        mut should_report: impl FnMut(&ControlSocket, bool) -> bool + Send + 'static,
    ) -> Self {
        let (stop, stop_receiver) = mpsc::channel();
        let mut previous_chunks = completed_chunks();
        let thread = thread::spawn(move || {
            while stop_receiver.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let chunks = completed_chunks();
                let has_advanced = chunks != previous_chunks;
                previous_chunks = chunks;

                if should_report(&control, has_advanced) {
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

/// Tells a validation that has stalled from one that waits for other ranks.
#[derive(Default)]
struct ValidationProgress {
    elapsed_intervals: u64,
    last_active_interval: u64,
}

impl ValidationProgress {
    fn record_interval(&mut self, has_advanced: bool) {
        self.elapsed_intervals += 1;
        if has_advanced {
            self.last_active_interval = self.elapsed_intervals;
        }
    }

    /// Another rank may have twice as many lanes, so a rank may idle for as long as it has worked.
    fn is_stalled(&self) -> bool {
        self.elapsed_intervals > 2 * self.last_active_interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_validation_may_idle_for_as_long_as_it_has_worked() {
        for active_intervals in [0, 1, 100] {
            let mut progress = ValidationProgress::default();
            for interval in 0..2 * active_intervals {
                progress.record_interval(interval < active_intervals);
                assert!(!progress.is_stalled());
            }

            progress.record_interval(false);
            assert!(progress.is_stalled());

            progress.record_interval(true);
            assert!(!progress.is_stalled());
        }
    }
}
