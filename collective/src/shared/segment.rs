//! The memory that all ranks of a host map: its layout, and the only raw pointers to it.
//!
//! ```text
//! page 0           magic, nonce of the group
//! control blocks   one per rank: three counters on separate cache lines, two headers
//! windows          per rank: two for its data, two for its results
//! mailboxes        one per ordered pair of ranks, grouped by receiver: a control block with two
//!                  counters and two headers, and two slots for pieces of messages
//! ```
//! The memory is an anonymous file. It disappears when the last process that maps it ends, in
//! whatever way, and `/dev/shm` does not limit its size. Each rank allocates its own windows, so
//! their pages are on its NUMA node, and a lack of memory is an error here instead of a signal
//! later.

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

/// Bytes of a page as the layout counts them; windows begin on multiples of it.
const PAGE: usize = 4096;
/// Bytes of a rank's control block, and of a mailbox's.
const CONTROL_BYTES: usize = 512;
/// Each counter has two cache lines, because processors load lines in pairs.
const COUNTER_STRIDE: usize = 128;
/// Where the headers begin in a control block.
const HEADERS_AT: usize = 3 * COUNTER_STRIDE;
/// Bytes of a header.
pub(crate) const HEADER_BYTES: usize = 64;
/// Bytes of the group's nonce.
pub(crate) const NONCE_BYTES: usize = 32;
/// Ends with the version of the layout and of the rounds.
const MAGIC: [u8; 8] = *b"CHRTSHM3";
/// Bytes of all windows of a host; with more ranks each window is smaller.
const WINDOWS_BYTES: usize = 64 << 20;
/// A window fits a second-level cache together with the rank's own data.
const WINDOW_MOST: usize = 96 << 10;
const WINDOW_LEAST: usize = 64 << 10;
/// Two for data, two for results.
const WINDOWS_PER_RANK: usize = 4;
/// Bytes of all slots of a host; with more ranks each slot is smaller.
const MAIL_BYTES: usize = 16 << 20;
const SLOT_MOST: usize = 64 << 10;
const SLOT_LEAST: usize = PAGE;
/// With more ranks there are no mailboxes.
const MAIL_RANKS_MAX: usize = 45;

/// The control block of a rank or of a mailbox, as its offset in the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Control(usize);

/// One of the counters in a control block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Count(usize);

impl Count {
    /// Rounds for which the rank has written its data.
    pub(crate) const STAGED: Self = Self(0);
    /// Rounds for which the rank has read the data of the others, and written its result.
    pub(crate) const REDUCED: Self = Self(1);
    /// Rounds for which the rank has read the results of the others.
    pub(crate) const COPIED: Self = Self(2);
    /// Pieces that the sender has written to the mailbox.
    pub(crate) const SENT: Self = Self(0);
    /// Pieces that the receiver has read from the mailbox.
    pub(crate) const TAKEN: Self = Self(1);
}

/// Where everything is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    ranks: usize,
    window: usize,
    /// Bytes of a slot of a mailbox; 0 if there are no mailboxes.
    slot: usize,
}

impl Layout {
    /// The layout for that many ranks on one host.
    pub(crate) fn new(ranks: usize) -> Self {
        let fair = WINDOWS_BYTES / (WINDOWS_PER_RANK * ranks.max(1));
        let window = fair.clamp(WINDOW_LEAST, WINDOW_MOST) / PAGE * PAGE;
        let slot = match ranks {
            2..=MAIL_RANKS_MAX => MAIL_BYTES / (2 * ranks * ranks),
            _ => 0,
        };
        let slot = if slot == 0 { 0 } else { slot.clamp(SLOT_LEAST, SLOT_MOST) / PAGE * PAGE };
        Self { ranks, window, slot }
    }

    fn windows_at(self) -> usize {
        PAGE + (self.ranks * CONTROL_BYTES).next_multiple_of(PAGE)
    }

    fn rank_windows_at(self, rank: usize) -> usize {
        assert!(rank < self.ranks, "a rank of the segment");
        self.windows_at() + rank * WINDOWS_PER_RANK * self.window
    }

