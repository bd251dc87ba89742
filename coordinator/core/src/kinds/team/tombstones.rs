//! Tombstones for removed projects and released buckets, so that the next holder of a name inherits
//! nothing. These records stay in Raft.

use serde::{Deserialize, Serialize};

use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::transaction::RecordKey;

/// The record kind of tombstones. Their ids are `KIND/NAME`.
const KIND: &str = "removed";

/// The last removal of a name.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    /// When the name was removed.
    #[serde(rename = "ms")]
    pub(crate) removed_ms: u64,
    /// Records up to this version were written before the removal.
    #[serde(skip)]
    pub(crate) version: u64,
}

fn key(kind: &str, name: &str) -> RecordKey {
    RecordKey::new(KIND, format!("{kind}/{name}"))
}

/// Returns the tombstone for this kind and name, if there is one.
pub(crate) fn read(records: &Records, kind: &str, name: &str) -> Option<Tombstone> {
    let entry = records.get_live(KIND, &key(kind, name).id)?;
    Some(Tombstone { version: entry.version, ..serde_json::from_slice(&entry.json).ok()? })
}

/// Returns the removed names of a kind.
pub(crate) fn names(records: &Records, kind: &str) -> Vec<String> {
    let prefix = key(kind, "").id;
    records.list_live(KIND, &prefix).map(|(key, _)| key.id[prefix.len()..].to_owned()).collect()
}

pub(super) fn write(draft: &mut DecisionBuilder, kind: &str, name: &str, now: Millis) {
    // `version` is not serialized. `read` takes it from the stored entry.
    draft.put(key(kind, name), &Tombstone { removed_ms: now.0, version: 0 });
}

pub(super) fn clear(draft: &mut DecisionBuilder, records: &Records, kind: &str, name: &str) {
    if read(records, kind, name).is_some() {
        draft.delete(key(kind, name));
    }
}
