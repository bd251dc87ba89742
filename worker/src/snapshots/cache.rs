//! Holds the shards of one command's most recently used snapshots, within the worker's budget.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use api::display::format_bytes;
use api::units::ByteSize;
use api::{Generation, Step};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::host::cgroup::available_memory;
use crate::host::resources::parse_kilobytes;

/// The unit of checksums and of reads. A shard is a whole number of blocks.
pub(super) const BLOCK_BYTES: usize = 256 << 10;
/// One snapshot stays complete while the next one is written.
pub(super) const RETAINED_SNAPSHOTS: usize = 2;

/// Identifies one save of all ranks. Only shards with equal IDs belong together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotId {
    pub(crate) generation: Generation,
    pub(crate) step: Step,
    /// A number that the ranks have agreed on. It separates two saves of the same step.
    pub(crate) writer: u64,
    pub(crate) shard_count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardId {
    pub(crate) snapshot: SnapshotId,
    pub(crate) index: u32,
}

/// Limits the memory of all commands' shards, including those that are being transferred.
#[derive(Clone)]
pub(super) struct MemoryBudget {
    limit: ByteSize,
    free_blocks: Arc<Semaphore>,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(ByteSize(0))
    }
}

impl MemoryBudget {
    pub(super) fn new(limit: ByteSize) -> Self {
        Self { limit, free_blocks: Arc::new(Semaphore::new(limit.0 as usize / BLOCK_BYTES)) }
    }

    fn allocate(&self, block_count: usize) -> io::Result<Buffer> {
        let size = block_count.saturating_mul(BLOCK_BYTES);
        let no_room = |problem: String| {
            io::Error::other(format!("a shard needs {}, but {problem}", format_bytes(size as u64)))
        };

        let permit = u32::try_from(block_count)
            .ok()
            .and_then(|count| Arc::clone(&self.free_blocks).try_acquire_many_owned(count).ok());
        let Some(permit) = permit else {
            let free = format_bytes((self.free_blocks.available_permits() * BLOCK_BYTES) as u64);
            let limit = format_bytes(self.limit.0);
            return Err(no_room(format!(
                "only {free} of {limit} are free; raise worker.snapshot_memory"
            )));
        };

        // Leave as much again, because a snapshot is not worth running out of memory for.
        let host_free = free_host_memory();
        if host_free / 2 < size as u64 {
            return Err(no_room(format!("the host has only {} free", format_bytes(host_free))));
        }
        Ok(Buffer { bytes: vec![0; size], _permit: permit })
    }
}

fn free_host_memory() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let on_host = parse_kilobytes(&meminfo, "MemAvailable:").map_or(u64::MAX, |size| size.0);
    on_host.min(available_memory(Path::new("/")).unwrap_or(u64::MAX))
}

/// Memory that counts against the budget until it is dropped.
pub(super) struct Buffer {
    pub(super) bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

/// One rank's part of a snapshot.
pub(super) struct Shard {
    pub(super) buffer: Buffer,
    /// Each block's CRC32C, computed once, by the worker of the rank that saved it.
    pub(super) checksums: Vec<u32>,
}

impl Shard {
    /// Returns a block and its checksum.
    pub(super) fn block(&self, index: usize) -> io::Result<(&[u8], u32)> {
        let block = self.buffer.bytes.chunks(BLOCK_BYTES).nth(index);
        let checksum = self.checksums.get(index).copied();
        block.zip(checksum).ok_or_else(|| io::Error::other(format!("there is no block {index}")))
    }

    pub(super) fn verify(&self) -> io::Result<()> {
        verify_blocks(&self.buffer.bytes, &self.checksums)
    }
}

pub(super) fn verify_blocks(bytes: &[u8], checksums: &[u32]) -> io::Result<()> {
    match bytes.chunks(BLOCK_BYTES).map(crc32c::crc32c).eq(checksums.iter().copied()) {
        true => Ok(()),
        false => Err(io::Error::other("a shard does not match its checksums")),
    }
}

struct Snapshot {
    id: SnapshotId,
    shards: BTreeMap<u32, Arc<Shard>>,
}

pub(super) struct ShardCache {
    budget: MemoryBudget,
    /// The least recently used snapshot comes first. Use matters, not the step, because after a
    /// restart the snapshot that was loaded must outlive a newer, incomplete one.
    snapshots: VecDeque<Snapshot>,
    /// The buffers of the last evicted snapshot. Fresh pages would cost more than the copy itself.
    unused_buffers: Vec<Buffer>,
}

impl ShardCache {
    pub(super) fn new(budget: MemoryBudget) -> Self {
        Self { budget, snapshots: VecDeque::new(), unused_buffers: Vec::new() }
    }

    pub(super) fn list(&self) -> Vec<ShardId> {
        let mut ids = Vec::new();
        for Snapshot { id, shards } in &self.snapshots {
            ids.extend(shards.keys().map(|index| ShardId { snapshot: *id, index: *index }));
        }
        ids
    }

    pub(super) fn get(&self, id: ShardId) -> io::Result<Arc<Shard>> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.id == id.snapshot);
        let shard = snapshot.and_then(|snapshot| snapshot.shards.get(&id.index));
        shard.cloned().ok_or_else(|| io::Error::other("the shard is not in memory"))
    }

    /// Returns whether adding this snapshot could only evict a newer one.
    pub(super) fn is_outdated(&self, id: SnapshotId) -> bool {
        let is_newer =
            |other: &Snapshot| (other.id.generation, other.id.step) > (id.generation, id.step);
        self.snapshots.len() == RETAINED_SNAPSHOTS && self.snapshots.iter().all(is_newer)
    }

    /// Makes a snapshot the most recently used one. A new snapshot may evict another.
    pub(super) fn touch(&mut self, id: SnapshotId) {
        let position = self.snapshots.iter().position(|snapshot| snapshot.id == id);
        let existing = position.and_then(|position| self.snapshots.remove(position));
        self.snapshots.push_back(existing.unwrap_or(Snapshot { id, shards: BTreeMap::new() }));

        if self.snapshots.len() > RETAINED_SNAPSHOTS
            && let Some(evicted) = self.snapshots.pop_front()
        {
            let unshared = evicted.shards.into_values().filter_map(Arc::into_inner);
            self.unused_buffers = unshared.map(|shard| shard.buffer).collect();
        }
    }

    /// Makes room for a shard, and returns the buffer to fill before [`Self::insert`].
    pub(super) fn reserve(&mut self, id: ShardId, block_count: usize) -> io::Result<Buffer> {
        if block_count == 0 || id.index >= id.snapshot.shard_count {
            return Err(io::Error::other(format!(
                "found shard {} of {} with {block_count} blocks",
                id.index, id.snapshot.shard_count
            )));
        }
        self.touch(id.snapshot);

        let fits = |buffer: &Buffer| buffer.bytes.len() / BLOCK_BYTES == block_count;
        if let Some(position) = self.unused_buffers.iter().position(fits) {
            return Ok(self.unused_buffers.swap_remove(position));
        }
        self.unused_buffers.clear();
        self.budget.allocate(block_count)
    }

    /// Adds a shard, unless its snapshot has been evicted since [`Self::reserve`].
    pub(super) fn insert(&mut self, id: ShardId, shard: Shard) {
        if let Some(snapshot) = self.snapshots.iter_mut().find(|other| other.id == id.snapshot) {
            snapshot.shards.insert(id.index, Arc::new(shard));
        }
    }

    pub(super) fn clear(&mut self) {
        self.snapshots.clear();
        self.unused_buffers.clear();
    }
}
