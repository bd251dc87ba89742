//! The objects of a group in the store: their keys and their bytes.
//!
//! An object has its format, a checksum, and its content in bincode. So a change of a type here needs a new format.

use std::collections::HashSet;

use bincode::config::standard;
use bincode::{Decode, Encode};
use serde::Deserialize;
use store::{Store, with_retries};

use crate::error::{Error, Result, compute};

/// The first bytes of an object. The last one is its format.
const MAGIC: &[u8] = b"CFEA\x01";
/// Larger objects are read on a thread of their own.
const SHORT_BYTES: usize = 64 << 10;

/// The folders of a group. The name of each object in them begins with a position in the journal.
pub(crate) const STEPS: &str = "steps";
pub(crate) const CHECKPOINTS: &str = "checkpoints";
pub(crate) const PARTS: &str = "parts";

/// A record.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub(crate) struct Entry {
    pub(crate) event_ns: i128,
    pub(crate) expires_ms: Option<i64>,
    /// It has only the id and the event time, and keeps older events out.
    pub(crate) is_deleted: bool,
    /// An object of JSON.
    pub(crate) values: String,
}

impl Entry {
    pub(crate) fn has_expired(&self, now_ms: i64) -> bool {
        self.expires_ms.is_some_and(|time| time <= now_ms)
    }

    pub(crate) fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_str(&self.values).map_err(damaged)
    }
}

pub(crate) fn damaged(error: serde_json::Error) -> Error {
    Error::Broken(format!("a record is damaged: {error}"))
}

/// What the online store does with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Effect {
    Keep,
    Set,
    Remove,
}

/// A write, as the leader has decided it.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Change {
    pub(crate) id: String,
    pub(crate) entry: Entry,
    pub(crate) effect: Effect,
    /// When it came, if it is a row of the offline store.
    pub(crate) offline_us: Option<i64>,
}

impl Change {
    /// What the online store has after it, unless its effect is [`Effect::Keep`].
    pub(crate) fn online(&self) -> Option<&Entry> {
        (self.effect == Effect::Set).then_some(&self.entry)
    }
}

/// An id, and its new [`Entry`] as [`pack`] gives it. Absent: it is removed.
pub(crate) type Edit = (String, Option<Vec<u8>>);

/// What changes do to the online store: the last one of each id, in the order of the ids.
pub(crate) fn edits(changes: &[Change]) -> Vec<Edit> {
    let mut seen = HashSet::new();
    let last = changes.iter().rev().filter(|it| it.effect != Effect::Keep && seen.insert(&it.id));
    let edit = |it: &Change| (it.id.clone(), it.online().map(pack));
    let mut edits = Vec::from_iter(last.map(edit));
    edits.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    edits
}

/// A digest of a request that has a key.
pub(crate) type Key = [u8; 16];

/// The answer to a request that may come again.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct Receipt {
    pub(crate) key: Key,
    pub(crate) time_ms: i64,
    pub(crate) historic: u64,
}

/// An object of the journal.
#[derive(Debug, Encode, Decode)]
pub(crate) enum Step {
    /// A leader begins. It is never deleted, because the former leader may try to write here at any time.
    Fence,
    /// The changes since the last cut go to the offline store, with this `write_time`.
    Cut {
        time_us: i64,
    },
    Writes {
        changes: Vec<Change>,
        receipts: Vec<Receipt>,
    },
}

/// What the steps up to a cut have left.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct Checkpoint {
    /// That of the cut.
    pub(crate) position: u64,
    /// The keys and sizes of lists of [`Edit`]s. In this order, and with the later steps, they give the online store.
    pub(crate) parts: Vec<(String, u64)>,
    /// Their size when they were last written anew.
    pub(crate) base_bytes: u64,
    pub(crate) receipts: Vec<Receipt>,
    pub(crate) fences: Vec<u64>,
    pub(crate) clock_us: i64,
}

pub(crate) fn pack(content: &impl Encode) -> Vec<u8> {
    bincode::encode_to_vec(content, standard()).expect("writing to memory cannot fail")
}

pub(crate) fn unpack<T: Decode<()>>(bytes: &[u8]) -> Option<T> {
    Some(bincode::decode_from_slice(bytes, standard()).ok()?.0)
}

/// The bytes of an object. No other object has the same, so a writer whose answer was lost recognises its own.
pub(crate) fn encode(content: &impl Encode) -> Vec<u8> {
    const HEAD: usize = MAGIC.len() + blake3::OUT_LEN;
    let mut bytes = pack(&([0_u8; HEAD], store::nonce(), content));
    let (head, content) = bytes.split_at_mut(HEAD);
    head.copy_from_slice(&[MAGIC, blake3::hash(content).as_bytes()].concat());
    bytes
}

fn decode<T: Decode<()>>(bytes: &[u8]) -> Option<T> {
    let (checksum, content) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
    let is_sound = blake3::hash(content).as_bytes() == checksum;
    unpack::<(String, T)>(Some(content).filter(|_| is_sound)?).map(|(_, content)| content)
}

/// The folder of one group.
#[derive(Clone)]
pub(crate) struct Journal {
    pub(crate) store: Store,
    pub(crate) folder: String,
}

impl Journal {
    pub(crate) fn key(&self, folder: &str, position: u64) -> String {
        format!("{}/{folder}/{position:016}", self.folder)
    }

    /// The positions and keys in a folder, in order.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<(u64, String)>> {
        let folder = format!("{}/{folder}", self.folder);
        let found = with_retries(|| self.store.list(&folder)).await?;
        let position = |key: &str| key.rsplit('/').next()?.split('-').next()?.parse::<u64>().ok();
        Ok(found.into_iter().filter_map(|it| Some((position(&it.key)?, it.key))).collect())
    }

    /// The position of the newest checkpoint, or 0.
    pub(crate) async fn newest(&self) -> Result<u64> {
        Ok(self.list(CHECKPOINTS).await?.last().map_or(0, |(position, _)| *position))
    }

    pub(crate) async fn read<T: Decode<()> + Send + 'static>(&self, key: String) -> Result<T> {
        let bytes = with_retries(|| self.store.get(&key)).await?;
        compute(bytes.len() > SHORT_BYTES, move || decode(&bytes)).await.ok_or_else(|| {
            Error::Broken(format!(
                "`{key}` in the store is damaged, or a newer release wrote it: restore it, or delete the feature group"
            ))
        })
    }
}
