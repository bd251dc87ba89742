//! Tracks model versions that share a folder in the store. This happens when a version is
//! registered from an existing version. The folder stays until the last version that uses it is
//! deleted.
//!
//! Each such version has a name record (an index entry) `files/FOLDER#VERSION`, so a folder's
//! versions can be found without reading all models.

use api::records::{KIND_NAME, NameRecord};

use super::{Model, to_flat_record};
use crate::draft::DecisionBuilder;
use crate::kinds::RecordOf;
use crate::names;
use crate::records::Records;

const FILES_NAMESPACE: &str = "files";

/// Records that a new version shares its original's files.
pub(crate) fn record_shared_files(draft: &mut DecisionBuilder, model: &RecordOf<Model>) {
    let Some(original) = &model.spec.from else { return };
    for id in [original, &model.id] {
        let key = names::name_record_key(
            FILES_NAMESPACE,
            &format!("{}#{id}", to_flat_record(model).fact.key),
        );
        draft.put(key, &NameRecord { newest_id: id.clone(), versions: 0 });
    }
}

/// Returns `(folder, version id)` for the shared folders that start with `prefix`. The version may
/// have been deleted.
pub(crate) fn folders(records: &Records, prefix: &str) -> Vec<(String, String)> {
    let entries = records.list(KIND_NAME, &names::name_record_key(FILES_NAMESPACE, prefix).id);
    let pairs = entries.filter_map(|(key, _)| {
        let (folder, id) = key.id.split_once('/')?.1.rsplit_once('#')?;
        Some((folder.to_owned(), id.to_owned()))
    });
    pairs.collect()
}

/// Returns the ids of the versions that share or once shared this folder.
pub fn versions(records: &Records, folder: &str) -> Vec<String> {
    folders(records, &format!("{folder}#")).into_iter().map(|(_, id)| id).collect()
}
