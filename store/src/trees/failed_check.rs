//! Reads the file with which a training program says that its model failed a quality check.

use api::display::truncate;
use api::spec::model::FAILED_CHECK_FILE;

use crate::{FileTree, Store, StoreError, TreeEntry};

/// A larger file still marks the model, but is not read.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The reason becomes part of records and lists.
const MAX_REASON_CHARS: usize = 500;

impl FileTree {
    /// Returns why the model with these files failed its check, or `None` if it has no such mark.
    ///
    /// # Errors
    /// Fails on a store error.
    pub async fn read_failed_check(&self, store: &Store) -> Result<Option<String>, StoreError> {
        let Some(TreeEntry::File(file)) = self.entries.get(FAILED_CHECK_FILE) else {
            return Ok(None);
        };

        let bytes = match file.bytes {
            1..=MAX_FILE_BYTES => store.get_bounded(&file.key, MAX_FILE_BYTES).await?,
            _ => Default::default(),
        };
        let text = String::from_utf8_lossy(&bytes);
        let words = text.split(|it: char| it.is_whitespace() || it.is_control());
        let reason = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");

        Ok(Some(match reason.as_str() {
            "" => format!("see its file `{FAILED_CHECK_FILE}`"),
            reason => truncate(reason, MAX_REASON_CHARS),
        }))
    }
}
