//! This host's cache of data channels (a job's named inputs). Downloads are retained for later jobs
//! until their disk space is needed.
//!
//! A *source* is a server, bucket and key. A *version* is a folder with the source's files as one
//! listing found them. Each source has its own folder and lock file:
//!
//! ```text
//! SOURCE.lock            locked by a process that changes the source; contains the machine's boot id
//! SOURCE/objects/ID      objects, named by key, size and entity tag; an incomplete one is shorter
//! SOURCE/VERSION/…       the files that ranks read: hard links to objects
//! SOURCE/VERSION.lock    locked by processes that read it
//! ```
//!
//! The kernel releases the locks when their process exits.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::sys::statvfs::statvfs;

use crate::error::StoreError;
use crate::local::subfolders;
use crate::lock_file::LockFile;

/// Unused data is evicted until a tenth of the disk is free, to leave space for checkpoints and
/// logs.
const RESERVED_SPACE_DIVISOR: u64 = 10;
/// Disk space is allocated in blocks of this size.
const BLOCK_BYTES: u64 = 4096;

/// The subfolder of the cache in which streamed channels are mounted. It is not a source.
pub const MOUNTS_FOLDER: &str = "mounts";
pub(super) const OBJECTS_FOLDER: &str = "objects";
const STAGING_FOLDER: &str = "building";

/// Exclusive access to the cached data of one source.
pub(crate) struct SourceCache {
    scratch: PathBuf,
    folder: PathBuf,
    lock: LockFile,
}

impl SourceCache {
    /// Locks the cache for `source`. Calls `on_wait` if another process holds the lock.
    pub fn open(
        cache_root: &Path,
        source: &str,
        on_wait: impl FnOnce(),
    ) -> Result<Self, StoreError> {
        let folder = cache_root.join(short_digest(source));
        create_folder(&folder.join(OBJECTS_FOLDER))?;

        let lock = open_lock_file(&folder)?;
        let lock_error = |error| StoreError::from_local_io(&folder, &error);
        if !lock.try_lock().map_err(lock_error)? {
            on_wait();
            lock.lock().map_err(lock_error)?;
        }

        let cache = Self { scratch: cache_root.to_owned(), folder, lock };
        cache.recover()?;
        Ok(cache)
    }

    /// Removes an unfinished version left by a killed process. After a reboot, also removes objects
    /// that may not have been flushed to disk.
    fn recover(&self) -> Result<(), StoreError> {
        let staging_folder = self.folder.join(STAGING_FOLDER);
        if staging_folder.exists() {
            remove_folder(&staging_folder)?;
        }

        let lock_file_path = lock_path(&self.folder);
        let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        if boot_id.is_empty()
            || std::fs::read(&lock_file_path)
                .is_ok_and(|previous_boot_id| previous_boot_id != boot_id)
        {
            remove_unlinked_objects(&self.folder, &|_| false)?;
        }

        // The lock file's mtime records when the source was last used.
        std::fs::write(&lock_file_path, boot_id)
            .map_err(|error| StoreError::from_local_io(&lock_file_path, &error))
    }

    /// Returns an object's path and the number of bytes downloaded so far.
    pub fn object_path_and_size(&self, id: &str) -> (PathBuf, u64) {
        let path = self.folder.join(OBJECTS_FOLDER).join(id);
        let bytes = std::fs::metadata(&path).map_or(0, |metadata| metadata.len());
        (path, bytes)
    }

    /// Returns a version's folder, if it exists.
    pub fn find_version(&self, name: &str) -> Option<PathBuf> {
        Some(self.folder.join(name)).filter(|path| path.exists())
    }

    /// Removes versions that no process is reading, then objects that are in no version, unless
    /// `should_keep` accepts them.
    pub fn evict_unused(&self, should_keep: &dyn Fn(&str) -> bool) -> Result<(), StoreError> {
        remove_unused_versions(&self.folder, should_keep)
    }

    /// Ensures that files of these sizes fit, evicting unused data of other sources in
    /// least-recently-used order.
    pub fn ensure_free_space(&self, sizes: impl Iterator<Item = u64>) -> Result<(), StoreError> {
        let needed_bytes: u64 = sizes.map(|bytes| bytes.next_multiple_of(BLOCK_BYTES)).sum();
        let mut space = self.disk_space()?;
        if needed_bytes > 0 && space.free < needed_bytes + space.reserve {
            for source in self.other_sources()? {
                let lock = open_lock_file(&source)?;
                // Skip sources that another process is modifying.
                if lock.try_lock().map_err(|error| StoreError::from_local_io(&source, &error))? {
                    remove_unused_versions(&source, &|_| false)?;
                    space = self.disk_space()?;
                }
                if space.free >= needed_bytes + space.reserve {
                    break;
                }
            }
        }

        if space.free >= needed_bytes {
            return Ok(());
        }

        let to_gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
        let problem = format!(
            "{:.1} GiB are free, but the data needs another {:.1} GiB: free some space, or set \
             `cluster.dir` to a folder on a larger disk",
            to_gib(space.free),
            to_gib(needed_bytes)
        );
        Err(StoreError::Host { path: self.scratch.display().to_string(), problem })
    }

