//! Writes, reads and deletes the segments of the archive.

use std::collections::BTreeSet;
use std::time::Duration;

use api::NodeId;
use coordinator_core::moved::Move;
use coordinator_core::records::{Head, Segment};
use history::records::{self as format, Entry, SEGMENT_BYTES_MAX, SegmentError};
use store::{Store, StoreError};

use crate::leader::attempts::{AttemptError, in_time};

/// The timeout for one store request.
const STORE_WAIT: Duration = Duration::from_secs(120);
/// A user marks a segment as lost by creating an object with the segment's key plus this suffix.
const LOST: &str = ".lost";
/// The most records in a batch. A batch leaves Raft in one transaction.
const BATCH_RECORDS: usize = 8_000;
/// The size at which a batch ends early.
const BATCH_BYTES: u64 = 8 << 20;

/// An error from reading or writing the archive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error(transparent)]
    Store(#[from] AttemptError),
    #[error(
        "{cause}; restore this segment from a backup, or give up its records by creating the empty object `{key}{LOST}`"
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
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ArchiveError> {
    tokio::task::spawn_blocking(work).await.map_err(ArchiveError::other)
}

/// Takes as many entries as fit in one batch.
pub(super) fn next_batch(entries: &mut impl Iterator<Item = Entry>) -> Vec<Entry> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_RECORDS
        && bytes < BATCH_BYTES
        && let Some(entry) = entries.next()
    {
        bytes += entry.bytes();
        batch.push(entry);
    }
    batch
}

/// Rewrites the URIs in `entries` so that they point to the current store.
fn moved(mut entries: Vec<Entry>, moves: &[Move]) -> Vec<Entry> {
    for mover in moves.iter().map(Move::mover) {
        for Entry { kind, record, .. } in &mut entries {
            let json = record.as_ref().and_then(|it| mover.record(kind, it.get().as_bytes()));
            if let Some(new) = json.and_then(|json| serde_json::from_slice(&json).ok()) {
                *record = Some(new);
            }
        }
    }
    entries
}

/// The archive's segments in an object store.
#[derive(Clone, Debug)]
pub(crate) struct Segments(pub(crate) Store);

impl Segments {
    /// Writes the next batch, and returns a new head that includes it.
    pub(super) async fn append(
        &self,
        head: &Head,
        batch: Vec<Entry>,
    ) -> Result<Head, ArchiveError> {
        let mut head = head.clone();
        if head.folder.is_empty() {
            head.folder = store::nonce();
        }
        head.kinds.extend(batch.iter().map(|entry| entry.kind.clone()));

        let deleted_ms = Some(api::now_ms());
        let (last, nonce, mark) = (head.last() + 1, String::new(), store::nonce());
        let like = Segment { last, nonce, mark, bytes: 0, deleted_ms, moves: Vec::new() };
        let written = self.write(&head, &like, batch).await?;
        head.segments.push(written);
        Ok(head)
    }

    /// Writes a segment that replaces `template`. The key is always new, so that neither a deposed
    /// leader nor a timed-out request can overwrite a live segment.
    pub(super) async fn write(
        &self,
        head: &Head,
        like: &Segment,
        entries: Vec<Entry>,
    ) -> Result<Segment, ArchiveError> {
        let has_tombstones = entries.iter().any(|entry| entry.record.is_none());
        let segment = Segment {
            nonce: store::nonce(),
            bytes: entries.iter().map(Entry::bytes).sum(),
            deleted_ms: like.deleted_ms.filter(|_| has_tombstones),
            // The moves were applied when the entries were read.
            moves: Vec::new(),
            ..like.clone()
        };

        let object_key = key(head, &segment);
        let owned_key = object_key.clone();
        let bytes = blocking(move || format::encode(&owned_key, &entries)).await?;
        let bytes = bytes.map_err(ArchiveError::other)?;
        in_time(STORE_WAIT, self.0.check_key()).await?;
        in_time(STORE_WAIT, self.0.put(&object_key, bytes.clone().into())).await?;

        // Read the segment back: once the head lists it, every coordinator must be able to load it.
        if in_time(STORE_WAIT, self.0.get_bounded(&object_key, SEGMENT_BYTES_MAX)).await? != bytes {
            return Err(ArchiveError::Other(format!("`{object_key}` is not what was just written")));
        }
        Ok(segment)
    }

