//! A process-wide counter that shows whether loading or saving a model is advancing.
//!
//! The loops that move weights increment it, in whichever crate they are. A rank watches it, and
//! has its deadlines extended only while it changes, so that a stall is still detected.

use std::sync::atomic::{AtomicU64, Ordering};

static COMPLETED_CHUNKS: AtomicU64 = AtomicU64::new(0);

/// Records that a chunk of weights has been read, sent or written.
pub fn record_chunk() {
    COMPLETED_CHUNKS.fetch_add(1, Ordering::Relaxed);
}

/// Returns the number of chunks that this process has recorded.
pub fn completed_chunks() -> u64 {
    COMPLETED_CHUNKS.load(Ordering::Relaxed)
}
