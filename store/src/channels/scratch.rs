//! Chooses the folder for downloaded and prepared data.

use std::fs::DirBuilder;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use api::protocol::environment::SCRATCH_VARIABLE;
use nix::unistd::geteuid;

/// Returns the folder for large files. Workers name one for their tasks. Other commands use a
/// private folder in the temporary folder, which all users of the host share.
pub fn scratch_dir() -> PathBuf {
    match std::env::var_os(SCRATCH_VARIABLE) {
        Some(folder) => PathBuf::from(folder),
        None => private_folder_in(&std::env::temp_dir()),
    }
}

/// Returns this user's folder in `parent`. A name that somebody else has taken is skipped, because
/// its owner could read or replace the data.
fn private_folder_in(parent: &Path) -> PathBuf {
    // Otherwise the caller would create both folders, and with the default mode.
    let _ = std::fs::create_dir_all(parent);

    let user = geteuid().as_raw();
    let mut folder = parent.join(format!("cohort-scratch-{user}"));
    for number in 2.. {
        let is_taken = match DirBuilder::new().mode(0o700).create(&folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                !is_own_folder(&folder, parent)
            }
            // The caller reports any other error when it writes there.
            _ => false,
        };
        if !is_taken {
            break;
        }
        folder = parent.join(format!("cohort-scratch-{user}-{number}"));
    }
    folder
}

/// Compares owners with a new file, because NFS may store this user's files under another ID.
fn is_own_folder(folder: &Path, parent: &Path) -> bool {
    let new_file = tempfile::tempfile_in(parent).and_then(|file| file.metadata());
    let owner = new_file.map_or(geteuid().as_raw(), |metadata| metadata.uid());
    folder.symlink_metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_is_private_and_reused_but_a_planted_link_is_skipped() {
        let parent = tempfile::tempdir().expect("a folder");
        let folder = private_folder_in(parent.path());
        assert_eq!(folder.metadata().expect("created").mode() & 0o777, 0o700);
        assert_eq!(private_folder_in(parent.path()), folder);

        std::fs::remove_dir(&folder).expect("removed");
        std::os::unix::fs::symlink(parent.path(), &folder).expect("linked");
        let other_folder = private_folder_in(parent.path());
        assert_ne!(other_folder, folder);
        assert_eq!(private_folder_in(parent.path()), other_folder);
    }
}
