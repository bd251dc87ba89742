//! A coordinator's record index, which serves filtered, sorted and paginated lists.
//!
//! The index consists of two SQLite databases with the same tables: one in memory for the records
//! in Raft, and a file for the archived ones. Both are caches. Updates and list queries run on
//! other threads, so they delay neither Raft nor the leader loop, which reads only single records.
//!
//! SQLite is used only for storage. The *cells* (field values) are kept in sorted columns
//! (`block.rs`, `column.rs`), which `select.rs` searches.

mod archived;
mod block;
mod column;
mod documents;
mod experiments;
mod lists;
mod matcher;
mod query;
mod select;
mod table;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use api::protocol::command::MAX_REPLY_BYTES;
use api::protocol::query::Query;
use api::records::KIND_NAME;
use api::tracking::KIND_EXPERIMENT;
pub(crate) use coordinator_core::filter::resolve_kinds;
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Records, VersionedRecord};
use tokio::sync::Mutex;
use tonic::Status;

use self::archived::ArchiveIndex;
pub(crate) use self::archived::IndexError;
use self::lists::{IndexSnapshot, LiveIndex, is_superseded};
use self::query::ValidatedQuery;
use crate::raft_node::RaftHandle;
use crate::rpc::status::rejection_status;

/// The largest total size of the records in a `List` response.
const MAX_LIST_BYTES: usize = MAX_REPLY_BYTES - (1 << 20);
/// The bytes that a `List` response adds per record: the version and two field names.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// The record index. Cheap to clone, and dereferences to the archived part.
#[derive(Clone, Debug)]
pub(crate) struct RecordIndex {
    cluster_id: Arc<str>,
    archived: Arc<ArchiveIndex>,
    live: Arc<Mutex<LiveIndex>>,
}

impl Deref for RecordIndex {
    type Target = ArchiveIndex;

    fn deref(&self) -> &ArchiveIndex {
        &self.archived
    }
}

impl RecordIndex {
    /// Opens the index in a folder that no other process uses.
    pub(crate) fn open(folder: &Path, cluster_id: &str) -> Result<Self, IndexError> {
        let archived = Arc::new(ArchiveIndex::open(folder, cluster_id)?);
        Ok(Self {
            cluster_id: cluster_id.into(),
            archived,
            live: Arc::new(Mutex::new(LiveIndex::new()?)),
        })
    }

    /// Returns one page of results as JSON. The page reflects everything that this coordinator has
    /// applied.
    pub(crate) async fn query_page(
        &self,
        raft: &RaftHandle,
        query: &Query,
    ) -> Result<Vec<u8>, Status> {
        let mut query = query.clone();
        if query.filter.iter().any(|condition| condition.field == "experiment") {
            let records = raft.records();
            self.wait_for_position(required_position(&records, &[KIND_EXPERIMENT, KIND_NAME]))
                .await?;
            experiments::resolve_titles(&records, &mut query).map_err(rejection_status)?;
        }

        let query =
            ValidatedQuery::new(&query, &self.cluster_id).map_err(Status::invalid_argument)?;
        let mut kinds: Vec<&str> =
            query.kinds.iter().copied().filter(|kind| query.may_match_archived(kind)).collect();
        kinds.extend(query.needs_experiments().then_some(KIND_EXPERIMENT));

        let page = self.with_snapshot(raft, &kinds, move |snapshot| snapshot.page(&query)).await?;
        page.map_err(Status::invalid_argument)
    }

    /// Returns the number of records by kind and state.
    pub(crate) async fn counts(
        &self,
        raft: &RaftHandle,
    ) -> Result<Vec<(&'static str, String, u64)>, Status> {
        self.with_snapshot(
            raft,
            &Vec::from_iter(KINDS.iter().map(|kind| kind.name())),
            |snapshot| snapshot.counts(),
        )
        .await
    }

    /// Returns all records of a kind whose ids begin with `id_prefix`, sorted by id.
    pub(crate) async fn list_all(
        &self,
        raft: &RaftHandle,
        kind: String,
        id_prefix: String,
    ) -> Result<Vec<VersionedRecord>, Status> {
        let records = raft.records();
        let archived = Arc::clone(&self.archived);
        let min_position = required_position(&records, &[&kind]);
        self.wait_for_position(min_position).await?;

        run_blocking(move || {
            let mut records_by_id = BTreeMap::new();
            let mut bytes = 0;
            let mut add = |id: String, record: VersionedRecord| {
                bytes += record.json.len() + RECORD_OVERHEAD_BYTES;
                records_by_id.insert(id, record);
                bytes <= MAX_LIST_BYTES
            };
            // `add` returns false at the size limit. An archived record is skipped if Raft has a
            // newer version or a tombstone.
            if records.list_live(&kind, &id_prefix).all(|(key, record)| add(key.id.clone(), record.clone())) {
                let visit = |id: String, record| is_superseded(&records, &kind, &id) || add(id, record);
                archived.read_snapshot(min_position, |db| archived::for_each_record(db, &kind, &id_prefix, "", visit))?;
            }

            if bytes > MAX_LIST_BYTES {
                return Err(Status::resource_exhausted(format!(
                    "there are more than {MAX_REPLY_BYTES} bytes of `{kind}` records: use a longer id prefix, or a \
                     newer client, which reads them in pages"
                )));
            }
            Ok(records_by_id.into_values().collect())
        })
        .await
    }

    /// Returns a record as of the version of `records`, or a later one. This call blocks.
    pub(crate) fn current_record(
        &self,
        records: &Records,
        key: &RecordKey,
    ) -> Result<Option<VersionedRecord>, IndexError> {
        if is_superseded(records, &key.kind, &key.id) {
            return Ok(records.get_live(&key.kind, &key.id).cloned());
        }
        self.archived.read_snapshot(required_position(records, &[&key.kind]), |db| {
            archived::get(db, &key.kind, &key.id)
        })
    }

    async fn with_snapshot<T: Send + 'static>(
        &self,
        raft: &RaftHandle,
        kinds: &[&str],
        read: impl FnOnce(&IndexSnapshot<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        // Do the potentially long wait before taking the lock.
        self.wait_for_position(required_position(&raft.records(), kinds)).await?;

        let mut live = Arc::clone(&self.live).lock_owned().await;
        let records = raft.records();
        let raft = raft.clone();
        let archived = Arc::clone(&self.archived);
        let min_position = required_position(&records, kinds);
        self.wait_for_position(min_position).await?;

        run_blocking(move || {
            let changed_keys = live
                .applied_index
                .and_then(|after| raft.changes_between(after, records.applied_index(), usize::MAX));
            let changed_keys = changed_keys.map(|changed_keys| {
                changed_keys.entries.into_iter().map(|entry| entry.key).collect()
            });
            live.update(&records, changed_keys).map_err(IndexError::from)?;
            Ok(archived.read_snapshot(min_position, |archived| {
                read(&IndexSnapshot { records: &records, live: &live, archived })
            })?)
        })
        .await
    }
}

/// Returns the position (archive batch number) that the index must have loaded to contain all
/// records of these kinds.
pub(crate) fn required_position(records: &Records, kinds: &[&str]) -> u64 {
    let head = records.archive_head();
    if head.kinds.iter().any(|kind| kinds.contains(&kind.as_str())) {
        head.evicted_through
    } else {
        0
    }
}

/// Runs work that may block on the disk on a separate thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}
