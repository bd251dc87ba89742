//! Replays previous leaders' journal objects, and flushes the logged metric points to their runs'
//! segments (permanent metric files) and records.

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

use super::{MetricsJournal, objects, runs};
use crate::leader::attempts::{StoreRequestError, with_timeout};
use crate::leader::leadership::LeaderHandle;

/// Time between two flushes. Each costs a few requests to the store for every run that has new points.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
/// Time between checks for unacknowledged objects that a previous leader wrote late.
const REPLAY_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for one store request.
const STORE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent store requests.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Replays the journal, and then flushes it periodically. See [`crate::journal::tasks::start`].
pub(super) async fn run(
    leadership: LeaderHandle,
    restore_buffered: BoxFuture<'static, ()>,
    is_writable: bool,
    has_peers: bool,
) {
    let journal = &*leadership.journal;
    let mut last_warning = String::new();
    let mut warn_if_new = |failure: String| {
        if !failure.is_empty() && failure != last_warning {
            warn!("cannot read or write the journal of logged metrics: {failure}");
        }
        last_warning = failure;
    };

    while let Err(error) = journal.replay().await {
        journal.replay_result.send_replace(Some(Err(error.to_string())));
        warn_if_new(error.to_string());
        sleep(RETRY_DELAY).await;
    }

    restore_buffered.await;
    journal.replay_result.send_replace(Some(Ok(())));
    if !is_writable {
        return;
    }

    let mut next_replay_at = Instant::now();
    loop {
        let mut result = journal.flush(&leadership).await;
        if result.is_ok() {
            // Flush again after the interval, or sooner if the journal grows large.
            let _ = timeout(FLUSH_INTERVAL, journal.wait_until_large()).await;
        }

        // Replay again from time to time. A previous leader that was paused can still write an
        // object after this term has started, and a user can repair a damaged object.
        let is_replay_due = has_peers && Instant::now() >= next_replay_at;
        if result.is_ok() && (is_replay_due || journal.damage_warning().is_some()) {
            next_replay_at = Instant::now() + REPLAY_INTERVAL;
            result = journal.replay().await.map_err(|error| error.to_string());
        }

        if result.is_err() {
            sleep(RETRY_DELAY).await;
        }
        warn_if_new(result.err().unwrap_or_default());
    }
}

impl MetricsJournal {
    /// Loads the journal objects that are not in memory yet.
    async fn replay(&self) -> Result<(), StoreRequestError> {
        let Some(folder) = objects::folder(&self.raft.records()) else { return Ok(()) };
        let mut new_objects = with_timeout(STORE_TIMEOUT, self.store.list(&folder)).await?;
        // Skip objects from later terms, whose runs this leader may not know.
        new_objects.retain(|ObjectInfo { key, .. }| {
            objects::parse_term(key).is_some_and(|term| term <= self.term)
                && !lock(&self.pending).has_object(key)
        });

        let read_object = async |ObjectInfo { key, bytes }| {
            match with_timeout(STORE_TIMEOUT, self.store.get_bounded(&key, bytes)).await {
                // A previous leader has already flushed this object.
                Err(StoreRequestError::Store(error)) if error.is_not_found() => Ok(None),
                result => result.map(|object| Some((key, object))),
            }
        };

        let mut damaged_keys = BTreeSet::new();
        let mut reads =
            stream::iter(new_objects).map(read_object).buffer_unordered(MAX_CONCURRENT_REQUESTS);
        while let Some(fetched_object) = reads.try_next().await? {
            let Some((key, object)) = fetched_object else { continue };
            match objects::decode(&object) {
                Some(points) => lock(&self.pending).add_object(key, object.len(), points.runs),
                None => drop(damaged_keys.insert(key)),
            }
        }

        let mut reported_keys = lock(&self.damaged_keys);
        for key in damaged_keys.difference(&reported_keys) {
            error!(
                "logged metric points are missing: `{key}` is damaged, or a newer release wrote it"
            );
        }
        *reported_keys = damaged_keys;
        Ok(())
    }

    async fn flush(&self, leadership: &LeaderHandle) -> Result<(), String> {
        lock(&self.pending).release_buffered(api::now_ms());
        let (objects, runs) = lock(&self.pending).due_for_flush();

        // A failed write for one run does not stop the others.
        let writes = stream::iter(runs).map(|run| self.write_segment(run));
        let write_results: Vec<_> =
            writes.buffer_unordered(MAX_CONCURRENT_REQUESTS).collect().await;
        let all_committed =
            self.commit_latest(leadership).await.map_err(|it| it.message().to_owned())?;
        write_results.into_iter().collect::<Result<(), _>>().map_err(|error| error.to_string())?;
        if !all_committed {
            return Err("the archive of finished work cannot be read".into());
        }

        let delete_result =
            with_timeout(STORE_TIMEOUT, self.store.delete_all(objects.clone())).await;
        delete_result.map_err(|error| error.to_string())?;
        objects.iter().for_each(|key| lock(&self.pending).mark_deleted(key));
        Ok(())
    }

    async fn write_segment(&self, run: Name) -> Result<(), StoreRequestError> {
        let exists = || runs::find(&self.raft.records(), run.as_str()).map(|it| it.is_some());
        let points = self.unflushed_points(run.as_str());
        let counts = points.iter().map(|(name, points)| (name.clone(), points.len())).collect();

        if exists()? {
            with_timeout(STORE_TIMEOUT, logged::write(&self.store, &run, points)).await?;
        }

        // If the run was deleted, this write or a previous leader's may have recreated its objects.
        if !exists()? {
            let folder = keys::logged_metrics(&run);
            // The closure selects the objects to keep: none.
            with_timeout(STORE_TIMEOUT, self.store.delete_prefix(&folder, |_| false)).await?;
        }

        lock(&self.pending).mark_written(&run, &counts);
        Ok(())
    }

    /// Waits until the journal is large enough for an early flush.
    async fn wait_until_large(&self) {
        while lock(&self.pending).bytes() < super::append::FLUSH_THRESHOLD_BYTES {
            self.flush_requested.notified().await;
        }
    }
}