    pub(super) async fn read(
        &self,
        head: &Head,
        segment: &Segment,
    ) -> Result<Vec<Entry>, ArchiveError> {
        let key = key(head, segment);
        let owned_key = key.clone();
        let moves = segment.moves.clone();
        let decode = move |bytes: &[u8]| format::decode(&owned_key, bytes).map(|entries| moved(entries, &moves));

        let cause = match in_time(STORE_WAIT, self.0.get_bounded(&key, SEGMENT_BYTES_MAX)).await {
            Ok(bytes) => match blocking(move || decode(&bytes)).await? {
                Ok(entries) => return Ok(entries),
                Err(error @ SegmentError::Format(_)) => {
                    return Err(ArchiveError::Other(format!("cannot read `{key}`: {error}")));
                }
                Err(error) => format!("cannot read `{key}` in {}: {error}", self.0.place()),
            },
            Err(AttemptError::Store(
                error @ (StoreError::NotFound { .. }
                | StoreError::Corrupt { .. }
                | StoreError::TooLarge { .. }),
            )) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        Err(ArchiveError::Unreadable { key, cause })
    }

    /// Returns the keys of all objects in the segment folder.
    pub(super) async fn list(&self, head: &Head) -> Result<BTreeSet<String>, ArchiveError> {
        let found = in_time(STORE_WAIT, self.0.list(&format::folder(&head.folder))).await?;
        Ok(found.into_iter().map(|object| object.key).collect())
    }

    /// Checks that the store has all segments.
    pub(super) async fn check_present(&self, head: &Head) -> Result<(), ArchiveError> {
        let listed = self.list(head).await?;
        match head.segments.iter().find(|segment| !listed.contains(&key(head, segment))) {
            Some(missing) => self.read(head, missing).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns the index of a segment that a user has marked as lost, and the reason that it cannot
    /// be read.
    pub(super) async fn given_up(
        &self,
        head: &Head,
    ) -> Result<Option<(usize, String)>, ArchiveError> {
        let listed = self.list(head).await?;
        for (at, segment) in head.segments.iter().enumerate() {
            if listed.contains(&(key(head, segment) + LOST))
                && let Err(ArchiveError::Unreadable { cause, .. }) = self.read(head, segment).await
            {
                return Ok(Some((at, cause)));
            }
        }
        Ok(None)
    }

    /// Deletes the listed objects that the head does not reference. The head must have been
    /// committed after the listing, which proves that no later leader wrote any of them.
    pub(super) async fn delete_others(
        &self,
        head: &Head,
        mut listed: BTreeSet<String>,
    ) -> Result<(), ArchiveError> {
        for segment in &head.segments {
            listed.remove(&key(head, segment));
        }
        // Later segments may be the only copy, if the coordinators were restored from an older
        // backup than the store.
        listed.retain(|key| format::last_of(key).is_some_and(|it| it <= head.last()));
        Ok(in_time(STORE_WAIT, self.0.delete_all(Vec::from_iter(listed))).await?)
    }

    /// Writes a witness object, which shows the other coordinators that this one shares their
    /// store.
    pub(super) async fn witness(&self, node: NodeId) -> Result<(), ArchiveError> {
        let content = node.to_string().into();
        // An existing witness may belong to another cluster.
        in_time(STORE_WAIT, self.0.put_if_absent(&format::witness(node), content)).await?;
        Ok(())
    }

    /// Checks that coordinator `node` could load what this one writes.
    pub(super) async fn check_witness(&self, node: NodeId) -> Result<(), ArchiveError> {
        match in_time(STORE_WAIT, self.0.size(&format::witness(node))).await {
            Err(AttemptError::Store(error)) if error.is_not_found() => {
                Err(ArchiveError::Other(format!(
                    "coordinator {node} has never written to {}: start it with this release, and give all \
                     coordinators the same `store.uri`",
                    self.0.place()
                )))
            }
            found => Ok(found.map(drop)?),
        }
    }
}

fn key(head: &Head, segment: &Segment) -> String {
    format::key(&head.folder, segment.last, &segment.nonce)
}
