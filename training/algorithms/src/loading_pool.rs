//! The threads that read a base model. A rank on a GPU usually has one compute thread, which would
//! keep the GPU waiting for minutes.

use std::sync::LazyLock;

use rayon::prelude::*;
use rayon::{ThreadPool, ThreadPoolBuilder};

/// Every rank on a host has its own threads, and each thread holds a block of the model.
const MAX_THREADS: usize = 16;

/// `None` if the system refuses more threads.
static POOL: LazyLock<Option<ThreadPool>> = LazyLock::new(|| {
    let builder = ThreadPoolBuilder::new().num_threads(loading_threads());
    builder.thread_name(|_| "load-model".into()).build().ok()
});

/// Returns how many threads may read a base model: one per core, up to a limit.
pub fn loading_threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS)
}

/// Calls `load` on all items in parallel, and returns the results in order.
pub(crate) fn load_all<I: Sync, T: Send, E: Send>(
    items: &[I],
    load: impl Fn(&I) -> Result<T, E> + Sync,
) -> Result<Vec<T>, E> {
    // A small model never starts the threads.
    match (items.len() > 1).then(|| POOL.as_ref()).flatten() {
        Some(pool) => pool.install(|| items.par_iter().with_max_len(1).map(&load).collect()),
        None => items.iter().map(load).collect(),
    }
}
