//! Deletes folders that programs have written, also where they are read-only.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Deletes what a program has written over the files of an image.
pub(crate) fn delete_changes(changes: &Path) -> io::Result<()> {
    match fs::remove_dir_all(changes) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            allow(changes);
            fs::remove_dir_all(changes)
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Lets the owner delete what is in a folder. Programs make read-only folders, and the kernel leaves one that even its
/// owner cannot read.
fn allow(folder: &Path) {
    let _ = fs::set_permissions(folder, Permissions::from_mode(0o700));
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            allow(&entry.path());
        }
    }
}
