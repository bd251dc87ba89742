//! The only task that appends steps (log entries) to a feature group's journal and changes its
//! online store.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::lock;
use store::StoreError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::bytes::Bytes;
use tracing::warn;

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::journal::{
    Journal, JournalStep, OnlineEffect, RecordChange, STEPS_FOLDER, WriteReceipt, encode_object,
    online_edits,
};
use crate::online::MAX_INLINE_RECORDS;
use crate::rules::StepBuilder;
use crate::schema::{GroupSchema, ValidatedWrites};
use crate::session::{GroupSession, READ_LEASE, WriteReplySender, WriterJob, now_ms};
use crate::streams::StreamProgress;

/// The capacity of the job queue. Further callers block until it has space.
pub(crate) const JOB_QUEUE_CAPACITY: usize = 1_024;
/// A step takes no more requests once it has this many records.
const MAX_RECORDS_PER_STEP: usize = 10_000;
/// The delay before a failed store request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(crate) struct JournalWriter {
    pub(crate) session: Arc<GroupSession>,
    pub(crate) journal: Journal,
    pub(crate) jobs: mpsc::Receiver<WriterJob>,
    pub(crate) lease_confirmed_at: watch::Sender<Instant>,
    /// When the previous leader's read lease ends.
    pub(crate) writable_at: Instant,
}

/// The jobs that are combined into one journal step.
#[derive(Default)]
struct JobBatch {
    writes: Vec<(Arc<GroupSchema>, ValidatedWrites, WriteReplySender)>,
    ids_to_purge: Vec<String>,
    /// The reply channel of each request for a cut (a flush boundary).
    cuts: Vec<oneshot::Sender<()>>,
    record_count: usize,
}

impl JournalWriter {
    pub(crate) async fn run(mut self) -> Result<!> {
        sleep_until(self.writable_at).await;
        let session = Arc::clone(&self.session);
        loop {
            tokio::select! {
                Some(job) = self.jobs.recv() => {
                    let mut batch = self.collect_batch(job);
                    let cut_replies = std::mem::take(&mut batch.cuts);
                    self.write_batch(batch).await?;
                    for cut in cut_replies {
                        let time_us = lock(&session.tail).clock_us.max(now_ms() * 1_000);
                        self.commit_step(JournalStep::Cut { time_us }, false).await?;
                        let _ = cut.send(());
                    }
                }
                () = session.lease_requested.notified() => {
                    if self.lease_confirmed_at.borrow().elapsed() >= READ_LEASE / 2 {
                        self.renew_lease().await?;
                    }
                }
            }
        }
    }

    fn collect_batch(&mut self, first: WriterJob) -> JobBatch {
        let mut batch = JobBatch::default();
        let mut next = Some(first);
        while let Some(job) = next {
            match job {
                // The caller has gone away.
                WriterJob::Write { reply, .. } if reply.is_closed() => {}
                WriterJob::Write { schema, request, reply } => {
                    batch.record_count += request.operations.len();
                    batch.writes.push((schema, request, reply));
                }
                WriterJob::Purge(ids) => {
                    batch.record_count += ids.len();
                    batch.ids_to_purge.extend(ids);
                }
                WriterJob::Cut(reply) => batch.cuts.push(reply),
            }
            next = if batch.record_count < MAX_RECORDS_PER_STEP {
                self.jobs.try_recv().ok()
            } else {
                None
            };
        }
        batch
    }

    async fn write_batch(&self, batch: JobBatch) -> Result<()> {
        let online_writes = batch.writes.iter().filter(|(_, request, _)| request.is_online);
        let ids =
            online_writes.flat_map(|(_, request, _)| request.operations.iter().map(|(id, _)| id));
        let ids: HashSet<&String> = ids.chain(&batch.ids_to_purge).collect();
        let mut ids: Vec<String> = ids.into_iter().cloned().collect();
        // Sorted lookups are faster, because adjacent ids share pages in the online store.
        ids.sort_unstable();
        let entries = self.session.online.get(ids.clone()).await?;

        let session = Arc::clone(&self.session);
        let should_offload = batch.record_count > MAX_INLINE_RECORDS;
        let clock_us = lock(&session.tail).clock_us;
        let entries = ids.into_iter().zip(entries).collect();
        let builder = StepBuilder { entries, changes: Vec::new(), clock_us, now_ms: now_ms() };
        let (step, responses) =
            run_on_thread_if(should_offload, move || build_step(&session, batch, builder)).await;

        match step {
            Some(step) => self.commit_step(step, should_offload).await?,
            // Nothing is written, but the responses may be based on stale data if this leader was
            // deposed. Confirm the lease first.
            None if !responses.is_empty() => self.renew_lease().await?,
            None => {}
        }

        for (reply, response) in responses {
            let _ = reply.send(response);
        }
        Ok(())
    }

