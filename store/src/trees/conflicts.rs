//! Keeps the versions of a file that several hosts saved under one name with different content.

use super::tree::{StoredFile, TreeEntry};

/// The longest part of a name that is kept. With the suffix, it must fit in 255 bytes.
const MAX_KEPT_NAME_BYTES: usize = 230;

/// Returns an entry for `other` next to `path`, unless it has the content of `kept`, the version
/// that stays at `path`. The suffix follows the extension, so that patterns such as `*.csv` still
/// match one version.
pub(super) fn conflict_copy(
    path: &str,
    kept: &TreeEntry,
    other: &TreeEntry,
) -> Option<(String, TreeEntry)> {
    let TreeEntry::File(file) = other else { return None };
    let has_same_content = matches!(kept, TreeEntry::File(kept) if kept.hash() == file.hash());
    (!has_same_content).then(|| (conflict_path(path, file), other.clone()))
}

fn conflict_path(path: &str, file: &StoredFile) -> String {
    let name_start = path.rfind('/').map_or(0, |slash| slash + 1);
    let kept_path = &path[..path.floor_char_boundary(name_start + MAX_KEPT_NAME_BYTES)];
    format!("{kept_path}.conflict-{:.12}", file.hash())
}
