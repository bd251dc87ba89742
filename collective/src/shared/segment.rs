//! The memory that all ranks of a host map: its layout, and the only raw pointers to it.
//!
//! ```text
//! page 0           magic, nonce of the group
//! control blocks   one per rank: three counters on separate cache lines, two headers
//! windows          per rank: two for its data, two for its results
//! mailboxes        one per ordered pair of ranks, grouped by receiver: a control block with two
//!                  counters and two headers, and two slots for pieces of messages
//! ```
//! The memory is an anonymous file, so `/dev/shm` does not limit its size. It is freed when the
//! last process that maps it exits, even after a crash. Each rank allocates its own windows (data
//! buffers) up front. This puts their pages on its NUMA node. It also reports a lack of memory as
//! an error, instead of a signal on first access.

#![allow(unsafe_code, reason = "memory shared between processes has no safe form")]

use std::fs::File;
use std::num::NonZeroUsize;
use std::os::fd::{AsFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::atomic::AtomicU32;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, SealFlag, fallocate, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

use super::counter::Counter;

/// The page size that the layout assumes. Windows are aligned to it.
const PAGE_BYTES: usize = 4096;
/// The size of a rank's or a mailbox's control block.
const CONTROL_BYTES: usize = 512;
/// Each counter has two cache lines, because CPUs load lines in pairs.
const COUNTER_STRIDE: usize = 128;
/// The offset of the headers within a control block.
const HEADERS_OFFSET: usize = 3 * COUNTER_STRIDE;
pub(crate) const HEADER_BYTES: usize = 64;
/// The size of the nonce that identifies the group.
pub(crate) const NONCE_BYTES: usize = 32;
/// The last byte is the version of the layout and the round protocol.
const MAGIC: [u8; 8] = *b"CHRTSHM3";
/// The budget for all windows on a host. More ranks mean smaller windows.
const WINDOW_BUDGET_BYTES: usize = 64 << 20;
/// A window of this size fits in the L2 cache together with the rank's own data.
const MAX_WINDOW_BYTES: usize = 96 << 10;
const MIN_WINDOW_BYTES: usize = 64 << 10;
/// Two for data, two for results.
const WINDOWS_PER_RANK: usize = 4;
/// The budget for all mailbox slots on a host. More ranks mean smaller slots.
const MAILBOX_BUDGET_BYTES: usize = 16 << 20;
const MAX_SLOT_BYTES: usize = 64 << 10;
const MIN_SLOT_BYTES: usize = PAGE_BYTES;
/// Hosts with more ranks than this have no mailboxes, because even the smallest slots would exceed
/// the budget.
const MAX_MAILBOX_RANKS: usize = 45;

/// The control block of a rank or of a mailbox, as its offset in the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ControlBlock(usize);

/// The index of a counter in a control block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CounterId(usize);

impl CounterId {
    /// Rounds for which the rank has written its data.
    pub(crate) const STAGED: Self = Self(0);
    /// Rounds for which the rank has read the data of the others, and written its result.
    pub(crate) const REDUCED: Self = Self(1);
    /// Rounds for which the rank has read the results of the others.
    pub(crate) const COPIED: Self = Self(2);
    /// Pieces that the sender has written to the mailbox.
    pub(crate) const SENT: Self = Self(0);
    /// Pieces that the receiver has read from the mailbox.
    pub(crate) const RECEIVED: Self = Self(1);
}

/// The sizes that determine every offset in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentLayout {
    ranks: usize,
    window_bytes: usize,
    /// The size of a mailbox slot, or 0 if there are no mailboxes.
    slot_bytes: usize,
}

impl SegmentLayout {
    /// Computes the layout for a host with `ranks` ranks.
    pub(crate) fn new(ranks: usize) -> Self {
        let budget_per_window = WINDOW_BUDGET_BYTES / (WINDOWS_PER_RANK * ranks.max(1));
        let window_bytes =
            budget_per_window.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES) / PAGE_BYTES * PAGE_BYTES;

        let slot_bytes = match ranks {
            2..=MAX_MAILBOX_RANKS => MAILBOX_BUDGET_BYTES / (2 * ranks * ranks),
            _ => 0,
        };
        let slot_bytes = if slot_bytes == 0 {
            0
        } else {
            slot_bytes.clamp(MIN_SLOT_BYTES, MAX_SLOT_BYTES) / PAGE_BYTES * PAGE_BYTES
        };
        Self { ranks, window_bytes, slot_bytes }
    }

    fn windows_offset(self) -> usize {
        PAGE_BYTES + (self.ranks * CONTROL_BYTES).next_multiple_of(PAGE_BYTES)
    }

    fn rank_windows_offset(self, rank: usize) -> usize {
        assert!(rank < self.ranks, "rank is out of range for the segment");
        self.windows_offset() + rank * WINDOWS_PER_RANK * self.window_bytes
    }

    /// Returns the total size of one rank's incoming mailboxes.
    fn mailbox_bytes(self) -> usize {
        match self.slot_bytes {
            0 => 0,
            slot_bytes => {
                (self.ranks * CONTROL_BYTES).next_multiple_of(PAGE_BYTES)
                    + self.ranks * 2 * slot_bytes
            }
        }
    }

    fn mailboxes_offset(self, to: usize) -> usize {
        assert!(to < self.ranks, "rank is out of range for the segment");
        self.rank_windows_offset(0)
            + self.ranks * WINDOWS_PER_RANK * self.window_bytes
            + to * self.mailbox_bytes()
    }

    fn total_bytes(self) -> usize {
        self.windows_offset()
            + self.ranks * (WINDOWS_PER_RANK * self.window_bytes + self.mailbox_bytes())
    }
}

