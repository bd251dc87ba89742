//! The only task that appends steps to a feature group's journal and changes its online store.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use api::lock;
use store::StoreError;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::bytes::Bytes;
use tracing::warn;

use crate::error::{Error, Result, compute};
use crate::journal::{Change, Effect, Journal, Receipt, STEPS, Step, edits, encode};
use crate::online::SHORT_RECORDS;
use crate::rules::Draft;
use crate::schema::{Checked, Schema};
use crate::session::{Job, LEASE, Reply, Session, now_ms};

/// The capacity of the job queue. Further callers block until it has space.
pub(crate) const JOBS_MAX: usize = 1_024;
/// A step takes no more requests once it has this many records.
const STEP_RECORDS: usize = 10_000;
/// The delay before a failed store request is retried.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct Writer {
    pub(crate) session: Arc<Session>,
    pub(crate) journal: Journal,
    pub(crate) jobs: mpsc::Receiver<Job>,
    pub(crate) confirmed: watch::Sender<Instant>,
    /// When the previous leader's read lease ends.
    pub(crate) begins: Instant,
}

/// The jobs that are combined into one journal step.
#[derive(Default)]
struct Round {
    writes: Vec<(Arc<Schema>, Checked, Reply)>,
    purged: Vec<String>,
    cuts: Vec<oneshot::Sender<()>>,
    records: usize,
}

impl Writer {
    pub(crate) async fn run(mut self) -> Result<Infallible> {
        sleep_until(self.begins).await;
        let session = Arc::clone(&self.session);
        loop {
            tokio::select! {
                Some(job) = self.jobs.recv() => {
                    let mut round = self.gather(job);
                    let cuts = std::mem::take(&mut round.cuts);
                    self.write(round).await?;
                    for cut in cuts {
                        let time_us = lock(&session.tail).clock_us.max(now_ms() * 1_000);
                        self.commit(Step::Cut { time_us }, false).await?;
                        let _ = cut.send(());
                    }
                }
                () = session.wants_lease.notified() => {
                    if self.confirmed.borrow().elapsed() >= LEASE / 2 {
                        self.confirm().await?;
                    }
                }
            }
        }
    }

    fn gather(&mut self, first: Job) -> Round {
        let (mut round, mut next) = (Round::default(), Some(first));
        while let Some(job) = next {
            match job {
                // The caller has gone away.
                Job::Write { reply, .. } if reply.is_closed() => {}
                Job::Write { schema, request, reply } => {
                    round.records += request.operations.len();
                    round.writes.push((schema, request, reply));
                }
                Job::Purge(ids) => {
                    round.records += ids.len();
                    round.purged.extend(ids);
                }
                Job::Cut(reply) => round.cuts.push(reply),
            }
            next = if round.records < STEP_RECORDS { self.jobs.try_recv().ok() } else { None };
        }
        round
    }

    async fn write(&self, round: Round) -> Result<()> {
        let online = round.writes.iter().filter(|(_, request, _)| request.is_online);
        let ids = online.flat_map(|(_, request, _)| request.operations.iter().map(|(id, _)| id));
        let ids: HashSet<&String> = ids.chain(&round.purged).collect();
        let mut ids: Vec<String> = ids.into_iter().cloned().collect();
        // Adjacent ids share pages in the online store.
        ids.sort_unstable();
        let entries = self.session.online.get(ids.clone()).await?;

        let (session, is_long) = (Arc::clone(&self.session), round.records > SHORT_RECORDS);
        let clock_us = lock(&session.tail).clock_us;
        let entries = ids.into_iter().zip(entries).collect();
        let draft = Draft { entries, changes: Vec::new(), clock_us, now_ms: now_ms() };
        let (step, answers) = compute(is_long, move || decide(&session, round, draft)).await;

        match step {
            Some(step) => self.commit(step, is_long).await?,
            // Even a refusal must not come from a deposed leader.
            None if !answers.is_empty() => self.confirm().await?,
            None => {}
        }

        for (reply, answer) in answers {
            let _ = reply.send(answer);
        }
        Ok(())
    }

    fn next_key(&self) -> (u64, String) {
        let position = lock(&self.session.tail).position + 1;
        (position, self.journal.key(STEPS, position))
    }

    async fn commit(&self, step: Step, is_long: bool) -> Result<()> {
        let prepare = move || {
            let edits = match &step {
                Step::Writes { changes, .. } => edits(changes),
                Step::Fence | Step::Cut { .. } => Vec::new(),
            };
            (Bytes::from(encode(&step)), edits, step)
        };
        let (bytes, edits, step) = compute(is_long, prepare).await;

        let (position, key) = self.next_key();
        self.claim(|| self.journal.store.put_if_absent(&key, bytes.clone())).await?;
        self.session.online.apply(edits, position).await?;

        let mut tail = lock(&self.session.tail);
        tail.add(step);
        self.session.has_written.notify_one();
        if tail.is_large() {
            self.session.wants_flush.notify_one();
        }
        Ok(())
    }

    async fn confirm(&self) -> Result<()> {
        let (_, key) = self.next_key();
        self.claim(|| async {
            match self.journal.store.size(&key).await {
                Err(StoreError::NotFound { .. }) => Ok(true),
                found => found.map(|_| false),
            }
        })
        .await
    }

    /// Retries `probe` until the store says whether the next journal position belongs to this
    /// leader. A failed write may still arrive, so nothing else can be written at that position.
    async fn claim<F: Future<Output = Result<bool, StoreError>>>(
        &self,
        ask: impl Fn() -> F,
    ) -> Result<()> {
        loop {
            let began = Instant::now();
            match ask().await {
                Ok(true) => {
                    *lock(&self.session.problem) = None;
                    self.confirmed.send_replace(began);
                    return Ok(());
                }
                Ok(false) => return Err(Error::replaced()),
                Err(error) => {
                    if lock(&self.session.problem).replace(error.clone().into()).is_none() {
                        warn!(%error, "cannot use the journal of a feature group");
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }
}

/// Returns the step for a batch (`None` if it changes nothing), and the responses to send once it
/// is committed.
fn decide(
    session: &Session,
    round: Round,
    mut draft: Draft,
) -> (Option<Step>, Vec<(Reply, Result<u64>)>) {
    let (mut taken, mut answers) = (HashMap::new(), Vec::new());
    for (schema, request, reply) in round.writes {
        let key = request.key;
        let known = |key| taken.get(&key).copied().or_else(|| lock(&session.tail).historic(&key));
        if let Some(historic) = key.and_then(known) {
            answers.push((reply, Ok(historic)));
            continue;
        }

        let answer = draft.add(&schema, request);
        taken.extend(key.zip(answer.as_ref().ok().copied()));
        answers.push((reply, answer));
    }

    let Draft { mut entries, mut changes, now_ms, .. } = draft;
    for id in round.purged {
        if let Some(entry) = entries.remove(&id).flatten().filter(|it| it.has_expired(now_ms)) {
            changes.push(Change { id, entry, effect: Effect::Remove, offline_us: None });
        }
    }

    let receipt = |(key, historic)| Receipt { key, time_ms: now_ms, historic };
    let receipts = taken.into_iter().map(receipt).collect();
    ((!changes.is_empty()).then_some(Step::Writes { changes, receipts }), answers)
}
