//! Writes a heartbeat to the store, which shows other clusters that this one is alive.

use std::sync::Arc;

use coordinator_core::Records;
use coordinator_core::store_move::StoreBase;
use store::ownership::{BUSY_INTERVAL, Heartbeat, IDLE_INTERVAL};
use store::{Store, StoreError, keys};
use tokio::time::{Duration, Instant};
use tracing::debug;

use super::descriptions::RunDescriptionWriter;
use crate::journal;
use crate::leader::attempts::with_timeout;
use crate::raft_node::RaftHandle;

/// How often the leader checks whether a heartbeat is due.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Short enough to retry a hanging write before other clusters consider this one dead.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes heartbeats for the whole term.
pub(crate) async fn run(store: Store, raft: RaftHandle, descriptions: Arc<RunDescriptionWriter>) {
    loop {
        let is_busy = descriptions.has_unfinished_runs();
        let folders = owned_folders(&raft.records());
        let result =
            with_timeout(WRITE_TIMEOUT, write_heartbeat(&store, &raft.records(), is_busy)).await;
        if let Err(error) = &result {
            debug!(%error, "cannot write the heartbeat");
        }

        let interval = if is_busy || result.is_err() { BUSY_INTERVAL } else { IDLE_INTERVAL };
        let next_write_at = Instant::now() + interval;
        let is_up_to_date = || {
            descriptions.has_unfinished_runs() == is_busy
                && owned_folders(&raft.records()) == folders
        };
        while Instant::now() < next_write_at && is_up_to_date() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Writes a final heartbeat at shutdown. A run often ends just before, so the previous heartbeat
/// may still show the cluster as busy.
pub(crate) async fn write_final_heartbeat(
    store: &Store,
    records: &Records,
    descriptions: &RunDescriptionWriter,
) {
    if let Err(error) = with_timeout(
        FINAL_WRITE_TIMEOUT,
        write_heartbeat(store, records, descriptions.has_unfinished_runs()),
    )
    .await
    {
        debug!(%error, "cannot write the last heartbeat");
    }
}

async fn write_heartbeat(
    store: &Store,
    records: &Records,
    is_busy: bool,
) -> Result<(), StoreError> {
    let Some(base) = StoreBase::from_records(records) else { return Ok(()) };
    let heartbeat = Heartbeat { time_ms: api::now_ms(), is_busy, folders: owned_folders(records) };
    heartbeat.write(store, &base.marker).await
}

/// Returns this cluster's folders that `cluster store delete` cannot identify by name alone.
fn owned_folders(records: &Records) -> Vec<String> {
    let mut folders = Vec::new();
    if let Some(name) = journal::folder_name(records) {
        folders.extend([keys::journal(&name), keys::queues(&name)]);
    }

    let archive = &records.archive_head().folder;
    if !archive.is_empty() {
        folders.push(history::records::segment_folder(archive));
    }
    folders
}
