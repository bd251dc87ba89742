//! This host's disk cache for streamed data. Its processes share it, so that they fetch each block
//! (a byte range of an object) only once.
//!
//! ```text
//! blocks.lock          locked while space is allocated; contains the number of bytes in use
//! blocks/objects/ID    a block, followed by one byte that marks it as complete
//! ```
//!
//! A process locks a block's file while it fetches the block. The layout is that of a source in
//! `cache.rs`, so a download that needs the disk space evicts the blocks too.

use std::fs::{self, DirBuilder, File, Metadata, ReadDir};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

use bytes::Bytes;

use super::cache::{OBJECTS_FOLDER, disk_space, lock_path, short_digest};
use crate::lock_file::LockFile;
use crate::nfs::is_silly_rename;

/// Every block counts as at least this large, which bounds the number of files.
const MIN_CHARGED_BYTES: u64 = 64 << 10;
/// On a large disk, the cache leaves only this much free, instead of a tenth of the disk.
const MAX_RESERVED_BYTES: u64 = 5 << 30;
/// An eviction compares this many blocks at a time, so its memory does not grow with the cache.
const EVICTION_SAMPLE_SIZE: usize = if cfg!(test) { 32 } else { 4096 };

/// A handle to the cache. Its methods block.
#[derive(Debug)]
pub(super) struct BlockCache {
    blocks_folder: PathBuf,
    usage_file: PathBuf,
    /// `None` means a quarter of the disk.
    max_bytes: Option<u64>,
    /// Part of every block's ID. Blocks are never flushed, so a power cut may have damaged them.
    boot_id: String,
    /// The blocks that the current pass of evictions has not sampled yet.
    eviction_cursor: Mutex<Option<ReadDir>>,
}

/// The state of a block in the cache.
pub(super) enum CacheLookup {
    Hit(Bytes),
    /// Another reader is fetching the block.
    Busy,
    /// The caller should fetch the block, and then call [`BlockCache::insert`].
    Miss(BlockClaim),
}

/// The exclusive right to write a block.
pub(super) struct BlockClaim {
    lock: LockFile,
    path: PathBuf,
    is_complete: bool,
}

