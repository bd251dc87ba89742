//! Streams record changes after a given version to a client, until it disconnects or this
//! coordinator loses leadership.
//!
//! The change log only identifies the changed records, and their current state is sent. A slow
//! client therefore skips intermediate states, and nothing is queued for it.

use std::collections::BTreeSet;
use std::time::Duration;

use api::pb;
use api::protocol::query::{MAX_PAGE_BYTES, RecordChange, RecordWatch};
use coordinator_core::RecordKey;
use coordinator_core::permissions::Permissions;
use futures::Stream;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::index::{RecordIndex, required_position, resolve_kinds, run_blocking};
use crate::raft_node::RaftHandle;
use crate::rpc::reply::{to_json, to_versioned_record};
use crate::rpc::status::leadership_lost;

const MAX_CHANGES_PER_SCAN: usize = 1_000;
/// Limits how often the change log is scanned on a busy cluster.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
/// How often a client with no matching changes is sent the current version, so that its resume
/// point stays recent.
const VERSION_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the change stream, which ends only with an error.
pub(crate) fn change_stream(
    raft: RaftHandle,
    index: RecordIndex,
    term_ended: CancellationToken,
    permissions: Permissions,
    request: pb::ChangesRequest,
) -> Result<impl Stream<Item = Result<pb::ChangesReply, Status>> + Send + use<>, Status> {
    let pb::ChangesRequest { kinds, id, after } = request;
    resolve_kinds(&kinds).map_err(Status::invalid_argument)?;
    let applied_index = raft.records().applied_index();
    if after > applied_index {
        return Err(Status::failed_precondition(format!(
            "cannot watch from version {after}, because the cluster has only reached {applied_index}: list the records again"
        )));
    }

    let watch = RecordWatch { kinds, id, after };
    let watcher = ChangeWatcher {
        raft,
        index,
        permissions,
        watch,
        pending: BTreeSet::new(),
        pending_until: after,
        last_sent_at: None,
    };
    Ok(futures::stream::try_unfold((watcher, term_ended), async |(mut watcher, term_ended)| {
        let reply = term_ended
            .run_until_cancelled(watcher.next_reply())
            .await
            .ok_or_else(leadership_lost)??;
        Ok(Some((reply, (watcher, term_ended))))
    }))
}

struct ChangeWatcher {
    raft: RaftHandle,
    index: RecordIndex,
    permissions: Permissions,
    /// The client's request. All changes up to `watch.after` have been sent.
    watch: RecordWatch,
    /// The changed records that have not been sent yet.
    pending: BTreeSet<RecordKey>,
    /// The version that the client reaches once `pending` is sent.
    pending_until: u64,
    /// When the last message was sent.
    last_sent_at: Option<Instant>,
}

impl ChangeWatcher {
    async fn next_reply(&mut self) -> Result<pb::ChangesReply, Status> {
        let mut applied_index = self.raft.watch_applied();
        while self.pending.is_empty() {
            applied_index.mark_unchanged();
            let until = self.raft.records().applied_index();
            self.collect_pending(until)?;
            if !self.pending.is_empty()
                || self.last_sent_at.is_none_or(|last_sent_at| {
                    last_sent_at.elapsed() >= VERSION_INTERVAL
                        && self.pending_until > self.watch.after
                })
            {
                break;
            }

            if self.pending_until == until {
                applied_index.changed().await.map_err(|_| leadership_lost())?;
                sleep(SCAN_INTERVAL).await;
            }
        }

        let records = self.raft.records();
        let index = self.index.clone();
        let mut pending = std::mem::take(&mut self.pending);
        let archived_or_deleted_keys =
            pending.iter().filter(|key| records.get_live(&key.kind, &key.id).is_none());
        index
            .wait_for_position(required_position(
                &records,
                &Vec::from_iter(archived_or_deleted_keys.map(|key| key.kind.as_str())),
            ))
            .await?;

        let permissions = self.permissions.clone();
        let watches_single_record = self.watch.id.is_some();
        let read_page = move || {
            let mut json = Vec::new();
            let mut bytes = 0;
            while bytes < MAX_PAGE_BYTES
                && let Some(key) = pending.pop_first()
            {
                let mut entry = index.current_record(&records, &key)?;
                // Hide records that the caller may not see. A client that watches only this id gets
                // a deletion instead, because its record is gone and another project has reused the
                // id.
                if entry
                    .take_if(|it| !permissions.can_read(&records, &key.kind, &it.json))
                    .is_some()
                    && !watches_single_record
                {
                    continue;
                }

                let record =
                    entry.as_ref().map(to_versioned_record).transpose()?.map(|it| it.record);
                let change = to_json(&RecordChange { kind: key.kind, id: key.id, record })?;
                let change = super::short_names::shorten_names(&permissions, change);
                bytes += change.len();
                json.push(change);
            }
            Ok((json, pending))
        };

        let changes_json;
        (changes_json, self.pending) = run_blocking(read_page).await?;
        if self.pending.is_empty() {
            self.watch.after = self.pending_until;
        }
        self.last_sent_at = Some(Instant::now());
        Ok(pb::ChangesReply { changes_json, version: self.watch.after })
    }

    fn collect_pending(&mut self, until: u64) -> Result<(), Status> {
        let RecordWatch { kinds, id, .. } = &self.watch;
        let after = self.pending_until;
        match (self.raft.changes_between(after, until, MAX_CHANGES_PER_SCAN), id) {
            (Some(batch), _) if id.is_none() || after > 0 || self.last_sent_at.is_some() => {
                let keys = batch.entries.into_iter().filter(|it| !it.is_archived).map(|it| it.key);
                let is_watched = |key: &RecordKey| {
                    kinds.contains(&key.kind) && id.as_ref().is_none_or(|id| *id == key.id)
                };
                self.pending = keys.filter(is_watched).collect();
                self.pending_until = batch.version;
            }
            // A watcher of a single record needs only that record's current state.
            (_, Some(id)) => {
                self.pending = kinds.iter().map(|kind| RecordKey::new(kind, id)).collect();
                self.pending_until = until;
            }
            (_, None) => {
                return Err(Status::failed_precondition(format!(
                    "version {after} is too old to watch from: list the records again, and watch from the version of \
                     that list"
                )));
            }
        }
        Ok(())
    }
}
