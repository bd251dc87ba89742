//! Deletes folders that programs have written, even if they contain read-only folders or, on NFS,
//! files that are still open.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use store::nfs::is_silly_rename;

use crate::paths::fd_path;

/// Deletes a folder tree, fixing permissions if necessary. A missing folder is not an error.
///
/// NFS keeps a deleted file under a hidden name until it is closed. Its parent folders then remain,
/// which is not an error either.
pub(crate) fn force_remove_dir(folder: &Path) -> io::Result<()> {
    let mut result = fs::remove_dir_all(folder);
    if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        grant_owner_access(folder);
        result = fs::remove_dir_all(folder);
    }

    let Err(error) = result else { return Ok(()) };
    match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::ResourceBusy => {
            remove_all_but_open_files(folder)
        }
        _ => Err(error),
    }
}

/// Deletes a folder tree, except for NFS's placeholders for open files, and their parent folders.
fn remove_all_but_open_files(path: &Path) -> io::Result<()> {
    // Work through the descriptor, so that a program cannot redirect the deletion with a symlink.
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let folder = File::options().read(true).custom_flags(flags).open(path)?;

    for entry in fs::read_dir(fd_path(&folder))? {
        let entry = entry?;
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_all_but_open_files(&entry.path())?;
        } else if !is_silly_rename(entry.file_name()) {
            fs::remove_file(entry.path())?;
        }
    }

    // Deleting an open file has created a new placeholder, so list the folder again.
    let remaining_entries: Vec<_> = fs::read_dir(fd_path(&folder))?.collect::<io::Result<_>>()?;
    let must_stay = |entry: &fs::DirEntry| {
        is_silly_rename(entry.file_name()) || entry.file_type().is_ok_and(|kind| kind.is_dir())
    };
    if !remaining_entries.is_empty() && remaining_entries.iter().all(must_stay) {
        return Ok(());
    }
    fs::remove_dir(path)
}

/// Gives the owner full access to every folder in a tree. Programs create read-only folders, and
/// overlayfs leaves a work folder behind that even its owner cannot read.
fn grant_owner_access(folder: &Path) {
    let _ = fs::set_permissions(folder, Permissions::from_mode(0o700));
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            grant_owner_access(&entry.path());
        }
    }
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
}
