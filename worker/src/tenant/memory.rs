//! The `/dev/shm` of a project: a file system in memory with a size of its own, which all workers of a host share.
//!
//! ```text
//! /run/cohort-shm              locked while anything below it is made or removed
//! /run/cohort-shm/NAME         each worker that uses it has a shared lock, which also ends if that is killed
//! /run/cohort-shm/NAME/files   where it is mounted
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};

use super::private::{MEMORY, make, open_of_root};
use crate::exec::namespace::unmount;

const ALL: &str = "/run/cohort-shm";
const FILES: &str = "files";
/// Even an empty file takes memory, so a project may have one for every so many bytes.
const BYTES_PER_FILE: u64 = 4 << 10;

/// Keeps the files of a project. They are deleted when the last one on the host is dropped, which blocks.
#[derive(Debug)]
pub(super) struct MemoryUse(Option<File>);

/// Where the files are while they are in use.
pub(super) fn folder(name: &str) -> PathBuf {
    Path::new(ALL).join(name).join(FILES)
}

impl MemoryUse {
    /// `bytes`: its size, unless another worker has mounted it.
    pub(super) fn new(name: &str, bytes: u64) -> io::Result<Self> {
        if !Path::new(MEMORY).is_dir() {
            return Ok(Self(None));
        }
        make(Path::new(ALL), 0o700)?;
        let _alone = remove_unused()?;
        let (own, files) = (Path::new(ALL).join(name), folder(name));
        fs::create_dir_all(&files)?;
        let lock = File::open(&own)?;
        lock.lock_shared()?;
        if files.metadata()?.dev() == lock.metadata()?.dev() {
            let options = format!("mode=700,size={bytes},nr_inodes={}", bytes / BYTES_PER_FILE);
            let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
            mount(Some("tmpfs"), &files, Some("tmpfs"), flags, Some(&*options))?;
        }
        Ok(Self(Some(lock)))
    }
}

impl Drop for MemoryUse {
    fn drop(&mut self) {
        // A process that is just being started has a copy of the file, so closing that is not enough.
        if self.0.as_ref().is_some_and(|lock| lock.unlock().is_ok()) {
            // Otherwise the next task or worker of this host does it.
            let _ = remove_unused();
        }
    }
}

/// Removes the files that no worker uses. Nothing changes until the result is dropped.
pub(super) fn remove_unused() -> io::Result<File> {
    let all = open_of_root(Path::new(ALL))?;
    all.lock()?;
    for own in fs::read_dir(ALL)?.flatten().map(|entry| entry.path()) {
        if File::open(&own).is_ok_and(|it| it.try_lock().is_ok() && it.unlock().is_ok()) {
            unmount(&own.join(FILES));
            // This also removes the copies of the mount in other namespaces.
            let _ = fs::remove_dir(own.join(FILES));
            let _ = fs::remove_dir(&own);
        }
    }
    Ok(all)
}