    /// Returns the other sources, least recently used first.
    fn other_sources(&self) -> Result<Vec<PathBuf>, StoreError> {
        let mut sources = subfolder_paths(&self.scratch)?;
        sources.retain(|path| *path != self.folder && !path.ends_with(MOUNTS_FOLDER));
        sources.sort_by_cached_key(|path| {
            let modified_at =
                std::fs::metadata(lock_path(path)).and_then(|metadata| metadata.modified());
            modified_at.unwrap_or(SystemTime::UNIX_EPOCH)
        });
        Ok(sources)
    }

    fn disk_space(&self) -> Result<DiskSpace, StoreError> {
        disk_space(&self.scratch).map_err(|error| StoreError::from_local_io(&self.scratch, &error))
    }

    /// Creates a version from pairs of a relative path and an object. A path without an object is a
    /// folder. The version becomes visible only after everything is synced to disk.
    pub fn build_version<'a>(
        &self,
        name: &str,
        entries: impl Iterator<Item = (&'a Path, Option<PathBuf>)>,
    ) -> Result<PathBuf, StoreError> {
        let staging_folder = self.folder.join(STAGING_FOLDER);
        let version = self.folder.join(name);
        create_folder(&staging_folder)?;

        let mut previous_parent = PathBuf::new();
        for (relative_path, object_path) in entries {
            let path = staging_folder.join(relative_path);
            let Some(object_path) = object_path else {
                create_folder(&path)?;
                continue;
            };
            if let Some(parent) = path.parent().filter(|parent| *parent != previous_parent) {
                create_folder(parent)?;
                parent.clone_into(&mut previous_parent);
            }

            let link_result =
                std::fs::hard_link(&object_path, &path).or_else(|error| match error.kind() {
                    ErrorKind::AlreadyExists => Err(error),
                    // Hard links fail for local objects that are on another disk or belong to another
                    // user.
                    _ => std::fs::copy(&object_path, &path).map(drop),
                });
            link_result.map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => StoreError::Host {
                    path: path.display().to_string(),
                    problem:
                        "another object has the same name, because the disk does not distinguish \
                         upper and lower case: set `cluster.dir` to a folder on a disk that does"
                            .into(),
                },
                _ => StoreError::from_local_io(&path, &error),
            })?;
        }

        let to_store_error = |error| StoreError::from_local_io(&version, &error);
        nix::unistd::syncfs(self.lock.file()).map_err(|errno| to_store_error(errno.into()))?;
        std::fs::rename(&staging_folder, &version).map_err(to_store_error)?;
        Ok(version)
    }
}

/// Space on the disk, in bytes.
pub(super) struct DiskSpace {
    pub(super) total: u64,
    pub(super) free: u64,
    /// The space that eviction tries to keep free.
    pub(super) reserve: u64,
}

/// Measures the disk that holds `folder`.
pub(super) fn disk_space(folder: &Path) -> std::io::Result<DiskSpace> {
    let stats = statvfs(folder)?;
    let total = stats.blocks() * stats.fragment_size();
    let free = stats.blocks_available() * stats.fragment_size();
    Ok(DiskSpace { total, free, reserve: total / RESERVED_SPACE_DIVISOR })
}

/// Protects a version from eviction until this process exits, even across `exec`. The caller must
/// hold the source's lock.
pub(crate) fn pin_version(version: &Path) -> Result<(), StoreError> {
    let lock = open_lock_file(version)?;
    lock.lock_shared().map_err(|error| StoreError::from_local_io(version, &error))?;
    lock.hold_until_exit().map_err(|error| StoreError::from_local_io(version, &error))
}

/// Appends to an object.
pub(crate) fn append_to_object(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
    let file = File::options().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(bytes))
        .map_err(|error| StoreError::from_local_io(path, &error))
}

