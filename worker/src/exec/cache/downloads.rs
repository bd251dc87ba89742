//! Cohort's download caches for uv and pip. They are separate from the user's own caches, so that
//! they can safely be emptied.
//!
//! uv neither flushes nor verifies its cache, and reuses a damaged file even after `--refresh`. A
//! marker file, named after the boot id, therefore exists while the folder may hold unflushed
//! files. A marker from another boot means that the host may have crashed before the flush, so the
//! whole folder is emptied.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::SystemTime;

use nix::unistd::syncfs;
use store::LockFile;

use super::LOCK_POLL_INTERVAL;
use super::entry::{create_lock_file, lock_if_unused};
use crate::exec::container::deletion::force_remove_dir;

/// The cache folders' names, inside the environments folder.
pub(in crate::exec) const UV_DOWNLOADS: &str = "uv";
pub(in crate::exec) const PIP_DOWNLOADS: &str = "pip";
/// Shared by all installers. uv takes this lock itself, too.
const LOCK_FILE: &str = ".lock";
const MARKER_PREFIX: &str = ".unflushed-";

/// The cache of one installer.
pub(in crate::exec) struct DownloadCache(pub(in crate::exec) PathBuf);

/// Keeps a [`DownloadCache`] from being emptied. The last lease to be dropped flushes it.
pub(in crate::exec) struct DownloadLease {
    lock: LockFile,
    marker: PathBuf,
}

impl DownloadCache {
    /// Prepares the folder for an installer.
    pub(in crate::exec) fn lease(&self) -> io::Result<DownloadLease> {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let marker = self.marker_path(boot_id.trim());
        let lock = create_lock_file(&self.lock_path())?;

        let wait_notice = Once::new();
        lock.lock_shared()?;
        while self.has_other_marker(&marker)? {
            lock.unlock()?;
            // With a shared home folder, the marker may belong to another host that is still
            // installing.
            if !lock.try_lock()? {
                wait_notice.call_once(|| {
                    eprintln!(
                        "cluster: waiting for another installation that uses `{}`",
                        self.0.display()
                    )
                });
                std::thread::sleep(LOCK_POLL_INTERVAL);
            } else if self.has_other_marker(&marker)? {
                self.clear()?;
            }
            lock.unlock()?;
            lock.lock_shared()?;
        }

        self.write_marker(&marker)?;
        let _ = lock.file().set_modified(SystemTime::now());
        Ok(DownloadLease { lock, marker })
    }

    /// Makes the next lease begin with an empty folder.
    pub(in crate::exec) fn mark_damaged(&self) -> io::Result<()> {
        self.write_marker(&self.marker_path("damaged"))
    }

    pub(super) fn lock_path(&self) -> PathBuf {
        self.0.join(LOCK_FILE)
    }

    /// Empties the folder unless it is in use. Returns whether anything was deleted.
    pub(super) fn evict(&self) -> bool {
        // Earlier releases had no lock in pip's folder.
        let _ = create_lock_file(&self.lock_path());
        let Some(_lock) = lock_if_unused(&self.lock_path()) else { return false };
        self.contents().is_ok_and(|paths| !paths.is_empty()) && self.clear().is_ok()
    }

    /// Deletes the contents but keeps the folder, which containers have mounted. The caller must
    /// hold the exclusive lock.
    fn clear(&self) -> io::Result<()> {
        // Mark the cache first, since a half-deleted package would look complete. If the disk is
        // too full for the marker, delete anyway.
        let _ = self.mark_damaged();
        for path in self.contents()?.iter().filter(|path| !is_marker(path)) {
            fs::remove_file(path).or_else(|_| force_remove_dir(path))?;
        }

        syncfs(File::open(&self.0)?)?;
        // Only markers remain. Remove them now that the deletions are on disk.
        self.contents()?.iter().try_for_each(fs::remove_file)
    }

    /// Lists everything except the lock file and the tag by which uv recognises its cache.
    fn contents(&self) -> io::Result<Vec<PathBuf>> {
        let paths = store::nfs::read_dir(&self.0)?.flatten().map(|child| child.path());
        Ok(paths
            .filter(|path| !path.ends_with(LOCK_FILE) && !path.ends_with("CACHEDIR.TAG"))
            .collect())
    }

    fn marker_path(&self, suffix: &str) -> PathBuf {
        self.0.join(format!("{MARKER_PREFIX}{suffix}"))
    }

    fn write_marker(&self, marker: &Path) -> io::Result<()> {
        File::create(marker)?;
        File::open(&self.0)?.sync_all()
    }

    fn has_other_marker(&self, current_marker: &Path) -> io::Result<bool> {
        Ok(self.contents()?.iter().any(|path| is_marker(path) && path != current_marker))
    }
}

impl Drop for DownloadLease {
    fn drop(&mut self) {
        let is_last = self.lock.unlock().is_ok() && self.lock.try_lock().unwrap_or(false);
        if is_last && syncfs(self.lock.file()).is_ok() {
            let _ = fs::remove_file(&self.marker);
        }
    }
}

fn is_marker(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(MARKER_PREFIX))
}
