//! Immutable bytes that many matrices share: a mapped file, or memory of this process.

#![allow(unsafe_code, reason = "mapping a file has no safe form")]

use std::fs::File;
use std::ops::{Deref, Range};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::{fmt, io, ptr, slice};

/// Bytes that are cheap to clone and to slice.
#[derive(Clone)]
pub struct Bytes {
    storage: Arc<Storage>,
    range: Range<usize>,
}

enum Storage {
    Owned(Vec<u8>),
    Mapped(Mapping),
}

struct Mapping {
    start: *mut u8,
    length: usize,
}

// SAFETY: the memory is only read, and belongs to no thread.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and every slice of it borrowed from its owner.
        unsafe { libc::munmap(self.start.cast(), self.length) };
    }
}

impl Bytes {
    /// Maps a whole file. It may be removed afterwards, but must never be written again.
    ///
    /// # Errors
    /// If the system cannot map it.
    pub fn map(file: &File) -> io::Result<Self> {
        let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        if length == 0 {
            return Ok(Vec::new().into());
        }
        let (access, flags) = (libc::PROT_READ, libc::MAP_PRIVATE);
        // SAFETY: the system chooses the address, so no memory in use is replaced.
        let start =
            unsafe { libc::mmap(ptr::null_mut(), length, access, flags, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let storage = Arc::new(Storage::Mapped(Mapping { start: start.cast(), length }));
        Ok(Self { storage, range: 0..length })
    }

    /// New memory that begins at a cache line. `fill` finds zeros.
    pub(crate) fn filled<E>(
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let mut bytes = vec![0; length + 63];
        let start = bytes.as_ptr().addr().wrapping_neg() % 64;
        fill(&mut bytes[start..start + length])?;
        Ok(Self::from(bytes).slice(start..start + length))
    }

    /// A part of the bytes.
    ///
    /// # Panics
    /// If the range is not within them.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        let (length, start) = (self[range.clone()].len(), self.range.start + range.start);
        Self { storage: Arc::clone(&self.storage), range: start..start + length }
    }

    /// Gives the pages of a mapped file back to the system. They are read again when they are used.
    pub fn release(&self) {
        if let Storage::Mapped(mapping) = &*self.storage {
            // SAFETY: `sysconf` only returns a number.
            let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
            let first = self.range.start / page * page;
            let start = mapping.start.wrapping_add(first).cast();
            // SAFETY: the pages are within the mapping and were never written, so they keep their content.
            unsafe { libc::madvise(start, self.range.end - first, libc::MADV_DONTNEED) };
        }
    }
}

impl From<Vec<u8>> for Bytes {
    fn from(bytes: Vec<u8>) -> Self {
        Self { range: 0..bytes.len(), storage: Arc::new(Storage::Owned(bytes)) }
    }
}

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let all = match &*self.storage {
            Storage::Owned(bytes) => bytes,
            // SAFETY: the mapping lives as long as `self`, and the caller of `map` leaves the file as it is.
            Storage::Mapped(mapping) => unsafe {
                slice::from_raw_parts(mapping.start, mapping.length)
            },
        };
        &all[self.range.clone()]
    }
}

impl fmt::Debug for Bytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.range.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mapped_file_is_readable_after_its_removal_and_after_a_release() {
        let path = std::env::temp_dir().join(format!("cohort-bytes-{}", std::process::id()));
        let content: Vec<u8> = (0..20_000).map(|at| (at % 251) as u8).collect();
        std::fs::write(&path, &content).unwrap();
        let part = Bytes::map(&File::open(&path).unwrap()).unwrap().slice(5000..20_000);
        std::fs::remove_file(path).unwrap();
        for bytes in [part.slice(7..15_000), Bytes::from(content.clone()).slice(5007..20_000)] {
            assert_eq!(*bytes, content[5007..]);
            bytes.release();
            assert_eq!(*bytes, content[5007..]);
        }
    }
}