/// Hashes any string into a valid file name.
pub(crate) fn short_digest(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

/// Removes a source's versions that no process is reading, then objects that are in no version,
/// unless `should_keep` accepts them. The caller must hold the source's lock.
fn remove_unused_versions(
    source: &Path,
    should_keep: &dyn Fn(&str) -> bool,
) -> Result<(), StoreError> {
    // The reverse order deletes a leftover `VERSION.old` before `VERSION` needs that name.
    let folders = subfolder_paths(source)?;
    for version in folders.iter().rev().filter(|path| !path.ends_with(OBJECTS_FOLDER)) {
        let is_unused = open_lock_file(version)?.try_lock();
        if is_unused.map_err(|error| StoreError::from_local_io(version, &error))? {
            // Rename the version first, so that a partly deleted one is never found.
            let trash = version.with_extension("old");
            if trash != *version {
                std::fs::rename(version, &trash)
                    .map_err(|error| StoreError::from_local_io(version, &error))?;
            }
            remove_folder(&trash)?;
            // Deleting the version's lock file is safe: a process opens it only while holding the
            // source's lock.
            let _ = std::fs::remove_file(lock_path(version));
        }
    }
    remove_unlinked_objects(source, should_keep)
}

fn remove_unlinked_objects(
    source: &Path,
    should_keep: &dyn Fn(&str) -> bool,
) -> Result<(), StoreError> {
    let objects = source.join(OBJECTS_FOLDER);
    let to_store_error = |error| StoreError::from_local_io(&objects, &error);
    let entries = match crate::nfs::read_dir(&objects) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(to_store_error)?,
    };

    for entry in entries {
        let entry = entry.map_err(to_store_error)?;
        let result = entry.metadata().and_then(|metadata| {
            let is_linked = metadata.nlink() > 1;
            match is_linked || entry.file_name().to_str().is_some_and(should_keep) {
                true => Ok(()),
                false => std::fs::remove_file(entry.path()),
            }
        });
        match result {
            // The block cache deletes the file of a failed fetch without the source's lock.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => result.map_err(to_store_error)?,
        }
    }
    Ok(())
}

fn subfolder_paths(folder: &Path) -> Result<Vec<PathBuf>, StoreError> {
    Ok(subfolders(folder)?.iter().map(|name| folder.join(name)).collect())
}

fn create_folder(path: &Path) -> Result<(), StoreError> {
    std::fs::create_dir_all(path).map_err(|error| StoreError::from_local_io(path, &error))
}

fn remove_folder(path: &Path) -> Result<(), StoreError> {
    crate::nfs::remove_dir_all(path).map_err(|error| StoreError::from_local_io(path, &error))
}

pub(super) fn lock_path(folder: &Path) -> PathBuf {
    folder.with_extension("lock")
}

/// Opens a folder's lock file without locking it. A separate file is needed because some network
/// file systems cannot lock folders.
fn open_lock_file(folder: &Path) -> Result<LockFile, StoreError> {
    let path = lock_path(folder);
    LockFile::open(&path).map_err(|error| StoreError::from_local_io(&path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_cache(cache_root: &Path, source: &str) -> SourceCache {
        SourceCache::open(cache_root, source, || ()).expect("opens")
    }

    /// Creates a source with one version of one object. Returns the object and version paths.
    fn create_source(cache_root: &Path, source: &str) -> (PathBuf, PathBuf) {
        let cache = open_cache(cache_root, source);
        let (object_path, _) = cache.object_path_and_size("id");
        append_to_object(&object_path, b"x").expect("written");
        let entries = [(Path::new("a"), Some(object_path.clone()))];
        (object_path, cache.build_version("version", entries.into_iter()).expect("built"))
    }

    #[test]
    fn unused_sources_are_evicted_to_free_space() {
        let cache_root = tempfile::tempdir().expect("a folder");
        let (unused_object, _) = create_source(cache_root.path(), "unread");
        let (pinned_object, version) = create_source(cache_root.path(), "read");
        pin_version(&version).expect("locked");

        let cache = open_cache(cache_root.path(), "new");
        cache.ensure_free_space([1].into_iter()).expect("a byte fits");
        let error = cache.ensure_free_space([1 << 60].into_iter()).expect_err("no such disk");
        assert!(error.to_string().contains("needs another 1073741824.0 GiB: free some"), "{error}");
        assert!(!unused_object.exists() && pinned_object.exists() && version.join("a").exists());
    }

    #[test]
    fn child_process_inherits_the_version_lock() {
        let cache_root = tempfile::tempdir().expect("a folder");
        let (_, version) = create_source(cache_root.path(), "source");
        pin_version(&version).expect("locked");

        let output = std::process::Command::new("ls").args(["-l", "/proc/self/fd/"]).output();
        let open_files = String::from_utf8(output.expect("ls runs").stdout).expect("UTF-8");
        let source = short_digest("source");
        assert!(open_files.contains(&format!("{source}/version.lock")), "{open_files}");
    }

    #[test]
    fn incomplete_objects_are_removed_after_a_reboot() {
        let cache_root = tempfile::tempdir().expect("a folder");
        let (complete_object, version) = create_source(cache_root.path(), "source");
        let cache = open_cache(cache_root.path(), "source");
        let partial_object = cache.object_path_and_size("part").0;
        append_to_object(&partial_object, b"x").expect("written");
        let lock_file_path = lock_path(&cache.folder);
        drop(cache);

        drop(open_cache(cache_root.path(), "source"));
        assert!(partial_object.exists(), "the machine was not restarted");

        std::fs::write(lock_file_path, "another boot id").expect("written");
        drop(open_cache(cache_root.path(), "source"));
        assert!(!partial_object.exists() && complete_object.exists() && version.join("a").exists());
    }
}
