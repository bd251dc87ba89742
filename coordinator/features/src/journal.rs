//! A feature group's journal in the object store: object keys, types and encoding.
//!
//! Each object holds a format version, a checksum, and bincode content. Changing a type here
//! therefore needs a new format version, unless it adds an optional last field.

use std::collections::HashSet;

use bincode::config::standard;
use bincode::{Decode, Encode};
use serde::Deserialize;
use store::{Store, with_retries};

use crate::error::{FeatureStoreError, Result, run_on_thread_if};
use crate::streams::StreamProgress;

/// The first bytes of every object. The last byte is the format version.
const MAGIC: &[u8] = b"CFEA\x01";
/// Larger objects are decoded on a separate thread.
const MAX_INLINE_DECODE_BYTES: usize = 64 << 10;

/// A group's subfolders. The name of each object in them begins with a journal position.
pub(crate) const STEPS_FOLDER: &str = "steps";
pub(crate) const CHECKPOINTS_FOLDER: &str = "checkpoints";
pub(crate) const PARTS_FOLDER: &str = "parts";

/// The stored feature values for one id.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub(crate) struct FeatureRecord {
    pub(crate) event_ns: i128,
    pub(crate) expires_ms: Option<i64>,
    /// Whether this is a tombstone, which holds only the id and event time, and blocks older
    /// events.
    pub(crate) is_deleted: bool,
    /// The values, as a JSON object.
    pub(crate) values: String,
}

impl FeatureRecord {
    pub(crate) fn has_expired(&self, now_ms: i64) -> bool {
        self.expires_ms.is_some_and(|time| time <= now_ms)
    }

    pub(crate) fn parse_values<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_str(&self.values).map_err(damaged_record_error)
    }
}

pub(crate) fn damaged_record_error(error: serde_json::Error) -> FeatureStoreError {
    FeatureStoreError::Broken(format!("a record is damaged: {error}"))
}

/// The effect of a write on the online store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum OnlineEffect {
    /// Leaves the online record unchanged.
    Keep,
    Set,
    Remove,
}

/// A write to one record, with the effect that the leader decided on.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct RecordChange {
    pub(crate) id: String,
    pub(crate) entry: FeatureRecord,
    pub(crate) effect: OnlineEffect,
    /// When the write arrived. `None` if it adds no row to the offline store.
    pub(crate) offline_us: Option<i64>,
}

impl RecordChange {
    /// Returns the online record after this change. The result does not apply if the effect is
    /// [`OnlineEffect::Keep`].
    pub(crate) fn online_record(&self) -> Option<&FeatureRecord> {
        (self.effect == OnlineEffect::Set).then_some(&self.entry)
    }
}

/// An id and its new [`FeatureRecord`], encoded by [`to_bincode`]. `None` removes the record.
pub(crate) type OnlineEdit = (String, Option<Vec<u8>>);

/// Returns the online store edits for `changes`: the last one per id, sorted by id.
pub(crate) fn online_edits(changes: &[RecordChange]) -> Vec<OnlineEdit> {
    let mut seen_ids = HashSet::new();
    let latest_changes = changes
        .iter()
        .rev()
        .filter(|it| it.effect != OnlineEffect::Keep && seen_ids.insert(&it.id));
    let to_edit = |it: &RecordChange| (it.id.clone(), it.online_record().map(to_bincode));
    let mut edits = Vec::from_iter(latest_changes.map(to_edit));
    edits.sort_unstable_by(|(left_id, _), (right_id, _)| left_id.cmp(right_id));
    edits
}

/// The digest of a request that has an idempotency key.
pub(crate) type RequestDigest = [u8; 16];

/// The remembered response to a request that may be retried.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct WriteReceipt {
    pub(crate) key: RequestDigest,
    pub(crate) time_ms: i64,
    /// The number of the request's records that were too old to change the online store.
    pub(crate) historic_count: u64,
}

