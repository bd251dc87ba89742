//! Keeps one feature group open during a leader's term, and reopens it after a failure.
//!
//! Opening a group replays its journal (a log of numbered steps in the object store) and appends a
//! *fence*: a step that occupies the position where the previous leader would write next.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::flusher::Flusher;
use crate::journal::{
    CHECKPOINTS_FOLDER, Journal, JournalCheckpoint, JournalStep, STEPS_FOLDER, encode_object,
    online_edits,
};
use crate::online::{MAX_INLINE_RECORDS, OnlineStore};
use crate::options::FeatureStoreConfig;
use crate::schema::GroupSchema;
use crate::session::{FlushState, GroupSession, READ_LEASE};
use crate::tail::JournalTail;
use crate::writer::{JOB_QUEUE_CAPACITY, JournalWriter};

/// The initial delay before a group is reopened. This gives a deposed leader time to notice that it
/// was replaced.
const INITIAL_REOPEN_DELAY: Duration = Duration::from_secs(1);
const MAX_REOPEN_DELAY: Duration = Duration::from_secs(8);
/// Extra waiting time that allows for clock drift.
const LEASE_MARGIN: Duration = Duration::from_millis(50);
const MAX_CONCURRENT_READS: usize = 16;

/// `None` while the group is being opened.
type SessionState = Option<Result<Arc<GroupSession>>>;

pub(crate) struct GroupHandle {
    /// The newest schema that a request has seen.
    pub(crate) schema: watch::Sender<Arc<GroupSchema>>,
    state: watch::Receiver<SessionState>,
    stop: CancellationToken,
}

impl GroupHandle {
    pub(crate) fn start(
        config: Arc<FeatureStoreConfig>,
        schema: GroupSchema,
        stop: CancellationToken,
    ) -> Self {
        let (schema, schema_receiver) = watch::channel(Arc::new(schema));
        let (state_sender, state) = watch::channel(None);
        tokio::spawn(stop.clone().run_until_cancelled_owned(keep_open(
            config,
            schema_receiver,
            state_sender,
        )));
        Self { schema, state, stop }
    }

    /// Returns the group's session, waiting while the group is being opened.
    pub(crate) async fn session(&self) -> Result<Arc<GroupSession>> {
        let mut state = self.state.clone();
        let session_result = state.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        session_result
            .filter(|_| !self.stop.is_cancelled())
            .unwrap_or_else(|| Err(FeatureStoreError::leader_replaced()))
    }

    /// Explains why a request timed out.
    pub(crate) fn timeout_reason(&self) -> String {
        match &*self.state.borrow() {
            Some(Ok(session)) => match &*api::lock(&session.writer_error) {
                Some(problem) => problem.to_string(),
                None => "it is busy: try again".to_owned(),
            },
            Some(Err(error)) => error.to_string(),
            None => "the leader is still loading it: try again".to_owned(),
        }
    }

    /// Stops the group's background task, and waits for it to end.
    pub(crate) async fn close(&self) {
        self.stop.cancel();
        let mut state = self.state.clone();
        while state.changed().await.is_ok() {}
    }
}

async fn keep_open(
    config: Arc<FeatureStoreConfig>,
    schema: watch::Receiver<Arc<GroupSchema>>,
    state: watch::Sender<SessionState>,
) {
    let mut reopen_delay = INITIAL_REOPEN_DELAY;
    loop {
        let error = match open_session(&config, schema.clone()).await {
            Ok((writer, flusher, mut failures)) => {
                reopen_delay = INITIAL_REOPEN_DELAY;
                state.send_replace(Some(Ok(Arc::clone(&writer.session))));
                tokio::select! {
                    Err(error) = writer.run() => error,
                    Err(error) = flusher.run() => error,
                    Some(error) = failures.recv() => error,
                }
            }
            Err(error) => error,
        };

        let group = schema.borrow().title().to_owned();
        warn!(%error, %group, "cannot keep a feature group open");
        state.send_replace(Some(Err(error)));

        sleep(reopen_delay).await;
        reopen_delay = (reopen_delay * 2).min(MAX_REOPEN_DELAY);
        state.send_replace(None);
    }
}

