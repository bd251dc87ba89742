//! Uploads the checkpoints that a program has copied to shared memory, and reads them back for it.
//!
//! A program hands a buffer over only when it is complete, and leaves it alone until its upload is over. The memory
//! outlives the program, so the upload continues after a crash. The other end is `python/cohort/torch/transfer.py`.

mod connection;
mod mapping;
mod request;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::protocol::events::CheckpointFact;
use api::protocol::session::{RankLine, RankReport};
use api::{Generation, Step, TaskId, lock};
use checkpoint::{Manifest, PlacedShard, RestoreError, SaveError};
use store::{Store, off_runtime};
use tokio::net::UnixStream;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch};
use tokio::time::timeout;
use tracing::warn;

use crate::host::cgroup::TaskGroup;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::Notes;
use crate::tasks::surroundings::Surroundings;

/// Connections of a task at once. A process needs two.
const CONNECTIONS_MAX: usize = 256;
/// The requests and answers of a task that the worker holds at once, in bytes. That is enough for 400,000 tensors.
const REQUEST_BYTES_MAX: usize = 64 << 20;
/// Reads of a task at once. Each takes about 32 MiB.
const READS_MAX: usize = 8;
/// The time between two attempts to upload a checkpoint.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The checkpoints of one task. It has several connections if a launcher starts its ranks.
#[derive(Clone)]
pub(crate) struct Staged(Arc<Shared>);

struct Shared {
    id: TaskId,
    pid: u32,
    limits: TaskGroup,
    store: Store,
    ledger: Arc<Ledger>,
    notes: Notes,
    state: Mutex<State>,
    /// The number of uploads that are not over.
    pending: watch::Sender<usize>,
    connections: Arc<Semaphore>,
    /// One permit for each byte of requests and answers.
    budget: Arc<Semaphore>,
    reads: Semaphore,
    /// The manifest that was read last, which all connections share.
    opened: AsyncMutex<Option<Arc<Manifest>>>,
}

#[derive(Default)]
struct State {
    generation: Generation,
    restore: Option<CheckpointFact>,
    has_ended: bool,
    /// The newest checkpoint that was completed after the end of the process.
    unreported: Option<CheckpointFact>,
    damaged: Option<Step>,
    has_warned: bool,
}

impl Staged {
    pub(crate) fn new(
        id: TaskId,
        generation: Generation,
        restore: Option<CheckpointFact>,
        pid: u32,
        limits: &TaskGroup,
        shared: &Surroundings,
    ) -> Self {
        Self(Arc::new(Shared {
            pid,
            limits: limits.clone(),
            store: shared.folders.stores.of(&id),
            ledger: shared.ledger.clone(),
            notes: shared.folders.notes(&id).unwrap_or_default(),
            state: Mutex::new(State { generation, restore, ..State::default() }),
            pending: watch::Sender::new(0),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            budget: Arc::new(Semaphore::new(REQUEST_BYTES_MAX)),
            reads: Semaphore::new(READS_MAX),
            opened: AsyncMutex::default(),
            id,
        }))
    }

    /// Answers a connection in the background.
    pub(crate) fn serve(&self, stream: UnixStream) {
        let task = self.0.clone();
        let Ok(permit) = task.connections.clone().try_acquire_owned() else {
            return task.notes.add(format!(
                "a connection for checkpoints is closed, because {CONNECTIONS_MAX} are open: keep fewer readers"
            ));
        };
        tokio::spawn(async move {
            connection::serve(task, stream).await;
            drop(permit);
        });
    }

    /// The process now belongs to another generation.
    pub(crate) fn joins(&self, generation: Generation, restore: Option<CheckpointFact>) {
        let mut state = lock(&self.0.state);
        (state.generation, state.restore) = (generation, restore);
    }

    /// The process has ended. Returns whether an upload continues.
    pub(crate) fn end(&self) -> bool {
        let mut state = lock(&self.0.state);
        state.has_ended = true;
        *self.0.pending.borrow() > 0 || state.unreported.is_some()
    }

    /// Waits for the uploads. Returns the newest checkpoint that they have completed since [`Self::end`].
    pub(crate) async fn saved(&self) -> Option<CheckpointFact> {
        self.0.uploaded().await;
        lock(&self.0.state).unreported.take()
    }

    /// The checkpoint that the program could not load because it is damaged.
    pub(crate) fn damaged(&self) -> Option<Step> {
        lock(&self.0.state).damaged
    }
}

impl Shared {
    fn report(&self, report: RankReport) {
        let generation = lock(&self.state).generation;
        self.ledger.report(&self.id, RankLine { generation, report });
    }

    async fn uploaded(&self) {
        // Cannot fail: the sender is here.
        let _ = self.pending.subscribe().wait_for(|pending| *pending == 0).await.is_ok();
    }

    /// Writes a line to the logs of the task and of the worker.
    fn say(&self, text: String) {
        warn!(task = %self.id, "{text}");
        self.notes.add(text);
    }

    fn kept(&self, step: u64) {
        self.say(format!("step {step} is not saved again: its first checkpoint is kept"));
    }

