//! Records when each kernel and library call runs on the GPU, with a pair of events around it.
//! Tracing changes no result, and costs a few microseconds per call.

use std::sync::MutexGuard;
use std::time::Duration;

use crate::gpu::Gpu;
use crate::stream::{Event, Stream};

/// Describes one call for the trace.
#[derive(Clone, Debug, Default)]
pub struct Work {
    /// The kernel or operation.
    pub name: String,
    /// The size of the buffers that the call reads or writes, or 0 if unknown.
    pub bytes: u64,
    /// The floating-point operations of a matrix product or of attention, otherwise 0.
    pub flops: u64,
}

/// A call that ran while the GPU was traced.
#[derive(Clone, Debug)]
pub struct Span {
    /// As [`Work::name`].
    pub name: String,
    /// Whether it ran on the communication stream.
    pub is_communication: bool,
    /// The time since [`Gpu::start_trace`].
    pub start: Duration,
    /// The time that it took on the GPU.
    pub duration: Duration,
    /// As [`Work::bytes`].
    pub bytes: u64,
    /// As [`Work::flops`].
    pub flops: u64,
}

struct Trace {
    origin: Event,
    calls: Vec<(Work, Stream, [Event; 2])>,
}

impl Gpu {
    /// Starts a new trace, whose times count from when the compute stream gets here.
    pub fn start_trace(self) {
        let origin = self.compute_stream().record_timed_event();
        *self.lock_trace() = Some(Trace { origin, calls: Vec::new() });
    }

    /// Ends the trace, waits for its calls, and returns them in the order they were enqueued.
    pub fn finish_trace(self) -> Vec<Span> {
        let Some(Trace { origin, calls }) = self.lock_trace().take() else { return Vec::new() };
        self.wait();
        let to_span = |(work, stream, [start, end]): (Work, Stream, [Event; 2])| {
            stream.wait();
            Span {
                name: work.name,
                is_communication: stream.as_raw() == self.communication_stream().as_raw(),
                start: start.elapsed_since(&origin),
                duration: end.elapsed_since(&start),
                bytes: work.bytes,
                flops: work.flops,
            }
        };
        calls.into_iter().map(to_span).collect()
    }

    fn lock_trace(self) -> MutexGuard<'static, Option<Trace>> {
        self.lock_state()
    }
}

impl Stream {
    /// Calls `enqueue`, which puts work on this stream, and adds that work to the trace, if any.
    pub fn traced<T>(self, describe: impl FnOnce() -> Work, enqueue: impl FnOnce() -> T) -> T {
        if self.gpu.lock_trace().is_none() {
            return enqueue();
        }

        let work = describe();
        let start = self.record_timed_event();
        let result = enqueue();
        let end = self.record_timed_event();
        if let Some(trace) = &mut *self.gpu.lock_trace() {
            trace.calls.push((work, self, [start, end]));
        }
        result
    }
}
