//! Keeps rayon's threads from sleeping between the operations of a step. Waking a thread takes as
//! long as computing a layer of a small model.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// A thread that finds no task for this long may go to sleep. After such a pause, the training step
/// must be waiting for something other than computation.
const IDLE_TIMEOUT: Duration = Duration::from_micros(500);

/// While this guard exists, idle pool threads poll for tasks, yielding to any other thread that
/// needs their core.
#[derive(Debug)]
pub struct KeepAwakeGuard {
    _token: Arc<()>,
}

impl KeepAwakeGuard {
    /// Wakes the other threads of this thread's pool.
    pub fn start() -> Self {
        let token = Arc::new(());
        let caller_index = rayon::current_thread_index();
        let weak_token = Arc::downgrade(&token);

        rayon::spawn_broadcast(move |thread| {
            let mut idle_since = Instant::now();
            let is_other_thread = Some(thread.index()) != caller_index;
            while is_other_thread
                && weak_token.strong_count() > 0
                && idle_since.elapsed() < IDLE_TIMEOUT
            {
                match rayon::yield_now() {
                    Some(rayon::Yield::Executed) => idle_since = Instant::now(),
                    _ => std::thread::yield_now(),
                }
            }
        });

        // The broadcast also queues a task for this thread. Run it now, because such tasks would
        // pile up on a thread that is never idle.
        rayon::yield_local();
        Self { _token: token }
    }
}
