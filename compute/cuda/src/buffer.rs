//! GPU buffers, allocated from the driver's memory pool.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use cudarc::driver::sys as cu;

use crate::error::{Error, unwrap_or_raise};
use crate::gpu::{Gpu, driver};
use crate::stream::Event;

/// A type that a GPU buffer can hold.
pub trait Element: bytemuck::Pod + fmt::Debug + Send + Sync {
    /// The type's name in kernel source.
    const NAME: &'static str;
}

macro_rules! elements {
    ($($element:ty => $name:literal),*) => {
        $(impl Element for $element {
            const NAME: &'static str = $name;
        })*
    };
}

elements!(f32 => "float", f64 => "double", half::bf16 => "bf16", i32 => "int", u32 => "unsigned", i64 => "i64", u64 => "u64", u8 => "u8");

/// An array in GPU memory. Clones and views share the allocation. A new buffer is 256-byte aligned,
/// but a view may not be.
#[derive(Clone)]
pub struct Buffer<T = f32> {
    allocation: Arc<DeviceAllocation>,
    start: usize,
    len: usize,
    element: PhantomData<T>,
}

struct DeviceAllocation {
    gpu: Gpu,
    /// Zero for an empty allocation.
    address: u64,
    bytes: usize,
    /// The end of a download that may still be reading the memory.
    download: Mutex<Option<Arc<Event>>>,
}

impl DeviceAllocation {
    /// Makes later computation wait until no download reads the memory. Does not block the host.
    fn wait_for_download(&self) -> Result<(), Error> {
        let download = self.download.lock().unwrap_or_else(PoisonError::into_inner).take();
        download.map_or(Ok(()), |event| self.gpu.compute_stream().try_wait_for_event(&event))
    }
}

impl Drop for DeviceAllocation {
    fn drop(&mut self) {
        self.gpu.0.buffer_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        if self.address != 0 && self.wait_for_download().is_ok() {
            // SAFETY: the memory is freed once, after all enqueued work. If the GPU has failed, the
            // next call reports it.
            let _ = unsafe {
                driver!(self.gpu, cuMemFreeAsync(self.address, self.gpu.compute_stream().handle.0))
            };
        }
    }
}

impl Gpu {
    /// Allocates a buffer without initializing it.
    pub fn alloc_uninit<T: Element>(self, len: usize) -> Buffer<T> {
        let mut address = 0;
        let requested_bytes = len.saturating_mul(size_of::<T>());
        if len > 0 {
            unwrap_or_raise(self.enter());
            let libraries = self.libraries();
            let stream = self.compute_stream().handle.0;
            // SAFETY: the driver writes one device address to `address`.
            let code = unsafe {
                (libraries.driver.cuMemAllocAsync)(&mut address, requested_bytes, stream)
            };
            if code == cu::CUresult::CUDA_ERROR_OUT_OF_MEMORY as i32 {
                let (free, total) = self.memory_info();
                Error::OutOfMemory { requested: requested_bytes, free, total }.raise();
            }
            unwrap_or_raise(libraries.check("cuMemAllocAsync", code));
        }
        let other_bytes = self.0.buffer_bytes.fetch_add(requested_bytes, Ordering::Relaxed);
        self.0.peak_buffer_bytes.fetch_max(other_bytes + requested_bytes, Ordering::Relaxed);

        Buffer {
            allocation: Arc::new(DeviceAllocation {
                gpu: self,
                address,
                bytes: requested_bytes,
                download: Mutex::default(),
            }),
            start: 0,
            len,
            element: PhantomData,
        }
    }

    /// Allocates a buffer filled with zeros.
    pub fn zeros<T: Element>(self, len: usize) -> Buffer<T> {
        let buffer = self.alloc_uninit(len);
        if len > 0 {
            let stream = self.compute_stream().handle.0;
            // SAFETY: the length passed is the buffer's own size in bytes.
            unwrap_or_raise(unsafe {
                driver!(self, cuMemsetD8Async(buffer.address(), 0, buffer.byte_len(), stream))
            });
        }
        buffer
    }
}

