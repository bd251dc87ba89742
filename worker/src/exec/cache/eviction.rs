//! Keeps one user's caches within their limits, and frees space on their disk. The least recently
//! used entry is evicted first, whatever its kind.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use api::units::ByteSize;
use nix::sys::statvfs::statvfs;

use super::downloads::{DownloadCache, PIP_DOWNLOADS, UV_DOWNLOADS};
use super::entry::{CacheEntry, FolderSize, lock_if_unused};

const ENVIRONMENTS: &str = "environments";
const EXTRA_PACKAGES: &str = "added";
/// The folders that hold cache entries. Nothing else under the root is ever deleted.
pub(super) const CACHE_KINDS: [&str; 6] =
    [ENVIRONMENTS, EXTRA_PACKAGES, "modules", "images", "models", "builds"];
/// Thousands of tiny entries would slow down every installation.
const MAX_UNUSED_ENTRIES_PER_KIND: usize = 32;
/// Caps the *reserve*: the disk space that the caches leave free for checkpoints and logs.
const MAX_RESERVE_BYTES: u64 = 5 << 30;
/// An entry used this recently is not evicted merely to restore the reserve.
const RECENT_USE_WINDOW: Duration = Duration::from_secs(600);

/// The space on a file system, in bytes. All fields are zero if the space is unknown.
#[derive(Default)]
pub(super) struct DiskSpace {
    size: u64,
    used: u64,
    pub(super) free: u64,
}

impl DiskSpace {
    /// Measures the file system of `path`, which need not exist yet.
    pub(super) fn measure(path: &Path) -> Self {
        let Some(disk) = path.ancestors().find_map(|path| statvfs(path).ok()) else {
            return Self::default();
        };
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let size = bytes(disk.blocks());

        // Environments have so many small files that the inodes can run out first.
        let bytes_per_inode = size.checked_div(disk.files()).filter(|bytes| *bytes > 0);
        let free_by_inodes =
            bytes_per_inode.map_or(u64::MAX, |bytes| disk.files_available().saturating_mul(bytes));
        Self {
            size,
            used: size.saturating_sub(bytes(disk.blocks_free())),
            free: bytes(disk.blocks_available()).min(free_by_inodes),
        }
    }

    /// Returns the space that new entries must leave free for checkpoints and logs.
    pub(super) fn reserve(&self) -> u64 {
        (self.size / 10).min(MAX_RESERVE_BYTES)
    }

    /// Returns whether the disk is practically full.
    pub(super) fn is_critical(&self) -> bool {
        self.free < self.reserve() / 5
    }
}

enum EvictionCandidate {
    Entry(CacheEntry),
    Downloads(DownloadCache),
}

impl EvictionCandidate {
    fn folder(&self) -> &Path {
        match self {
            Self::Entry(entry) => &entry.folder,
            Self::Downloads(downloads) => &downloads.0,
        }
    }

    fn lock_path(&self) -> PathBuf {
        match self {
            Self::Entry(entry) => entry.lock_path.clone(),
            Self::Downloads(downloads) => downloads.lock_path(),
        }
    }

    fn last_use(&self) -> Option<SystemTime> {
        self.lock_path().metadata().and_then(|metadata| metadata.modified()).ok()
    }

    fn is_in_use(&self) -> bool {
        self.lock_path().exists() && lock_if_unused(&self.lock_path()).is_none()
    }

    fn is_entry_of(&self, kind: &str) -> bool {
        matches!(self, Self::Entry(entry) if entry.folder.with_file_name("").ends_with(kind))
    }

    /// Returns the size on disk, including files shared with other entries.
    fn estimated_bytes(&self) -> u64 {
        let sealed_size = match self {
            Self::Entry(entry) => entry.sealed_size(),
            Self::Downloads(_) => None,
        };
        sealed_size.unwrap_or_else(|| FolderSize::measure(self.folder())).disk_bytes
    }

    fn evict(&self) -> bool {
        match self {
            Self::Entry(entry) => entry.evict(),
            Self::Downloads(downloads) => downloads.evict(),
        }
    }
}

/// The folder that contains the caches of all kinds.
pub(super) struct CacheRoot(pub(super) PathBuf);

impl CacheRoot {
    /// Returns the root above `cache`, or `None` if `cache` is only a temporary folder.
    pub(super) fn containing(cache: &Path) -> Option<Self> {
        let is_kind = CACHE_KINDS.iter().any(|kind| cache.ends_with(kind));
        cache.parent().filter(|_| is_kind).map(|root| Self(root.to_owned()))
    }

    /// Evicts entries on `path`'s disk until `bytes` are free there. Returns whether anything was
    /// evicted.
    pub(super) fn evict_until_free(&self, path: &Path, bytes: u64) -> bool {
        self.evict_matching(path, bytes, |_| true)
    }