/// The mapped memory.
#[derive(Debug)]
pub(crate) struct Segment {
    base: NonNull<u8>,
    layout: SegmentLayout,
}

// SAFETY: this value is the only owner of the mapping, and the mapping is valid in every thread.
// The other processes do not depend on which thread of this process uses it.
unsafe impl Send for Segment {}

impl Segment {
    /// Creates and maps the memory. Also returns the file descriptor for the other ranks to open.
    pub(crate) fn create(
        layout: SegmentLayout,
        nonce: &[u8; NONCE_BYTES],
    ) -> std::io::Result<(Self, OwnedFd)> {
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let file = memfd_create(c"cohort-collective", flags)?;
        nix::unistd::ftruncate(&file, layout.total_bytes() as i64)?;

        // Seal the size so that no process can truncate the file while others use it.
        let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;

        allocate_range(&file, 0, layout.windows_offset())?;
        let segment = Self::map(&file, layout)?;
        // SAFETY: the first page is mapped, and no other rank has access to the memory yet.
        unsafe {
            let base = segment.base.as_ptr();
            base.copy_from_nonoverlapping(MAGIC.as_ptr(), MAGIC.len());
            base.add(MAGIC.len()).copy_from_nonoverlapping(nonce.as_ptr(), NONCE_BYTES);
        }

        Ok((segment, file))
    }

    /// Maps the memory that another rank created, and checks that it belongs to this group.
    pub(crate) fn open(
        file: &File,
        layout: SegmentLayout,
        nonce: &[u8; NONCE_BYTES],
    ) -> std::io::Result<Self> {
        if file.metadata()?.len() != layout.total_bytes() as u64 {
            return Err(std::io::Error::other("it has a different size"));
        }

        let segment = Self::map(file, layout)?;
        let mut signature = [0; MAGIC.len() + NONCE_BYTES];
        // SAFETY: the first page is mapped, and was written before this rank learned its
        // descriptor.
        unsafe {
            segment.base.as_ptr().copy_to_nonoverlapping(signature.as_mut_ptr(), signature.len());
        }

        if signature[..MAGIC.len()] != MAGIC || signature[MAGIC.len()..] != *nonce {
            return Err(std::io::Error::other("it belongs to another group or version"));
        }
        Ok(segment)
    }

    /// Allocates a rank's windows and mailboxes, on the NUMA node that this thread runs on.
    pub(crate) fn allocate(
        file: impl AsFd,
        layout: SegmentLayout,
        rank: usize,
    ) -> std::io::Result<()> {
        allocate_range(
            &file,
            layout.rank_windows_offset(rank),
            WINDOWS_PER_RANK * layout.window_bytes,
        )?;
        match layout.mailbox_bytes() {
            0 => Ok(()),
            len => allocate_range(&file, layout.mailboxes_offset(rank), len),
        }
    }

    fn map(file: impl AsFd, layout: SegmentLayout) -> std::io::Result<Self> {
        let len =
            NonZeroUsize::new(layout.total_bytes()).ok_or(std::io::ErrorKind::InvalidInput)?;
        // SAFETY: a new mapping of a whole file at an address of the kernel's choice touches no
        // memory of this process; its size is sealed, so every page stays backed.
        let base = unsafe {
            mmap(
                None,
                len,
                ProtFlags::PROT_READ | ProtFlags::PROT_WRITE,
                MapFlags::MAP_SHARED,
                file,
                0,
            )?
        };
        Ok(Self { base: base.cast(), layout })
    }

    pub(crate) fn window_bytes(&self) -> usize {
        self.layout.window_bytes
    }

    /// Returns the size of a mailbox slot, or 0 if there are no mailboxes.
    pub(crate) fn slot_bytes(&self) -> usize {
        self.layout.slot_bytes
    }

    pub(crate) fn control_block(&self, rank: usize) -> ControlBlock {
        assert!(rank < self.layout.ranks, "rank is out of range for this host");
        ControlBlock(PAGE_BYTES + rank * CONTROL_BYTES)
    }

