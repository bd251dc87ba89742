//! Maps a program's shared memory safely. The program can neither crash the worker nor make the
//! pages count against the worker's memory limit.

#![allow(unsafe_code, reason = "memory that is shared with another process has no safe form")]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::MetadataExt;
use std::ptr::NonNull;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::mman::{MapFlags, ProtFlags, mmap, munmap};

/// A mapped checkpoint buffer.
///
/// A program that violates the protocol can write to this memory at any time. The worker only
/// copies and hashes the bytes and never branches on them, so such a program harms only its own
/// checkpoint.
pub(super) struct SharedMemoryMapping {
    start: NonNull<c_void>,
    size_bytes: usize,
    is_writable: bool,
}

// SAFETY: only this value owns the mapping, which is valid in every thread.
unsafe impl Send for SharedMemoryMapping {}

impl SharedMemoryMapping {
    /// Maps a memfd whose pages are all allocated. A memfd can be mapped for writing only once.
    pub(super) fn from_memfd(file: &File, is_writable: bool) -> io::Result<Self> {
        // Seal the size, because accessing a page past the end of the file raises SIGBUS.
        fcntl(file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW))?;
        let size_bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let length =
            NonZeroUsize::new(size_bytes).ok_or_else(|| io::Error::other("it is empty"))?;

        let mut protection = ProtFlags::PROT_READ;
        protection.set(ProtFlags::PROT_WRITE, is_writable);
        // SAFETY: the kernel chooses the address, so no memory of this process is replaced.
        let start = unsafe { mmap(None, length, protection, MapFlags::MAP_SHARED, file, 0) }?;
        let mapping = Self { start, size_bytes, is_writable };

        // An unallocated page is charged to the first process that touches it, which could be the
        // worker. This seal (Linux 5.1+) keeps the program from deallocating pages.
        match fcntl(file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_FUTURE_WRITE)) {
            Ok(_) | Err(Errno::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }

        // `blocks` counts 512-byte units.
        match file.metadata()?.blocks().saturating_mul(512) >= size_bytes as u64 {
            true => Ok(mapping),
            false => Err(io::Error::other("its pages are not allocated")),
        }
    }

    /// Returns the mapped bytes, or an empty slice if the mapping is read-only.
    pub(super) fn as_mut_slice(&mut self) -> &mut [u8] {
        let size_bytes = if self.is_writable { self.size_bytes } else { 0 };
        // SAFETY: `size_bytes` bytes stay mapped for writing until drop, and the file cannot
        // shrink.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr().cast(), size_bytes) }
    }
}

impl AsRef<[u8]> for SharedMemoryMapping {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `size_bytes` bytes stay mapped until drop, and the file cannot shrink.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr().cast(), self.size_bytes) }
    }
}

impl Drop for SharedMemoryMapping {
    fn drop(&mut self) {
        // SAFETY: the region was mapped with this length, and no borrow of it outlives this value.
        let _ = unsafe { munmap(self.start, self.size_bytes) };
    }
}
