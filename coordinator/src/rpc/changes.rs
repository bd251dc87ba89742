//! Streams record changes after a given version to a client, until it disconnects or this
//! coordinator loses leadership.
//!
//! The change log only identifies the changed records, and their current state is sent. A slow
//! client therefore skips intermediate states, and nothing is queued for it.

use std::collections::BTreeSet;
use std::time::Duration;

use api::pb;
use api::protocol::query::{Change, PAGE_BYTES_MAX, Watch};
use coordinator_core::RecordKey;
use coordinator_core::rights::Rights;
use futures::Stream;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::index::{Index, blocking, kinds_named, needed};
use crate::raft_node::RaftHandle;
use crate::rpc::reply::{recorded, to_json};
use crate::rpc::status::leadership_lost;

const WRITES_MAX: usize = 1_000;
/// Limits how often the change log is scanned on a busy cluster.
const PAUSE: Duration = Duration::from_millis(10);
/// How often a client with no matching changes is sent the current version, so that its resume
/// point stays recent.
const VERSION_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the change stream, which ends only with an error.
pub(crate) fn changes(
    raft: RaftHandle,
    index: Index,
    over: CancellationToken,
    rights: Rights,
    request: pb::ChangesRequest,
) -> Result<impl Stream<Item = Result<pb::ChangesReply, Status>> + Send + use<>, Status> {
    let pb::ChangesRequest { kinds, id, after } = request;
    kinds_named(&kinds).map_err(Status::invalid_argument)?;
    let applied = raft.records().applied();
    if after > applied {
        return Err(Status::failed_precondition(format!(
            "cannot watch from version {after}, because the cluster has only reached {applied}: list the records again"
        )));
    }

    let watch = Watch { kinds, id, after };
    let watcher =
        Watcher { raft, index, rights, watch, due: BTreeSet::new(), due_until: after, told: None };
    Ok(futures::stream::try_unfold((watcher, over), async |(mut watcher, over)| {
        let reply =
            over.run_until_cancelled(watcher.next()).await.ok_or_else(leadership_lost)??;
        Ok(Some((reply, (watcher, over))))
    }))
}

struct Watcher {
    raft: RaftHandle,
    index: Index,
    rights: Rights,
    /// The client's request. All changes up to `watch.after` have been sent.
    watch: Watch,
    /// The changed records that have not been sent yet.
    due: BTreeSet<RecordKey>,
    /// The version that the client reaches once `pending` is sent.
    due_until: u64,
    /// When the last message was sent.
    told: Option<Instant>,
}

impl Watcher {
    async fn next(&mut self) -> Result<pb::ChangesReply, Status> {
        let mut applied = self.raft.watch_applied();
        while self.due.is_empty() {
            applied.mark_unchanged();
            let until = self.raft.records().applied();
            self.find_due(until)?;
            if !self.due.is_empty()
                || self.told.is_none_or(|told| {
                    told.elapsed() >= VERSION_INTERVAL && self.due_until > self.watch.after
                })
            {
                break;
            }

            if self.due_until == until {
                applied.changed().await.map_err(|_| leadership_lost())?;
                sleep(PAUSE).await;
            }
        }

        let (records, index, mut due) =
            (self.raft.records(), self.index.clone(), std::mem::take(&mut self.due));
        let gone = due.iter().filter(|key| records.get_live(&key.kind, &key.id).is_none());
        index.reach(needed(&records, &Vec::from_iter(gone.map(|key| key.kind.as_str())))).await?;

        let (rights, is_one) = (self.rights.clone(), self.watch.id.is_some());
        let read = move || {
            let (mut json, mut bytes) = (Vec::new(), 0);
            while bytes < PAGE_BYTES_MAX
                && let Some(key) = due.pop_first()
            {
                let mut found = index.present(&records, &key)?;
                // Hide records that the caller may not see. A client watching just this record sees
                // a deletion, since another project has taken its id.
                if found.take_if(|it| !rights.sees(&records, &key.kind, &it.json)).is_some()
                    && !is_one
                {
                    continue;
                }

                let record = found.as_ref().map(recorded).transpose()?.map(|it| it.record);
                let change = to_json(&Change { kind: key.kind, id: key.id, record })?;
                let change = super::short_names::shorten(&rights, change);
                bytes += change.len();
                json.push(change);
            }
            Ok((json, due))
        };

        let changes_json;
        (changes_json, self.due) = blocking(read).await?;
        if self.due.is_empty() {
            self.watch.after = self.due_until;
        }
        self.told = Some(Instant::now());
        Ok(pb::ChangesReply { changes_json, version: self.watch.after })
    }

    fn find_due(&mut self, until: u64) -> Result<(), Status> {
        let Watch { kinds, id, .. } = &self.watch;
        let after = self.due_until;
        match (self.raft.written(after, until, WRITES_MAX), id) {
            (Some(written), _) if id.is_none() || after > 0 || self.told.is_some() => {
                let keys =
                    written.entries.into_iter().filter(|it| !it.is_archived).map(|it| it.key);
                let is_watched = |key: &RecordKey| {
                    kinds.contains(&key.kind) && id.as_ref().is_none_or(|id| *id == key.id)
                };
                (self.due, self.due_until) = (keys.filter(is_watched).collect(), written.version);
            }
            // A watcher of a single record needs only that record's current state.
            (_, Some(id)) => {
                (self.due, self.due_until) =
                    (kinds.iter().map(|kind| RecordKey::new(kind, id)).collect(), until);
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
