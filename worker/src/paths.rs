//! Helpers for handling paths and formatting them for logs.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};

/// Returns a path to an open file or folder that stays valid even if a mount later hides it.
pub(crate) fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Removes `.` and `..` lexically. Returns `None` if the path escapes its starting point.
pub(crate) fn normalize(path: &Path) -> Option<PathBuf> {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => normalized.pop().then_some(())?,
            part => normalized.push(part),
        }
    }
    Some(normalized)
}

/// Formats the first few paths for a log line. Returns `None` if there are none.
pub(crate) fn summarize_paths<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Option<String> {
    let mut paths = paths.into_iter();
    let quoted: Vec<_> = paths.by_ref().take(5).map(|it| format!("`{}`", it.display())).collect();
    match paths.count() {
        _ if quoted.is_empty() => None,
        0 => Some(quoted.join(", ")),
        omitted => Some(format!("{} and {omitted} more", quoted.join(", "))),
    }
}
