//! Tracks a user program's connection to its worker. A program that connects can act as a training
//! rank. Most programs never connect and remain ordinary processes.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use api::protocol::events::CheckpointInfo;
use api::protocol::session::{RankMessage, RankReport};
use api::spec::command::MAX_FITTING_SIZES;
use api::{Generation, TaskId, lock};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::handle::LiveTaskState;
use crate::output::capture::OutputCapture;
use crate::tasks::ledger::Ledger;
use crate::tasks::program::RankOffer;
use crate::tasks::staged::StagedCheckpoints;

/// How often upload messages are written to the log of a process that has exited.
const LOG_FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// The least time between two reports that a save is making progress.
const SAVE_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Limits how often a process may change its fitting sizes, because the leader commits each change.
const MAX_SIZE_REPORTS: u32 = 256;

/// Connection state shared by the tasks that accept connections, forward orders and read reports.
pub(super) struct ProgramLink {
    pub(super) id: TaskId,
    pub(super) offer: RankOffer,
    pub(super) live_state: Arc<LiveTaskState>,
    pub(super) ledger: Arc<Ledger>,
    /// Set once the process has started.
    pub(super) staged_checkpoints: OnceLock<StagedCheckpoints>,
    /// Whether the program has ever been a rank.
    was_rank: AtomicBool,
    /// Cancelled when the program stops being a rank.
    pub(super) rank_finished: CancellationToken,
    /// Whether the rank has stopped or was ordered to stop.
    pub(super) is_stopped: AtomicBool,
    /// Whether the program's training loop has finished.
    pub(super) has_finished_training: AtomicBool,
    /// The number of unanswered requests for the flight log (the rank's recent operations).
    pub(super) pending_flight_requests: AtomicU32,
    /// The last generation (formation of the process group) in which progress was reported.
    last_progress_generation: Mutex<Option<Generation>>,
    last_save_report: Mutex<Option<Instant>>,
    last_fitting_sizes: Mutex<Option<Vec<u32>>>,
    size_report_count: AtomicU32,
    /// Becomes true when the program must save and exit. Each `notices` connection has a receiver.
    pub(super) stop_notice: watch::Sender<bool>,
}

impl ProgramLink {
    pub(super) fn new(
        id: TaskId,
        offer: RankOffer,
        live_state: Arc<LiveTaskState>,
        ledger: Arc<Ledger>,
    ) -> Self {
        Self {
            id,
            offer,
            live_state,
            ledger,
            staged_checkpoints: OnceLock::new(),
            was_rank: AtomicBool::new(false),
            rank_finished: CancellationToken::new(),
            is_stopped: AtomicBool::new(false),
            has_finished_training: AtomicBool::new(false),
            pending_flight_requests: AtomicU32::new(0),
            last_progress_generation: Mutex::default(),
            last_save_report: Mutex::default(),
            last_fitting_sizes: Mutex::default(),
            size_report_count: AtomicU32::new(0),
            stop_notice: watch::Sender::new(false),
        }
    }

    /// Marks the program as a rank, which follows orders.
    pub(super) fn enter_rank_mode(&self) {
        self.was_rank.store(true, Ordering::Relaxed);
        self.live_state.is_rank.store(true, Ordering::Relaxed);
    }

    /// Marks the program as an ordinary process again.
    pub(super) fn leave_rank_mode(&self) {
        self.live_state.is_rank.store(false, Ordering::Relaxed);
        self.rank_finished.cancel();
    }

    /// Returns whether the other processes can continue without this one.
    pub(super) fn is_replaceable(&self) -> bool {
        self.offer.is_joining || self.was_rank.load(Ordering::Relaxed)
    }

    /// Returns whether the program stopped before finishing its work, even if it exits with code 0.
    pub(super) fn has_stopped_early(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
            && !self.has_finished_training.load(Ordering::Relaxed)
    }

    /// Notifies the leader that the program saved a checkpoint, at most once per generation.
    pub(super) fn report_progress(&self) {
        let generation = self.live_state.generation();
        if lock(&self.last_progress_generation).replace(generation) != Some(generation) {
            self.report(RankReport::Progressed);
        }
    }

    /// Postpones the kill of a stopping program, because its last save is making progress.
    pub(super) fn report_saving(&self) {
        let mut last_report = lock(&self.last_save_report);
        let is_due = last_report.is_none_or(|time| time.elapsed() >= SAVE_REPORT_INTERVAL);
        if is_due && self.live_state.stop_requested.load(Ordering::Relaxed) {
            *last_report = Some(Instant::now());
            self.live_state.save_progress_reported.notify_waiters();
            self.report(RankReport::waiting_for_store());
        }
    }

    /// Tells the leader the process counts with which the program can continue, if they are new.
    pub(super) fn report_fitting_sizes(&self, mut sizes: Vec<u32>) {
        sizes.truncate(MAX_FITTING_SIZES);
        let mut last_sizes = lock(&self.last_fitting_sizes);
        let is_new = last_sizes.as_ref() != Some(&sizes);
        if is_new && self.size_report_count.fetch_add(1, Ordering::Relaxed) < MAX_SIZE_REPORTS {
            *last_sizes = Some(sizes.clone());
            self.report(RankReport::FittingSizes { sizes });
        }
    }

    /// Sends a report on the program's behalf, unless the exit was already reported.
    pub(super) fn report(&self, report: RankReport) {
        if !self.live_state.is_exit_reported() {
            self.ledger
                .report(&self.id, RankMessage { generation: self.live_state.generation(), report });
        }
    }

    /// Waits for the exited process's last checkpoint to upload. Upload problems are written to
    /// `log`.
    pub(super) async fn wait_for_final_checkpoint(
        &self,
        mut log: Option<&mut OutputCapture>,
    ) -> Option<CheckpointInfo> {
        let mut upload = std::pin::pin!(self.staged_checkpoints.get()?.wait_for_final_checkpoint());
        loop {
            if let Ok(checkpoint) = timeout(LOG_FLUSH_INTERVAL, &mut upload).await {
                return checkpoint;
            }
            if let Some(log) = &mut log {
                log.write_notes();
            }
        }
    }
}
