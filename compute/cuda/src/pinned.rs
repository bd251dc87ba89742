//! Large copies between a GPU and pinned (page-locked) host memory, such as a checkpoint's.
//!
//! Pinning is slow, and both pinning and unpinning hold up other driver calls. Memory is therefore
//! pinned in pieces, ahead of time if possible, and stays with its GPU for the next copy. A piece
//! that cannot be pinned is copied the slow way.

use std::ops::Range;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{io, slice, thread};

use cudarc::driver::sys as cu;

use crate::buffer::{Buffer, Element};
use crate::error::{Error, catch, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::gpu::{Gpu, driver};
use crate::stream::{Event, Stream};

/// The size of one pinning call, and the limit of one copy. Smaller pieces would mean more copies
/// than a stream accepts without blocking the host.
const PIECE_BYTES: usize = 64 << 20;
/// The smallest size of a memory page.
const PAGE_BYTES: usize = 4096;
/// Most of the work is the page faults, which run in parallel.
const PINNING_THREADS: usize = 4;
/// The driver's own wait would keep a core busy.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The driver turns this into the lowest priority that it has.
const DOWNLOAD_PRIORITY: i32 = 1;

/// A GPU's pinned memory, in use or not.
#[derive(Default)]
struct PinnedPool {
    regions: Vec<Arc<Region>>,
    /// Created on first use.
    download_stream: Option<Stream>,
}

/// A mapping of host memory.
struct Region {
    download_stream: Stream,
    start: RawHandle<u8>,
    len: usize,
    /// Whether each piece is pinned, once that has been tried.
    pieces: Vec<OnceLock<bool>>,
    next_piece_to_pin: AtomicUsize,
    /// Whether a [`PinnedMemory`] has this region.
    is_in_use: AtomicBool,
}

/// Exclusive access to pinned host memory, which is page-aligned. Dropping it keeps the memory for
/// the next request of the same size.
pub struct PinnedMemory(Arc<Region>);

/// A copy to pinned memory that may still be running.
pub struct Download {
    memory: PinnedMemory,
    finished: Arc<Event>,
}

impl Gpu {
    /// Starts to pin `bytes` in the background, for a later [`Self::pinned_memory`] or
    /// [`Self::start_download`] of that size. Frees all other pinned memory that is not in use.
    pub fn reserve_pinned_memory(self, bytes: usize) {
        self.find_region(bytes, |_| true);
    }

    /// Returns `bytes` of pinned memory with arbitrary contents.
    pub fn pinned_memory(self, bytes: usize) -> PinnedMemory {
        let claim = |region: &Region| !region.is_in_use.swap(true, Ordering::Acquire);
        let memory = PinnedMemory(self.find_region(bytes, claim));
        // An abandoned download may still be writing to it.
        memory.0.download_stream.wait();
        while memory.0.pin_next_piece() {}
        for piece in 0..memory.0.pieces.len() {
            memory.0.pin(piece);
        }
        memory
    }

    /// Starts to copy `buffers` to the host, back to back, as they are after all computation
    /// enqueued so far. Later computation runs meanwhile, until it frees one of the buffers or
    /// checks [`Buffer::is_unique`] in order to modify it.
    pub fn start_download<T: Element>(self, buffers: &[Buffer<T>]) -> Download {
        let mut runs: Vec<Buffer<u8>> = Vec::new();
        for buffer in buffers.iter().map(Buffer::cast) {
            let merged = runs.last().and_then(|last| last.merge_adjacent(&buffer));
            runs.pop_if(|_| merged.is_some());
            runs.push(merged.unwrap_or(buffer));
        }

        let mut memory = self.pinned_memory(runs.iter().map(Buffer::len).sum());
        let stream = memory.0.download_stream;
        stream.wait_for_event(&self.compute_stream().record_event());

        let mut offset = 0;
        for run in &runs {
            for range in split_at_pieces(offset..offset + run.len()) {
                let source = run.view(range.start - offset..range.end - offset);
                memory.enqueue_download(&source, range.start);
            }
            offset += run.len();
        }

        let finished = Arc::new(stream.record_event());
        runs.iter().for_each(|run| run.protect_until(Arc::clone(&finished)));
        Download { memory, finished }
    }

    /// Returns a region of `bytes` that `accept` takes, creating one if necessary.
    fn find_region(self, bytes: usize, accept: impl Fn(&Region) -> bool) -> Arc<Region> {
        let mut pool = self.lock_state::<PinnedPool>();
        let found = pool.regions.iter().find(|it| it.len == bytes && accept(it)).cloned();
        pool.regions.retain(|region| {
            region.is_in_use.load(Ordering::Acquire)
                || found.as_ref().is_some_and(|found| Arc::ptr_eq(found, region))
        });

        found.unwrap_or_else(|| {
            let stream = *pool.download_stream.get_or_insert_with(|| self.create_download_stream());
            let region = Region::start_pinning(stream, bytes);
            accept(&region);
            pool.regions.push(Arc::clone(&region));
            region
        })
    }

    fn create_download_stream(self) -> Stream {
        let mut stream = null_mut();
        let flags = cu::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        // SAFETY: the driver writes only to `stream`.
        unwrap_or_raise(unsafe {
            driver!(self, cuStreamCreateWithPriority(&mut stream, flags, DOWNLOAD_PRIORITY))
        });
        Stream { gpu: self, handle: RawHandle(stream) }
    }
}

impl Download {
    /// Blocks until the copy is complete. Any thread may call this.
    ///
    /// # Errors
    /// If the GPU has failed, so that the copy may be incomplete.
    pub fn wait(self) -> Result<PinnedMemory, Error> {
        catch(|| {
            while !self.finished.is_done() {
                thread::sleep(POLL_INTERVAL);
            }
        })?;
        Ok(self.memory)
    }
}

impl PinnedMemory {
    /// Copies a range of bytes into a new buffer, and waits for the copy.
    ///
    /// # Panics
    /// If the range is out of bounds, or is not a whole number of elements.
    pub fn upload<T: Element>(&self, bytes: Range<usize>) -> Buffer<T> {
        let stream = self.0.download_stream.gpu.compute_stream();
        let buffer = stream.gpu.alloc_uninit::<u8>(bytes.len());
        for range in split_at_pieces(bytes.clone()) {
            let target = buffer.view(range.start - bytes.start..range.end - bytes.start);
            let source = &self.as_ref()[range.clone()];
            if !self.0.pin(range.start / PIECE_BYTES) {
                target.write(source);
                continue;
            }

            let (target, source, len) = (target.address(), source.as_ptr().cast(), source.len());
            // SAFETY: both sides are `len` bytes long, and stay borrowed until the wait below.
            unwrap_or_raise(unsafe {
                driver!(stream.gpu, cuMemcpyHtoDAsync_v2(target, source, len, stream.handle.0))
            });
        }

        stream.wait();
        buffer.cast()
    }

    /// Copies `source` to `offset`, which must be within one piece. The memory must not be read
    /// before the download stream has finished.
    fn enqueue_download(&mut self, source: &Buffer<u8>, offset: usize) {
        if !self.0.pin(offset / PIECE_BYTES) {
            // A slice over the whole region would include the pieces that the GPU is writing.
            // SAFETY: the caller sized the region for this range, and nothing else uses the range.
            let target =
                unsafe { slice::from_raw_parts_mut(self.0.start.0.add(offset), source.len()) };
            return source.read_into(target);
        }

        let stream = self.0.download_stream;
        let target = self.0.start.0.wrapping_add(offset).cast();
        let (source, len) = (source.address(), source.len());
        // SAFETY: as above. The region's next user and its `Drop` wait for the stream.
        unwrap_or_raise(unsafe {
            driver!(stream.gpu, cuMemcpyDtoHAsync_v2(target, source, len, stream.handle.0))
        });
    }
}

impl AsRef<[u8]> for PinnedMemory {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: this is the region's only user, and all pinning and downloads have finished.
        unsafe { slice::from_raw_parts(self.0.start.0, self.0.len) }
    }
}

