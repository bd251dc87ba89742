//! Turns a feature group's journal steps (its numbered log entries) before a *cut* (a flush
//! boundary) into Parquet files and a checkpoint, and then deletes those steps. A checkpoint
//! consists of *parts*: objects with the edits that rebuild the online store.
//!
//! Each cut gets one checkpoint, which is written only if absent, so a deposed leader cannot
//! overwrite its successor's checkpoint.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::lock;
use store::objects::ObjectClient;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tracing::warn;

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::journal::{
    CHECKPOINTS_FOLDER, Journal, JournalCheckpoint, OnlineEdit, PARTS_FOLDER, STEPS_FOLDER,
    encode_object, online_edits, to_bincode,
};
use crate::offline;
use crate::schema::GroupSchema;
use crate::session::{FlushState, GroupSession, WriterJob, now_ms};
use crate::tail::FlushBatch;

/// Time from a write to its flush.
const FLUSH_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The target size of a checkpoint part. New edits are merged into the last part while it is below
/// a quarter of this size.
const PART_BYTES: usize = if cfg!(test) { 2 << 10 } else { 4 << 20 };
/// All parts are rewritten once their total size exceeds
/// `2 * size after the last rewrite + REWRITE_SLACK_BYTES`.
const REWRITE_SLACK_BYTES: u64 = 4 * PART_BYTES as u64;
/// The number of records read from the online store at a time.
const SCAN_PAGE_SIZE: usize = 256;

pub(crate) struct Flusher {
    pub(crate) session: Arc<GroupSession>,
    pub(crate) journal: Journal,
    pub(crate) objects: ObjectClient,
    pub(crate) schema: watch::Receiver<Arc<GroupSchema>>,
    pub(crate) progress: watch::Sender<FlushState>,
    /// The newest checkpoint.
    pub(crate) checkpoint: JournalCheckpoint,
}

impl Flusher {
    pub(crate) async fn run(mut self) -> Result<!> {
        let session = Arc::clone(&self.session);
        loop {
            let oldest_batch = lock(&session.tail).batches.front().cloned();
            let Some(batch) = oldest_batch else {
                self.request_cut_when_due().await?;
                continue;
            };

            match self.flush(&batch).await {
                Ok(checkpoint) => {
                    self.checkpoint = checkpoint;
                    lock(&session.tail).batches.pop_front();
                    self.progress.send_modify(|it| it.last_error = None);
                    if let Err(error) = self.collect_garbage().await {
                        warn!(%error, "cannot delete old objects of a feature group");
                    }
                }
                Err(error @ FeatureStoreError::SessionLost(_)) => return Err(error),
                Err(error) => {
                    warn!(%error, folder = %self.journal.folder, "cannot flush a feature group");
                    self.progress.send_modify(|it| it.last_error = Some(error));
                    let _ = timeout(RETRY_DELAY, session.flush_requested.notified()).await;
                }
            }
        }
    }

    /// Waits until a flush is due, and has the writer add a cut.
    async fn request_cut_when_due(&self) -> Result<()> {
        let session = &self.session;
        while !lock(&session.tail).needs_cut() {
            session.step_written.notified().await;
        }
        let _ = timeout(FLUSH_INTERVAL, session.flush_requested.notified()).await;

        let (reply, cut_done) = oneshot::channel();
        session
            .jobs
            .send(WriterJob::Cut(reply))
            .await
            .map_err(|_| FeatureStoreError::leader_replaced())?;
        cut_done.await.map_err(|_| FeatureStoreError::leader_replaced())
    }

    async fn flush(&self, batch: &Arc<FlushBatch>) -> Result<JournalCheckpoint> {
        let position = batch.checkpoint.position;
        let flushed_position = self.progress.borrow().flushed_position;
        if flushed_position < position {
            let schema = Arc::clone(&self.schema.borrow());
            let result = offline::write_batch(&self.objects, schema, Arc::clone(batch)).await;
            result.map_err(|error| error.with_prefix("cannot write the offline store: "))?;
            self.progress.send_replace(FlushState { flushed_position: position, last_error: None });
        }

        let mut checkpoint = batch.checkpoint.clone();
        let total_bytes =
            |parts: &[(String, u64)]| parts.iter().map(|(_, bytes)| bytes).sum::<u64>();
        if total_bytes(&self.checkpoint.parts)
            > 2 * self.checkpoint.base_bytes + REWRITE_SLACK_BYTES
        {
            checkpoint.parts = self.rewrite_all_parts(position).await?;
            checkpoint.base_bytes = total_bytes(&checkpoint.parts);
        } else {
            checkpoint.parts = self.write_incremental_parts(batch).await?;
            checkpoint.base_bytes = self.checkpoint.base_bytes;
        }

        let key = self.journal.key(CHECKPOINTS_FOLDER, position);
        let was_created =
            self.journal.store.put_if_absent(&key, encode_object(&checkpoint).into()).await?;
        // Creating the object does not prove that this is still the leader. A later leader may have
        // written this checkpoint and already deleted it, so check that no newer one exists.
        match was_created && self.journal.latest_checkpoint_position().await? == position {
            true => Ok(checkpoint),
            false => Err(FeatureStoreError::leader_replaced()),
        }
    }