    /// Bytes of the mailboxes for one rank.
    fn mail_bytes(self) -> usize {
        match self.slot {
            0 => 0,
            slot => (self.ranks * CONTROL_BYTES).next_multiple_of(PAGE) + self.ranks * 2 * slot,
        }
    }

    fn mail_at(self, to: usize) -> usize {
        assert!(to < self.ranks, "a rank of the segment");
        self.rank_windows_at(0)
            + self.ranks * WINDOWS_PER_RANK * self.window
            + to * self.mail_bytes()
    }

    fn bytes(self) -> usize {
        self.windows_at() + self.ranks * (WINDOWS_PER_RANK * self.window + self.mail_bytes())
    }
}

/// The mapped memory.
#[derive(Debug)]
pub(crate) struct Segment {
    base: NonNull<u8>,
    layout: Layout,
}

// SAFETY: only this value owns the mapping, which is valid in every thread; other processes use the
// memory in the same way whichever thread of this process does.
unsafe impl Send for Segment {}

impl Segment {
    /// Makes the memory and maps it; the descriptor is for the other ranks to open.
    pub(crate) fn create(
        layout: Layout,
        nonce: &[u8; NONCE_BYTES],
    ) -> std::io::Result<(Self, OwnedFd)> {
        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let file = memfd_create(c"cohort-collective", flags)?;
        nix::unistd::ftruncate(&file, layout.bytes() as i64)?;
        // No process can make it shorter while others use it.
        let seals = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_SEAL;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
        allocate(&file, 0, layout.windows_at())?;
        let segment = Self::map(&file, layout)?;
        // SAFETY: the first page is mapped and nobody else knows the memory yet.
        unsafe {
            let base = segment.base.as_ptr();
            base.copy_from_nonoverlapping(MAGIC.as_ptr(), MAGIC.len());
            base.add(MAGIC.len()).copy_from_nonoverlapping(nonce.as_ptr(), NONCE_BYTES);
        }
        Ok((segment, file))
    }

    /// Maps the memory that another rank made, if it belongs to this group.
    pub(crate) fn open(
        file: &File,
        layout: Layout,
        nonce: &[u8; NONCE_BYTES],
    ) -> std::io::Result<Self> {
        if file.metadata()?.len() != layout.bytes() as u64 {
            return Err(std::io::Error::other("it has another size"));
        }
        let segment = Self::map(file, layout)?;
        let mut found = [0; MAGIC.len() + NONCE_BYTES];
        // SAFETY: the first page is mapped, and was written before this rank learned its
        // descriptor.
        unsafe {
            segment.base.as_ptr().copy_to_nonoverlapping(found.as_mut_ptr(), found.len());
        }
        if found[..MAGIC.len()] != MAGIC || found[MAGIC.len()..] != *nonce {
            return Err(std::io::Error::other("it belongs to another group or version"));
        }
        Ok(segment)
    }

    /// Allocates a rank's windows and mailboxes, on the NUMA node that this thread runs on.
    pub(crate) fn allocate(file: impl AsFd, layout: Layout, rank: usize) -> std::io::Result<()> {
        allocate(&file, layout.rank_windows_at(rank), WINDOWS_PER_RANK * layout.window)?;
        match layout.mail_bytes() {
            0 => Ok(()),
            len => allocate(&file, layout.mail_at(rank), len),
        }
    }

    fn map(file: impl AsFd, layout: Layout) -> std::io::Result<Self> {
        let len = NonZeroUsize::new(layout.bytes()).ok_or(std::io::ErrorKind::InvalidInput)?;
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

    /// Bytes of one window.
    pub(crate) fn window(&self) -> usize {
        self.layout.window
    }

    /// Bytes of a slot of a mailbox; 0 if there are no mailboxes.
    pub(crate) fn slot(&self) -> usize {
        self.layout.slot
    }

    /// The control block of a rank.
    pub(crate) fn control(&self, rank: usize) -> Control {
        assert!(rank < self.layout.ranks, "a rank of this host");
        Control(PAGE + rank * CONTROL_BYTES)
    }

    /// The control block of the mailbox from one rank to another.
    pub(crate) fn mailbox(&self, from: usize, to: usize) -> Control {
        assert!(from < self.layout.ranks && self.layout.slot > 0, "a rank that has mailboxes");
        Control(self.layout.mail_at(to) + from * CONTROL_BYTES)
    }

    /// A counter of a control block.
    pub(crate) fn counter(&self, Control(at): Control, Count(index): Count) -> Counter<'_> {
        // SAFETY: the layout places every control block inside the mapping, aligned. All processes
        // use counters only as atomics. The returned borrow keeps the mapping.
        let words = unsafe {
            &*self.base.as_ptr().add(at + index * COUNTER_STRIDE).cast::<[AtomicU32; 2]>()
        };
        Counter { value: &words[0], sleepers: &words[1] }
    }

