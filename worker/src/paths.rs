//! Paths, and how a log names them.

use std::collections::VecDeque;
use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};

/// So many entries of a folder and its subfolders are searched for files to name.
const ENTRIES_MAX: usize = 2_000;

/// The path of an open file or folder. It leads there even if a mount has covered it since.
pub(crate) fn descriptor(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The files nearest to the top of a folder, by relative paths. Hidden folders and Python's bytecode are left out.
pub(crate) fn first_files(folder: &Path) -> Vec<(PathBuf, Metadata)> {
    let (mut files, mut left, mut room) =
        (Vec::new(), VecDeque::from([PathBuf::new()]), ENTRIES_MAX);
    while let Some(inner) = left.pop_front().filter(|_| room > 0) {
        for entry in fs::read_dir(folder.join(&inner)).into_iter().flatten().flatten().take(room) {
            room -= 1;
            let (name, Ok(found)) = (entry.file_name(), entry.metadata()) else { continue };
            if found.is_file() {
                files.push((inner.join(name), found));
            } else if found.is_dir()
                && name != "__pycache__"
                && !name.as_encoded_bytes().starts_with(b".")
            {
                left.push_back(inner.join(name));
            }
        }
    }
    files
}

/// The same path without `.` and `..`. `None` if it leads above its beginning.
pub(crate) fn normal(path: &Path) -> Option<PathBuf> {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => normal.pop().then_some(())?,
            part => normal.push(part),
        }
    }
    Some(normal)
}

/// A few paths for a line of a log. `None`: there are none.
pub(crate) fn first_names<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Option<String> {
    let mut paths = paths.into_iter();
    let first: Vec<_> = paths.by_ref().take(5).map(|it| format!("`{}`", it.display())).collect();
    match paths.count() {
        _ if first.is_empty() => None,
        0 => Some(first.join(", ")),
        more => Some(format!("{} and {more} more", first.join(", "))),
    }
}