impl AsMut<[u8]> for PinnedMemory {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_ref`.
        unsafe { slice::from_raw_parts_mut(self.0.start.0, self.0.len) }
    }
}

impl Drop for PinnedMemory {
    fn drop(&mut self) {
        self.0.is_in_use.store(false, Ordering::Release);
    }
}

impl Region {
    /// Maps `len` bytes, and starts the threads that pin them.
    fn start_pinning(download_stream: Stream, len: usize) -> Arc<Self> {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: the system chooses the address, so no memory in use is replaced.
        let start = unsafe { libc::mmap(null_mut(), len.max(1), protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            let (mebibytes, error) = (len >> 20, io::Error::last_os_error());
            Error::Unavailable(format!(
                "cannot allocate {mebibytes} MiB on the host for a copy of the GPU's state: \
                 {error}; use a host with more memory, or more ranks with parallel.zero"
            ))
            .raise();
        }
        // SAFETY: this only asks for huge pages, which are much faster to fault in and to pin.
        unsafe { libc::madvise(start, len, libc::MADV_HUGEPAGE) };

        let region = Arc::new(Self {
            download_stream,
            start: RawHandle(start.cast()),
            len,
            pieces: vec![OnceLock::new(); len.div_ceil(PIECE_BYTES)],
            next_piece_to_pin: AtomicUsize::new(0),
            is_in_use: AtomicBool::new(false),
        });
        for _ in 0..region.pieces.len().min(PINNING_THREADS) {
            let region = Arc::downgrade(&region);
            let pin = move || while region.upgrade().is_some_and(|it| it.pin_next_piece()) {};
            // Without these threads, the region's first user pins it.
            let _ = thread::Builder::new().name("pin-memory".into()).spawn(pin);
        }
        region
    }

    /// Pins a piece that no other thread has taken. Returns `false` if there is none.
    fn pin_next_piece(&self) -> bool {
        let piece = self.next_piece_to_pin.fetch_add(1, Ordering::Relaxed);
        (piece < self.pieces.len()).then(|| self.pin(piece)).is_some()
    }

    /// Pins a piece, unless that has been tried. Returns whether it is pinned.
    fn pin(&self, piece: usize) -> bool {
        *self.pieces[piece].get_or_init(|| {
            let start = self.start.0.wrapping_add(piece * PIECE_BYTES);
            let len = PIECE_BYTES.min(self.len - piece * PIECE_BYTES).next_multiple_of(PAGE_BYTES);
            // SAFETY: the pages are mapped, and have no user before all pieces have been tried.
            let result = unsafe {
                // The driver would take these page faults while it holds its lock.
                (0..len).step_by(PAGE_BYTES).for_each(|page| start.add(page).write_volatile(0));
                driver!(self.download_stream.gpu, cuMemHostRegister_v2(start.cast(), len, 0))
            };
            result.inspect_err(warn_of_pageable_memory).is_ok()
        })
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        let Stream { gpu, handle } = self.download_stream;
        let is_pinned = |piece: &usize| self.pieces[*piece].get() == Some(&true);
        // SAFETY: no slice outlives the region, and no copy is running after the wait. If the GPU
        // has failed, it copies nothing more, and the next call reports the failure.
        unsafe {
            let _ = driver!(gpu, cuStreamSynchronize(handle.0));
            for piece in (0..self.pieces.len()).filter(is_pinned) {
                let _ =
                    driver!(gpu, cuMemHostUnregister(self.start.0.add(piece * PIECE_BYTES).cast()));
            }
            libc::munmap(self.start.0.cast(), self.len.max(1));
        }
    }
}

fn warn_of_pageable_memory(error: &Error) {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    if !HAS_WARNED.swap(true, Ordering::Relaxed) {
        tracing::warn!(%error, "cannot pin host memory, so checkpoints stop the GPU for longer");
    }
}

/// Splits a range where pieces meet, because the driver rejects a copy across two of them.
fn split_at_pieces(range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    let pieces = range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES);
    let overlap = move |piece: usize| {
        range.start.max(piece * PIECE_BYTES)..range.end.min((piece + 1) * PIECE_BYTES)
    };
    pieces.map(overlap).filter(|overlap| !overlap.is_empty())
}