    /// Writes the header of a round or of a piece of a message. A counter publishes it afterwards.
    ///
    /// # Safety
    /// No rank may be reading that half. This holds when all ranks have finished the round before the last
    /// one, or the receiver has taken the piece before the last one.
    pub(crate) unsafe fn write_header(
        &self,
        Control(at): Control,
        half: usize,
        header: &[u8; HEADER_BYTES],
    ) {
        let at = at + HEADERS_AT + half % 2 * HEADER_BYTES;
        // SAFETY: inside the mapping; nobody reads it now, as the caller promises.
        unsafe {
            self.base.as_ptr().add(at).copy_from_nonoverlapping(header.as_ptr(), HEADER_BYTES);
        }
    }

    /// Reads the header of a round or of a piece of a message.
    ///
    /// # Safety
    /// Its writer has published it, and this rank has not yet said that it has finished with it.
    pub(crate) unsafe fn header(&self, Control(at): Control, half: usize) -> [u8; HEADER_BYTES] {
        let at = at + HEADERS_AT + half % 2 * HEADER_BYTES;
        let mut header = [0; HEADER_BYTES];
        // SAFETY: inside the mapping; nobody writes it now, as the caller promises.
        unsafe {
            self.base.as_ptr().add(at).copy_to_nonoverlapping(header.as_mut_ptr(), HEADER_BYTES);
        }
        header
    }

    /// The window for a rank's data of a round.
    pub(crate) fn stage(&self, rank: usize, half: usize) -> NonNull<u8> {
        self.window_of(rank, half % 2)
    }

    /// The window for a rank's result of a round.
    pub(crate) fn result(&self, rank: usize, half: usize) -> NonNull<u8> {
        self.window_of(rank, 2 + half % 2)
    }

    fn window_of(&self, rank: usize, index: usize) -> NonNull<u8> {
        let at = self.layout.rank_windows_at(rank) + index * self.layout.window;
        // SAFETY: the layout places every window inside the mapping.
        unsafe { self.base.add(at) }
    }

    /// The slot for a piece of a message from one rank to another.
    pub(crate) fn mail(&self, from: usize, to: usize, half: usize) -> NonNull<u8> {
        let controls = (self.layout.ranks * CONTROL_BYTES).next_multiple_of(PAGE);
        assert!(from < self.layout.ranks && self.layout.slot > 0, "a rank that has mailboxes");
        let at = self.layout.mail_at(to) + controls + (2 * from + half % 2) * self.layout.slot;
        // SAFETY: the layout places every slot inside the mapping.
        unsafe { self.base.add(at) }
    }
}

/// Allocates a range of the file; after a signal it tries again.
fn allocate(file: impl AsFd, from: usize, len: usize) -> std::io::Result<()> {
    loop {
        match fallocate(&file, FallocateFlags::empty(), from as i64, len as i64) {
            Err(Errno::EINTR) => {}
            result => return Ok(result?),
        }
    }
}

impl Drop for Segment {
    fn drop(&mut self) {
        // SAFETY: it was mapped with this length, and no borrow of it outlives this value.
        let _ = unsafe { munmap(self.base.cast(), self.layout.bytes()) };
    }
}

const _: () = assert!(HEADERS_AT + 2 * HEADER_BYTES <= CONTROL_BYTES);
const _: () = assert!(2 * MAIL_RANKS_MAX * MAIL_RANKS_MAX * SLOT_LEAST <= MAIL_BYTES);
const _: () = assert!(MAGIC.len() + NONCE_BYTES <= PAGE);
