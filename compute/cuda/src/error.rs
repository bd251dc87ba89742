//! GPU errors, and the unwinding that propagates them out of a computation.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Why a GPU cannot be used. Each message is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The GPU or a library is missing or too old.
    #[error("{0}")]
    Unavailable(String),
    /// The GPU has no memory left.
    #[error("the GPU is out of memory{}", format_memory_details(*requested, *free, *total))]
    OutOfMemory {
        /// Size of the failed allocation in bytes, or 0 if the library does not report it.
        requested: usize,
        /// Free GPU memory in bytes.
        free: usize,
        /// Total GPU memory in bytes.
        total: usize,
    },
    /// A call into an NVIDIA library failed.
    #[error("the GPU has failed in {call}: {message}; run `cluster check gpu` on this host")]
    Failed {
        /// The function or kernel.
        call: String,
        /// The library's error message.
        message: String,
    },
}

fn format_memory_details(requested: usize, free: usize, total: usize) -> String {
    if requested == 0 {
        return String::new();
    }
    let [requested, free, total] = [requested.div_ceil(1 << 20), free >> 20, total >> 20];
    format!(": {requested} MiB more were needed, and {free} of its {total} MiB are free")
}

impl Error {
    /// An allocation of unknown size failed inside a library.
    pub(crate) const OUT_OF_MEMORY: Self = Self::OutOfMemory { requested: 0, free: 0, total: 0 };

    /// Unwinds up to [`catch`].
    pub fn raise(self) -> ! {
        resume_unwind(Box::new(self))
    }
}

/// Runs `work` and catches any GPU error that it raises. Other panics propagate.
///
/// # Errors
/// If a GPU fails or runs out of memory. State that `work` was modifying may be partially updated.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| match payload.downcast::<Error>() {
        Ok(error) => *error,
        Err(other) => resume_unwind(other),
    })
}

/// Returns the value, or raises the error by unwinding.
pub(crate) fn unwrap_or_raise<T>(result: Result<T, Error>) -> T {
    result.unwrap_or_else(|error| error.raise())
}
