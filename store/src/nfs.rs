//! Handles two ways in which NFS differs from a local disk: cached lookups, and deleted files that
//! are still open. `lock_file.rs` handles the locks.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::statfs::{NFS_SUPER_MAGIC, statfs};

/// Linux names such a file after a 64-bit file ID and a 32-bit counter.
const SILLY_RENAME_DIGITS: usize = 24;

/// Returns whether an existing path is on NFS.
pub(crate) fn is_nfs(path: &Path) -> bool {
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
pub fn is_silly_rename(name: impl AsRef<OsStr>) -> bool {
    let digits = name.as_ref().as_encoded_bytes().strip_prefix(b".nfs");
    digits.is_some_and(|it| it.len() == SILLY_RENAME_DIGITS && it.iter().all(u8::is_ascii_hexdigit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_names_count_as_silly_renames() {
        assert!(is_silly_rename(".nfs00000000000a1b2c00000001"));
        for name in [".nfs", ".nfsrc", ".nfs1234", "nfs00000000000a1b2c00000001"] {
            assert!(!is_silly_rename(name), "{name}");
        }
    }
}
