//! Finds a place for the changes that programs make to overlays. The kernel cannot keep them on
//! NFS, on most other network file systems, or on another overlay.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::protocol::capabilities::{Capability, MissingCapability};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::geteuid;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use store::LockFile;
use tracing::{info, warn};

use crate::error::WorkerError;
use crate::exec::container::deletion::force_remove_dir;

/// Names the folder under which the changes are kept, instead of the worker's own.
const OVERLAY_DIR_VARIABLE: &str = "COHORT_OVERLAY_DIR";
/// The standard folder for temporary files that survive a reboot.
const PERSISTENT_TEMP_DIR: &str = "/var/tmp";
const SCRATCH_PREFIX: &str = "cohort-overlays-";

/// A worker's folder on a local disk, for changes that last only as long as their process. It is
/// deleted on drop, or else by the user's next worker that needs such a folder.
pub(crate) struct OverlayScratch {
    folder: PathBuf,
    _lock: LockFile,
}

impl OverlayScratch {
    /// Creates the folder, unless the changes can or must stay in `worker_dir`. Blocks.
    pub(crate) fn create_if_needed(worker_dir: &Path) -> Result<Option<Self>, WorkerError> {
        if let Some(parent) = configured_dir() {
            return Self::create_in(&parent).map(Some).map_err(|error| {
                WorkerError::Options(format!(
                    "{OVERLAY_DIR_VARIABLE}: cannot use `{}`: {error}; expected a writable folder \
                     on a local disk",
                    parent.display()
                ))
            });
        }
        if !is_unsupported(worker_dir) {
            return Ok(None);
        }

        // Slurm and similar systems point TMPDIR at the node's scratch disk.
        let job_temp_dir = std::env::var_os("TMPDIR").map(PathBuf::from);
        let default_dirs = [PERSISTENT_TEMP_DIR, "/tmp"].map(PathBuf::from);
        let mut parents = job_temp_dir.into_iter().chain(default_dirs);
        let scratch = parents.find_map(|parent| Self::create_in(&parent).ok());
        if let Some(scratch) = &scratch {
            info!(folder = %scratch.folder.display(), "overlays keep their changes on a local disk");
        }
        Ok(scratch)
    }

