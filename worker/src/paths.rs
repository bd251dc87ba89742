//! Helpers for handling paths and formatting them for logs.

use std::collections::VecDeque;
use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};

/// The limit on entries visited when looking for files to list.
const MAX_ENTRIES: usize = 2_000;

/// Returns a path to an open file or folder that stays valid even if a mount later hides it.
pub(crate) fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns a folder's files breadth first, as relative paths. Skips hidden folders and Python
/// bytecode.
pub(crate) fn shallowest_files(folder: &Path) -> Vec<(PathBuf, Metadata)> {
    let mut files = Vec::new();
    let mut pending_dirs = VecDeque::from([PathBuf::new()]);
    let mut remaining = MAX_ENTRIES;
    while let Some(relative_dir) = pending_dirs.pop_front().filter(|_| remaining > 0) {
        for entry in
            fs::read_dir(folder.join(&relative_dir)).into_iter().flatten().flatten().take(remaining)
        {
            remaining -= 1;
            let (name, Ok(metadata)) = (entry.file_name(), entry.metadata()) else { continue };
            if metadata.is_file() {
                files.push((relative_dir.join(name), metadata));
            } else if metadata.is_dir()
                && name != "__pycache__"
                && !name.as_encoded_bytes().starts_with(b".")
            {
                pending_dirs.push_back(relative_dir.join(name));
            }
        }
    }
    files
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
