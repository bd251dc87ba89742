//! The on-disk layout of one host cache entry.
//!
//! ```text
//! NAME           made by one process
//! NAME/complete  the seal: the entry's size, written after its files have reached the disk
//! NAME.lock      held exclusively while the entry is made or deleted, and shared by its users; its time is the last use
//! ```

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::syncfs;
use serde::{Deserialize, Serialize};
use store::LockFile;
use store::nfs::refresh_lookups;

use super::EntryRecipe;
use crate::exec::container::deletion::force_remove_dir;
use crate::host::folder::write_durably;

const SEAL_FILE: &str = "complete";

pub(super) struct CacheEntry {
    pub(super) folder: PathBuf,
    pub(super) lock_path: PathBuf,
}

pub(super) enum EntryState {
    /// Absent, incomplete or unusable.
    Missing,
    /// Smaller than when it was sealed.
    Shrunk,
    Sealed,
}

/// The total size of a folder tree.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct FolderSize {
    /// The sum of the file lengths.
    content_bytes: u64,
    /// The space allocated on disk.
    pub(super) disk_bytes: u64,
}

impl FolderSize {
    pub(super) fn measure(folder: &Path) -> Self {
        Self::measure_deduplicated(folder, &mut HashSet::new())
    }

    /// Measures a folder, skipping the blocks of hard-linked files already in `counted_inodes`.
    /// Adds this folder's hard-linked files to that set.
    pub(super) fn measure_deduplicated(
        folder: &Path,
        counted_inodes: &mut HashSet<(u64, u64)>,
    ) -> Self {
        let mut size = Self::default();
        let seal = folder.join(SEAL_FILE);
        let mut pending_folders = vec![folder.to_owned()];

        while let Some(folder) = pending_folders.pop() {
            for child in fs::read_dir(folder).into_iter().flatten().flatten() {
                let Ok(metadata) = child.metadata() else { continue };
                if metadata.is_dir() {
                    pending_folders.push(child.path());
                } else if child.path() != seal {
                    size.content_bytes = size.content_bytes.saturating_add(metadata.len());
                }
                if metadata.nlink() == 1 || counted_inodes.insert(file_id(&metadata)) {
                    size.disk_bytes += metadata.blocks() * 512;
                }
            }
        }
        size
    }
}

impl CacheEntry {
    pub(super) fn new(cache: &Path, name: &str) -> Self {
        Self { folder: cache.join(name), lock_path: cache.join(format!("{name}.lock")) }
    }

    pub(super) fn open_lock(&self) -> io::Result<LockFile> {
        create_lock_file(&self.lock_path)
    }

    /// Returns whether `lock` is still the file at the lock path. An eviction deletes that file, so
    /// a lock on it no longer excludes other processes.
    pub(super) fn is_current_lock(&self, lock: &LockFile) -> bool {
        lock.is_at(&self.lock_path)
    }

    pub(super) fn state(&self, recipe: &EntryRecipe) -> EntryState {
        // With a shared home folder, another host may just have created or evicted the entry.
        refresh_lookups(&self.folder.with_file_name(""), &self.folder);
        let Some(sealed_size) = self.sealed_size().filter(|_| (recipe.is_usable)(&self.folder))
        else {
            return EntryState::Missing;
        };

        if recipe.verifies_size
            && FolderSize::measure(&self.folder).content_bytes < sealed_size.content_bytes
        {
            return EntryState::Shrunk;
        }
        EntryState::Sealed
    }

    pub(super) fn sealed_size(&self) -> Option<FolderSize> {
        serde_json::from_slice(&fs::read(self.folder.join(SEAL_FILE)).ok()?).ok()
    }

    /// Flushes the files to the disk, and only then marks the entry as complete.
    pub(super) fn seal(&self) -> io::Result<()> {
        // One call is much quicker than an fsync for each of some 10,000 files.
        syncfs(File::open(&self.folder)?)?;
        let size = FolderSize::measure(&self.folder);
        write_durably(&self.folder.join(SEAL_FILE), &serde_json::to_vec(&size)?)
    }

    /// Deletes the seal first, so that an interrupted deletion leaves nothing that looks complete.
    pub(super) fn delete_files(&self) -> io::Result<()> {
        if !self.folder.is_symlink() && fs::remove_file(self.folder.join(SEAL_FILE)).is_ok() {
            File::open(&self.folder)?.sync_all()?;
        }
        force_remove_dir(&self.folder)
    }

    /// Deletes the entry unless it is in use. Returns whether it was deleted.
    pub(super) fn evict(&self) -> bool {
        let Some(lock) = lock_if_unused(&self.lock_path) else { return false };
        self.is_current_lock(&lock)
            && self.delete_files().is_ok()
            && fs::remove_file(&self.lock_path).is_ok()
    }
}

/// Opens or creates a lock file, and its folder.
pub(super) fn create_lock_file(path: &Path) -> io::Result<LockFile> {
    fs::create_dir_all(path.with_file_name(""))?;
    LockFile::open(path)
}

/// Locks an existing file exclusively, without waiting. A file that cannot be locked at all counts
/// as used, so that its entry is not deleted.
pub(super) fn lock_if_unused(path: &Path) -> Option<LockFile> {
    let lock = LockFile::open_existing(path).ok()?;
    lock.try_lock().ok()?.then_some(lock)
}

fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}
