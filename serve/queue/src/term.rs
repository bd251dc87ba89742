//! Manages the queues during a leadership term: starts their dispatchers and deletes objects that
//! are no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::config::TlsSection;
use gateway::ConnectionPool;
use store::{Store, StoreError};
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use crate::cluster::LeaderView;
use crate::dispatch::{self, DispatchContext};
use crate::routes::UPLOAD_TIMEOUT;
use crate::storage::{DATA_FOLDER, DONE_FOLDER, OPEN_FOLDER, QueueStorage};
use crate::ticket::RequestId;
use crate::updates::{IDLE_LISTING_INTERVAL, QueueUpdate};

/// How often to check for new endpoints.
const ENDPOINT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often all queues are listed while they are busy. An outcome is retained at least this long,
/// because its deleted ticket (the stored request) can reappear when the store retries a write
/// whose response was lost. The outcome then prevents a second result.
const SCAN_INTERVAL: Duration = Duration::from_secs(120);
/// The queues count as busy once the outcomes to delete plus the updates since the last scan reach
/// this number.
const BUSY_THRESHOLD: usize = 100;

/// Serves all queues until dropped. `drain_timeout` is how long a stopping replica has to finish
/// its requests.
pub async fn run_queues(
    leader: Arc<dyn LeaderView>,
    storage: QueueStorage,
    tls: TlsSection,
    drain_timeout: Duration,
) {
    // A cluster without asynchronous endpoints never queries the store.
    let queues_folder = loop {
        match leader.queues_folder() {
            Some(queues_folder) => break queues_folder,
            None if leader.async_endpoints().is_empty() => {}
            None => leader.assign_queues_folder().await,
        }
        sleep(ENDPOINT_POLL_INTERVAL / 5).await;
    };

    let context = match ConnectionPool::new(&tls) {
        Ok(pool) => Arc::new(DispatchContext { leader, pool, drain_timeout }),
        Err(error) => return error!(%error, "cannot send asynchronous requests to replicas"),
    };

    let mut tasks = JoinSet::new();
    let mut dispatchers = BTreeMap::new();
    let (folder_sender, mut folder_receiver) = mpsc::unbounded_channel();
    let mut updates = QueueUpdate::subscribe();
    let mut pending_folders = BTreeSet::new();
    let update_count = Arc::new(AtomicUsize::new(0));
    tasks.spawn(scan_loop(
        storage.store.clone(),
        queues_folder.clone(),
        folder_sender,
        Arc::clone(&update_count),
    ));

    loop {
        while let Some(finished) = tasks.try_join_next_with_id() {
            let finished = finished.map_or_else(|panic| panic.id(), |(id, ())| id);
            dispatchers.retain(|_, task| *task != finished);
        }

        loop {
            match updates.try_recv() {
                Ok(update) if update.folder().starts_with(&queues_folder) => {
                    pending_folders.insert(update.folder().to_owned());
                    update_count.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        pending_folders.extend(std::iter::from_fn(|| folder_receiver.try_recv().ok()));

        // A running dispatcher may be about to exit, so its folder stays pending until it does.
        let mut folders = Vec::from_iter(
            pending_folders.extract_if(.., |folder: &String| !dispatchers.contains_key(folder)),
        );
        folders.extend(
            context.leader.async_endpoints().iter().map(|it| it.queue_folder(&queues_folder)),
        );
        for folder in folders {
            let queue = storage.queue(folder.clone());
            let start = || tasks.spawn(dispatch::run(Arc::clone(&context), queue)).id();
            dispatchers.entry(folder).or_insert_with(start);
        }
        sleep(ENDPOINT_POLL_INTERVAL).await;
    }
}

/// Scans periodically, and sends the folders with pending work, including those of deleted
/// endpoints.
async fn scan_loop(
    store: Store,
    queues_folder: String,
    folder_sender: mpsc::UnboundedSender<String>,
    update_count: Arc<AtomicUsize>,
) {
    let mut retained_outcomes = BTreeSet::new();
    loop {
        match scan(&store, &queues_folder, &mut retained_outcomes, &folder_sender).await {
            Ok(()) => {
                let scanned_at = Instant::now();
                sleep(SCAN_INTERVAL).await;
                while retained_outcomes.len() + update_count.load(Ordering::Relaxed)
                    < BUSY_THRESHOLD
                    && scanned_at.elapsed() < IDLE_LISTING_INTERVAL
                {
                    sleep(SCAN_INTERVAL).await;
                }
                update_count.store(0, Ordering::Relaxed);
            }
            Err(error) => {
                warn!(%error, "cannot check for asynchronous requests");
                // Start over, because an outcome must be observed for a whole interval before it is
                // deleted.
                retained_outcomes.clear();
                sleep(SCAN_INTERVAL / 4).await;
            }
        }
    }
}

/// Finds the queues with pending work and deletes obsolete objects. `retained_outcomes` holds the
/// keys of the finished requests' outcomes that the previous scan saw. This scan deletes them.
async fn scan(
    store: &Store,
    queues_folder: &str,
    retained_outcomes: &mut BTreeSet<String>,
    folder_sender: &mpsc::UnboundedSender<String>,
) -> Result<(), StoreError> {
    // Any successful upload that started before this time has its ticket by now.
    let upload_cutoff_ms = api::now_ms().saturating_sub(2 * UPLOAD_TIMEOUT.as_millis() as u64);
    let objects = store.list(queues_folder).await?;
    // Each entry is `(key, queue name, subfolder, request ID)`.
    let entries = objects.iter().filter_map(|object| {
        let mut parts = object.key.strip_prefix(queues_folder)?.split('/').skip(1);
        Some((&object.key, parts.next()?, parts.next()?, parts.next()?))
    });

    let open_entries = entries.clone().filter(|(_, _, subfolder, _)| *subfolder == OPEN_FOLDER);
    let (queues, tickets): (BTreeSet<_>, BTreeSet<_>) =
        open_entries.map(|(_, queue, _, id)| (queue, id)).unzip();
    queues.iter().for_each(|queue| drop(folder_sender.send(format!("{queues_folder}/{queue}"))));

    let previous_outcomes = std::mem::take(retained_outcomes);
    let mut obsolete_keys = Vec::new();
    for (key, _, subfolder, id) in entries.filter(|(_, _, _, id)| !tickets.contains(id)) {
        match subfolder {
            DONE_FOLDER if previous_outcomes.contains(key) => obsolete_keys.push(key.clone()),
            DONE_FOLDER => drop(retained_outcomes.insert(key.clone())),
            DATA_FOLDER
                if id.parse().is_ok_and(|id: RequestId| id.received_ms() < upload_cutoff_ms) =>
            {
                obsolete_keys.push(key.clone())
            }
            _ => {}
        }
    }

    let folders: BTreeSet<String> =
        obsolete_keys.iter().filter_map(|key| Some(key.rsplit_once('/')?.0.to_owned())).collect();
    store.delete_all(obsolete_keys).await?;
    // The folders that held the pieces of large bodies receive no more writes, so empty ones can be
    // removed.
    let piece_folders = folders.iter().filter(|folder| !folder.ends_with(DONE_FOLDER));
    piece_folders.for_each(|folder| store.remove_empty_folders(folder));
    Ok(())
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    #[tokio::test]
    async fn scans_find_queues_and_delete_only_what_no_ticket_needs() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("a store");
        let [pending_id, finished_id, uploading_id] =
            [1, 2, api::now_ms()].map(|time| RequestId::new(time, 60, 0));
        // Each key is paired with the number of scans that it should survive.
        let objects = [
            (format!("q/a-1/open/{pending_id}"), 2),
            (format!("q/a-1/done/{pending_id}"), 2),
            (format!("q/a-1/data/{pending_id}/x-0"), 2),
            (format!("q/b-1/done/{finished_id}"), 1),
            (format!("q/b-1/data/{finished_id}/x-0"), 0),
            (format!("q/b-1/data/{uploading_id}/x-0"), 2),
        ];
        for (key, _) in &objects {
            store.put(key, "{}".into()).await.expect("written");
        }

        let (folder_sender, mut queues) = mpsc::unbounded_channel();
        let mut retained_outcomes = BTreeSet::new();
        for scans in 1..=2 {
            scan(&store, "q", &mut retained_outcomes, &folder_sender).await.expect("scanned");
            assert_eq!((queues.try_recv().as_deref(), queues.len()), (Ok("q/a-1"), 0));
            for (key, scans_survived) in &objects {
                assert_eq!(store.size(key).await.is_ok(), scans <= *scans_survived, "{key}");
            }
        }
    }
}
