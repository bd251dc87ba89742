//! Maps a program's shared memory, so that the program cannot crash the worker or make it pay for pages.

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

/// A program that breaks the protocol can write to this memory at any time. Its bytes are only copied and hashed, and
/// nothing is decided by them. So that program harms only its own checkpoint.
pub(super) struct Mapping {
    start: NonNull<c_void>,
    bytes: usize,
    is_writable: bool,
}

// SAFETY: only this value owns the mapping, which is valid in every thread.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Maps a memfd whose pages all exist. It can be mapped for writing only once.
    pub(super) fn of(file: &File, is_writable: bool) -> io::Result<Self> {
        // To touch a page after the end of a file is a SIGBUS.
        fcntl(file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW))?;
        let bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        let length = NonZeroUsize::new(bytes).ok_or_else(|| io::Error::other("it is empty"))?;
        let mut protection = ProtFlags::PROT_READ;
        protection.set(ProtFlags::PROT_WRITE, is_writable);
        // SAFETY: the kernel chooses the address, so no memory of this process is replaced.
        let start = unsafe { mmap(None, length, protection, MapFlags::MAP_SHARED, file, 0) }?;
        let mapping = Self { start, bytes, is_writable };
        // Whoever touches a missing page pays for it. After this seal, no page can be removed. Linux has it since 5.1.
        match fcntl(file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_FUTURE_WRITE)) {
            Ok(_) | Err(Errno::EINVAL) => {}
            Err(error) => return Err(error.into()),
        }
        match file.metadata()?.blocks().saturating_mul(512) >= bytes as u64 {
            true => Ok(mapping),
            false => Err(io::Error::other("its pages are not allocated")),
        }
    }

    /// Empty unless it was mapped for writing.
    pub(super) fn writable(&mut self) -> &mut [u8] {
        let bytes = if self.is_writable { self.bytes } else { 0 };
        // SAFETY: so many bytes are mapped for writing until the drop, and the file cannot shrink.
        unsafe { std::slice::from_raw_parts_mut(self.start.as_ptr().cast(), bytes) }
    }
}

impl AsRef<[u8]> for Mapping {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: so many bytes are mapped until the drop, and the file cannot shrink.
        unsafe { std::slice::from_raw_parts(self.start.as_ptr().cast(), self.bytes) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: it was mapped with this length, and no borrow of it outlives this value.
        let _ = unsafe { munmap(self.start, self.bytes) };
    }
}
