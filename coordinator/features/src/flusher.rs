//! Turns the journal steps before a *cut* (a flush boundary) into Parquet files and a checkpoint,
//! and then deletes those steps.
//!
//! Each cut gets one checkpoint, which is written only if absent, so a deposed leader can do no
//! harm here.

use std::collections::{BTreeMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api::lock;
use store::objects::Objects;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;
use tracing::warn;

use crate::error::{Error, Result, compute};
use crate::journal::{CHECKPOINTS, Checkpoint, Edit, Journal, PARTS, STEPS, edits, encode, pack};
use crate::offline;
use crate::schema::Schema;
use crate::session::{Job, Progress, Session, now_ms};
use crate::tail::Batch;

/// Time from a write to its flush.
const INTERVAL: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(10);
/// The target size of a checkpoint part. New edits are merged into the last part while it is below
/// a quarter of this size.
const PART_BYTES: usize = if cfg!(test) { 2 << 10 } else { 4 << 20 };
/// The parts are rewritten once they exceed twice their size at the last rewrite by this many
/// bytes.
const SLACK_BYTES: u64 = 4 * PART_BYTES as u64;
/// The number of records read from the online store at a time.
const PAGE: usize = 256;

pub(crate) struct Flusher {
    pub(crate) session: Arc<Session>,
    pub(crate) journal: Journal,
    pub(crate) objects: Objects,
    pub(crate) schema: watch::Receiver<Arc<Schema>>,
    pub(crate) progress: watch::Sender<Progress>,
    /// The newest checkpoint.
    pub(crate) checkpoint: Checkpoint,
}

impl Flusher {
    pub(crate) async fn run(mut self) -> Result<Infallible> {
        let session = Arc::clone(&self.session);
        loop {
            let oldest = lock(&session.tail).batches.front().cloned();
            let Some(batch) = oldest else {
                self.cut().await?;
                continue;
            };

            match self.flush(&batch).await {
                Ok(checkpoint) => {
                    self.checkpoint = checkpoint;
                    lock(&session.tail).batches.pop_front();
                    self.progress.send_if_modified(|it| it.problem.take().is_some());
                    if let Err(error) = self.collect_garbage().await {
                        warn!(%error, "cannot delete old objects of a feature group");
                    }
                }
                Err(error @ Error::Lost(_)) => return Err(error),
                Err(error) => {
                    warn!(%error, folder = %self.journal.folder, "cannot flush a feature group");
                    self.progress.send_modify(|it| it.problem = Some(error));
                    let _ = timeout(PAUSE, session.wants_flush.notified()).await;
                }
            }
        }
    }

    /// Waits until a flush is due, and has the writer add a cut.
    async fn cut(&self) -> Result<()> {
        let session = &self.session;
        while !lock(&session.tail).needs_cut() {
            session.has_written.notified().await;
        }
        let _ = timeout(INTERVAL, session.wants_flush.notified()).await;

        let (reply, done) = oneshot::channel();
        session.jobs.send(Job::Cut(reply)).await.map_err(|_| Error::replaced())?;
        done.await.map_err(|_| Error::replaced())
    }

    async fn flush(&self, batch: &Arc<Batch>) -> Result<Checkpoint> {
        let position = batch.checkpoint.position;
        let flushed = self.progress.borrow().flushed;
        if flushed < position {
            let schema = Arc::clone(&self.schema.borrow());
            let written = offline::write(&self.objects, schema, Arc::clone(batch)).await;
            written.map_err(|error| error.after("cannot write the offline store: "))?;
            self.progress.send_replace(Progress { flushed: position, problem: None });
        }

        let mut checkpoint = batch.checkpoint.clone();
        let total_bytes = |parts: &[(String, u64)]| parts.iter().map(|(_, bytes)| bytes).sum::<u64>();
        if total_bytes(&self.checkpoint.parts) > 2 * self.checkpoint.base_bytes + SLACK_BYTES {
            checkpoint.parts = self.copy_all(position).await?;
            checkpoint.base_bytes = total_bytes(&checkpoint.parts);
        } else {
            checkpoint.parts = self.add_edits(batch).await?;
            checkpoint.base_bytes = self.checkpoint.base_bytes;
        }

        let key = self.journal.key(CHECKPOINTS, position);
        let is_ours = self.journal.store.put_if_absent(&key, encode(&checkpoint).into()).await?;
        // The key is also free if a later leader has written and then deleted this checkpoint.
        match is_ours && self.journal.newest().await? == position {
            true => Ok(checkpoint),
            false => Err(Error::replaced()),
        }
    }

    /// Writes a batch's edits, and returns the last checkpoint's parts together with the new ones.
    async fn add_edits(&self, batch: &Arc<Batch>) -> Result<Vec<(String, u64)>> {
        let mut parts = Parts::new(&self.journal, batch.checkpoint.position);
        parts.written.clone_from(&self.checkpoint.parts);
        let small = parts.written.pop_if(|(_, bytes)| *bytes < PART_BYTES as u64 / 4);
        let earlier: Vec<Edit> = match small {
            Some((key, _)) => self.journal.read(key).await?,
            None => Vec::new(),
        };

        let batch = Arc::clone(batch);
        let merge = move || {
            let mut last = BTreeMap::new();
            last.extend(earlier.into_iter().chain(edits(&batch.changes)));
            last
        };
        for edit in compute(true, merge).await {
            parts.add(edit).await?;
        }
        parts.finish().await
    }

    /// Writes the whole online store as new parts. Concurrent changes are harmless, because
    /// recovery replays the later steps anyway.
    async fn copy_all(&self, position: u64) -> Result<Vec<(String, u64)>> {
        let (mut parts, mut cursor) = (Parts::new(&self.journal, position), None);
        loop {
            let (entries, next) = self.session.online.scan(cursor, PAGE).await?;
            let (now_ms, mut expired) = (now_ms(), Vec::new());
            for (id, entry) in entries {
                match entry.has_expired(now_ms) {
                    true => expired.push(id),
                    false => parts.add((id, Some(pack(&entry)))).await?,
                }
            }

            if !expired.is_empty() {
                self.session.jobs.send(Job::Purge(expired)).await.map_err(|_| Error::replaced())?;
            }
            cursor = next;
            if cursor.is_none() {
                return parts.finish().await;
            }
        }
    }

    /// Deletes the objects that neither the current checkpoint nor a later one needs.
    async fn collect_garbage(&self) -> Result<()> {
        let Checkpoint { position, parts, fences, .. } = &self.checkpoint;
        let mut needed: HashSet<String> = parts.iter().map(|(key, _)| key.clone()).collect();
        needed.extend(fences.iter().map(|fence| self.journal.key(STEPS, *fence)));
        needed.insert(self.journal.key(CHECKPOINTS, *position));

        let mut old = Vec::new();
        for folder in [CHECKPOINTS, STEPS, PARTS] {
            for (found, key) in self.journal.list(folder).await? {
                if found <= *position && !needed.contains(&key) {
                    old.push(key);
                }
            }
        }
        Ok(self.journal.store.delete_all(old).await?)
    }
}

/// Splits edits into checkpoint parts, and writes them to the store.
struct Parts<'a> {
    journal: &'a Journal,
    position: u64,
    written: Vec<(String, u64)>,
    edits: Vec<Edit>,
    bytes: usize,
}

impl<'a> Parts<'a> {
    fn new(journal: &'a Journal, position: u64) -> Self {
        Self { journal, position, written: Vec::new(), edits: Vec::new(), bytes: 0 }
    }

    async fn add(&mut self, edit: Edit) -> Result<()> {
        let (id, entry) = &edit;
        self.bytes += id.len() + entry.as_ref().map_or(0, Vec::len);
        self.edits.push(edit);
        if self.bytes >= PART_BYTES { self.write().await } else { Ok(()) }
    }

    async fn write(&mut self) -> Result<()> {
        let edits = std::mem::take(&mut self.edits);
        self.bytes = 0;
        let object = compute(true, move || encode(&edits)).await;
        let key = format!("{}-{}", self.journal.key(PARTS, self.position), store::nonce());
        self.written.push((key.clone(), object.len() as u64));
        Ok(self.journal.store.put(&key, object.into()).await?)
    }

    async fn finish(mut self) -> Result<Vec<(String, u64)>> {
        if !self.edits.is_empty() {
            self.write().await?;
        }
        Ok(self.written)
    }
}
