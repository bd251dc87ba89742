//! Writes, reads and deletes archive segments: the objects that hold batches of finished records.
//! The *head* is the archive's list of segments.

use std::collections::BTreeSet;
use std::time::Duration;

use api::NodeId;
use coordinator_core::records::{ArchiveHead, ArchiveSegment};
use coordinator_core::store_move::StoreMove;
use history::records::{self as format, MAX_SEGMENT_BYTES, RecordEntry, SegmentError};
use store::{Store, StoreError};

use crate::leader::attempts::{StoreRequestError, with_timeout};

/// The timeout for one store request.
const STORE_TIMEOUT: Duration = Duration::from_secs(120);
/// A user marks a segment as lost by creating an object with the segment's key plus this suffix.
const LOST_SUFFIX: &str = ".lost";
/// Maximum number of records in a batch. A batch leaves Raft in one transaction.
const MAX_BATCH_RECORDS: usize = 8_000;
/// The size at which a batch ends early.
const MAX_BATCH_BYTES: u64 = 8 << 20;

/// An error from reading or writing the archive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error(transparent)]
    Store(#[from] StoreRequestError),
    #[error(
        "{cause}; restore this segment from a backup, or discard its records by creating the empty object `{key}{LOST_SUFFIX}`"
    )]
    Unreadable { key: String, cause: String },
    #[error("{0}")]
    Other(String),
}

impl ArchiveError {
    pub(super) fn other(cause: impl ToString) -> Self {
        Self::Other(cause.to_string())
    }
}

/// Runs slow, blocking work on a separate thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ArchiveError> {
    tokio::task::spawn_blocking(work).await.map_err(ArchiveError::other)
}

/// Takes as many entries as fit in one batch.
pub(super) fn next_batch(entries: &mut impl Iterator<Item = RecordEntry>) -> Vec<RecordEntry> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < MAX_BATCH_RECORDS
        && bytes < MAX_BATCH_BYTES
        && let Some(entry) = entries.next()
    {
        bytes += entry.estimated_bytes();
        batch.push(entry);
    }
    batch
}

/// Rewrites the URIs in `entries` so that they point to the current store.
fn apply_store_moves(mut entries: Vec<RecordEntry>, moves: &[StoreMove]) -> Vec<RecordEntry> {
    for rewriter in moves.iter().map(StoreMove::rewriter) {
        for RecordEntry { kind, record, .. } in &mut entries {
            let json =
                record.as_ref().and_then(|it| rewriter.rewrite_record(kind, it.get().as_bytes()));
            if let Some(rewritten_record) = json.and_then(|json| serde_json::from_slice(&json).ok())
            {
                *record = Some(rewritten_record);
            }
        }
    }
    entries
}

/// The archive's segments in an object store.
#[derive(Clone, Debug)]
pub(crate) struct SegmentStore(pub(crate) Store);

impl SegmentStore {
    /// Writes the next batch, and returns a new head that includes it.
    pub(super) async fn append(
        &self,
        head: &ArchiveHead,
        batch: Vec<RecordEntry>,
    ) -> Result<ArchiveHead, ArchiveError> {
        let mut head = head.clone();
        if head.folder.is_empty() {
            head.folder = store::nonce();
        }
        head.kinds.extend(batch.iter().map(|entry| entry.kind.clone()));

        let tombstone_time_ms = Some(api::now_ms());
        let (last_batch, nonce, origin_nonce) =
            (head.last_batch() + 1, String::new(), store::nonce());
        let template = ArchiveSegment {
            last_batch,
            nonce,
            origin_nonce,
            bytes: 0,
            oldest_tombstone_ms: tombstone_time_ms,
            moves: Vec::new(),
        };
        let segment = self.write(&head, &template, batch).await?;
        head.segments.push(segment);
        Ok(head)
    }

    /// Writes a segment that replaces `template`. The key is always new, so that neither a deposed
    /// leader nor a timed-out request can overwrite a live segment.
    pub(super) async fn write(
        &self,
        head: &ArchiveHead,
        template: &ArchiveSegment,
        entries: Vec<RecordEntry>,
    ) -> Result<ArchiveSegment, ArchiveError> {
        let has_tombstones = entries.iter().any(|entry| entry.record.is_none());
        let segment = ArchiveSegment {
            nonce: store::nonce(),
            bytes: entries.iter().map(RecordEntry::estimated_bytes).sum(),
            oldest_tombstone_ms: template.oldest_tombstone_ms.filter(|_| has_tombstones),
            // The moves were applied when the entries were read.
            moves: Vec::new(),
            ..template.clone()
        };

        let object_key = segment_key(head, &segment);
        let owned_key = object_key.clone();
        let bytes = run_blocking(move || format::encode(&owned_key, &entries)).await?;
        let bytes = bytes.map_err(ArchiveError::other)?;
        with_timeout(STORE_TIMEOUT, self.0.check_encryption_key()).await?;
        with_timeout(STORE_TIMEOUT, self.0.put(&object_key, bytes.clone().into())).await?;

        // Read the segment back: once the head lists it, every coordinator must be able to load it.
        if with_timeout(STORE_TIMEOUT, self.0.get_bounded(&object_key, MAX_SEGMENT_BYTES)).await?
            != bytes
        {
            return Err(ArchiveError::Other(format!(
                "`{object_key}` is not what was just written"
            )));
        }
        Ok(segment)
    }

