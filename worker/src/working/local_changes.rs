//! Keeps a run's changes on a local disk if the ledger's file system cannot hold an overlay.
//!
//! The run's `upper` is then a link into a folder that survives a reboot. These changes are the
//! only copy of the run's work, so nothing but their merge deletes them.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use store::LockFile;

use crate::exec::container::force_remove_dir;
use crate::exec::namespace::upper_dir;
use crate::host::overlay_disk::{
    create_private_folder, find_persistent_dir, lock_against_cleanup, open_own_folder,
};

const FOLDER_PREFIX: &str = "cohort-run-";
/// The file in a run's directory that names the host with its changes.
const HOST_FILE: &str = "host";

/// Why a run's changes cannot be merged here.
pub(super) enum MissingChanges {
    OnOtherHost { host: String, folder: PathBuf },
    Deleted { folder: PathBuf },
    Unreadable { folder: PathBuf, error: io::Error },
}

/// Gives a run a local folder if it needs one. Returns a lock to hold while the run lasts.
pub(super) fn create_if_needed(run_dir: &Path, user_folder: &Path) -> io::Result<Option<LockFile>> {
    if upper_dir(run_dir).symlink_metadata().is_ok() {
        return Ok(None);
    }
    let parent = find_persistent_dir(run_dir, user_folder);
    parent.map(|parent| create_in(&parent, run_dir)).transpose()
}

pub(super) fn create_in(parent: &Path, run_dir: &Path) -> io::Result<LockFile> {
    let folder = create_private_folder(parent, FOLDER_PREFIX)?;
    fs::write(run_dir.join(HOST_FILE), hostname())?;
    symlink(upper_dir(&folder), upper_dir(run_dir))?;
    lock_against_cleanup(&folder)
}

/// Returns the local folder of a run, if it has one.
pub(super) fn find(run_dir: &Path) -> Option<PathBuf> {
    linked_folder(&upper_dir(run_dir))
}

/// Returns why the changes of a run with an overlay are not where it wrote them.
pub(super) fn find_missing(run_dir: &Path) -> Option<MissingChanges> {
    let folder = find(run_dir)?;
    // Trust the folder only if it is ours: once it is gone, anybody can take its name.
    let error = open_own_folder(&folder).and_then(|_| upper_dir(&folder).metadata()).err()?;
    if error.kind() != io::ErrorKind::NotFound {
        return Some(MissingChanges::Unreadable { folder, error });
    }

    let host = fs::read_to_string(run_dir.join(HOST_FILE)).unwrap_or_default();
    Some(match host == hostname() {
        true => MissingChanges::Deleted { folder },
        false => MissingChanges::OnOtherHost { host, folder: upper_dir(&folder) },
    })
}

/// Deletes the local folder that `link` leads to, if any.
pub(super) fn remove_linked(link: &Path) {
    if let Some(folder) = linked_folder(link).filter(|it| open_own_folder(it).is_ok()) {
        let _ = force_remove_dir(&folder);
    }
}

fn linked_folder(link: &Path) -> Option<PathBuf> {
    let folder = fs::read_link(link).ok()?.parent()?.to_owned();
    let has_prefix = folder.file_name()?.to_str()?.starts_with(FOLDER_PREFIX);
    has_prefix.then_some(folder)
}

fn hostname() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
}
