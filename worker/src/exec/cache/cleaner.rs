//! Evicts cache entries in the background. Eviction at task start is not enough: jobs and other
//! programs also fill the disk, and a worker with a full disk gets no new tasks.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use std::{io, thread};

use api::units::ByteSize;
use nix::unistd::{setfsgid, setfsuid};
use tracing::warn;

use super::HostCache;
use super::eviction::{CACHE_KINDS, CacheRoot, DiskSpace};
use crate::paths::fd_path;

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The size limit is rechecked periodically, because entries that were in use may have kept the
/// caches above it.
const LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Slightly more than the worker's health check requires for its folder.
const MIN_WORKER_FREE_BYTES: u64 = 80 << 20;

/// The cleaner's thread ends when this is dropped.
pub(crate) struct CacheCleaner {
    _stop: Sender<()>,
}

impl CacheCleaner {
    /// Starts the cleaner thread. `cache` can be any of the host's caches, and `limit` is
    /// `worker.cache_size`.
    pub(crate) fn start(
        cache: &HostCache,
        worker_folder: &Path,
        limit: Option<ByteSize>,
    ) -> io::Result<Self> {
        let cache_root = CacheRoot(cache.0.with_file_name(""));
        let worker_folder = worker_folder.to_owned();
        let (stop_tx, stop_rx) = mpsc::channel();

        thread::Builder::new().name("cache-cleaner".into()).spawn(move || {
            // Apply a configured limit immediately, in case it was lowered.
            let mut is_limit_due = limit.is_some();
            let mut last_enforced_at = Instant::now();
            loop {
                evict_from_full_disks(&cache_root, &worker_folder);
                if is_limit_due {
                    cache_root.enforce_limits(limit);
                    last_enforced_at = Instant::now();
                }
                if stop_rx.recv_timeout(DISK_CHECK_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                is_limit_due = last_enforced_at.elapsed() >= LIMIT_CHECK_INTERVAL;
            }
        })?;
        Ok(Self { _stop: stop_tx })
    }
}

fn evict_from_full_disks(cache_root: &CacheRoot, worker_folder: &Path) {
    let mut has_evicted = false;
    for cache in CACHE_KINDS.map(|kind| cache_root.0.join(kind)) {
        let space = DiskSpace::measure(&cache);
        has_evicted |= space.is_critical() && cache_root.evict_until_free(&cache, space.reserve());
    }

    let space = DiskSpace::measure(worker_folder);
    if space.is_critical() || space.free < MIN_WORKER_FREE_BYTES {
        let target_free_bytes = space.reserve().max(MIN_WORKER_FREE_BYTES);
        has_evicted |= cache_root.evict_until_free(worker_folder, target_free_bytes);
        for project in project_folders(worker_folder) {
            has_evicted |=
                evict_from_home(&project.join("home"), target_free_bytes).unwrap_or(false);
            // The project's cached models are owned by the worker, so no user switch is needed.
            has_evicted |= CacheRoot(project).evict_until_free(worker_folder, target_free_bytes);
        }
    }

    if has_evicted {
        warn!("the disk is almost full: deleted unused cache entries");
    }
}

fn project_folders(worker_folder: &Path) -> impl Iterator<Item = PathBuf> {
    let projects = fs::read_dir(worker_folder.join("projects"));
    projects.into_iter().flatten().flatten().map(|project| project.path())
}

/// Evicts cache entries from a project's home folder, acting as the project's user. That user can
/// put symlinks anywhere in the folder, which must not be followed with the worker's permissions.
fn evict_from_home(home: &Path, bytes: u64) -> io::Result<bool> {
    // Open the folder first, because the user cannot enter its parents.
    let home_handle = File::open(home)?;
    let owner = home_handle.metadata()?;

    let eviction_thread = thread::Builder::new().spawn(move || {
        // These calls affect only this thread. They report no error but return the previous id, so
        // a second `setfsuid` shows whether the first worked.
        setfsgid(owner.gid().into());
        setfsuid(owner.uid().into());
        let has_switched_user = setfsuid(owner.uid().into()).as_raw() == owner.uid();

        let home = fd_path(&home_handle);
        has_switched_user && CacheRoot(home.join(".cache/cohort")).evict_until_free(&home, bytes)
    })?;
    Ok(eviction_thread.join().unwrap_or(false))
}
