//! An index of the model groups by title. A new group's title must be unique, and reading all groups
//! to check that would make each creation slower than the last.
//!
//! The index is derived from the records, and is not part of a snapshot.

use serde::Deserialize;

use super::shared_map::SharedMap;
use super::{Records, VersionedRecord};
use crate::transaction::RecordKey;

/// The name of the kind whose records are indexed.
pub(crate) const KIND_MODEL_GROUP: &str = "model-group";

/// Maps each group's [`title_prefix`] and id to that id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GroupTitles(SharedMap<String>);

#[derive(Deserialize)]
struct TitledRecord {
    spec: TitledSpec,
}

#[derive(Deserialize)]
struct TitledSpec {
    title: String,
}

/// Includes the length, so that no title's prefix starts with another's.
fn title_prefix(title: &str) -> String {
    format!("{}:{title}", title.len())
}

/// Returns `None` for a tombstone, and for a record of another kind.
fn index_key(key: &RecordKey, record: &VersionedRecord) -> Option<String> {
    if key.kind != KIND_MODEL_GROUP {
        return None;
    }
    let group: TitledRecord = serde_json::from_slice(&record.json).ok()?;
    Some(title_prefix(&group.spec.title) + &key.id)
}

impl GroupTitles {
    /// Accounts for a write of any kind of record.
    pub(super) fn update(
        &mut self,
        key: &RecordKey,
        old_record: Option<&VersionedRecord>,
        new_record: Option<&VersionedRecord>,
    ) {
        if let Some(old_key) = old_record.and_then(|record| index_key(key, record)) {
            self.0.remove(&old_key);
        }
        if let Some(new_key) = new_record.and_then(|record| index_key(key, record)) {
            self.0.insert(&new_key, key.id.clone());
        }
    }
}

impl Records {
    /// Returns the id of a model group in this view that has this title.
    pub(crate) fn find_model_group_by_title(&self, title: &str) -> Option<&str> {
        let prefix = title_prefix(title);
        let mut ids = self.group_titles.0.values_with_prefix(&prefix).map(String::as_str);
        ids.find(|id| self.get_live(KIND_MODEL_GROUP, id).is_some())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::transaction::{RecordWrite, Transaction};

    #[test]
    fn the_index_follows_renames_deletions_and_snapshots() {
        let key = |id: &str| RecordKey::new(KIND_MODEL_GROUP, id);
        let put = |id: &str, title: &str| {
            let json = json!({ "spec": { "title": title } }).to_string().into_bytes();
            RecordWrite::Put { key: key(id), json }
        };
        let writes = vec![
            put("a", "old"),
            put("a", "new"),
            put("b", "newer"),
            put("b", "newer"),
            put("c", "deleted"),
            RecordWrite::Delete { key: key("c") },
        ];
        let mut records = Records::default();
        records.apply(1, &Transaction { writes, ..Transaction::default() });

        let restored = Records::restore(&records.snapshot()).expect("restores");
        assert_eq!(restored, records);
        let titles = ["old", "new", "newer", "ne", "deleted"];
        let ids = titles.map(|title| restored.find_model_group_by_title(title));
        assert_eq!(ids, [None, Some("a"), Some("b"), None, None]);
    }
}