    /// Evicts entries until `path`'s disk has its reserve free. Recently used entries are kept
    /// unless the disk is almost full. Otherwise two jobs would keep evicting each other's entries.
    pub(super) fn restore_reserve(&self, path: &Path) {
        let is_old = |time: SystemTime| time.elapsed().is_ok_and(|age| age > RECENT_USE_WINDOW);
        let space = DiskSpace::measure(path);
        self.evict_matching(path, space.reserve(), |candidate| {
            space.is_critical() || candidate.last_use().is_none_or(is_old)
        });
    }

    fn evict_matching(
        &self,
        path: &Path,
        bytes: u64,
        may_evict: impl Fn(&EvictionCandidate) -> bool,
    ) -> bool {
        let needs_space = || DiskSpace::measure(path).free < bytes;
        if !needs_space() {
            return false;
        }

        let mut has_evicted = false;
        for candidate in self.eviction_order() {
            if device_of(candidate.folder()) == device_of(path)
                && may_evict(&candidate)
                && needs_space()
            {
                has_evicted |= candidate.evict();
            }
        }
        has_evicted
    }

    /// Evicts entries until the caches take at most `limit`, by default a quarter of their disk.
    pub(super) fn enforce_limits(&self, limit: Option<ByteSize>) {
        let candidates = self.eviction_order();
        for kind in CACHE_KINDS {
            let unused_entries =
                candidates.iter().filter(|it| it.is_entry_of(kind) && !it.is_in_use());
            for candidate in unused_entries.rev().skip(MAX_UNUSED_ENTRIES_PER_KIND) {
                candidate.evict();
            }
        }

        // The caches may span several disks, because each kind's folder can be a symlink. Count
        // each disk once.
        let mut disks = Vec::from(CACHE_KINDS.map(|kind| self.0.join(kind)));
        disks.sort_by_cached_key(|path| device_of(path));
        disks.dedup_by_key(|path| device_of(path));
        let disks = Vec::from_iter(disks.iter().map(|path| DiskSpace::measure(path)));
        let default_limit = disks.iter().map(|disk| disk.size / 4).sum();
        let limit = limit.map_or(default_limit, |limit| limit.0);

        // Two cheap upper bounds usually avoid walking every file.
        if disks.iter().map(|disk| disk.used).sum::<u64>() <= limit
            || candidates.iter().map(EvictionCandidate::estimated_bytes).sum::<u64>() <= limit
        {
            return;
        }

        // A shared file counts toward the entry evicted last, because only that eviction frees it.
        let mut counted_inodes = HashSet::new();
        let mut retained_bytes = 0;
        for candidate in candidates.iter().rev() {
            if retained_bytes <= limit {
                retained_bytes +=
                    FolderSize::measure_deduplicated(candidate.folder(), &mut counted_inodes)
                        .disk_bytes;
            }
            if retained_bytes > limit {
                candidate.evict();
            }
        }
    }

    /// Returns all candidates, least recently used first, with those in use last.
    fn eviction_order(&self) -> Vec<EvictionCandidate> {
        let mut candidates = Vec::new();
        for cache in CACHE_KINDS.map(|kind| self.0.join(kind)) {
            for child in fs::read_dir(&cache).into_iter().flatten().flatten() {
                let file_name = child.file_name();
                let name = file_name.to_str().and_then(|name| name.strip_suffix(".lock"));
                let name = name.filter(|name| !matches!(*name, "" | "." | ".."));
                candidates.extend(
                    name.map(|name| EvictionCandidate::Entry(CacheEntry::new(&cache, name))),
                );
            }
        }
        for name in [UV_DOWNLOADS, PIP_DOWNLOADS] {
            let folder = self.0.join(ENVIRONMENTS).join(name);
            if folder.is_dir() && !folder.is_symlink() {
                candidates.push(EvictionCandidate::Downloads(DownloadCache(folder)));
            }
        }
        candidates.sort_by_cached_key(|candidate| (candidate.is_in_use(), candidate.last_use()));

        // An environment's files are hard links into uv's cache, so deleting it frees nothing while
        // that cache exists. Move uv's cache before the first environment.
        let uv_folder = self.0.join(ENVIRONMENTS).join(UV_DOWNLOADS);
        let uv_index = candidates.iter().position(|it| it.folder() == uv_folder && !it.is_in_use());
        let first_environment = candidates
            .iter()
            .position(|it| it.is_entry_of(ENVIRONMENTS) || it.is_entry_of(EXTRA_PACKAGES));
        if let (Some(uv_index), Some(environment_index)) = (uv_index, first_environment)
            && environment_index < uv_index
        {
            candidates[environment_index..=uv_index].rotate_right(1);
        }
        candidates
    }
}

/// Returns the device that holds `path`, or would hold it once created.
fn device_of(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.dev())
}