    fn next_key(&self) -> (u64, String) {
        let position = lock(&self.session.tail).position + 1;
        (position, self.journal.key(STEPS_FOLDER, position))
    }

    /// Appends a step to the journal and applies it to the online store. `should_offload` moves the
    /// encoding to a separate thread.
    async fn commit_step(&self, step: JournalStep, should_offload: bool) -> Result<()> {
        let prepare = move || {
            let edits = match &step {
                JournalStep::Writes { changes, .. } => online_edits(changes),
                JournalStep::Fence | JournalStep::Cut { .. } => Vec::new(),
            };
            (Bytes::from(encode_object(&step)), edits, step)
        };
        let (bytes, edits, step) = run_on_thread_if(should_offload, prepare).await;

        let (position, key) = self.next_key();
        self.verify_next_position(|| self.journal.store.put_if_absent(&key, bytes.clone())).await?;
        self.session.online.apply(edits, position).await?;

        let mut tail = lock(&self.session.tail);
        tail.push_step(step);
        self.session.step_written.notify_one();
        if tail.should_flush_early() {
            self.session.flush_requested.notify_one();
        }
        Ok(())
    }

    /// Confirms that the next journal position is still free, which means that no new leader has
    /// taken over.
    async fn renew_lease(&self) -> Result<()> {
        let (_, key) = self.next_key();
        self.verify_next_position(|| async {
            match self.journal.store.size(&key).await {
                Err(StoreError::NotFound { .. }) => Ok(true),
                result => result.map(|_| false),
            }
        })
        .await
    }

    /// Retries `probe` until the store says whether the next journal position belongs to this
    /// leader. Giving up is not safe: a write that seemed to fail may still arrive, so the position
    /// cannot be used for another step.
    async fn verify_next_position<F: Future<Output = Result<bool, StoreError>>>(
        &self,
        probe: impl Fn() -> F,
    ) -> Result<()> {
        loop {
            let started_at = Instant::now();
            match probe().await {
                Ok(true) => {
                    *lock(&self.session.writer_error) = None;
                    self.lease_confirmed_at.send_replace(started_at);
                    return Ok(());
                }
                Ok(false) => return Err(FeatureStoreError::leader_replaced()),
                Err(error) => {
                    if lock(&self.session.writer_error).replace(error.clone().into()).is_none() {
                        warn!(%error, "cannot use the journal of a feature group");
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the step for a batch (`None` if it changes nothing), and the responses to send once it
/// is committed.
fn build_step(
    session: &GroupSession,
    batch: JobBatch,
    mut builder: StepBuilder,
) -> (Option<JournalStep>, Vec<(WriteReplySender, Result<u64>)>) {
    let mut new_receipts = HashMap::new();
    let mut responses = Vec::new();
    let mut streams = StreamProgress::default();
    for (schema, mut request, reply) in batch.writes {
        let key = request.key;
        let earlier_response = |key| {
            new_receipts
                .get(&key)
                .copied()
                .or_else(|| lock(&session.tail).remembered_response(&key))
        };
        if let Some(superseded_count) = key.and_then(earlier_response) {
            responses.push((reply, Ok(superseded_count)));
            continue;
        }

        if let Some(mut stream) = request.stream.take() {
            let tail = lock(&session.tail);
            let written = streams.position(&stream.name).or(tail.streams.position(&stream.name));
            let repeated_count =
                stream.positions.partition_point(|it| Some(it.as_str()) <= written);
            request.operations.drain(..repeated_count);
            // Such a request has only puts, which cannot fail below.
            if let Some(last) = stream.positions.pop().filter(|_| !request.operations.is_empty()) {
                streams.advance(stream.name, last, builder.now_ms);
            }
        }

        let response = builder.add_request(&schema, request);
        new_receipts.extend(key.zip(response.as_ref().ok().copied()));
        responses.push((reply, response));
    }

    let StepBuilder { mut entries, mut changes, now_ms, .. } = builder;
    for id in batch.ids_to_purge {
        if let Some(entry) = entries.remove(&id).flatten().filter(|it| it.has_expired(now_ms)) {
            changes.push(RecordChange {
                id,
                entry,
                effect: OnlineEffect::Remove,
                offline_us: None,
            });
        }
    }

    let receipt = |(key, historic_count)| WriteReceipt { key, time_ms: now_ms, historic_count };
    let receipts = new_receipts.into_iter().map(receipt).collect();
    ((!changes.is_empty()).then_some(JournalStep::Writes { changes, receipts, streams }), responses)
}
