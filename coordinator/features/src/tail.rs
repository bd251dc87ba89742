//! The in-memory state of the journal steps after the last checkpoint. A *cut* step closes a batch
//! for flushing. This module does no I/O.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::journal::{Change, Checkpoint, Key, Receipt, Step};

/// A repeated request is recognised for this long, among the last `RECEIPTS_MAX` requests.
const RECEIPT_MS: i64 = 600_000;
const RECEIPTS_MAX: usize = 100_000;
/// A batch of this size is flushed early. The limit is a trade-off: a new leader must read all
/// unflushed steps, but each flush creates a file per hour of events.
const FLUSH_BYTES: usize = 64 << 20;
const FLUSH_STEPS: usize = 5_000;
/// With a backlog of this many full batches, writes are refused until a flush succeeds.
const FLUSHES_MAX: usize = 4;
/// The memory that a change needs apart from its strings.
const CHANGE_BYTES: usize = size_of::<Change>();

/// The changes between two cuts.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) changes: Vec<Change>,
    /// The time of the cut that closed the batch.
    pub(crate) time_us: i64,
    /// The checkpoint that replaces the batch's steps. The flusher fills in its parts.
    pub(crate) checkpoint: Checkpoint,
    rows: u64,
    bytes: usize,
    steps: usize,
}

#[derive(Debug)]
pub(crate) struct Tail {
    /// The position of the last step.
    pub(crate) position: u64,
    /// The position of the last step that has a row for the offline store.
    pub(crate) last_row: u64,
    pub(crate) clock_us: i64,
    /// The closed batches, oldest first.
    pub(crate) batches: VecDeque<Arc<Batch>>,
    open: Batch,
    fences: Vec<u64>,
    receipts: VecDeque<Receipt>,
    historic: HashMap<Key, u64>,
}

impl Tail {
    pub(crate) fn after(checkpoint: &Checkpoint) -> Self {
        Self {
            position: checkpoint.position,
            last_row: 0,
            clock_us: checkpoint.clock_us,
            batches: VecDeque::new(),
            open: Batch::default(),
            fences: checkpoint.fences.clone(),
            receipts: checkpoint.receipts.iter().copied().collect(),
            historic: checkpoint.receipts.iter().map(|it| (it.key, it.historic)).collect(),
        }
    }

    pub(crate) fn add(&mut self, step: Step) {
        self.position += 1;
        match step {
            Step::Fence => self.fences.push(self.position),
            Step::Cut { time_us } => {
                self.clock_us = self.clock_us.max(time_us);
                self.forget(time_us / 1_000);

                let checkpoint = Checkpoint {
                    position: self.position,
                    receipts: self.receipts.iter().copied().collect(),
                    fences: self.fences.clone(),
                    clock_us: self.clock_us,
                    ..Checkpoint::default()
                };
                let open = std::mem::take(&mut self.open);
                self.batches.push_back(Arc::new(Batch { time_us, checkpoint, ..open }));
            }
            Step::Writes { changes, receipts } => {
                self.open.steps += 1;
                for change in &changes {
                    self.open.bytes += CHANGE_BYTES + change.id.len() + change.entry.values.len();
                    if let Some(time_us) = change.offline_us {
                        self.open.rows += 1;
                        (self.last_row, self.clock_us) = (self.position, time_us);
                    }
                }

                self.open.changes.extend(changes);
                self.historic.extend(receipts.iter().map(|it| (it.key, it.historic)));
                self.receipts.extend(receipts);
            }
        }
    }

    fn forget(&mut self, now_ms: i64) {
        while let Some(&oldest) = self.receipts.front()
            && (self.receipts.len() > RECEIPTS_MAX || oldest.time_ms + RECEIPT_MS < now_ms)
        {
            self.historic.remove(&oldest.key);
            self.receipts.pop_front();
        }
    }

    /// Returns the remembered response (the number of historic records) if this request was already
    /// written.
    pub(crate) fn historic(&self, key: &Key) -> Option<u64> {
        self.historic.get(key).copied()
    }

    fn all(&self) -> impl Iterator<Item = &Batch> {
        self.batches.iter().map(|batch| &**batch).chain([&self.open])
    }

    /// Returns the number of offline rows after a journal position.
    pub(crate) fn rows_after(&self, position: u64) -> u64 {
        let batches = self.batches.iter().filter(|batch| batch.checkpoint.position > position);
        self.open.rows + batches.map(|batch| batch.rows).sum::<u64>()
    }

    pub(crate) fn needs_cut(&self) -> bool {
        self.open.steps > 0
    }

    pub(crate) fn is_large(&self) -> bool {
        self.open.bytes >= FLUSH_BYTES || self.open.steps >= FLUSH_STEPS
    }

    pub(crate) fn is_full(&self) -> bool {
        self.all().map(|batch| batch.bytes).sum::<usize>() >= FLUSHES_MAX * FLUSH_BYTES
            || self.all().map(|batch| batch.steps).sum::<usize>() >= FLUSHES_MAX * FLUSH_STEPS
    }
}
