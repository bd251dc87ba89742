//! Writes a heartbeat to the store, which shows other clusters that this one is alive.

use std::sync::Arc;

use coordinator_core::Records;
use coordinator_core::moved::Base;
use store::ownership::{BUSY_INTERVAL, Heartbeat, IDLE_INTERVAL};
use store::{Store, StoreError, keys};
use tokio::time::{Duration, Instant};
use tracing::debug;

use super::descriptions::Descriptions;
use crate::journal;
use crate::leader::attempts::in_time;
use crate::raft_node::RaftHandle;

/// How often the leader checks whether a heartbeat is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Short enough to retry a hanging write before other clusters consider this one dead.
const WRITE_WAIT: Duration = Duration::from_secs(10);
const LAST_WRITE_WAIT: Duration = Duration::from_secs(1);

/// Writes heartbeats for the whole term.
pub(crate) async fn run(store: Store, raft: RaftHandle, descriptions: Arc<Descriptions>) {
    loop {
        let is_busy = descriptions.has_unfinished();
        let folders = own_folders(&raft.records());
        let written = in_time(WRITE_WAIT, write(&store, &raft.records(), is_busy)).await;
        if let Err(error) = &written {
            debug!(%error, "cannot write the heartbeat");
        }

        let interval = if is_busy || written.is_err() { BUSY_INTERVAL } else { IDLE_INTERVAL };
        let due = Instant::now() + interval;
        let is_current =
            || descriptions.has_unfinished() == is_busy && own_folders(&raft.records()) == folders;
        while Instant::now() < due && is_current() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Writes a final heartbeat at shutdown, because a run has often ended just before.
pub(crate) async fn write_last(store: &Store, records: &Records, descriptions: &Descriptions) {
    if let Err(error) =
        in_time(LAST_WRITE_WAIT, write(store, records, descriptions.has_unfinished())).await
    {
        debug!(%error, "cannot write the last heartbeat");
    }
}

async fn write(store: &Store, records: &Records, is_busy: bool) -> Result<(), StoreError> {
    let Some(base) = Base::of(records) else { return Ok(()) };
    let heartbeat = Heartbeat { time_ms: api::now_ms(), is_busy, folders: own_folders(records) };
    heartbeat.write(store, &base.mark).await
}

/// Returns this cluster's folders that `cluster store delete` cannot identify by name alone.
fn own_folders(records: &Records) -> Vec<String> {
    let mut folders = Vec::new();
    if let Some(name) = journal::name(records) {
        folders.extend([keys::journal(&name), keys::queues(&name)]);
    }

    let archive = &records.head().folder;
    if !archive.is_empty() {
        folders.push(history::records::folder(archive));
    }
    folders
}