/// A numbered object in the journal.
#[derive(Debug, Encode, Decode)]
pub(crate) enum JournalStep {
    /// Marks the start of a new leader. A fence is never deleted, because the previous leader may
    /// try to write to its position at any time.
    Fence,
    /// A flush boundary. The changes since the previous cut go to the offline store, with `time_us`
    /// in their `write_time` column.
    Cut {
        time_us: i64,
    },
    Writes {
        changes: Vec<RecordChange>,
        receipts: Vec<WriteReceipt>,
        streams: StreamProgress,
    },
}

/// The state that results from all steps up to a cut.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct JournalCheckpoint {
    /// The cut's journal position.
    pub(crate) position: u64,
    /// The keys and sizes of objects that each hold a list of [`OnlineEdit`]s. Applying them in
    /// order, followed by the later steps, rebuilds the online store.
    pub(crate) parts: Vec<(String, u64)>,
    /// The total size of the parts when they were last rewritten.
    pub(crate) base_bytes: u64,
    pub(crate) receipts: Vec<WriteReceipt>,
    /// The positions of all fence steps so far.
    pub(crate) fences: Vec<u64>,
    /// The latest timestamp given to an offline row or a cut.
    pub(crate) clock_us: i64,
    pub(crate) streams: StreamProgress,
}

pub(crate) fn to_bincode(content: &impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(content, standard()).expect("writing to memory cannot fail")
}

pub(crate) fn from_bincode<T: Decode<()>>(bytes: &[u8]) -> Option<T> {
    Some(bincode::decode_from_slice(bytes, standard()).ok()?.0)
}

/// Encodes a journal object. A nonce makes the bytes unique, so a writer whose response was lost
/// can recognise its own object.
pub(crate) fn encode_object(content: &impl Encode) -> Vec<u8> {
    const HEADER_BYTES: usize = MAGIC.len() + blake3::OUT_LEN;
    let mut bytes = to_bincode(&([0_u8; HEADER_BYTES], store::nonce(), content));
    let (header, content) = bytes.split_at_mut(HEADER_BYTES);
    header.copy_from_slice(&[MAGIC, blake3::hash(content).as_bytes()].concat());
    bytes
}

fn decode_object<T: Decode<()>>(bytes: &[u8]) -> Option<T> {
    let (checksum, content) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
    let checksum_matches = blake3::hash(content).as_bytes() == checksum;
    from_bincode::<(String, T)>(checksum_matches.then_some(content)?).map(|(_, content)| content)
}

/// A feature group's folder in the object store.
#[derive(Clone)]
pub(crate) struct Journal {
    pub(crate) store: Store,
    pub(crate) folder: String,
}

impl Journal {
    pub(crate) fn key(&self, folder: &str, position: u64) -> String {
        format!("{}/{folder}/{position:016}", self.folder)
    }

    /// Returns the positions and keys in a subfolder, in order.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<(u64, String)>> {
        let folder = format!("{}/{folder}", self.folder);
        let objects = with_retries(|| self.store.list(&folder)).await?;
        let parse_position =
            |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
        Ok(objects.into_iter().filter_map(|it| Some((parse_position(&it.key)?, it.key))).collect())
    }

    /// Returns the position of the newest checkpoint, or 0 if there is none.
    pub(crate) async fn latest_checkpoint_position(&self) -> Result<u64> {
        Ok(self.list(CHECKPOINTS_FOLDER).await?.last().map_or(0, |(position, _)| *position))
    }

    pub(crate) async fn read<T: Decode<()> + Send + 'static>(&self, key: String) -> Result<T> {
        let bytes = with_retries(|| self.store.get(&key)).await?;
        run_on_thread_if(bytes.len() > MAX_INLINE_DECODE_BYTES, move || decode_object(&bytes)).await.ok_or_else(|| {
            FeatureStoreError::Broken(format!(
                "`{key}` in the store is damaged, or a newer release wrote it: restore it, or delete the feature group"
            ))
        })
    }
}
