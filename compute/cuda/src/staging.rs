//! Host-to-GPU uploads. They are staged in pinned memory, because copying from pageable memory may
//! block until the GPU is idle.

use std::ptr::null_mut;
use std::sync::PoisonError;

use crate::buffer::{Buffer, Element};
use crate::error::unwrap_or_raise;
use crate::functions::RawHandle;
use crate::gpu::{Gpu, PinnedPage, StagingPool, driver};
use crate::stream::Event;

const PAGE_BYTES: usize = 4 << 20;
/// Once this many pages are in flight, the host waits for the GPU.
const MAX_PAGES: usize = 256;

impl StagingPool {
    /// Removes a page with at least `bytes` free. The caller puts it back after its upload.
    fn take_page(&mut self, gpu: Gpu, bytes: usize) -> PinnedPage {
        if let Some(page) = self.pages.pop_if(|page| page.used_bytes + bytes <= PAGE_BYTES) {
            return page;
        }

        let is_reusable = |page: &PinnedPage| page.last_upload.as_ref().is_none_or(Event::is_done);
        if self.pages.len() >= MAX_PAGES && !is_reusable(&self.pages[0]) {
            gpu.wait();
        }

        let mut start = null_mut();
        if self.pages.first().is_some_and(is_reusable) {
            start = self.pages.remove(0).start.0;
        } else {
            // SAFETY: the driver writes only to `start`. The memory is never freed.
            unwrap_or_raise(unsafe { driver!(gpu, cuMemHostAlloc(&mut start, PAGE_BYTES, 0)) });
        }
        PinnedPage { start: RawHandle(start), used_bytes: 0, last_upload: None }
    }
}

impl Gpu {
    /// Copies `values` into a new buffer asynchronously.
    pub fn upload<T: Element>(self, values: &[T]) -> Buffer<T> {
        let buffer = self.alloc_uninit(values.len());
        buffer.write(values);
        buffer
    }
}

impl<T: Element> Buffer<T> {
    /// Overwrites the buffer with `values` asynchronously.
    ///
    /// # Panics
    /// If the lengths differ.
    pub fn write(&self, values: &[T]) {
        assert_eq!(self.len(), values.len(), "the values fill the buffer");
        let gpu = self.gpu();
        let stream = self.gpu().compute_stream();
        let lock_staging = || gpu.0.staging.lock().unwrap_or_else(PoisonError::into_inner);
        self.wait_for_download();

        for (index, bytes) in bytemuck::cast_slice::<T, u8>(values).chunks(PAGE_BYTES).enumerate() {
            // The pool stays unlocked during the copy, so that several threads can upload at once.
            let mut page = lock_staging().take_page(gpu, bytes.len());
            let destination = self.address() + (index * PAGE_BYTES) as u64;
            // SAFETY: the page has enough space, and nothing else uses this range until
            // `last_upload` completes.
            unsafe {
                let source = page.start.0.byte_add(page.used_bytes);
                source.cast::<u8>().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
                unwrap_or_raise(driver!(
                    gpu,
                    cuMemcpyHtoDAsync_v2(destination, source, bytes.len(), stream.handle.0)
                ));
            }
            // Keep the next upload 256-byte aligned.
            page.used_bytes += bytes.len().next_multiple_of(256);
            page.last_upload = Some(stream.record_event());
            lock_staging().pages.push(page);
        }
    }
}
