//! A per-host cache for folders that are slow to create: Python environments, images and models.
//! All commands on the host share it. An entry is *sealed* once it is complete and flushed to disk.
//!
//! `entry.rs` defines an entry's layout, `downloads.rs` manages the uv and pip caches, and
//! `eviction.rs` decides what to evict.

pub(crate) mod cleaner;
pub(super) mod downloads;
mod entry;
mod eviction;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use api::units::ByteSize;
use serde::{Deserialize, Serialize};
use store::{LockFile, StoreError};

use self::entry::{CacheEntry, EntryState};
use self::eviction::{CacheRoot, DiskSpace};
use super::{ExecError, file_error};

/// How often to check whether another process has released a lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this many failed attempts to lock an entry exclusively, we assume that a running program
/// is using it.
const MAX_LOCK_ATTEMPTS: u32 = 10;

static SIZE_LIMIT: OnceLock<Option<ByteSize>> = OnceLock::new();

/// Applies `worker.cache_size` to the entries that this process creates.
pub(super) fn set_size_limit(limit: Option<ByteSize>) {
    SIZE_LIMIT.get_or_init(|| limit);
}

/// The folder that holds the cache entries of one kind.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HostCache(pub(crate) PathBuf);

/// How to check and create an entry. Each function gets the entry's folder.
pub(super) struct EntryRecipe<'a> {
    /// A quick check before every use.
    pub(super) is_usable: &'a dyn Fn(&Path) -> bool,
    /// Whether to measure the entry before its use, and replace it if it has lost data.
    pub(super) verifies_size: bool,
    pub(super) build: &'a dyn Fn(&Path) -> Result<(), ExecError>,
}

impl<'a> EntryRecipe<'a> {
    /// Returns a recipe with no checks.
    pub(super) fn new(build: &'a dyn Fn(&Path) -> Result<(), ExecError>) -> Self {
        Self { is_usable: &|_| true, verifies_size: false, build }
    }
}

impl HostCache {
    /// Returns the folder of entry `name`, creating it if needed. The entry cannot be evicted while
    /// this process, or the program that replaces it, is running.
    pub(super) fn ensure_and_pin(
        &self,
        name: &str,
        recipe: &EntryRecipe,
    ) -> Result<PathBuf, ExecError> {
        let was_sealed = CacheEntry::new(&self.0, name).sealed_size().is_some();
        let (folder, lock) = self.ensure(name, recipe)?;
        lock.hold_until_exit().map_err(file_error(&folder))?;

        if !was_sealed && let Some(root) = CacheRoot::containing(&self.0) {
            root.enforce_limits(SIZE_LIMIT.get().copied().flatten());
            self.restore_disk_reserve();
        }
        Ok(folder)
    }

    /// Returns the folder of entry `name`, creating it if needed. The entry cannot be evicted while
    /// the returned lock file is open.
    pub(super) fn ensure(
        &self,
        name: &str,
        recipe: &EntryRecipe,
    ) -> Result<(PathBuf, LockFile), ExecError> {
        let entry = CacheEntry::new(&self.0, name);
        let lock_error = file_error(&entry.lock_path);
        let mut attempts = 0;
        let mut is_repaired = false;
        loop {
            let lock = self.write_with_eviction(|| entry.open_lock().map_err(&lock_error))?;
            match lock.lock_shared() {
                // Another host has evicted the entry, along with its lock file.
                Err(error) if is_stale(&error) && !entry.is_current_lock(&lock) => continue,
                result => result.map_err(&lock_error)?,
            }

            // An entry that has shrunk cannot be replaced while a program is using it, so accept it
            // eventually.
            let accepts_shrunk = is_repaired || attempts >= MAX_LOCK_ATTEMPTS;
            let is_ready = match entry.state(recipe) {
                EntryState::Sealed => true,
                EntryState::Shrunk => accepts_shrunk,
                EntryState::Missing => false,
            };
            if is_ready && entry.is_current_lock(&lock) {
                let _ = lock.file().set_modified(SystemTime::now());
                return Ok((entry.folder.clone(), lock));
            }

            // Do not block on the lock: another process may create the entry now, and then hold the
            // shared lock for as long as it runs.
            let is_locked = match lock.unlock().and_then(|()| lock.try_lock()) {
                Err(error) if is_stale(&error) => false,
                result => result.map_err(&lock_error)?,
            };
            if !is_locked || !entry.is_current_lock(&lock) {
                attempts += 1;
                std::thread::sleep(LOCK_POLL_INTERVAL);
                continue;
            }

            match entry.state(recipe) {
                EntryState::Sealed => {}
                EntryState::Missing | EntryState::Shrunk => self.create(&entry, recipe)?,
            }
            is_repaired = true;
        }
    }