impl Drop for BlockClaim {
    fn drop(&mut self) {
        if !self.is_complete {
            // This fails if the file has been evicted meanwhile.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl BlockCache {
    pub(super) fn open(cache_root: &Path, max_bytes: Option<u64>) -> io::Result<Self> {
        let folder = cache_root.join("blocks");
        let blocks_folder = folder.join(OBJECTS_FOLDER);
        fs::create_dir_all(&folder)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&blocks_folder)?;

        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        Ok(Self {
            blocks_folder,
            usage_file: lock_path(&folder),
            max_bytes,
            boot_id,
            eviction_cursor: Mutex::default(),
        })
    }

    /// Returns whether objects of these sizes would all fit, after evicting everything else.
    pub(super) fn can_hold(&self, sizes: impl Iterator<Item = u64>) -> bool {
        let needed_bytes: u64 = sizes.map(|bytes| bytes.max(MIN_CHARGED_BYTES)).sum();
        let used_bytes = File::open(&self.usage_file).and_then(|file| read_usage(&file));
        self.size_limit(used_bytes.unwrap_or(0)).is_ok_and(|limit| needed_bytes <= limit)
    }

    fn size_limit(&self, used_bytes: u64) -> io::Result<u64> {
        let disk = disk_space(&self.blocks_folder)?;
        let reserved_bytes = disk.reserve.min(MAX_RESERVED_BYTES);
        let available_bytes = used_bytes.saturating_add(disk.free).saturating_sub(reserved_bytes);
        Ok(self.max_bytes.unwrap_or(disk.total / 4).min(available_bytes))
    }

    /// Looks up a block of `length` bytes. `name` must change whenever the content does.
    pub(super) fn look_up(&self, name: &str, length: u64) -> io::Result<CacheLookup> {
        let path = self.blocks_folder.join(short_digest(&format!("{}{name}", self.boot_id)));
        let lock = LockFile::open(&path)?;
        let file = lock.file();
        let is_complete = || file.metadata().map(|metadata| metadata.len() == length + 1);

        if !is_complete()? {
            if !lock.try_lock()? {
                return Ok(CacheLookup::Busy);
            }
            // The lock's previous holder may just have completed the block.
            if !is_complete()? {
                return Ok(CacheLookup::Miss(BlockClaim { lock, path, is_complete: false }));
            }
        }

        let mut content = vec![0; length as usize];
        file.read_exact_at(&mut content, 0)?;
        file.set_modified(SystemTime::now())?;
        Ok(CacheLookup::Hit(content.into()))
    }

    /// Stores a block, evicting the least recently used ones if necessary.
    pub(super) fn insert(&self, mut claim: BlockClaim, content: &[u8]) -> io::Result<()> {
        let length = content.len() as u64;
        let file = claim.lock.file();
        self.allocate(file, length)?;

        file.write_all_at(content, 0)?;
        file.write_all_at(&[1], length)?;
        claim.is_complete = true;
        Ok(())
    }

    /// Makes room for a block, and extends its file so that a later eviction counts it.
    fn allocate(&self, block_file: &File, length: u64) -> io::Result<()> {
        let usage_lock = LockFile::open(&self.usage_file)?;
        usage_lock.lock()?;
        let usage_file = usage_lock.file();
        let mut used_bytes = read_usage(usage_file)?;
        let limit = self.size_limit(used_bytes)?;

        let needed_bytes = (length + 1).max(MIN_CHARGED_BYTES);
        if used_bytes.saturating_add(needed_bytes) > limit {
            used_bytes = self.evict(used_bytes, limit.saturating_sub(needed_bytes))?;
        }
        if used_bytes.saturating_add(needed_bytes) > limit {
            usage_file.write_all_at(&used_bytes.to_le_bytes(), 0)?;
            return Err(io::ErrorKind::StorageFull.into());
        }

        usage_file.write_all_at(&(used_bytes + needed_bytes).to_le_bytes(), 0)?;
        block_file.set_len(length)
    }

    /// Deletes the least recently used eighth of a sample of blocks, until at most `target_bytes`
    /// remain. Returns the size of the remaining blocks.
    fn evict(&self, mut used_bytes: u64, target_bytes: u64) -> io::Result<u64> {
        let mut cursor = api::lock(&self.eviction_cursor);
        while used_bytes > target_bytes {
            let Some(entries) = cursor.as_mut() else {
                // Killed writers and downloads that evict blocks leave the counter too high.
                used_bytes = self.measure_usage()?;
                *cursor = Some(fs::read_dir(&self.blocks_folder)?);
                continue;
            };

            let mut sample = Vec::new();
            for (path, metadata) in blocks_in(entries).take(EVICTION_SAMPLE_SIZE) {
                sample.push((metadata.modified()?, charged_bytes(&metadata), path));
            }
            if sample.len() < EVICTION_SAMPLE_SIZE {
                *cursor = None;
            }

            sample.sort_unstable();
            for (_, bytes, path) in &sample[..sample.len().div_ceil(8)] {
                match fs::remove_file(path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => used_bytes = used_bytes.saturating_sub(*bytes),
                }
            }
        }
        Ok(used_bytes)
    }

    fn measure_usage(&self) -> io::Result<u64> {
        let mut entries = fs::read_dir(&self.blocks_folder)?;
        Ok(blocks_in(&mut entries).map(|(_, metadata)| charged_bytes(&metadata)).sum())
    }
}

fn blocks_in(entries: &mut ReadDir) -> impl Iterator<Item = (PathBuf, Metadata)> {
    let blocks = entries.flatten().filter(|entry| !is_silly_rename(entry.file_name()));
    // A failed fetch deletes its file at any time.
    blocks.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

/// Returns how much a block's file counts towards the limit. An empty one is only a claim.
fn charged_bytes(metadata: &Metadata) -> u64 {
    match metadata.len() {
        0 => 0,
        bytes => bytes.max(MIN_CHARGED_BYTES),
    }
}

fn read_usage(usage_file: &File) -> io::Result<u64> {
    let mut counter = [0; 8];
    usage_file.read_at(&mut counter, 0)?;
    Ok(u64::from_le_bytes(counter))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(cache: &BlockCache, name: &str, length: u64) -> BlockClaim {
        match cache.look_up(name, length).unwrap() {
            CacheLookup::Miss(claim) => claim,
            _ => panic!("`{name}` is not missing"),
        }
    }

    #[test]
    fn one_reader_fetches_a_block_and_others_never_see_it_incomplete() {
        let folder = tempfile::tempdir().unwrap();
        let cache = BlockCache::open(folder.path(), None).unwrap();

        // A writer that is killed leaves its allocated file behind.
        let mut interrupted = claim(&cache, "a", 3);
        cache.allocate(interrupted.lock.file(), 3).unwrap();
        assert!(matches!(cache.look_up("a", 3), Ok(CacheLookup::Busy)));
        interrupted.is_complete = true;
        drop(interrupted);

        cache.insert(claim(&cache, "a", 3), b"abc").unwrap();
        assert!(matches!(cache.look_up("a", 3), Ok(CacheLookup::Hit(block)) if block == "abc"));

        let after_reboot = BlockCache { boot_id: "other".into(), ..cache };
        assert!(matches!(after_reboot.look_up("a", 3), Ok(CacheLookup::Miss(_))));
    }

    #[test]
    fn the_cache_stays_within_its_limit_and_keeps_recently_used_blocks() {
        const BLOCK_BYTES: u64 = 100_000;
        const LIMIT: u64 = 10 * BLOCK_BYTES;
        let folder = tempfile::tempdir().unwrap();
        let cache = BlockCache::open(folder.path(), Some(LIMIT)).unwrap();

        for number in 0..50 {
            let claim = claim(&cache, &number.to_string(), BLOCK_BYTES);
            cache.insert(claim, &[number; BLOCK_BYTES as usize]).unwrap();

            assert!(cache.measure_usage().unwrap() <= LIMIT);
            assert!(matches!(cache.look_up("0", BLOCK_BYTES), Ok(CacheLookup::Hit(_))));
        }
    }

    #[test]
    fn a_cache_with_more_blocks_than_a_sample_stays_nearly_full() {
        const CAPACITY: usize = 3 * EVICTION_SAMPLE_SIZE;
        const LIMIT: u64 = CAPACITY as u64 * MIN_CHARGED_BYTES;
        let folder = tempfile::tempdir().unwrap();
        let handles = [(); 2].map(|()| BlockCache::open(folder.path(), Some(LIMIT)).unwrap());
        assert!(handles[0].can_hold([1; CAPACITY].into_iter()));
        assert!(!handles[0].can_hold([1; CAPACITY + 1].into_iter()));

        for number in 0..3 * CAPACITY {
            let cache = &handles[number % 2];
            cache.insert(claim(cache, &number.to_string(), 1), b"x").unwrap();

            let used_bytes = cache.measure_usage().unwrap();
            assert!(used_bytes <= LIMIT);
            assert!(number < CAPACITY || used_bytes > LIMIT * 3 / 4);
        }
    }
}
