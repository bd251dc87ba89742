//! Streams, which run work in order, and the events that order one after another.

use std::ffi::c_void;
use std::ptr::null_mut;
use std::time::Duration;

use cudarc::driver::sys as cu;

use crate::buffer::{Buffer, Element};
use crate::error::must;
use crate::functions::Handle;
use crate::gpu::{Gpu, driver};

/// One of the two streams of a GPU.
///
/// Memory is taken and given back in the order of [`Gpu::compute`]. So the other stream must wait for that one before it
/// uses a buffer, and the buffer must be kept until that one has waited for the other.
#[derive(Clone, Copy, Debug)]
pub struct Stream {
    pub(crate) gpu: Gpu,
    pub(crate) handle: Handle<cu::CUstream_st>,
}

/// A point in a stream.
#[derive(Debug)]
pub struct Event {
    gpu: Gpu,
    handle: Handle<cu::CUevent_st>,
}

impl Stream {
    /// The `CUstream`, for other libraries.
    pub fn raw(self) -> *mut c_void {
        self.handle.0.cast()
    }

    /// The point after everything so far.
    pub fn record(self) -> Event {
        self.event(cu::CUevent_flags::CU_EVENT_DISABLE_TIMING)
    }

    /// The same point, with its time for [`Event::since`]. It costs a little more.
    pub fn record_time(self) -> Event {
        self.event(cu::CUevent_flags::CU_EVENT_DEFAULT)
    }

    fn event(self, flags: cu::CUevent_flags) -> Event {
        let (mut event, flags) = (null_mut(), flags as u32);
        // SAFETY: writes one handle, which is destroyed once, in `Drop`.
        must(unsafe { driver!(self.gpu, cuEventCreate(&mut event, flags)) });
        let event = Event { gpu: self.gpu, handle: Handle(event) };
        // SAFETY: an event and a stream of this context.
        must(unsafe { driver!(self.gpu, cuEventRecord(event.handle.0, self.handle.0)) });
        event
    }

    /// What is enqueued from now on runs after the event. The host does not wait.
    pub fn after(self, event: &Event) {
        // SAFETY: a stream and a recorded event.
        must(unsafe { driver!(self.gpu, cuStreamWaitEvent(self.handle.0, event.handle.0, 0)) });
    }

    /// The host waits for everything so far.
    pub fn wait(self) {
        // SAFETY: a stream of this context.
        must(unsafe { driver!(self.gpu, cuStreamSynchronize(self.handle.0)) });
    }

    /// Copies a buffer into an equally long one.
    pub fn copy<T: Element>(self, from: &Buffer<T>, to: &Buffer<T>) {
        assert_eq!(from.len(), to.len(), "a copy is as long as its original");
        if !from.is_empty() {
            let (bytes, to, from) = (from.bytes(), to.address(), from.address());
            // SAFETY: both hold so many bytes.
            must(unsafe {
                driver!(self.gpu, cuMemcpyDtoDAsync_v2(to, from, bytes, self.handle.0))
            });
        }
    }
}

impl Event {
    /// The time since an earlier event. Both must come from [`Stream::record_time`], and be done.
    pub fn since(&self, earlier: &Self) -> Duration {
        let (mut milliseconds, from, to) = (0f32, earlier.handle.0, self.handle.0);
        // SAFETY: two recorded events; writes one number.
        must(unsafe { driver!(self.gpu, cuEventElapsedTime(&mut milliseconds, from, to)) });
        Duration::try_from_secs_f32(milliseconds / 1e3).unwrap_or_default()
    }

    /// Whether its stream has got there.
    pub fn is_done(&self) -> bool {
        let libraries = self.gpu.libraries();
        must(self.gpu.enter());
        // SAFETY: a recorded event.
        let code = unsafe { (libraries.driver.cuEventQuery)(self.handle.0) };
        code != cu::CUresult::CUDA_ERROR_NOT_READY as i32
            && must(libraries.check("cuEventQuery", code).map(|()| true))
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: destroyed once; what waits for it still does. If the GPU has failed, the next call says so.
        let _ = unsafe { driver!(self.gpu, cuEventDestroy_v2(self.handle.0)) };
    }
}
