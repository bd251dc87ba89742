//! Keeps one feature group open during a leader's term, and reopens it after a failure.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::error::{Error, Result, compute};
use crate::flusher::Flusher;
use crate::journal::{CHECKPOINTS, Checkpoint, Journal, STEPS, Step, edits, encode};
use crate::online::{Online, SHORT_RECORDS};
use crate::options::Options;
use crate::schema::Schema;
use crate::session::{LEASE, Progress, Session};
use crate::tail::Tail;
use crate::writer::{JOBS_MAX, Writer};

/// The initial delay before a group is reopened. This gives a deposed leader time to notice that it
/// was replaced.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// Extra waiting time that allows for clock drift.
const LEASE_MARGIN: Duration = Duration::from_millis(50);
const READS_AT_ONCE: usize = 16;

/// `None` while the group is being opened.
type State = Option<Result<Arc<Session>>>;

pub(crate) struct Group {
    /// The newest schema that a request has seen.
    pub(crate) schema: watch::Sender<Arc<Schema>>,
    state: watch::Receiver<State>,
    stop: CancellationToken,
}

impl Group {
    pub(crate) fn start(options: Arc<Options>, schema: Schema, stop: CancellationToken) -> Self {
        let ((schema, schemas), (states, state)) =
            (watch::channel(Arc::new(schema)), watch::channel(None));
        tokio::spawn(stop.clone().run_until_cancelled_owned(keep_open(options, schemas, states)));
        Self { schema, state, stop }
    }

    /// Returns the group's session, waiting while the group is being opened.
    pub(crate) async fn session(&self) -> Result<Arc<Session>> {
        let mut state = self.state.clone();
        let found = state.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        found.filter(|_| !self.stop.is_cancelled()).unwrap_or_else(|| Err(Error::replaced()))
    }

    /// Explains why a request timed out.
    pub(crate) fn delay(&self) -> String {
        match &*self.state.borrow() {
            Some(Ok(session)) => match &*api::lock(&session.problem) {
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
    options: Arc<Options>,
    schema: watch::Receiver<Arc<Schema>>,
    state: watch::Sender<State>,
) {
    let mut pause = PAUSE;
    loop {
        let error = match open(&options, schema.clone()).await {
            Ok((writer, flusher, mut failures)) => {
                pause = PAUSE;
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

        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
        state.send_replace(None);
    }
}

async fn open(
    options: &Options,
    schema: watch::Receiver<Arc<Schema>>,
) -> Result<(Writer, Flusher, mpsc::Receiver<Error>)> {
    let first = Arc::clone(&schema.borrow());
    let journal = Journal { store: options.store.clone(), folder: first.folder() };
    let (online, known) = Online::open(options, &first).await?;

    let newest = journal.newest().await?;
    let recovered = recover(&journal, newest, &online, known).await;
    // The previous leader may have deleted steps in the meantime, so the fence could be at a
    // deleted step's position.
    if journal.newest().await? != newest {
        return Err(Error::replaced());
    }
    let (checkpoint, tail, fenced) = recovered?;
    online.apply(Vec::new(), tail.position).await?;

    let had_leader = options.has_peers && tail.position > 1;
    let begins = Instant::now() + if had_leader { LEASE + LEASE_MARGIN } else { Duration::ZERO };
    let (job_sender, job_receiver) = mpsc::channel(JOBS_MAX);
    let (failure_sender, failure_receiver) = mpsc::channel(1);
    let confirmed = watch::Sender::new(fenced);
    let progress = watch::Sender::new(Progress { flushed: checkpoint.position, problem: None });
    let session = Arc::new(Session {
        online,
        tail: Mutex::new(tail),
        jobs: job_sender,
        confirmed: options.has_peers.then(|| confirmed.subscribe()),
        progress: progress.subscribe(),
        problem: Mutex::default(),
        failures: failure_sender,
        wants_lease: Notify::new(),
        wants_flush: Notify::new(),
        has_written: Notify::new(),
    });

    let flusher = Flusher {
        session: Arc::clone(&session),
        journal: journal.clone(),
        objects: options.objects.clone(),
        schema,
        progress,
        checkpoint,
    };
    Ok((Writer { session, journal, jobs: job_receiver, confirmed, begins }, flusher, failure_receiver))
}

/// Replays the journal into the online store from `online_position` to the end, and appends a fence
/// that blocks the previous leader's writes. The returned instant precedes the fence.
async fn recover(
    journal: &Journal,
    newest: u64,
    online: &Online,
    mut known: u64,
) -> Result<(Checkpoint, Tail, Instant)> {
    let checkpoint: Checkpoint = match newest {
        0 => Checkpoint::default(),
        _ => journal.read(journal.key(CHECKPOINTS, newest)).await?,
    };
    let last = journal.list(STEPS).await?.last().map_or(0, |(position, _)| *position).max(newest);

    if !(newest.max(1)..=last).contains(&known) {
        online.clear().await?;
        for (key, _) in &checkpoint.parts {
            online.apply(journal.read(key.clone()).await?, 0).await?;
        }
        known = newest;
        online.apply(Vec::new(), known).await?;
    }

    let mut tail = Tail::after(&checkpoint);
    // Read the steps by number rather than from the listing, so that a missing step is an error.
    let read = |position: u64| journal.read::<Step>(journal.key(STEPS, position));
    let mut steps = stream::iter(newest + 1..=last).map(read).buffered(READS_AT_ONCE).boxed();
    while let Some(step) = steps.try_next().await? {
        replay(&mut tail, step, online, known).await?;
    }

    loop {
        let (key, began) = (journal.key(STEPS, tail.position + 1), Instant::now());
        if journal.store.put_if_absent(&key, encode(&Step::Fence).into()).await? {
            tail.add(Step::Fence);
            return Ok((checkpoint, tail, began));
        }
        replay(&mut tail, journal.read(key).await?, online, known).await?;
    }
}

async fn replay(tail: &mut Tail, mut step: Step, online: &Online, known: u64) -> Result<()> {
    if tail.position >= known
        && let Step::Writes { changes, receipts } = step
    {
        let is_long = changes.len() > SHORT_RECORDS;
        let (edits, changes) = compute(is_long, move || (edits(&changes), changes)).await;
        online.apply(edits, tail.position + 1).await?;
        step = Step::Writes { changes, receipts };
    }
    tail.add(step);
    Ok(())
}
