//! Shows another thread that a table is still being read.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the blocks that were fetched, scanned or parsed. Clones share the count.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressCounter(Arc<AtomicU64>);

impl ProgressCounter {
    pub(crate) fn advance(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
