//! What goes wrong with a GPU, and how that leaves a computation.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// Why a GPU cannot be used. Each message is one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The GPU or a library is missing or too old.
    #[error("{0}")]
    Unavailable(String),
    /// The GPU has no memory left.
    #[error("the GPU is out of memory{}", shortage(*wanted, *free, *total))]
    OutOfMemory {
        /// Bytes that were asked for; 0 if a library does not say.
        wanted: usize,
        /// Bytes that were free.
        free: usize,
        /// Bytes of the GPU.
        total: usize,
    },
    /// A call of one of NVIDIA's libraries has failed.
    #[error("the GPU has failed in {call}: {message}; run `cluster check gpu` on this host")]
    Failed {
        /// The function or kernel.
        call: String,
        /// What the library says.
        message: String,
    },
}

fn shortage(wanted: usize, free: usize, total: usize) -> String {
    if wanted == 0 {
        return String::new();
    }
    let [wanted, free, total] = [wanted.div_ceil(1 << 20), free >> 20, total >> 20];
    format!(": {wanted} MiB more were needed, and {free} of its {total} MiB are free")
}

impl Error {
    /// A library has found no memory for itself.
    pub(crate) const FULL: Self = Self::OutOfMemory { wanted: 0, free: 0, total: 0 };

    /// Unwinds up to [`catch`].
    pub fn raise(self) -> ! {
        resume_unwind(Box::new(self))
    }
}

/// Runs `work`, or returns the failure of a GPU that has ended it. Other panics go on.
///
/// # Errors
/// If a GPU fails or has no memory left. What `work` was changing may be half changed.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| match payload.downcast::<Error>() {
        Ok(error) => *error,
        Err(other) => resume_unwind(other),
    })
}

/// The value, or unwinds.
pub(crate) fn must<T>(result: Result<T, Error>) -> T {
    result.unwrap_or_else(|error| error.raise())
}
