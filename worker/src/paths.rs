//! Works on paths as texts, without a look at the files.

use std::path::{Component, Path, PathBuf};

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