    fn create_in(parent: &Path) -> io::Result<Self> {
        let parent = parent.canonicalize()?;
        if !supports_overlays(&parent)? {
            return Err(io::Error::other("its file system cannot hold an overlay's changes"));
        }
        remove_abandoned(&parent);

        loop {
            let folder = create_private_folder(&parent, SCRATCH_PREFIX)?;
            // Another starting worker may delete the folder before it is locked.
            match lock_against_cleanup(&folder) {
                Ok(lock) if lock.is_at(&folder) => return Ok(Self { folder, _lock: lock }),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }
}

impl Drop for OverlayScratch {
    fn drop(&mut self) {
        if let Err(error) = force_remove_dir(&self.folder) {
            warn!(folder = %self.folder.display(), %error, "cannot remove the overlays' changes");
        }
    }
}

/// Returns a local folder for changes that must last until they are merged, unless they can or must
/// stay in `default_dir`.
pub(crate) fn find_persistent_dir(default_dir: &Path, user_folder: &Path) -> Option<PathBuf> {
    let accept = |folder: PathBuf| {
        let folder = folder.canonicalize().ok()?;
        // Inside the user's folder, a run would see its own changes as files.
        let is_suitable = !folder.starts_with(user_folder)
            && statfs(&folder).is_ok_and(|disk| disk.filesystem_type() != TMPFS_MAGIC)
            && supports_overlays(&folder).unwrap_or(false);
        is_suitable.then_some(folder)
    };
    if let Some(folder) = configured_dir().and_then(accept) {
        return Some(folder);
    }
    if !is_unsupported(default_dir) {
        return None;
    }

    // Systems clean `/var/tmp`, so it comes last. It is still better than working in a copy, from
    // which a write by absolute path escapes.
    create_state_dir().and_then(accept).or_else(|| accept(PathBuf::from(PERSISTENT_TEMP_DIR)))
}

/// Returns the problem and its remedy if `folder` is known not to support overlays.
pub(crate) fn find_obstacle(folder: &Path) -> Option<MissingCapability> {
    is_unsupported(folder).then(|| MissingCapability {
        capability: Capability::Overlays,
        error: format!(
            "`{}` is on a file system that cannot hold an overlay's changes, such as NFS",
            folder.display()
        ),
        remedy: format!("set {OVERLAY_DIR_VARIABLE} to a folder on a local disk for the worker"),
    })
}

/// Formats [`find_obstacle`]'s result for a message.
pub(crate) fn explain_unsupported(folder: &Path) -> Option<String> {
    find_obstacle(folder).map(|obstacle| format!("{} ({})", obstacle.error, obstacle.remedy))
}

/// Creates a folder with a random name, which only this user can enter.
pub(crate) fn create_private_folder(parent: &Path, prefix: &str) -> io::Result<PathBuf> {
    let permissions = Permissions::from_mode(0o700);
    Ok(tempfile::Builder::new().prefix(prefix).permissions(permissions).tempdir_in(parent)?.keep())
}

/// Takes a shared lock on a local folder. `systemd-tmpfiles` also spares a locked folder.
pub(crate) fn lock_against_cleanup(folder: &Path) -> io::Result<LockFile> {
    let lock = open_own_folder(folder)?;
    lock.lock_shared()?;
    Ok(lock)
}

/// Opens a folder of this user. Anybody can create a folder or a symlink in a temporary folder.
pub(crate) fn open_own_folder(path: &Path) -> io::Result<LockFile> {
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let folder = File::options().read(true).custom_flags(flags).open(path)?;
    if folder.metadata()?.uid() != geteuid().as_raw() {
        return Err(io::Error::other(format!("`{}` belongs to another user", path.display())));
    }
    Ok(LockFile::for_local_folder(folder))
}

/// Returns Cohort's folder among the user's application state, which nothing cleans.
fn create_state_dir() -> Option<PathBuf> {
    let absolute_path =
        |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state_home = absolute_path("XDG_STATE_HOME")
        .or_else(|| absolute_path("HOME").map(|home| home.join(".local/state")))?;
    let folder = state_home.join("cohort");
    fs::create_dir_all(&folder).ok()?;
    Some(folder)
}

fn configured_dir() -> Option<PathBuf> {
    std::env::var_os(OVERLAY_DIR_VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn is_unsupported(folder: &Path) -> bool {
    !supports_overlays(folder).unwrap_or(true)
}

/// Tests for the operation that overlayfs needs and network file systems lack: a rename that
/// leaves a whiteout behind. This needs no permission to mount.
fn supports_overlays(folder: &Path) -> io::Result<bool> {
    let probe_dir = tempfile::Builder::new().prefix(".overlay-test-").tempdir_in(folder)?;
    let from = probe_dir.path().join("from");
    let to = probe_dir.path().join("to");
    File::create(&from)?;

    let rename = |flags| renameat_with(CWD, &from, CWD, &to, flags);
    let result = match rename(RenameFlags::WHITEOUT) {
        // Before Linux 5.8, only root may create whiteouts. NFS rejects every flag.
        Err(Errno::PERM) => rename(RenameFlags::NOREPLACE),
        result => result,
    };
    match result {
        Ok(()) => Ok(true),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Deletes the scratch folders of this user's killed workers.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(SCRATCH_PREFIX)
            && let Ok(lock) = open_own_folder(&entry.path())
            && lock.try_lock().unwrap_or(false)
        {
            let _ = force_remove_dir(&entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scratch_folders_of_killed_workers_are_removed() {
        let parent = tempfile::tempdir().expect("a folder");
        let [abandoned, unmerged] =
            ["cohort-overlays-killed", "cohort-run-killed"].map(|name| parent.path().join(name));
        for folder in [&abandoned, &unmerged] {
            fs::create_dir_all(folder.join("upper")).expect("created");
        }

        let active = create_private_folder(parent.path(), SCRATCH_PREFIX).expect("created");
        let _lock = lock_against_cleanup(&active).expect("locked");
        remove_abandoned(parent.path());

        assert!(active.exists() && unmerged.exists());
        assert!(!abandoned.exists());
    }

    #[test]
    fn changes_in_a_shared_folder_are_private_and_locked_against_cleanup() {
        let parent = tempfile::tempdir().expect("a folder");
        fs::set_permissions(parent.path(), Permissions::from_mode(0o1777)).expect("shared");
        let folder = create_private_folder(parent.path(), "cohort-run-").expect("created");
        assert_eq!(folder.metadata().expect("exists").mode() & 0o077, 0);

        // `systemd-tmpfiles` cleans only the folders that it can lock.
        let _lock = lock_against_cleanup(&folder).expect("locked");
        assert!(!open_own_folder(&folder).expect("opens").try_lock().expect("answered"));

        let link = parent.path().join("cohort-run-link");
        std::os::unix::fs::symlink(&folder, &link).expect("linked");
        assert!(open_own_folder(&link).is_err());
    }
}
