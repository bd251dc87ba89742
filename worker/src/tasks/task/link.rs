//! What a user's program has become through its socket. Most never connect, and stay ordinary processes.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::protocol::events::CheckpointFact;
use api::protocol::session::{RankLine, RankReport};
use api::{Generation, TaskId, lock};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::handle::Now;
use crate::output::capture::Capture;
use crate::tasks::ledger::Ledger;
use crate::tasks::program::Offer;
use crate::tasks::staged::Staged;

/// How often the log of an ended process gets the lines about its upload.
const NOTES_INTERVAL: Duration = Duration::from_secs(1);

/// Shared by the code that accepts connections, passes orders on and reads reports.
pub(super) struct Link {
    pub(super) id: TaskId,
    pub(super) offer: Offer,
    pub(super) now: Arc<Now>,
    pub(super) ledger: Arc<Ledger>,
    /// Set when the process runs.
    pub(super) staged: OnceLock<Staged>,
    /// Whether it has ever been a rank.
    was_rank: AtomicBool,
    /// Cancelled when it is no rank any more.
    pub(super) is_over: CancellationToken,
    /// As a rank, it has been ordered to stop, or has stopped.
    pub(super) is_stopped: AtomicBool,
    /// Its training has reached its end.
    pub(super) is_released: AtomicBool,
    /// Number of flight logs that it was asked for and has not sent.
    pub(super) questions: AtomicU32,
    /// The last generation in which its progress was reported.
    progressed: Mutex<Option<Generation>>,
}

impl Link {
    pub(super) fn new(id: TaskId, offer: Offer, now: Arc<Now>, ledger: Arc<Ledger>) -> Self {
        Self {
            id,
            offer,
            now,
            ledger,
            staged: OnceLock::new(),
            was_rank: AtomicBool::new(false),
            is_over: CancellationToken::new(),
            is_stopped: AtomicBool::new(false),
            is_released: AtomicBool::new(false),
            questions: AtomicU32::new(0),
            progressed: Mutex::default(),
        }
    }

    /// It follows the orders of a rank from now on.
    pub(super) fn begin(&self) {
        self.was_rank.store(true, Ordering::Relaxed);
        self.now.is_rank.store(true, Ordering::Relaxed);
    }

    /// It is an ordinary process again.
    pub(super) fn end(&self) {
        self.now.is_rank.store(false, Ordering::Relaxed);
        self.is_over.cancel();
    }

    /// Whether the other processes may go on without it.
    pub(super) fn is_replaceable(&self) -> bool {
        self.offer.is_joining || self.was_rank.load(Ordering::Relaxed)
    }

    /// Whether it has not finished its work, even if it exits with 0.
    pub(super) fn has_stopped_early(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed) && !self.is_released.load(Ordering::Relaxed)
    }

    /// It has saved a checkpoint. The leader hears of that once in a generation.
    pub(super) fn progressed(&self) {
        let generation = self.now.generation();
        if lock(&self.progressed).replace(generation) != Some(generation) {
            self.report(RankReport::Progressed);
        }
    }

    /// A report of the worker about it, which an older leader would not understand.
    pub(super) fn report(&self, report: RankReport) {
        if self.offer.is_understood && !self.now.has_left() {
            self.ledger.report(&self.id, RankLine { generation: self.now.generation(), report });
        }
    }

    /// Waits for the upload of the checkpoint that the ended process has left. Its troubles go to the `log`.
    pub(super) async fn saved(&self, mut log: Option<&mut Capture>) -> Option<CheckpointFact> {
        let mut saved = std::pin::pin!(self.staged.get()?.saved());
        loop {
            if let Ok(fact) = timeout(NOTES_INTERVAL, &mut saved).await {
                return fact;
            }
            if let Some(log) = &mut log {
                log.write_notes();
            }
        }
    }
}
