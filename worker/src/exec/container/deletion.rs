//! Deletes folders that programs have written, even if they contain read-only folders.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use store::nfs::remove_dir_all;

/// Deletes a folder tree, fixing permissions if necessary. A missing folder is not an error.
pub(crate) fn force_remove_dir(folder: &Path) -> io::Result<()> {
    match remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            grant_owner_access(folder);
            remove_dir_all(folder)
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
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