impl<T: Element> Buffer<T> {
    /// Returns the GPU that holds the buffer.
    pub fn gpu(&self) -> Gpu {
        self.allocation.gpu
    }

    /// Returns the number of elements.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the buffer has no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size in bytes.
    pub fn byte_len(&self) -> usize {
        self.len * size_of::<T>()
    }

    /// Returns the device address of the first element.
    pub fn address(&self) -> u64 {
        self.allocation.address + (self.start * size_of::<T>()) as u64
    }

    /// Returns a view of `range`, which keeps the whole allocation alive.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn view(&self, range: Range<usize>) -> Self {
        assert!(
            range.start <= range.end && range.end <= self.len,
            "{range:?} must be within {self:?}"
        );
        Self { start: self.start + range.start, len: range.len(), ..self.clone() }
    }

    /// Reinterprets the buffer as elements of type `U`.
    ///
    /// # Panics
    /// If its byte offset or length is not a multiple of the size of `U`.
    pub fn cast<U: Element>(&self) -> Buffer<U> {
        let [start, len] = [self.start, self.len].map(|count| {
            let bytes = count * size_of::<T>();
            assert!(bytes.is_multiple_of(size_of::<U>()), "{self:?} consists of {}", U::NAME);
            bytes / size_of::<U>()
        });
        Buffer { allocation: Arc::clone(&self.allocation), start, len, element: PhantomData }
    }

    /// Returns a view over both buffers, if `next` directly follows this one in the same
    /// allocation.
    pub fn merge_adjacent(&self, next: &Self) -> Option<Self> {
        (Arc::ptr_eq(&self.allocation, &next.allocation) && self.start + self.len == next.start)
            .then(|| Self { len: self.len + next.len, ..self.clone() })
    }

    /// Returns whether no other buffer shares the allocation, so that a kernel may modify it. If
    /// so, later computation waits for a download of the allocation that is still running.
    pub fn is_unique(&self) -> bool {
        let is_unique = Arc::strong_count(&self.allocation) == 1;
        if is_unique {
            self.wait_for_download();
        }
        is_unique
    }

    /// Keeps the allocation from being modified or freed before `download_end`. Downloads share one
    /// stream, so the latest event covers all of them.
    pub(crate) fn protect_until(&self, download_end: Arc<Event>) {
        *self.allocation.download.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(download_end);
    }

    pub(crate) fn wait_for_download(&self) {
        unwrap_or_raise(self.allocation.wait_for_download());
    }

    /// Copies the elements into a new allocation.
    pub fn deep_copy(&self) -> Self {
        let copy = self.gpu().alloc_uninit(self.len);
        self.gpu().compute_stream().copy(self, &copy);
        copy
    }

    /// Returns a buffer that is safe to modify, copying only if the allocation is shared.
    pub fn into_unique(self) -> Self {
        if self.is_unique() { self } else { self.deep_copy() }
    }

    /// Waits for all enqueued computation, and copies the elements to the host.
    pub fn read(&self) -> Vec<T> {
        let mut values = vec![T::zeroed(); self.len];
        self.read_into(&mut values);
        values
    }

    pub(crate) fn read_into(&self, values: &mut [T]) {
        assert_eq!(self.len, values.len(), "the buffer fills the values");
        if !self.is_empty() {
            self.gpu().wait();
            let destination = values.as_mut_ptr().cast();
            // SAFETY: source and destination have the same size, and the copy is synchronous.
            unwrap_or_raise(unsafe {
                driver!(self.gpu(), cuMemcpyDtoH_v2(destination, self.address(), self.byte_len()))
            });
        }
    }
}

impl<T: Element> fmt::Debug for Buffer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} on a GPU", self.len, T::NAME)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_peak_counts_only_buffers_that_exist_together() {
        let gpu = crate::testing::mock_gpu();
        let kept = gpu.alloc_uninit::<f32>(10).view(0..1);
        for len in [100, 300, 200] {
            drop(gpu.alloc_uninit::<u8>(len));
        }
        drop(kept);
        assert_eq!(gpu.memory_use().peak_in_buffers, 340);
    }
}