    /// Returns the control block of the mailbox from one rank to another.
    pub(crate) fn mailbox(&self, from: usize, to: usize) -> ControlBlock {
        assert!(
            from < self.layout.ranks && self.layout.slot_bytes > 0,
            "the rank must have mailboxes"
        );
        ControlBlock(self.layout.mailboxes_offset(to) + from * CONTROL_BYTES)
    }

    /// Returns one of a control block's counters.
    pub(crate) fn counter(
        &self,
        ControlBlock(offset): ControlBlock,
        CounterId(index): CounterId,
    ) -> Counter<'_> {
        // SAFETY: the layout places every control block inside the mapping, aligned. All processes
        // use counters only as atomics. The returned borrow keeps the mapping.
        let words = unsafe {
            &*self.base.as_ptr().add(offset + index * COUNTER_STRIDE).cast::<[AtomicU32; 2]>()
        };
        Counter { value: &words[0], sleepers: &words[1] }
    }

    /// Writes the header of a round or of a piece of a message. A counter publishes it afterwards.
    ///
    /// # Safety
    /// No rank may be reading the header selected by `parity`. For round or piece `n`, this holds
    /// once all ranks have finished round `n - 2`, or the receiver has read piece `n - 2`.
    pub(crate) unsafe fn write_header(
        &self,
        ControlBlock(offset): ControlBlock,
        parity: usize,
        header: &[u8; HEADER_BYTES],
    ) {
        let offset = offset + HEADERS_OFFSET + parity % 2 * HEADER_BYTES;
        // SAFETY: the offset is inside the mapping, and the caller guarantees that there are no
        // readers.
        unsafe {
            self.base.as_ptr().add(offset).copy_from_nonoverlapping(header.as_ptr(), HEADER_BYTES);
        }
    }

    /// Reads the header of a round or of a piece of a message.
    ///
    /// # Safety
    /// The writer must have published the header, and this rank must not have released it yet.
    pub(crate) unsafe fn read_header(
        &self,
        ControlBlock(offset): ControlBlock,
        parity: usize,
    ) -> [u8; HEADER_BYTES] {
        let offset = offset + HEADERS_OFFSET + parity % 2 * HEADER_BYTES;
        let mut header = [0; HEADER_BYTES];
        // SAFETY: the offset is inside the mapping, and the caller guarantees that there is no
        // writer.
        unsafe {
            self.base
                .as_ptr()
                .add(offset)
                .copy_to_nonoverlapping(header.as_mut_ptr(), HEADER_BYTES);
        }
        header
    }

    /// Returns the window that holds a rank's data in rounds of this parity.
    pub(crate) fn data_window(&self, rank: usize, parity: usize) -> NonNull<u8> {
        self.window_ptr(rank, parity % 2)
    }

    /// Returns the window that holds a rank's result in rounds of this parity.
    pub(crate) fn result_window(&self, rank: usize, parity: usize) -> NonNull<u8> {
        self.window_ptr(rank, 2 + parity % 2)
    }

    fn window_ptr(&self, rank: usize, index: usize) -> NonNull<u8> {
        let offset = self.layout.rank_windows_offset(rank) + index * self.layout.window_bytes;
        // SAFETY: the layout places every window inside the mapping.
        unsafe { self.base.add(offset) }
    }

    /// Returns the slot for one piece of a message from one rank to another.
    pub(crate) fn mailbox_slot(&self, from: usize, to: usize, parity: usize) -> NonNull<u8> {
        let control_blocks_bytes = (self.layout.ranks * CONTROL_BYTES).next_multiple_of(PAGE_BYTES);
        assert!(
            from < self.layout.ranks && self.layout.slot_bytes > 0,
            "the rank must have mailboxes"
        );
        let offset = self.layout.mailboxes_offset(to)
            + control_blocks_bytes
            + (2 * from + parity % 2) * self.layout.slot_bytes;
        // SAFETY: the layout places every slot inside the mapping.
        unsafe { self.base.add(offset) }
    }
}

/// Allocates a range of the file, retrying if a signal interrupts the call.
fn allocate_range(file: impl AsFd, offset: usize, len: usize) -> std::io::Result<()> {
    loop {
        match fallocate(&file, FallocateFlags::empty(), offset as i64, len as i64) {
            Err(Errno::EINTR) => {}
            result => return Ok(result?),
        }
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        // SAFETY: the memory was mapped with this length, and no borrow of it outlives this value.
        let _ = unsafe { munmap(self.base.cast(), self.layout.total_bytes()) };
    }
}

const _: () = assert!(HEADERS_OFFSET + 2 * HEADER_BYTES <= CONTROL_BYTES);
const _: () =
    assert!(2 * MAX_MAILBOX_RANKS * MAX_MAILBOX_RANKS * MIN_SLOT_BYTES <= MAILBOX_BUDGET_BYTES);
const _: () = assert!(MAGIC.len() + NONCE_BYTES <= PAGE_BYTES);
