//! The in-memory state of a feature group's journal steps (log entries) after the last checkpoint.
//! A *cut* step closes a batch for flushing, and a *fence* step marks a new leader. A *receipt* is
//! the remembered response to a request. This module does no I/O.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::journal::{JournalCheckpoint, JournalStep, RecordChange, RequestDigest, WriteReceipt};
use crate::streams::StreamProgress;

/// A repeated request is recognised for this long, among the last `MAX_RECEIPTS` requests.
const RECEIPT_TTL_MS: i64 = 600_000;
const MAX_RECEIPTS: usize = 100_000;
/// A batch of this size is flushed early. The limit is a trade-off: a new leader must read all
/// unflushed steps, but each flush creates a file per hour of events.
const FLUSH_THRESHOLD_BYTES: usize = 64 << 20;
const FLUSH_THRESHOLD_STEPS: usize = 5_000;
/// With a backlog of this many full batches, writes are rejected until a flush succeeds.
const MAX_BACKLOG_BATCHES: usize = 4;
/// The memory that a change needs apart from its strings.
const CHANGE_OVERHEAD_BYTES: usize = size_of::<RecordChange>();

/// The changes between two cuts.
#[derive(Debug, Default)]
pub(crate) struct FlushBatch {
    pub(crate) changes: Vec<RecordChange>,
    /// The time of the cut that closed the batch.
    pub(crate) time_us: i64,
    /// The checkpoint that replaces the batch's steps. The flusher fills in its parts.
    pub(crate) checkpoint: JournalCheckpoint,
    rows: u64,
    bytes: usize,
    steps: usize,
}

#[derive(Debug)]
pub(crate) struct JournalTail {
    /// The position of the last step.
    pub(crate) position: u64,
    /// The position of the last step that has a row for the offline store.
    pub(crate) last_offline_position: u64,
    /// The latest timestamp given to an offline row or a cut.
    pub(crate) clock_us: i64,
    /// The closed batches, oldest first.
    pub(crate) batches: VecDeque<Arc<FlushBatch>>,
    pub(crate) streams: StreamProgress,
    open_batch: FlushBatch,
    fences: Vec<u64>,
    receipts: VecDeque<WriteReceipt>,
    responses: HashMap<RequestDigest, u64>,
}

impl JournalTail {
    pub(crate) fn from_checkpoint(checkpoint: &JournalCheckpoint) -> Self {
        Self {
            position: checkpoint.position,
            last_offline_position: 0,
            clock_us: checkpoint.clock_us,
            batches: VecDeque::new(),
            streams: checkpoint.streams.clone(),
            open_batch: FlushBatch::default(),
            fences: checkpoint.fences.clone(),
            receipts: checkpoint.receipts.iter().copied().collect(),
            responses: checkpoint.receipts.iter().map(|it| (it.key, it.historic_count)).collect(),
        }
    }

    pub(crate) fn push_step(&mut self, step: JournalStep) {
        self.position += 1;
        match step {
            JournalStep::Fence => self.fences.push(self.position),
            JournalStep::Cut { time_us } => {
                self.clock_us = self.clock_us.max(time_us);
                self.expire_receipts(time_us / 1_000);

                let checkpoint = JournalCheckpoint {
                    position: self.position,
                    receipts: self.receipts.iter().copied().collect(),
                    fences: self.fences.clone(),
                    clock_us: self.clock_us,
                    streams: self.streams.clone(),
                    ..JournalCheckpoint::default()
                };
                let open_batch = std::mem::take(&mut self.open_batch);
                self.batches.push_back(Arc::new(FlushBatch { time_us, checkpoint, ..open_batch }));
            }
            JournalStep::Writes { changes, receipts, streams } => {
                self.open_batch.steps += 1;
                for change in &changes {
                    self.open_batch.bytes +=
                        CHANGE_OVERHEAD_BYTES + change.id.len() + change.entry.values.len();
                    if let Some(time_us) = change.offline_us {
                        self.open_batch.rows += 1;
                        self.last_offline_position = self.position;
                        self.clock_us = time_us;
                    }
                }

                self.open_batch.changes.extend(changes);
                self.responses.extend(receipts.iter().map(|it| (it.key, it.historic_count)));
                self.receipts.extend(receipts);
                self.streams.merge(streams);
            }
        }
    }

    fn expire_receipts(&mut self, now_ms: i64) {
        while let Some(&oldest) = self.receipts.front()
            && (self.receipts.len() > MAX_RECEIPTS || oldest.time_ms + RECEIPT_TTL_MS < now_ms)
        {
            self.responses.remove(&oldest.key);
            self.receipts.pop_front();
        }
    }

    /// Returns the remembered response if this request was already written. The response is the
    /// number of records that were too old for the online store.
    pub(crate) fn remembered_response(&self, key: &RequestDigest) -> Option<u64> {
        self.responses.get(key).copied()
    }

    fn all_batches(&self) -> impl Iterator<Item = &FlushBatch> {
        self.batches.iter().map(|batch| &**batch).chain([&self.open_batch])
    }

    /// Returns the number of offline rows after a journal position.
    pub(crate) fn rows_after(&self, position: u64) -> u64 {
        let batches = self.batches.iter().filter(|batch| batch.checkpoint.position > position);
        self.open_batch.rows + batches.map(|batch| batch.rows).sum::<u64>()
    }

    pub(crate) fn needs_cut(&self) -> bool {
        self.open_batch.steps > 0
    }

    pub(crate) fn should_flush_early(&self) -> bool {
        self.open_batch.bytes >= FLUSH_THRESHOLD_BYTES
            || self.open_batch.steps >= FLUSH_THRESHOLD_STEPS
    }

    pub(crate) fn is_full(&self) -> bool {
        self.all_batches().map(|batch| batch.bytes).sum::<usize>()
            >= MAX_BACKLOG_BATCHES * FLUSH_THRESHOLD_BYTES
            || self.all_batches().map(|batch| batch.steps).sum::<usize>()
                >= MAX_BACKLOG_BATCHES * FLUSH_THRESHOLD_STEPS
    }
}
