//! A coordinator's record index, which serves filtered, sorted and paginated lists.
//!
//! The index consists of two SQLite databases with the same tables: one in memory for the records
//! in Raft, and a file for the archived ones. Both are caches. The Raft thread does no work for
//! them, and the leader loop reads only single records.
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

use api::protocol::command::REPLY_BYTES_MAX;
use api::protocol::query::Query;
use api::records::KIND_NAME;
use api::tracking::KIND_EXPERIMENT;
pub(crate) use coordinator_core::filter::kinds_named;
use coordinator_core::kinds::KINDS;
use coordinator_core::{RecordKey, Records, Versioned};
use tokio::sync::Mutex;
use tonic::Status;

use self::archived::Archived;
pub(crate) use self::archived::IndexError;
use self::lists::{Live, Sources, is_hidden};
use self::query::Checked;
use crate::raft_node::RaftHandle;
use crate::rpc::status::refused;

/// The largest total size of the records in a `List` response.
const LIST_BYTES_MAX: usize = REPLY_BYTES_MAX - (1 << 20);
/// The bytes that a `List` response adds per record: the version and two field names.
const RECORD_OVERHEAD: usize = 48;

/// The record index. Cheap to clone, and dereferences to the archived part.
#[derive(Clone, Debug)]
pub(crate) struct Index {
    cluster_id: Arc<str>,
    archived: Arc<Archived>,
    live: Arc<Mutex<Live>>,
}

impl Deref for Index {
    type Target = Archived;

    fn deref(&self) -> &Archived {
        &self.archived
    }
}

impl Index {
    /// Opens the index in a folder that no other process uses.
    pub(crate) fn open(folder: &Path, cluster_id: &str) -> Result<Self, IndexError> {
        let archived = Arc::new(Archived::open(folder, cluster_id)?);
        Ok(Self {
            cluster_id: cluster_id.into(),
            archived,
            live: Arc::new(Mutex::new(Live::new()?)),
        })
    }

    /// Returns one page of results as JSON. The page reflects everything that this coordinator has
    /// applied.
    pub(crate) async fn page(&self, raft: &RaftHandle, query: &Query) -> Result<Vec<u8>, Status> {
        let mut query = query.clone();
        if query.filter.iter().any(|condition| condition.field == "experiment") {
            let records = raft.records();
            self.reach(needed(&records, &[KIND_EXPERIMENT, KIND_NAME])).await?;
            experiments::resolve_titles(&records, &mut query).map_err(refused)?;
        }

        let query = Checked::new(&query, &self.cluster_id).map_err(Status::invalid_argument)?;
        let mut kinds: Vec<&str> =
            query.kinds.iter().copied().filter(|kind| query.lists_ended(kind)).collect();
        kinds.extend(query.needs_experiments().then_some(KIND_EXPERIMENT));

        let page = self.read(raft, &kinds, move |sources| sources.page(&query)).await?;
        page.map_err(Status::invalid_argument)
    }

    /// Returns the number of records by kind and state.
    pub(crate) async fn counts(
        &self,
        raft: &RaftHandle,
    ) -> Result<Vec<(&'static str, String, u64)>, Status> {
        self.read(raft, &Vec::from_iter(KINDS.iter().map(|kind| kind.name())), |sources| {
            sources.counts()
        })
        .await
    }

    /// Returns all records of a kind whose ids begin with `id_prefix`, sorted by id.
    pub(crate) async fn all(
        &self,
        raft: &RaftHandle,
        kind: String,
        id_prefix: String,
    ) -> Result<Vec<Versioned>, Status> {
        let (records, archived) = (raft.records(), Arc::clone(&self.archived));
        let needed = needed(&records, &[&kind]);
        self.reach(needed).await?;

        blocking(move || {
            let (mut all, mut bytes) = (BTreeMap::new(), 0);
            let mut add = |id: String, record: Versioned| {
                bytes += record.json.len() + RECORD_OVERHEAD;
                all.insert(id, record);
                bytes <= LIST_BYTES_MAX
            };
            if records.live(&kind, &id_prefix).all(|(key, record)| add(key.id.clone(), record.clone())) {
                let visit = |id: String, record| is_hidden(&records, &kind, &id) || add(id, record);
                archived.read(needed, |db| archived::each(db, &kind, &id_prefix, "", visit))?;
            }

            if bytes > LIST_BYTES_MAX {
                return Err(Status::resource_exhausted(format!(
                    "there are more than {REPLY_BYTES_MAX} bytes of `{kind}` records: use a longer id prefix, or a \
                     newer client, which reads them in pages"
                )));
            }
            Ok(all.into_values().collect())
        })
        .await
    }

    /// Returns a record as of the version of `records`, or a later one. This call blocks.
    pub(crate) fn present(
        &self,
        records: &Records,
        key: &RecordKey,
    ) -> Result<Option<Versioned>, IndexError> {
        if is_hidden(records, &key.kind, &key.id) {
            return Ok(records.get_live(&key.kind, &key.id).cloned());
        }
        self.archived
            .read(needed(records, &[&key.kind]), |db| archived::get(db, &key.kind, &key.id))
    }

    async fn read<T: Send + 'static>(
        &self,
        raft: &RaftHandle,
        kinds: &[&str],
        read: impl FnOnce(&Sources<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        // Do the potentially long wait before taking the lock.
        self.reach(needed(&raft.records(), kinds)).await?;

        let mut live = Arc::clone(&self.live).lock_owned().await;
        let (records, raft, archived) = (raft.records(), raft.clone(), Arc::clone(&self.archived));
        let needed = needed(&records, kinds);
        self.reach(needed).await?;

        blocking(move || {
            let written =
                live.applied.and_then(|after| raft.written(after, records.applied(), usize::MAX));
            let written =
                written.map(|written| written.entries.into_iter().map(|entry| entry.key).collect());
            live.follow(&records, written).map_err(IndexError::from)?;
            Ok(archived.read(needed, |archived| {
                read(&Sources { records: &records, live: &live, archived })
            })?)
        })
        .await
    }
}

/// Returns the position that the index must have reached to contain all records of these kinds.
pub(crate) fn needed(records: &Records, kinds: &[&str]) -> u64 {
    let head = records.head();
    if head.kinds.iter().any(|kind| kinds.contains(&kind.as_str())) { head.needed } else { 0 }
}

/// Runs work that may block on the disk on a separate thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}
