//! Handles two ways in which NFS differs from a local disk: cached lookups, and deleted files that
//! are still open. `lock_file.rs` handles the locks.

use std::ffi::OsStr;
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::statfs::{NFS_SUPER_MAGIC, statfs};

/// Linux names such a file after a 64-bit file ID and a 32-bit counter.
const SILLY_RENAME_DIGITS: usize = 24;

/// Returns whether an existing path is on NFS.
pub fn is_nfs(path: &Path) -> bool {
    statfs(path).is_ok_and(|disk| disk.filesystem_type() == NFS_SUPER_MAGIC)
}

/// Makes this host notice what other hosts have changed in `root`, and in the folders from there
/// down to `path`. Blocks.
///
/// An NFS client remembers for up to a minute that a name was missing. Opening the parent folder
/// makes it ask the server whether that folder has changed.
pub fn refresh_lookups(root: &Path, path: &Path) {
    let folders: Vec<&Path> = path.ancestors().take_while(|it| it.starts_with(root)).collect();
    for folder in folders.into_iter().rev() {
        // The folder may be missing, and `path` may be a file.
        let _ = File::options().read(true).custom_flags(OFlag::O_DIRECTORY.bits()).open(folder);
    }
}

/// Returns whether `name` is a *silly rename*: the name under which NFS keeps a deleted file while
/// it is open. Such a file cannot be moved or deleted, and disappears when it is closed.
pub(crate) fn is_silly_rename(name: impl AsRef<OsStr>) -> bool {
    let digits = name.as_ref().as_encoded_bytes().strip_prefix(b".nfs");
    digits.is_some_and(|it| it.len() == SILLY_RENAME_DIGITS && it.iter().all(u8::is_ascii_hexdigit))
}

/// Like [`fs::read_dir`], but skips deleted files that NFS keeps while they are open.
pub fn read_dir(folder: &Path) -> io::Result<impl Iterator<Item = io::Result<DirEntry>> + use<>> {
    let is_deleted = |entry: &DirEntry| is_silly_rename(entry.file_name());
    Ok(fs::read_dir(folder)?.filter(move |entry| !entry.as_ref().is_ok_and(is_deleted)))
}

/// Like [`fs::remove_dir_all`], but files that are still open are no error. On NFS, their parent
/// folders remain.
pub fn remove_dir_all(folder: &Path) -> io::Result<()> {
    fs::remove_dir_all(folder).or_else(|error| match error.kind() {
        io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::ResourceBusy => {
            remove_all_but_open_files(folder)
        }
        _ => Err(error),
    })
}

/// Deletes a folder tree, except for NFS's placeholders for open files, and their parent folders.
fn remove_all_but_open_files(path: &Path) -> io::Result<()> {
    // Work through the descriptor, so that a program cannot redirect the deletion with a symlink.
    let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    let folder = File::options().read(true).custom_flags(flags.bits()).open(path)?;
    let folder_path = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));

    for entry in read_dir(&folder_path)? {
        let entry = entry?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_all_but_open_files(&entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }

    // Deleting an open file has created a new placeholder, so list the folder again.
    let remaining_entries: Vec<_> = fs::read_dir(&folder_path)?.collect::<io::Result<_>>()?;
    let must_stay = |entry: &DirEntry| {
        is_silly_rename(entry.file_name()) || entry.file_type().is_ok_and(|kind| kind.is_dir())
    };
    if !remaining_entries.is_empty() && remaining_entries.iter().all(must_stay) {
        return Ok(());
    }
    fs::remove_dir(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_but_the_placeholders_of_open_files_is_deleted() {
        let root = tempfile::tempdir().expect("a folder");
        let placeholder = "tree/open/.nfs00000000000a1b2c00000001";
        for file in [placeholder, "tree/open/file", "tree/closed/file", "outside/file"] {
            let path = root.path().join(file);
            fs::create_dir_all(path.with_file_name("")).expect("created");
            fs::write(path, "").expect("written");
        }
        std::os::unix::fs::symlink("../outside", root.path().join("tree/link")).expect("linked");

        remove_all_but_open_files(&root.path().join("tree")).expect("no error");

        let exists = |path: &str| root.path().join(path).symlink_metadata().is_ok();
        assert_eq!([placeholder, "outside/file"].map(exists), [true; 2]);
        assert_eq!(["tree/open/file", "tree/closed", "tree/link"].map(exists), [false; 3]);
    }

    #[test]
    fn only_the_kernels_names_count_as_silly_renames() {
        assert!(is_silly_rename(".nfs00000000000a1b2c00000001"));
        for name in [".nfs", ".nfsrc", ".nfs1234", "nfs00000000000a1b2c00000001"] {
            assert!(!is_silly_rename(name), "{name}");
        }
    }
}
