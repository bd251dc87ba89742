//! CUDA streams, and the events that synchronize them.

use std::ffi::c_void;
use std::ptr::null_mut;
use std::time::Duration;

use cudarc::driver::sys as cu;

use crate::buffer::{Buffer, Element};
use crate::error::{Error, unwrap_or_raise};
use crate::functions::RawHandle;
use crate::gpu::{Gpu, driver};

/// One of a GPU's streams.
///
/// Allocations and frees are ordered on [`Gpu::compute_stream`]. The communication stream must
/// therefore wait for the compute stream before it uses a buffer, and the buffer must stay alive
/// until the compute stream has waited for that use.
#[derive(Clone, Copy, Debug)]
pub struct Stream {
    pub(crate) gpu: Gpu,
    pub(crate) handle: RawHandle<cu::CUstream_st>,
}

/// A marker that completes when its stream has finished all earlier work.
#[derive(Debug)]
pub struct Event {
    gpu: Gpu,
    handle: RawHandle<cu::CUevent_st>,
}

impl Stream {
    /// Returns the `CUstream`, for passing to other libraries.
    pub fn as_raw(self) -> *mut c_void {
        self.handle.0.cast()
    }

    /// Records an event after all work enqueued so far.
    pub fn record_event(self) -> Event {
        self.record_with_flags(cu::CUevent_flags::CU_EVENT_DISABLE_TIMING)
    }

    /// Records an event with a timestamp for [`Event::elapsed_since`], which is slightly more
    /// expensive.
    pub fn record_timed_event(self) -> Event {
        self.record_with_flags(cu::CUevent_flags::CU_EVENT_DEFAULT)
    }

    fn record_with_flags(self, flags: cu::CUevent_flags) -> Event {
        let mut event = null_mut();
        let flags = flags as u32;
        // SAFETY: the driver writes only to `event`. The event is destroyed once, in `Drop`.
        unwrap_or_raise(unsafe { driver!(self.gpu, cuEventCreate(&mut event, flags)) });
        let event = Event { gpu: self.gpu, handle: RawHandle(event) };
        // SAFETY: the event and the stream belong to this context.
        unwrap_or_raise(unsafe { driver!(self.gpu, cuEventRecord(event.handle.0, self.handle.0)) });
        event
    }

    /// Makes all later work on this stream wait for `event`, without blocking the host.
    pub fn wait_for_event(self, event: &Event) {
        unwrap_or_raise(self.try_wait_for_event(event));
    }

    pub(crate) fn try_wait_for_event(self, event: &Event) -> Result<(), Error> {
        // SAFETY: the stream is valid, and the event has been recorded.
        unsafe { driver!(self.gpu, cuStreamWaitEvent(self.handle.0, event.handle.0, 0)) }
    }

    /// Blocks the host until all enqueued work has finished.
    pub fn wait(self) {
        // SAFETY: the stream belongs to this context.
        unwrap_or_raise(unsafe { driver!(self.gpu, cuStreamSynchronize(self.handle.0)) });
    }

    /// Enqueues a copy between two buffers of the same length.
    pub fn copy<T: Element>(self, from: &Buffer<T>, to: &Buffer<T>) {
        assert_eq!(from.len(), to.len(), "source and destination must have the same length");
        if !from.is_empty() {
            let bytes = from.byte_len();
            let to = to.address();
            let from = from.address();
            // SAFETY: both buffers are `bytes` long.
            unwrap_or_raise(unsafe {
                driver!(self.gpu, cuMemcpyDtoDAsync_v2(to, from, bytes, self.handle.0))
            });
        }
    }
}

impl Event {
    /// Returns the time between two completed events from [`Stream::record_timed_event`].
    pub fn elapsed_since(&self, earlier: &Self) -> Duration {
        let mut milliseconds = 0f32;
        let from = earlier.handle.0;
        let to = self.handle.0;
        // SAFETY: both events have been recorded, and the call writes one float.
        unwrap_or_raise(unsafe {
            driver!(self.gpu, cuEventElapsedTime(&mut milliseconds, from, to))
        });
        Duration::try_from_secs_f32(milliseconds / 1e3).unwrap_or_default()
    }

    /// Returns whether the stream has reached this event.
    pub fn is_done(&self) -> bool {
        let libraries = self.gpu.libraries();
        unwrap_or_raise(self.gpu.enter());
        // SAFETY: the event has been recorded.
        let code = unsafe { (libraries.driver.cuEventQuery)(self.handle.0) };
        code != cu::CUresult::CUDA_ERROR_NOT_READY as i32
            && unwrap_or_raise(libraries.check("cuEventQuery", code).map(|()| true))
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: the event is destroyed once, and pending waits on it stay valid. If the GPU has
        // failed, the next call reports it.
        let _ = unsafe { driver!(self.gpu, cuEventDestroy_v2(self.handle.0)) };
    }
}
