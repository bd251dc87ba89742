//! Keeps the threads of the pool from sleeping between the operations of a step. To wake a thread takes as long as a layer
//! of a small model.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// A thread that finds no task for so long may sleep: the step waits for something else.
const IDLE: Duration = Duration::from_micros(500);

/// While it exists, idle threads look for tasks. They give way to any other thread that wants their core.
#[derive(Debug)]
pub struct Awake {
    _alive: Arc<()>,
}

impl Awake {
    /// Wakes the other threads of this thread's pool.
    pub fn begin() -> Self {
        let (alive, caller) = (Arc::new(()), rayon::current_thread_index());
        let watched = Arc::downgrade(&alive);
        rayon::spawn_broadcast(move |thread| {
            let mut since = Instant::now();
            let is_other = Some(thread.index()) != caller;
            while is_other && watched.strong_count() > 0 && since.elapsed() < IDLE {
                match rayon::yield_now() {
                    Some(rayon::Yield::Executed) => since = Instant::now(),
                    _ => std::thread::yield_now(),
                }
            }
        });
        // Takes this thread's own copy off its queue. A thread that never waits would collect them.
        rayon::yield_local();
        Self { _alive: alive }
    }
}
