//! The points that programs log for runs. They never enter Raft.
//!
//! The leader writes all requests that wait as one object of the *journal*, and then acknowledges them (`append.rs`). It
//! keeps these points in memory, where reads find them (`pending.rs`). Every few seconds it writes them to the segments of
//! their runs, commits the latest values to the records, and only then deletes the objects (`flush.rs`). A new leader
//! reads the objects that are left. Equal points count once, so every step can be repeated.

mod append;
mod flush;
mod objects;
mod pending;
mod runs;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use api::protocol::command::Command;
use api::tracking::{KIND_RUN, Measured, RUN_KINDS};
use coordinator_core::{RecordKey, Versioned};
use history::metrics::logged::Points;
use store::Store;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use self::append::Append;
pub(crate) use self::objects::{name, name_folder};
pub(crate) use self::pending::HELD_MS;
use self::pending::Pending;
use crate::leader::leadership::Leadership;
use crate::raft_node::RaftHandle;
use crate::rpc::reply::get;

/// Requests that wait for the next write. Further ones are refused.
const APPENDS_MAX: usize = 64;
/// For so long after the start of a term, reads wait until the journal is read.
const REPLAY_WAIT: Duration = Duration::from_secs(3);
/// Size of the records in one transaction with latest values, unless it has only one.
const TRANSACTION_BYTES: usize = 1 << 20;

/// Of each metric, the point with the largest step, time and value.
pub(crate) type Latest = BTreeMap<String, Measured>;

/// The journal during one term.
pub(crate) struct Journal {
    store: Store,
    raft: RaftHandle,
    /// Raft's term.
    term: u64,
    began: Instant,
    /// Whether the objects of former leaders were read; absent: not known yet.
    replayed: watch::Sender<Option<Result<(), String>>>,
    pending: Mutex<Pending>,
    /// The keys of the objects that cannot be read.
    damaged: Mutex<BTreeSet<String>>,
    appends: mpsc::Sender<Append>,
    /// Asks for a flush before its time.
    is_large: Notify,
    /// Reads that come together share one commit.
    committing: tokio::sync::Mutex<()>,
}

/// The requests for [`start`].
pub(crate) struct Appends(mpsc::Receiver<Append>);

impl Journal {
    pub(crate) fn new(store: Store, raft: RaftHandle) -> (Arc<Self>, Appends) {
        let (appends, received) = mpsc::channel(APPENDS_MAX);
        let term = raft.status().term;
        let journal = Self {
            store,
            raft,
            term,
            began: Instant::now(),
            replayed: watch::Sender::new(None),
            pending: Mutex::default(),
            damaged: Mutex::default(),
            appends,
            is_large: Notify::new(),
            committing: tokio::sync::Mutex::default(),
        };
        (Arc::new(journal), Appends(received))
    }

    /// A record. That of a run has the latest values of all acknowledged points.
    pub(crate) async fn get(&self, key: &RecordKey) -> Result<Versioned, Status> {
        let is_run = self.prepare_read(&[&key.kind]).await?;
        // Before the record, to which they may move meanwhile.
        let latest = if is_run { lock(&self.pending).latest_of(&key.id) } else { Latest::new() };
        let mut found = get(&self.raft.records(), key)?;
        if !latest.is_empty() {
            let json = runs::with_latest(&found.json, latest);
            found.json = json.map_err(|error| Status::internal(error.to_string()))?.into();
        }
        Ok(found)
    }

    /// Makes the records of these kinds show all acknowledged points.
    pub(crate) async fn prepare_list(
        &self,
        leadership: &Leadership,
        kinds: &[impl AsRef<str> + Sync],
    ) -> Result<(), Status> {
        if self.prepare_read(kinds).await? {
            // If a run cannot be read from the archive, a list that may have it fails, too.
            self.commit_latest(leadership).await?;
        }
        Ok(())
    }

    /// The points of a run that may not be in its segments yet. Ask for them before the segments are listed, and after
    /// [`Self::replayed`].
    pub(crate) fn unwritten(&self, run: &str) -> Points {
        lock(&self.pending).points_of(run)
    }

    /// What readers of curves must know while an object is damaged. Nobody knows whose points it had.
    pub(crate) fn warning(&self) -> Option<String> {
        let key = lock(&self.damaged).first()?.clone();
        Some(format!(
            "logged points of this or other runs may be missing: `{key}` in the store is damaged, or a newer release \
             wrote it; restore or delete it"
        ))
    }

    /// Waits for a short time until the objects of former leaders are read.
    pub(crate) async fn replayed(&self) -> Result<(), Status> {
        let mut replayed = self.replayed.subscribe();
        // What follows tells whether it was in time.
        let _ = timeout_at(self.began + REPLAY_WAIT, replayed.wait_for(Option::is_some)).await;
        let why = match &*replayed.borrow() {
            Some(Ok(())) => return Ok(()),
            Some(Err(why)) => why.clone(),
            None => "try again".to_owned(),
        };
        Err(Status::unavailable(format!("the leader has not read the logged metrics yet: {why}")))
    }

    /// Whether records of these kinds can be runs. The state of workloads is shown even while the store is down.
    async fn prepare_read(&self, kinds: &[impl AsRef<str> + Sync]) -> Result<bool, Status> {
        if !kinds.iter().any(|kind| RUN_KINDS.contains(&kind.as_ref())) {
            return Ok(false);
        }
        match self.replayed().await {
            Err(status) if kinds.iter().any(|kind| kind.as_ref() == KIND_RUN) => Err(status),
            _ => Ok(true),
        }
    }

    /// Commits the latest values to the records. False if some must wait, because the archive cannot be read.
    async fn commit_latest(&self, leadership: &Leadership) -> Result<bool, Status> {
        let _committing = self.committing.lock().await;
        let mut all = lock(&self.pending).latest();
        if all.is_empty() {
            return Ok(true);
        }
        let (count, records) = (all.len(), self.raft.records());
        let (mut transactions, mut bytes) = (Vec::<BTreeMap<_, _>>::new(), 0);
        all.retain(|(run, latest)| {
            let Ok(found) = runs::find(&records, run.as_str()) else { return false };
            let is_run = records.get_live(api::records::KIND_REPLICAS, run.as_str()).is_none();
            let Some(found) = found.filter(|_| is_run) else { return true };
            let size = found.json.len() + runs::json_bytes(latest);
            bytes += size;
            let entry = (run.to_string(), latest.clone());
            match transactions.last_mut().filter(|_| bytes <= TRANSACTION_BYTES) {
                Some(runs) => runs.extend([entry]),
                None => {
                    transactions.push([entry].into());
                    bytes = size;
                }
            }
            true
        });
        for runs in transactions {
            let id = format!("journal-{}", store::nonce());
            match leadership
                .request(api::caller::Caller::token(""), Command::Measure { runs }, id)
                .await
            {
                // The runs may have been deleted meanwhile.
                Err(status) if status.code() != Code::NotFound => return Err(status),
                _ => {}
            }
        }
        lock(&self.pending).committed(&all);
        Ok(all.len() == count)
    }
}