async fn open_session(
    config: &FeatureStoreConfig,
    schema: watch::Receiver<Arc<GroupSchema>>,
) -> Result<(JournalWriter, Flusher, mpsc::Receiver<FeatureStoreError>)> {
    let initial_schema = Arc::clone(&schema.borrow());
    let journal = Journal { store: config.store.clone(), folder: initial_schema.folder() };
    let (online, online_position) = OnlineStore::open(config, &initial_schema).await?;

    let checkpoint_position = journal.latest_checkpoint_position().await?;
    let recovery = recover(&journal, checkpoint_position, &online, online_position).await;
    // If the previous leader wrote a checkpoint during recovery, it also deleted steps. Our fence
    // may then have taken a deleted step's position, where it blocks nothing.
    if journal.latest_checkpoint_position().await? != checkpoint_position {
        return Err(FeatureStoreError::leader_replaced());
    }
    let (checkpoint, tail, fenced_at) = recovery?;
    online.apply(Vec::new(), tail.position).await?;

    // Position 1 is the first leader's fence. If there was an earlier leader, wait for its read
    // lease to expire before writing.
    let had_previous_leader = config.has_peers && tail.position > 1;
    let writable_at = Instant::now()
        + if had_previous_leader { READ_LEASE + LEASE_MARGIN } else { Duration::ZERO };
    let (job_sender, job_receiver) = mpsc::channel(JOB_QUEUE_CAPACITY);
    let (failure_sender, failure_receiver) = mpsc::channel(1);
    let lease_confirmed_at = watch::Sender::new(fenced_at);
    let progress =
        watch::Sender::new(FlushState { flushed_position: checkpoint.position, last_error: None });
    let session = Arc::new(GroupSession {
        online,
        tail: Mutex::new(tail),
        jobs: job_sender,
        lease_confirmed_at: config.has_peers.then(|| lease_confirmed_at.subscribe()),
        progress: progress.subscribe(),
        writer_error: Mutex::default(),
        failures: failure_sender,
        lease_requested: Notify::new(),
        flush_requested: Notify::new(),
        step_written: Notify::new(),
    });

    let flusher = Flusher {
        session: Arc::clone(&session),
        journal: journal.clone(),
        objects: config.objects.clone(),
        schema,
        progress,
        checkpoint,
    };
    Ok((
        JournalWriter { session, journal, jobs: job_receiver, lease_confirmed_at, writable_at },
        flusher,
        failure_receiver,
    ))
}

/// Replays the journal into the online store from `online_position` to the end, and appends a
/// fence. The returned instant, taken just before the fence was written, is the start of the read
/// lease.
async fn recover(
    journal: &Journal,
    checkpoint_position: u64,
    online: &OnlineStore,
    mut online_position: u64,
) -> Result<(JournalCheckpoint, JournalTail, Instant)> {
    let checkpoint: JournalCheckpoint = match checkpoint_position {
        0 => JournalCheckpoint::default(),
        _ => journal.read(journal.key(CHECKPOINTS_FOLDER, checkpoint_position)).await?,
    };
    let last_position = journal
        .list(STEPS_FOLDER)
        .await?
        .last()
        .map_or(0, |(position, _)| *position)
        .max(checkpoint_position);

    // Rebuild the online store from the checkpoint if it is new, behind the checkpoint or ahead of
    // the journal.
    if !(checkpoint_position.max(1)..=last_position).contains(&online_position) {
        online.clear().await?;
        for (key, _) in &checkpoint.parts {
            // Stay at position 0 (invalid) until all parts are applied.
            online.apply(journal.read(key.clone()).await?, 0).await?;
        }
        online_position = checkpoint_position;
        online.apply(Vec::new(), online_position).await?;
    }

    let mut tail = JournalTail::from_checkpoint(&checkpoint);
    // Read the steps by number rather than from the listing, so that a missing step is an error.
    let read_step =
        |position: u64| journal.read::<JournalStep>(journal.key(STEPS_FOLDER, position));
    let mut steps = stream::iter(checkpoint_position + 1..=last_position)
        .map(read_step)
        .buffered(MAX_CONCURRENT_READS)
        .boxed();
    while let Some(step) = steps.try_next().await? {
        replay_step(&mut tail, step, online, online_position).await?;
    }

    loop {
        let key = journal.key(STEPS_FOLDER, tail.position + 1);
        let started_at = Instant::now();
        if journal.store.put_if_absent(&key, encode_object(&JournalStep::Fence).into()).await? {
            tail.push_step(JournalStep::Fence);
            return Ok((checkpoint, tail, started_at));
        }
        // The previous leader wrote this position first. Replay its step and try the next position.
        replay_step(&mut tail, journal.read(key).await?, online, online_position).await?;
    }
}

async fn replay_step(
    tail: &mut JournalTail,
    mut step: JournalStep,
    online: &OnlineStore,
    online_position: u64,
) -> Result<()> {
    if tail.position >= online_position
        && let JournalStep::Writes { changes, receipts, streams } = step
    {
        let should_offload = changes.len() > MAX_INLINE_RECORDS;
        let (edits, changes) =
            run_on_thread_if(should_offload, move || (online_edits(&changes), changes)).await;
        online.apply(edits, tail.position + 1).await?;
        step = JournalStep::Writes { changes, receipts, streams };
    }
    tail.push_step(step);
    Ok(())
}
