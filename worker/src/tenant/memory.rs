//! A project's private `/dev/shm`: a size-limited tmpfs shared by all workers on a host.
//!
//! ```text
//! /run/cohort-shm              locked while anything under it is created or removed
//! /run/cohort-shm/NAME         each worker using it holds a shared lock, released even if the worker is killed
//! /run/cohort-shm/NAME/files   the mount point
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use store::LockFile;

use super::private::{DEV_SHM, create_root_owned_folder, open_root_owned_folder};
use crate::exec::namespace::unmount;

const SHM_ROOT: &str = "/run/cohort-shm";
const MOUNT_NAME: &str = "files";
/// Even an empty file uses memory, so a project gets one inode per this many bytes.
const BYTES_PER_FILE: u64 = 4 << 10;

/// Keeps a project's shared memory mounted. Dropping the last lease on the host deletes the files,
/// which blocks.
#[derive(Debug)]
pub(super) struct SharedMemoryLease(Option<LockFile>);

/// Returns where a project's shared memory is mounted.
pub(super) fn mount_point(name: &str) -> PathBuf {
    Path::new(SHM_ROOT).join(name).join(MOUNT_NAME)
}

impl SharedMemoryLease {
    /// Mounts the shared memory with `size_bytes`, unless another worker has already mounted it.
    pub(super) fn new(name: &str, size_bytes: u64) -> io::Result<Self> {
        if !Path::new(DEV_SHM).is_dir() {
            return Ok(Self(None));
        }

        create_root_owned_folder(Path::new(SHM_ROOT), 0o700)?;
        let _root_lock = remove_unused()?;
        let project_dir = Path::new(SHM_ROOT).join(name);
        let mount_dir = mount_point(name);
        fs::create_dir_all(&mount_dir)?;
        let lock = LockFile::for_local_folder(File::open(&project_dir)?);
        lock.lock_shared()?;

        // The same device as the parent folder means that nothing is mounted yet.
        if mount_dir.metadata()?.dev() == lock.file().metadata()?.dev() {
            let options =
                format!("mode=700,size={size_bytes},nr_inodes={}", size_bytes / BYTES_PER_FILE);
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            mount(Some("tmpfs"), &mount_dir, Some("tmpfs"), flags, Some(&*options))?;
        }
        Ok(Self(Some(lock)))
    }
}

impl Drop for SharedMemoryLease {
    fn drop(&mut self) {
        // Unlock explicitly, because a process that is being spawned holds a copy of the
        // descriptor.
        if self.0.as_ref().is_some_and(|lock| lock.unlock().is_ok()) {
            // If this fails, the next task or worker on this host cleans up.
            let _ = remove_unused();
        }
    }
}

/// Removes the mounts that no worker uses. Returns a lock that prevents other changes until it is
/// dropped.
pub(super) fn remove_unused() -> io::Result<LockFile> {
    let root_dir = LockFile::for_local_folder(open_root_owned_folder(Path::new(SHM_ROOT))?);
    root_dir.lock()?;

    for project_dir in fs::read_dir(SHM_ROOT)?.flatten().map(|entry| entry.path()) {
        let is_unused = File::open(&project_dir)
            .and_then(|folder| LockFile::for_local_folder(folder).try_lock());
        if is_unused.unwrap_or(false) {
            unmount(&project_dir.join(MOUNT_NAME));
            // This also removes the copies of the mount in other namespaces.
            let _ = fs::remove_dir(project_dir.join(MOUNT_NAME));
            let _ = fs::remove_dir(&project_dir);
        }
    }
    Ok(root_dir)
}
