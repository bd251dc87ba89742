//! Links a rerun's copy of the code to the other files of the user's folder.
//!
//! A write to a link would change the user's file. The rerun writes the files that its original
//! wrote, and all of those have changed since the original was submitted, so they get no links.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Files that mark a build cache or a virtual environment.
const TOOL_FOLDER_MARKERS: [&str; 2] = ["CACHEDIR.TAG", "pyvenv.cfg"];

/// Adds links in `copy` to the entries of `folder` that it lacks, except for files that changed
/// after `cutoff`. Returns those files.
pub(super) fn link_older_files(
    folder: &Path,
    copy: &Path,
    cutoff: SystemTime,
) -> io::Result<Vec<PathBuf>> {
    let mut newer_files = Vec::new();
    for entry in folder.read_dir().into_iter().flatten().flatten() {
        let (path, link) = (entry.path(), copy.join(entry.file_name()));
        if entry.file_name() == "__pycache__" || link.is_file() {
            continue;
        }

        if !link.is_dir() && !has_newer_file(&path, cutoff) {
            symlink(&path, &link)?;
        } else if path.is_dir() {
            fs::create_dir_all(&link)?;
            newer_files.extend(link_older_files(&path, &link, cutoff)?);
        } else {
            newer_files.push(path);
        }
    }
    newer_files.sort();
    Ok(newer_files)
}

/// Returns whether `path` is or contains a file that changed after `cutoff`. Hidden entries, tools'
/// folders and links to folders are not examined.
fn has_newer_file(path: &Path, cutoff: SystemTime) -> bool {
    if path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".")) {
        return false;
    }
    let Ok(metadata) = path.metadata() else { return false };
    if !metadata.is_dir() {
        return metadata.is_file() && metadata.modified().is_ok_and(|time| time > cutoff);
    }

    let is_tool_folder = TOOL_FOLDER_MARKERS.iter().any(|marker| path.join(marker).exists());
    if is_tool_folder || path.is_symlink() {
        return false;
    }
    let mut entries = path.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| has_newer_file(&entry.path(), cutoff))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_rerun_reads_older_files_and_cannot_overwrite_newer_ones() {
        let (folder, copy) = (
            tempfile::tempdir().expect("no I/O error"),
            tempfile::tempdir().expect("no I/O error"),
        );
        let (folder, copy) = (folder.path(), copy.path());
        let time = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        fs::create_dir(folder.join("out")).expect("no I/O error");
        for (name, seconds) in [("data", 1), ("out/data", 1), ("out/result", 3), ("result", 3)] {
            fs::write(folder.join(name), "mine").expect("no I/O error");
            let file =
                fs::File::options().write(true).open(folder.join(name)).expect("no I/O error");
            file.set_modified(time(seconds)).expect("no I/O error");
        }

        let newer_files = link_older_files(folder, copy, time(2)).expect("no I/O error");
        assert_eq!(newer_files, [folder.join("out/result"), folder.join("result")]);
        for name in ["data", "out/data"] {
            assert_eq!(fs::read_to_string(copy.join(name)).expect("no I/O error"), "mine");
        }
        for name in ["result", "out/result"] {
            fs::write(copy.join(name), "rerun").expect("no I/O error");
            assert_eq!(fs::read_to_string(folder.join(name)).expect("no I/O error"), "mine");
        }
    }
}
