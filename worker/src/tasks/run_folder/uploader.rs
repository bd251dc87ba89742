//! Uploads results whose task is gone, because the worker was restarted or the store rejected them
//! for too long.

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
use super::deleted::{WorkloadLookup, look_up_workload};
use super::pending::PendingUpload;
use super::{RunFolders, finished};
use crate::tasks::ledger::Ledger;
use crate::tasks::saved_files::{SavedFiles, UploadOutcome};
use crate::tenant::acting::FileIdentity;

/// Pause between two rounds of attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Failures are logged once in this many rounds.
const WARNING_ROUNDS: u64 = 30;

/// Queues the uploads recorded by this worker's previous run. The leader does not restart the
/// affected commands until their results are uploaded.
pub(crate) fn queue_leftover_uploads(folders: &RunFolders, ledger: &Ledger) {
    for upload in folders.pending.read_all() {
        let reason = format!("`{}` was restarted", folders.worker);
        ledger.record_exit_with_saving(&upload.task, ExitCause::WorkerLost { reason }, true);
        lock(&folders.pending.queue).push(upload);
    }
}

/// Retries the queued uploads for as long as the worker is connected to this leader.
pub(crate) async fn upload_queued(
    folders: Arc<RunFolders>,
    ledger: Arc<Ledger>,
    leader: Channel,
    token: Secret,
) {
    let mut leader = ClusterClient::new(leader);
    for round in 0..u64::MAX {
        let queue = lock(&folders.pending.queue).clone();
        for pending in queue {
            let task = &pending.task;
            let is_same_cluster = match (&pending.store_mark, folders.stores.marker()) {
                // The leader names no store marker, which means that its `store.uri` is wrong. Try
                // again later.
                (Some(_), None) => continue,
                (recorded, current) => recorded.is_none() || *recorded == current,
            };

            let lookup = look_up_workload(&mut leader, &token, &task.workload).await;
            let is_deleted = matches!(lookup, WorkloadLookup::Deleted);
            // Results are foreign if they belong to another cluster, or to an earlier command with
            // the same ID.
            let (should_upload, is_foreign) = match lookup {
                WorkloadLookup::NoResponse => continue,
                _ if !is_same_cluster => (false, true),
                WorkloadLookup::Deleted => (false, false),
                WorkloadLookup::Found(status) if status.submitted_ms > pending.recorded_ms => {
                    (false, true)
                }
                WorkloadLookup::Found(status) => (status.phase != Phase::Succeeded, false),
            };
            if is_foreign {
                preserve_foreign_results(&folders, &pending);
            }

            let folder = pending.layout.root.display().to_string();
            let upload_result = if should_upload {
                try_upload(&folders, pending.clone()).await
            } else {
                Ok(UploadOutcome::Nothing)
            };
            let must_preserve =
                finished::has_markers(&pending.snapshot.tree) && !is_foreign && !is_deleted;
            let preserve =
                |reason: &str| drop(folders.move_to_unclaimed(task, &pending.layout, reason));
            match upload_result {
                Ok(UploadOutcome::Partial) if must_preserve => {
                    preserve("some results cannot be uploaded")
                }
                Ok(UploadOutcome::Nothing) if must_preserve => {
                    preserve("the command has continued elsewhere")
                }
                Ok(UploadOutcome::All | UploadOutcome::Partial) => {
                    info!(%task, "uploaded the results of a finished task")
                }
                Ok(UploadOutcome::Nothing) => {
                    warn!(%task, folder, "results are not uploaded: their command no longer exists, or has continued elsewhere")
                }
                Err(error) if is_store_error(&error) => {
                    if round % WARNING_ROUNDS == 0 {
                        warn!(%task, folder, %error, "waiting for the store to accept the results of a finished task");
                    }
                    folders.pending.record_failure(task, error);
                    continue;
                }
                Err(error) if must_preserve => preserve(&error.to_string()),
                Err(error) => {
                    warn!(%task, folder, %error, "cannot upload the results of a finished task")
                }
            }

            folders.pending.remove(&pending);
            if ledger.saving_tasks().contains(task) {
                ledger.record_saved(task, None);
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Moves the results of another cluster, or of an earlier command with the same ID, to a folder
/// that is never cleaned up.
fn preserve_foreign_results(folders: &RunFolders, pending: &PendingUpload) {
    let PendingUpload { task, writer, recorded_ms, layout, .. } = pending;
    let unclaimed = folders.unclaimed_dir();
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

/// Makes one upload attempt.
async fn try_upload(
    folders: &RunFolders,
    pending: PendingUpload,
) -> Result<UploadOutcome, StoreError> {
    let mut store = folders.stores.for_task(&pending.task);
    // Do not wait for the store, since the command could be deleted in the meantime.
    store.retry_window = Duration::ZERO;

    // Check that the bucket has the cluster's marker object, so that the only copy of the results
    // does not go to the wrong bucket.
    if let Some(marker) = folders.stores.marker() {
        match folders.stores.worker_store().size(&marker).await {
            Ok(_) | Err(StoreError::Denied { .. }) => {
                folders.stores.worker_store().check_encryption_key().await?
            }
            Err(error) => return Err(error),
        }
    }

    let run_as = match pending.jail.clone() {
        Some(jail) => FileIdentity::start(jail.without_temp_dirs()).await,
        None => Ok(FileIdentity::default()),
    };
    let run_as = run_as.map_err(|error| StoreError::from_local_io(&pending.layout.root, &error))?;
    run_as.run(SavedFiles::save_pending(run_as.store(&store), pending)).await
}
