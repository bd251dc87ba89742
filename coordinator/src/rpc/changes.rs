//! Sends a client the changes of records after a version, until it leaves or this coordinator no longer leads.
//!
//! The journal says which records were written, and their present state is sent. So a slow client skips states, and
//! nothing is queued for it.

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

/// Writes that are looked at in one go.
const WRITES_MAX: usize = 1_000;
/// Shortest time between two looks at a busy cluster.
const PAUSE: Duration = Duration::from_millis(10);
/// How often a client without changes is told the version, so that it does not get too old.
const VERSION_INTERVAL: Duration = Duration::from_secs(1);

/// The stream. It only ends with an error.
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
    /// The client has all changes up to its `after`.
    watch: Watch,
    /// The records that are still to be sent, and the version that the client has then.
    due: BTreeSet<RecordKey>,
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
                // Who waits for one record is told that it is gone: another project has taken its id.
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
            // The present state of one record is all that its watcher can have missed.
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
