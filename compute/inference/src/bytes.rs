//! An immutable buffer shared by many matrices, backed by a memory-mapped file or the heap.

#![allow(unsafe_code, reason = "mapping a file has no safe form")]

use std::fs::File;
use std::ops::{Deref, Range};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::{fmt, io, ptr, slice};

/// Bytes that are cheap to clone and to slice.
#[derive(Clone)]
pub struct SharedBytes {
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

// SAFETY: the memory is read-only and not tied to a thread.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no slice outlives it, since all borrow from its
        // owner.
        unsafe { libc::munmap(self.start.cast(), self.length) };
    }
}

impl SharedBytes {
    /// Memory-maps a whole file. The file may be deleted afterwards, but must never be modified.
    ///
    /// # Errors
    /// If the OS cannot map the file.
    pub fn map_file(file: &File) -> io::Result<Self> {
        let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        if length == 0 {
            return Ok(Vec::new().into());
        }

        let protection = libc::PROT_READ;
        let flags = libc::MAP_PRIVATE;
        // SAFETY: the system chooses the address, so no memory in use is replaced.
        let start =
            unsafe { libc::mmap(ptr::null_mut(), length, protection, flags, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        let storage = Arc::new(Storage::Mapped(Mapping { start: start.cast(), length }));
        Ok(Self { storage, range: 0..length })
    }

    /// Allocates a zeroed, cache-line-aligned buffer and initializes it with `fill`.
    pub(crate) fn new_aligned<E>(
        length: usize,
        fill: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        // Over-allocate, then start at the first 64-byte boundary.
        let mut bytes = vec![0; length + 63];
        let start = bytes.as_ptr().addr().wrapping_neg() % 64;
        fill(&mut bytes[start..start + length])?;
        Ok(Self::from(bytes).slice(start..start + length))
    }

    /// Returns a subrange without copying.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Self {
        let length = self[range.clone()].len();
        let start = self.range.start + range.start;
        Self { storage: Arc::clone(&self.storage), range: start..start + length }
    }

    /// Returns a mapped file's pages to the OS, which reloads them on the next access.
    pub fn release_pages(&self) {
        if let Storage::Mapped(mapping) = &*self.storage {
            // SAFETY: `sysconf` only returns a number.
            let page_size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
            let page_offset = self.range.start / page_size * page_size;
            let start = mapping.start.wrapping_add(page_offset).cast();
            // SAFETY: the pages are within the mapping and were never written, so they keep their content.
            unsafe { libc::madvise(start, self.range.end - page_offset, libc::MADV_DONTNEED) };
        }
    }
}

impl From<Vec<u8>> for SharedBytes {
    fn from(bytes: Vec<u8>) -> Self {
        Self { range: 0..bytes.len(), storage: Arc::new(Storage::Owned(bytes)) }
    }
}

impl Deref for SharedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let buffer = match &*self.storage {
            Storage::Owned(bytes) => bytes,
            // SAFETY: the mapping lives as long as `self`, and `map_file` requires that the file is
            // never modified.
            Storage::Mapped(mapping) => unsafe {
                slice::from_raw_parts(mapping.start, mapping.length)
            },
        };
        &buffer[self.range.clone()]
    }
}

impl fmt::Debug for SharedBytes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.range.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_file_stays_readable_after_deletion_and_page_release() {
        let path = std::env::temp_dir().join(format!("cohort-bytes-{}", std::process::id()));
        let content: Vec<u8> = (0..20_000).map(|index| (index % 251) as u8).collect();
        std::fs::write(&path, &content).unwrap();
        let part = SharedBytes::map_file(&File::open(&path).unwrap()).unwrap().slice(5000..20_000);
        std::fs::remove_file(path).unwrap();

        for bytes in [part.slice(7..15_000), SharedBytes::from(content.clone()).slice(5007..20_000)]
        {
            assert_eq!(*bytes, content[5007..]);
            bytes.release_pages();
            assert_eq!(*bytes, content[5007..]);
        }
    }
}