    /// Returns whether this is one of the host's caches rather than a temporary folder.
    pub(super) fn is_persistent(&self) -> bool {
        CacheRoot::containing(&self.0).is_some()
    }

    /// Runs `write`, and repeats it after evicting unused entries if the disk was full.
    pub(super) fn write_with_eviction<T, E: ToString>(
        &self,
        write: impl Fn() -> Result<T, E>,
    ) -> Result<T, E> {
        self.retry_if_full(write, reports_full_disk, || ())
    }

    /// Like [`Self::write_with_eviction`], but calls `undo` to clean up after each failed `write`.
    fn retry_if_full<T, E>(
        &self,
        write: impl Fn() -> Result<T, E>,
        is_space_error: impl Fn(&E) -> bool,
        undo: impl Fn(),
    ) -> Result<T, E> {
        // The size of the write is not known in advance. Before the second attempt, evict until
        // three times as much space is free. Before the last attempt, evict everything possible.
        let mut space_factors = [3, u64::MAX].into_iter();
        loop {
            let error = match write() {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let is_full = DiskSpace::measure(&self.0).is_critical() || is_space_error(&error);
            undo();

            let Some(factor) = space_factors.next().filter(|_| is_full) else { return Err(error) };
            let space = DiskSpace::measure(&self.0);
            if !self.evict_until_free(space.free.max(space.reserve()).saturating_mul(factor)) {
                return Err(error);
            }
            eprintln!(
                "cluster: the disk was full: trying again after deleting unused cache entries"
            );
        }
    }

    fn restore_disk_reserve(&self) {
        if let Some(root) = CacheRoot::containing(&self.0) {
            root.restore_reserve(&self.0);
        }
    }

    /// Evicts entries until `bytes` are free. Returns whether anything was evicted.
    fn evict_until_free(&self, bytes: u64) -> bool {
        CacheRoot::containing(&self.0).is_some_and(|root| root.evict_until_free(&self.0, bytes))
    }

    /// Creates and seals an entry. The caller must hold its exclusive lock.
    fn create(&self, entry: &CacheEntry, recipe: &EntryRecipe) -> Result<(), ExecError> {
        entry.delete_files().map_err(file_error(&entry.folder))?;
        self.restore_disk_reserve();

        let build_and_seal = || {
            (recipe.build)(&entry.folder)?;
            entry.seal().map_err(file_error(&entry.folder))
        };
        self.retry_if_full(build_and_seal, lacks_disk_space, || drop(entry.delete_files()))
    }
}

/// Returns whether another NFS client has deleted the file that an operation used.
fn is_stale(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StaleNetworkFileHandle
}

/// Returns whether more free space could let a failed build succeed.
fn lacks_disk_space(error: &ExecError) -> bool {
    match error {
        ExecError::Store(StoreError::DiskTooSmall { .. }) => true,
        ExecError::Conversion(error) if error.kind() == io::ErrorKind::StorageFull => true,
        _ => reports_full_disk(error),
    }
}

/// Returns whether an error mentions ENOSPC or EDQUOT. uv, pip and podman have no exit code for
/// these, and delete their partial files before they exit, so the C library's wording is the only
/// evidence.
fn reports_full_disk(error: &impl ToString) -> bool {
    let text = error.to_string().to_lowercase();
    ["no space left on device", "disk quota exceeded", "(os error 122)"]
        .iter()
        .any(|it| text.contains(it))
}
