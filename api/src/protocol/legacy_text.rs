//! Recognizes errors by their text, because earlier releases send or store no error code for them.
//!
//! The wording in this file is therefore part of the protocol, and must not change. Identify any
//! new error by a code or a field instead.

use std::path::Path;

use super::row_error::RowError;

/// The error prefix of a background task that found the object store unavailable or full. Such
/// tasks are retried indefinitely.
pub(super) const STORE_WAIT_PREFIX: &str = "waiting for the store: ";
/// The start of [`missing_folder_reason`].
const MISSING_FOLDER_PREFIX: &str = "the working folder ";

/// Returns whether a task error without a code reports an unavailable or full store.
pub(super) fn is_store_wait(message: &str) -> bool {
    message.starts_with(STORE_WAIT_PREFIX)
}

/// Formats the reason that a worker gives for declining to run a program whose working folder is
/// missing.
pub fn missing_folder_reason(folder: &Path) -> String {
    format!("{MISSING_FOLDER_PREFIX}`{}` does not exist on this host", folder.display())
}

/// Returns whether `reason` is a [`missing_folder_reason`]. The stored format of a failed setup has
/// no code for this case.
pub fn is_missing_folder_reason(reason: &str) -> bool {
    reason.starts_with(MISSING_FOLDER_PREFIX)
}

/// Returns whether `message` is an earlier leader's rejection of a request with ignored settings.
pub fn rejects_ignored_settings(message: &str) -> bool {
    message.contains("unknown field `ignored_settings`")
}

/// Parses `row N: PROBLEM`, the message of a gRPC status that has no structured details.
pub(super) fn parse_row_error(message: &str) -> Option<RowError> {
    let (row, problem) = message.strip_prefix("row ")?.split_once(": ")?;
    Some(RowError { row: row.parse().ok()?, problem: problem.to_owned() })
}