    pub(super) async fn read(
        &self,
        head: &ArchiveHead,
        segment: &ArchiveSegment,
    ) -> Result<Vec<RecordEntry>, ArchiveError> {
        let key = segment_key(head, segment);
        let owned_key = key.clone();
        let moves = segment.moves.clone();
        let decode = move |bytes: &[u8]| {
            format::decode(&owned_key, bytes).map(|entries| apply_store_moves(entries, &moves))
        };

        let cause =
            match with_timeout(STORE_TIMEOUT, self.0.get_bounded(&key, MAX_SEGMENT_BYTES)).await {
                Ok(bytes) => match run_blocking(move || decode(&bytes)).await? {
                    Ok(entries) => return Ok(entries),
                    Err(error @ SegmentError::Format(_)) => {
                        return Err(ArchiveError::Other(format!("cannot read `{key}`: {error}")));
                    }
                    Err(error) => format!("cannot read `{key}` in {}: {error}", self.0.location()),
                },
                Err(StoreRequestError::Store(
                    error @ (StoreError::NotFound { .. }
                    | StoreError::Corrupt { .. }
                    | StoreError::TooLarge { .. }),
                )) => error.to_string(),
                Err(error) => return Err(error.into()),
            };
        Err(ArchiveError::Unreadable { key, cause })
    }

    /// Returns the keys of all objects in the segment folder.
    pub(super) async fn list(&self, head: &ArchiveHead) -> Result<BTreeSet<String>, ArchiveError> {
        let objects =
            with_timeout(STORE_TIMEOUT, self.0.list(&format::segment_folder(&head.folder))).await?;
        Ok(objects.into_iter().map(|object| object.key).collect())
    }

    /// Checks that the store has all segments.
    pub(super) async fn check_present(&self, head: &ArchiveHead) -> Result<(), ArchiveError> {
        let listed_keys = self.list(head).await?;
        match head
            .segments
            .iter()
            .find(|segment| !listed_keys.contains(&segment_key(head, segment)))
        {
            Some(missing) => self.read(head, missing).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the index of a segment that a user has marked as lost, and the reason that it cannot
    /// be read.
    pub(super) async fn find_lost_segment(
        &self,
        head: &ArchiveHead,
    ) -> Result<Option<(usize, String)>, ArchiveError> {
        let listed_keys = self.list(head).await?;
        for (index, segment) in head.segments.iter().enumerate() {
            if listed_keys.contains(&(segment_key(head, segment) + LOST_SUFFIX))
                && let Err(ArchiveError::Unreadable { cause, .. }) = self.read(head, segment).await
            {
                return Ok(Some((index, cause)));
            }
        }
        Ok(None)
    }

    /// Deletes the listed objects that the head does not reference. The head must have been
    /// committed after the listing, which proves that no later leader wrote any of them.
    pub(super) async fn delete_unreferenced(
        &self,
        head: &ArchiveHead,
        mut listed_keys: BTreeSet<String>,
    ) -> Result<(), ArchiveError> {
        for segment in &head.segments {
            listed_keys.remove(&segment_key(head, segment));
        }
        // Keep segments with batches beyond the head. If the coordinators were restored from an
        // older backup, those segments may be the only copy of their records.
        listed_keys
            .retain(|key| format::parse_last_batch(key).is_some_and(|it| it <= head.last_batch()));
        Ok(with_timeout(STORE_TIMEOUT, self.0.delete_all(Vec::from_iter(listed_keys))).await?)
    }

    /// Writes a witness object, which shows the other coordinators that this one shares their
    /// store.
    pub(super) async fn write_witness(&self, node: NodeId) -> Result<(), ArchiveError> {
        let content = node.to_string().into();
        // Do not overwrite an existing witness, which may belong to another cluster.
        with_timeout(STORE_TIMEOUT, self.0.put_if_absent(&format::witness_key(node), content))
            .await?;
        Ok(())
    }

    /// Checks that coordinator `node` could load what this one writes.
    pub(super) async fn check_witness(&self, node: NodeId) -> Result<(), ArchiveError> {
        match with_timeout(STORE_TIMEOUT, self.0.size(&format::witness_key(node))).await {
            Err(StoreRequestError::Store(error)) if error.is_not_found() => {
                Err(ArchiveError::Other(format!(
                    "coordinator {node} has never written to {}: start it with this release, and give all \
                     coordinators the same `store.uri`",
                    self.0.location()
                )))
            }
            result => Ok(result.map(drop)?),
        }
    }
}

fn segment_key(head: &ArchiveHead, segment: &ArchiveSegment) -> String {
    format::segment_key(&head.folder, segment.last_batch, &segment.nonce)
}