    /// Says that a checkpoint is not saved. The first such line also becomes the command's warning.
    fn lost(&self, text: String) {
        self.say(text.clone());
        let has_warned = std::mem::replace(&mut lock(&self.state).has_warned, true);
        if !has_warned {
            self.report(RankReport::Warning { text });
        }
    }

    /// Uploads a shard, and waits out an outage. After other errors it tries for as long as the store's patience lasts.
    /// The error is one line.
    async fn upload(&self, step: Step, mut shard: PlacedShard) -> Result<(), String> {
        // The first failures must be in the log at once.
        let mut impatient = self.store.clone();
        impatient.patience = Duration::ZERO;
        let (step, mut failing) = (step.0, None);
        let mut is_outage = false;
        let outcome = loop {
            let store = impatient.clone();
            let mut attempt = std::pin::pin!(off_runtime(move || async move {
                let outcome = shard.write(&store).await;
                (shard, outcome)
            }));
            let outcome;
            (shard, outcome) = loop {
                if is_outage {
                    self.report(RankReport::waiting_for_store());
                }
                if let Ok(attempted) = timeout(RETRY_PAUSE, &mut attempt).await {
                    break attempted;
                }
            };
            let Err(SaveError::Store(error)) = &outcome else { break outcome };
            let since: Instant = *failing.get_or_insert_with(|| {
                self.say(format!("cannot store the checkpoint of step {step}, retrying: {error}"));
                Instant::now()
            });
            is_outage = error.is_outage() && !self.store.patience.is_zero();
            if !is_outage && since.elapsed() >= self.store.patience {
                break outcome;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };
        // Takes a while if the program is gone, because all pages are freed.
        drop(tokio::task::spawn_blocking(move || drop(shard)).await);
        match outcome {
            Ok(fact) => {
                if failing.is_some() {
                    self.say(format!("the store has taken the checkpoint of step {step} now"));
                }
                fact.into_iter().for_each(|fact| self.completed(fact));
                Ok(())
            }
            // The program has saved a step twice, or a launcher has started it again.
            Err(SaveError::Superseded(_)) => {
                self.kept(step);
                Ok(())
            }
            Err(error) => {
                let text = format!("the checkpoint of step {step} is not saved: {error}");
                self.lost(text.clone());
                Err(text)
            }
        }
    }

    fn completed(&self, fact: CheckpointFact) {
        let mut state = lock(&self.state);
        if !state.has_ended {
            // With the lock, so that it comes before the exit.
            let (generation, report) = (state.generation, RankReport::Checkpoint(fact));
            self.ledger.report(&self.id, RankLine { generation, report });
        } else if state.unreported.as_ref().is_none_or(|known| known.step < fact.step) {
            state.unreported = Some(fact);
        }
    }

    /// The manifest of the checkpoint from which the program continues: the one that the leader has named, or a newer
    /// one of this generation. A launcher can start the program again without a new generation.
    async fn open(&self) -> Result<Option<Arc<Manifest>>, Refusal> {
        // Otherwise its processes could find different steps, and repeat work that is saved.
        let _ = timeout(self.store.patience, self.uploaded()).await;
        let mut opened = self.opened.lock().await;
        let (generation, restore) = {
            let state = lock(&self.state);
            (state.generation, state.restore.clone())
        };
        let (store, job) = (self.store.clone(), self.id.workload.clone());
        let own = off_runtime(move || async move {
            let find = || checkpoint::find_complete(&store, &job, Some(generation));
            store::with_retries(find).await
        });
        let own = own.await.map_err(|error| self.unread(None, &error.into()))?;
        let Some(fact) = own.into_iter().chain(restore).max_by_key(|fact| fact.step) else {
            return Ok(None);
        };
        if opened.as_ref().is_none_or(|known| known.key() != fact.manifest_key) {
            let (store, step) = (self.store.clone(), fact.step);
            let read =
                off_runtime(move || async move { checkpoint::read_recorded(&store, &fact).await });
            *opened = Some(Arc::new(read.await.map_err(|error| self.unread(Some(step), &error))?));
        }
        Ok(opened.clone())
    }

    /// Tells the leader of a damaged checkpoint, so that it goes back to the one before.
    fn unread(&self, step: Option<Step>, error: &RestoreError) -> Refusal {
        let Some(step) = step.filter(|_| error.is_damage()) else {
            let message = format!("cannot load the checkpoint: {error}");
            return Refusal { message, is_retryable: error.is_retryable() };
        };
        let message = format!("the checkpoint of step {} is damaged: {error}", step.0);
        if lock(&self.state).damaged.replace(step).is_none() {
            let (message, damaged) = (message.clone(), Some(step));
            self.report(RankReport::Failed { message, retryable: false, blames: None, damaged });
        }
        Refusal { message, is_retryable: true }
    }
}

/// Why a request is refused.
struct Refusal {
    message: String,
    is_retryable: bool,
}

impl From<String> for Refusal {
    fn from(message: String) -> Self {
        Self { message, is_retryable: false }
    }
}
