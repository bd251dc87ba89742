//! Uploads the results whose task is gone: the worker was restarted, or the store has refused them for too long.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use api::pb::cluster_client::ClusterClient;
use api::protocol::session::ExitCause;
use api::records::Phase;
use api::{Secret, lock};
use store::StoreError;
use tonic::transport::Channel;
use tracing::{info, warn};

use super::backlog::is_store_error;
use super::deleted::{Lookup, look_up};
use super::pending::PendingUpload;
use super::{RunFolders, finished};
use crate::tasks::ledger::Ledger;
use crate::tasks::saved_files::{SavedFiles, Uploaded};
use crate::tenant::acting::Acting;

/// Pause between two rounds of attempts.
const INTERVAL: Duration = Duration::from_secs(2);
/// Failures are logged once in so many rounds.
const WARNING_ROUNDS: u64 = 30;

/// Queues what a former run of this worker has recorded. The leader holds these commands back until that is uploaded.
pub(crate) fn queue_inherited(folders: &RunFolders, ledger: &Ledger) {
    for upload in folders.pending.read_all() {
        let reason = format!("`{}` was restarted", folders.worker);
        ledger.ended(&upload.task, ExitCause::WorkerLost { reason }, true);
        lock(&folders.pending.queue).push(upload);
    }
}

/// Runs for as long as the worker is connected to this leader.
pub(crate) async fn upload_queued(
    folders: Arc<RunFolders>,
    ledger: Arc<Ledger>,
    leader: Channel,
    token: Secret,
) {
    let mut leader = ClusterClient::new(leader);
    for round in 0_u64.. {
        let queue = lock(&folders.pending.queue).clone();
        for pending in queue {
            let task = &pending.task;
            let is_same_cluster = match (&pending.store_mark, folders.stores.mark()) {
                // The leader's `store.uri` is wrong.
                (Some(_), None) => continue,
                (recorded, present) => recorded.is_none() || *recorded == present,
            };
            let lookup = look_up(&mut leader, &token, &task.workload).await;
            let is_deleted = matches!(lookup, Lookup::Deleted);
            let (is_wanted, is_foreign) = match lookup {
                Lookup::Unanswered => continue,
                _ if !is_same_cluster => (false, true),
                Lookup::Deleted => (false, false),
                Lookup::Found(status) if status.submitted_ms > pending.recorded_ms => (false, true),
                Lookup::Found(status) => (status.phase != Phase::Succeeded, false),
            };
            if is_foreign {
                set_aside(&folders, &pending);
            }

            let folder = pending.layout.root.display().to_string();
            let uploaded = if is_wanted {
                upload(&folders, pending.clone()).await
            } else {
                Ok(Uploaded::Nothing)
            };
            let must_keep =
                finished::has_entries(&pending.snapshot.tree) && !is_foreign && !is_deleted;
            let keep = |reason: &str| drop(folders.keep_results(task, &pending.layout, reason));
            match uploaded {
                Ok(Uploaded::Part) if must_keep => keep("some results cannot be uploaded"),
                Ok(Uploaded::Nothing) if must_keep => keep("the command has continued elsewhere"),
                Ok(Uploaded::All | Uploaded::Part) => {
                    info!(%task, "uploaded the results of an ended task")
                }
                Ok(Uploaded::Nothing) => {
                    warn!(%task, folder, "results are not uploaded: their command is gone, or has continued elsewhere")
                }
                Err(error) if is_store_error(&error) => {
                    if round % WARNING_ROUNDS == 0 {
                        warn!(%task, folder, %error, "waiting for the store to take the results of an ended task");
                    }
                    folders.pending.note_failure(task, error);
                    continue;
                }
                Err(error) if must_keep => keep(&error.to_string()),
                Err(error) => {
                    warn!(%task, folder, %error, "cannot upload the results of an ended task")
                }
            }

            folders.pending.remove(&pending);
            if ledger.saving().contains(task) {
                ledger.saved(task, None);
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Keeps the results of another cluster, or of an earlier command with the same id, where nothing deletes them.
fn set_aside(folders: &RunFolders, pending: &PendingUpload) {
    let PendingUpload { task, writer, recorded_ms, layout, .. } = pending;
    let unclaimed = folders.unclaimed();
    let target = unclaimed.join(format!("{}-{writer}-{recorded_ms}", task.workload));
    match fs::create_dir_all(&unclaimed).and_then(|()| fs::rename(&layout.root, &target)) {
        Ok(()) => {
            warn!(%task, folder = %target.display(), "kept results that belong to no command of this cluster")
        }
        Err(error) => {
            warn!(%task, %error, "cannot keep results that belong to no command of this cluster")
        }
    }
}

/// Makes one attempt.
async fn upload(folders: &RunFolders, pending: PendingUpload) -> Result<Uploaded, StoreError> {
    let mut store = folders.stores.of(&pending.task);
    // The command may be deleted during a long wait.
    store.patience = Duration::ZERO;
    // A bucket that is not the cluster's would take the only copy.
    if let Some(mark) = folders.stores.mark() {
        match folders.stores.own().size(&mark).await {
            Ok(_) | Err(StoreError::Denied { .. }) => folders.stores.own().check_key().await?,
            Err(error) => return Err(error),
        }
    }

    let acting = match pending.jail.clone() {
        Some(jail) => Acting::start(jail.without_temporary()).await,
        None => Ok(Acting::default()),
    };
    let acting = acting.map_err(|error| StoreError::host(&pending.layout.root, &error))?;
    acting.run(SavedFiles::save_pending(acting.store(&store), pending)).await
}
