//! The queues during a term of the leader: which of them have a dispatcher, and what is no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::config::TlsSection;
use gateway::Pool;
use store::{Store, StoreError};
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use crate::cluster::Leader;
use crate::dispatch::{self, Shared};
use crate::news::{IDLE, News};
use crate::routes::UPLOAD_MAX;
use crate::stored::{DATA, DONE, OPEN, Storage};
use crate::ticket::Id;

/// How often it looks for new endpoints.
const LOOK: Duration = Duration::from_millis(250);
/// How often all queues are listed while they are busy. An outcome stays at least so long, because a ticket can come back: the
/// store may repeat a write whose answer was lost.
const SCAN: Duration = Duration::from_secs(120);
/// They are busy with so many outcomes to delete, or news since the last scan.
const BUSY: usize = 100;

/// Serves all queues until it is dropped. `drain`: the time that a replica that stops has for its requests.
pub async fn lead(leader: Arc<dyn Leader>, storage: Storage, tls: TlsSection, drain: Duration) {
    // A cluster without such endpoints does not ask the store.
    let all = loop {
        match leader.folder() {
            Some(all) => break all,
            None if leader.asynchronous().is_empty() => {}
            None => leader.name_folder().await,
        }
        sleep(LOOK / 5).await;
    };
    let shared = match Pool::new(&tls) {
        Ok(pool) => Arc::new(Shared { leader, pool, drain }),
        Err(error) => return error!(%error, "cannot send asynchronous requests to replicas"),
    };
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::new());
    let (found, mut scanned) = mpsc::unbounded_channel();
    let (mut news, mut wanted) = (News::subscribe(), BTreeSet::new());
    let counted = Arc::new(AtomicUsize::new(0));
    tasks.spawn(keep_scanning(storage.store.clone(), all.clone(), found, Arc::clone(&counted)));
    loop {
        while let Some(ended) = tasks.try_join_next_with_id() {
            let ended = ended.map_or_else(|panic| panic.id(), |(id, ())| id);
            running.retain(|_, task| *task != ended);
        }
        loop {
            match news.try_recv() {
                Ok(one) if one.folder().starts_with(&all) => {
                    wanted.insert(one.folder().to_owned());
                    counted.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        wanted.extend(std::iter::from_fn(|| scanned.try_recv().ok()));
        // A dispatcher that runs may be about to end, so its folder stays until then.
        let mut folders =
            Vec::from_iter(wanted.extract_if(.., |folder: &String| !running.contains_key(folder)));
        folders.extend(shared.leader.asynchronous().iter().map(|it| it.folder(&all)));
        for folder in folders {
            let queue = storage.queue(folder.clone());
            let start = || tasks.spawn(dispatch::run(Arc::clone(&shared), queue)).id();
            running.entry(folder).or_insert_with(start);
        }
        sleep(LOOK).await;
    }
}

/// Tells `found` the folders in which something waits, also those of endpoints that are gone. `news` counts their news.
async fn keep_scanning(
    store: Store,
    all: String,
    found: mpsc::UnboundedSender<String>,
    news: Arc<AtomicUsize>,
) {
    let mut outcomes = BTreeSet::new();
    loop {
        match scan(&store, &all, &mut outcomes, &found).await {
            Ok(()) => {
                let ended = Instant::now();
                sleep(SCAN).await;
                while outcomes.len() + news.load(Ordering::Relaxed) < BUSY && ended.elapsed() < IDLE
                {
                    sleep(SCAN).await;
                }
                news.store(0, Ordering::Relaxed);
            }
            Err(error) => {
                warn!(%error, "cannot look for asynchronous requests");
                // They must be known for a whole interval.
                outcomes.clear();
                sleep(SCAN / 4).await;
            }
        }
    }
}

/// `outcomes`: the keys of those that the last scan has left.
async fn scan(
    store: &Store,
    all: &str,
    outcomes: &mut BTreeSet<String>,
    found: &mpsc::UnboundedSender<String>,
) -> Result<(), StoreError> {
    // An upload that began before has its ticket by now.
    let begun_ms = api::now_ms().saturating_sub(2 * UPLOAD_MAX.as_millis() as u64);
    let listed = store.list(all).await?;
    let parts = listed.iter().filter_map(|object| {
        let mut parts = object.key.strip_prefix(all)?.split('/').skip(1);
        Some((&object.key, parts.next()?, parts.next()?, parts.next()?))
    });
    let open = parts.clone().filter(|(_, _, kind, _)| *kind == OPEN);
    let (queues, tickets): (BTreeSet<_>, BTreeSet<_>) =
        open.map(|(_, queue, _, id)| (queue, id)).unzip();
    queues.iter().for_each(|queue| drop(found.send(format!("{all}/{queue}"))));
    let (before, mut useless) = (std::mem::take(outcomes), Vec::new());
    for (key, _, kind, id) in parts.filter(|(_, _, _, id)| !tickets.contains(id)) {
        match kind {
            DONE if before.contains(key) => useless.push(key.clone()),
            DONE => drop(outcomes.insert(key.clone())),
            DATA if id.parse().is_ok_and(|id: Id| id.received_ms() < begun_ms) => {
                useless.push(key.clone())
            }
            _ => {}
        }
    }
    let folders: BTreeSet<String> =
        useless.iter().filter_map(|key| Some(key.rsplit_once('/')?.0.to_owned())).collect();
    store.delete_all(useless).await?;
    // Nobody writes to those of pieces any more.
    let pieces = folders.iter().filter(|folder| !folder.ends_with(DONE));
    pieces.for_each(|folder| store.remove_empty_folders(folder));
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
        let [waits, ended, arrives] = [1, 2, api::now_ms()].map(|time| Id::new(time, 60, 0));
        // With the number of scans that it survives.
        let objects = [
            (format!("q/a-1/open/{waits}"), 2),
            (format!("q/a-1/done/{waits}"), 2),
            (format!("q/a-1/data/{waits}/x-0"), 2),
            (format!("q/b-1/done/{ended}"), 1),
            (format!("q/b-1/data/{ended}/x-0"), 0),
            (format!("q/b-1/data/{arrives}/x-0"), 2),
        ];
        for (key, _) in &objects {
            store.put(key, "{}".into()).await.expect("written");
        }
        let ((found, mut queues), mut outcomes) = (mpsc::unbounded_channel(), BTreeSet::new());
        for scans in 1..=2 {
            scan(&store, "q", &mut outcomes, &found).await.expect("scanned");
            assert_eq!((queues.try_recv().as_deref(), queues.len()), (Ok("q/a-1"), 0));
            for (key, survives) in &objects {
                assert_eq!(store.size(key).await.is_ok(), scans <= *survives, "{key}");
            }
        }
    }
}
