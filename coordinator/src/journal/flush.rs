//! Reads the objects of former leaders, and moves the points of all objects to the segments and records of their runs.

use std::collections::BTreeSet;
use std::time::Duration;

use api::Name;
use api::lock;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use history::metrics::logged;
use store::{ObjectInfo, keys};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, warn};

use super::{Journal, objects, runs};
use crate::leader::attempts::{AttemptError, in_time};
use crate::leader::leadership::Leadership;

/// Time between two flushes. Each costs a few requests to the store for every run that has new points.
const INTERVAL: Duration = Duration::from_secs(10);
/// Time between two looks for objects that a former leader has written too late, and has not acknowledged.
const REPLAY_INTERVAL: Duration = Duration::from_secs(3600);
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(1);
/// Longest request to the store.
const STORE_WAIT: Duration = Duration::from_secs(60);
/// Requests to the store at the same time.
const AT_ONCE: usize = 16;

/// Runs for ever; see [`crate::journal::tasks::start`].
pub(super) async fn run(
    leadership: Leadership,
    restore: BoxFuture<'static, ()>,
    flushes: bool,
    has_peers: bool,
) {
    let journal = &*leadership.journal;
    let mut reported = String::new();
    let mut report = |failure: String| {
        if !failure.is_empty() && failure != reported {
            warn!("cannot read or write the journal of logged metrics: {failure}");
        }
        reported = failure;
    };
    while let Err(error) = journal.replay().await {
        journal.replayed.send_replace(Some(Err(error.to_string())));
        report(error.to_string());
        sleep(RETRY).await;
    }
    restore.await;
    journal.replayed.send_replace(Some(Ok(())));
    if !flushes {
        return;
    }
    let mut replay_at = Instant::now();
    loop {
        let mut done = journal.flush(&leadership).await;
        if done.is_ok() {
            // Either ends the wait.
            let _ = timeout(INTERVAL, journal.large()).await;
        }
        // A former leader that was paused can write after this term has begun, and a user can mend a damaged object.
        let is_due = has_peers && Instant::now() >= replay_at;
        if done.is_ok() && (is_due || journal.warning().is_some()) {
            replay_at = Instant::now() + REPLAY_INTERVAL;
            done = journal.replay().await.map_err(|error| error.to_string());
        }
        if done.is_err() {
            sleep(RETRY).await;
        }
        report(done.err().unwrap_or_default());
    }
}

impl Journal {
    /// Reads the objects that are not known yet.
    async fn replay(&self) -> Result<(), AttemptError> {
        let Some(folder) = objects::folder(&self.raft.records()) else { return Ok(()) };
        let mut listed = in_time(STORE_WAIT, self.store.list(&folder)).await?;
        // Those of later terms are about runs that this leader may not know.
        listed.retain(|ObjectInfo { key, .. }| {
            objects::term(key).is_some_and(|term| term <= self.term)
                && !lock(&self.pending).has_object(key)
        });
        let read = async |ObjectInfo { key, bytes }| {
            match in_time(STORE_WAIT, self.store.get_bounded(&key, bytes)).await {
                // A former leader has flushed it.
                Err(AttemptError::Store(error)) if error.is_not_found() => Ok(None),
                read => read.map(|object| Some((key, object))),
            }
        };
        let mut damaged = BTreeSet::new();
        let mut reads = stream::iter(listed).map(read).buffer_unordered(AT_ONCE);
        while let Some(found) = reads.try_next().await? {
            let Some((key, object)) = found else { continue };
            match objects::decode(&object) {
                Some(points) => lock(&self.pending).add(key, object.len(), points.runs),
                None => drop(damaged.insert(key)),
            }
        }
        let mut known = lock(&self.damaged);
        for key in damaged.difference(&known) {
            error!("logged points are missing: `{key}` is damaged, or a newer release wrote it");
        }
        *known = damaged;
        Ok(())
    }

    async fn flush(&self, leadership: &Leadership) -> Result<(), String> {
        lock(&self.pending).release(api::now_ms());
        let (objects, runs) = lock(&self.pending).due();
        // A run that fails does not stop the others.
        let writes = stream::iter(runs).map(|run| self.write_segment(run));
        let written: Vec<_> = writes.buffer_unordered(AT_ONCE).collect().await;
        let is_whole =
            self.commit_latest(leadership).await.map_err(|it| it.message().to_owned())?;
        written.into_iter().collect::<Result<(), _>>().map_err(|error| error.to_string())?;
        if !is_whole {
            return Err("the archive of what has ended cannot be read".into());
        }
        let deleted = in_time(STORE_WAIT, self.store.delete_all(objects.clone())).await;
        deleted.map_err(|error| error.to_string())?;
        objects.iter().for_each(|key| lock(&self.pending).deleted(key));
        Ok(())
    }

    async fn write_segment(&self, run: Name) -> Result<(), AttemptError> {
        let exists = || runs::find(&self.raft.records(), run.as_str()).map(|it| it.is_some());
        let points = self.unwritten(run.as_str());
        let counts = points.iter().map(|(name, points)| (name.clone(), points.len())).collect();
        if exists()? {
            in_time(STORE_WAIT, logged::write(&self.store, &run, points)).await?;
        }
        // Its objects may have been deleted before this write, or before one of a former leader.
        if !exists()? {
            let folder = keys::logged_metrics(&run);
            in_time(STORE_WAIT, self.store.delete_below(&folder, |_| false)).await?;
        }
        lock(&self.pending).written(&run, &counts);
        Ok(())
    }

    /// Waits until the journal should be flushed before its time.
    async fn large(&self) {
        while lock(&self.pending).bytes() < super::append::FLUSH_BYTES {
            self.is_large.notified().await;
        }
    }
}