    /// Writes a batch's edits, and returns the last checkpoint's parts together with the new ones.
    async fn write_incremental_parts(&self, batch: &Arc<FlushBatch>) -> Result<Vec<(String, u64)>> {
        let mut part_writer = PartWriter::new(&self.journal, batch.checkpoint.position);
        part_writer.written_parts.clone_from(&self.checkpoint.parts);
        let small_last_part =
            part_writer.written_parts.pop_if(|(_, bytes)| *bytes < PART_BYTES as u64 / 4);
        let earlier_edits: Vec<OnlineEdit> = match small_last_part {
            Some((key, _)) => self.journal.read(key).await?,
            None => Vec::new(),
        };

        let batch = Arc::clone(batch);
        let merge = move || {
            let mut latest_by_id = BTreeMap::new();
            latest_by_id.extend(earlier_edits.into_iter().chain(online_edits(&batch.changes)));
            latest_by_id
        };
        // `true`: always merge on a separate thread, because a batch can be large.
        for edit in run_on_thread_if(true, merge).await {
            part_writer.add(edit).await?;
        }
        part_writer.finish().await
    }

    /// Writes the whole online store as new parts. Concurrent changes are harmless, because
    /// recovery replays the later steps anyway.
    async fn rewrite_all_parts(&self, position: u64) -> Result<Vec<(String, u64)>> {
        let mut part_writer = PartWriter::new(&self.journal, position);
        let mut cursor = None;
        loop {
            let (entries, next_cursor) = self.session.online.scan(cursor, SCAN_PAGE_SIZE).await?;
            let now_ms = now_ms();
            let mut expired_ids = Vec::new();
            for (id, entry) in entries {
                match entry.has_expired(now_ms) {
                    true => expired_ids.push(id),
                    false => part_writer.add((id, Some(to_bincode(&entry)))).await?,
                }
            }

            if !expired_ids.is_empty() {
                self.session
                    .jobs
                    .send(WriterJob::Purge(expired_ids))
                    .await
                    .map_err(|_| FeatureStoreError::leader_replaced())?;
            }
            cursor = next_cursor;
            if cursor.is_none() {
                return part_writer.finish().await;
            }
        }
    }

    /// Deletes the objects that neither the current checkpoint nor a later one needs.
    async fn collect_garbage(&self) -> Result<()> {
        let JournalCheckpoint { position, parts, fences, .. } = &self.checkpoint;
        let mut needed_keys: HashSet<String> = parts.iter().map(|(key, _)| key.clone()).collect();
        // A fence is the step that a new leader writes to block its predecessor's next write, so it
        // must never be deleted.
        needed_keys.extend(fences.iter().map(|fence| self.journal.key(STEPS_FOLDER, *fence)));
        needed_keys.insert(self.journal.key(CHECKPOINTS_FOLDER, *position));

        let mut obsolete_keys = Vec::new();
        for folder in [CHECKPOINTS_FOLDER, STEPS_FOLDER, PARTS_FOLDER] {
            for (object_position, key) in self.journal.list(folder).await? {
                if object_position <= *position && !needed_keys.contains(&key) {
                    obsolete_keys.push(key);
                }
            }
        }
        Ok(self.journal.store.delete_all(obsolete_keys).await?)
    }
}

/// Splits edits into checkpoint parts, and writes them to the store.
struct PartWriter<'a> {
    journal: &'a Journal,
    position: u64,
    /// The key and size of each part.
    written_parts: Vec<(String, u64)>,
    edits: Vec<OnlineEdit>,
    buffered_bytes: usize,
}

impl<'a> PartWriter<'a> {
    fn new(journal: &'a Journal, position: u64) -> Self {
        Self { journal, position, written_parts: Vec::new(), edits: Vec::new(), buffered_bytes: 0 }
    }

    async fn add(&mut self, edit: OnlineEdit) -> Result<()> {
        let (id, entry) = &edit;
        self.buffered_bytes += id.len() + entry.as_ref().map_or(0, Vec::len);
        self.edits.push(edit);
        if self.buffered_bytes >= PART_BYTES { self.write_part().await } else { Ok(()) }
    }

    async fn write_part(&mut self) -> Result<()> {
        let edits = std::mem::take(&mut self.edits);
        self.buffered_bytes = 0;
        let object = run_on_thread_if(true, move || encode_object(&edits)).await;
        let key = format!("{}-{}", self.journal.key(PARTS_FOLDER, self.position), store::nonce());
        self.written_parts.push((key.clone(), object.len() as u64));
        Ok(self.journal.store.put(&key, object.into()).await?)
    }

    async fn finish(mut self) -> Result<Vec<(String, u64)>> {
        if !self.edits.is_empty() {
            self.write_part().await?;
        }
        Ok(self.written_parts)
    }
}
