//! The threads that fetch and decode images. They are separate from the compute threads, because
//! their tasks block for as long as the store is unavailable.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, LazyLock, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use crate::error::DataError;

// Requests run concurrently elsewhere, so one thread is enough to collect each kind of response.
pub(super) static LOOKUP_THREAD: LazyLock<TaskQueue> =
    LazyLock::new(|| TaskQueue::start("image-lookup", 1));
pub(super) static RECEIVE_THREAD: LazyLock<TaskQueue> =
    LazyLock::new(|| TaskQueue::start("image-receive", 1));
pub(super) static DECODE_THREADS: LazyLock<TaskQueue> =
    LazyLock::new(|| TaskQueue::start("image-decode", rayon::current_num_threads()));

type QueuedTask = Box<dyn FnOnce() + Send>;

/// Runs tasks in the order of their arrival.
pub(super) struct TaskQueue(Sender<QueuedTask>);

/// The future result of a task. If it is dropped before the task starts, the task does not run.
#[derive(Debug)]
pub(super) struct TaskResult<T> {
    /// An error is kept as its message, because several threads may need a copy.
    value: OnceLock<Result<T, String>>,
    lock: Mutex<()>,
    finished: Condvar,
}

impl TaskQueue {
    fn start(name: &str, thread_count: usize) -> Self {
        let (sender, receiver) = mpsc::channel();
        let receiver = Arc::new(Mutex::new(receiver));
        for _ in 0..thread_count {
            let receiver = Arc::clone(&receiver);
            let thread = std::thread::Builder::new().name(name.into());
            // Fewer threads are only slower. If there is none, `spawn` runs the tasks itself.
            let _ = thread.spawn(move || run_tasks(&receiver));
        }
        Self(sender)
    }

    pub(super) fn spawn<T: Send + Sync + 'static>(
        &self,
        task: impl FnOnce() -> Result<T, DataError> + Send + 'static,
    ) -> Arc<TaskResult<T>> {
        let result = Arc::new(TaskResult {
            value: OnceLock::new(),
            lock: Mutex::new(()),
            finished: Condvar::new(),
        });

        let weak_result = Arc::downgrade(&result);
        self.enqueue(Box::new(move || {
            let Some(result) = weak_result.upgrade() else { return };
            result.finish(match catch_unwind(AssertUnwindSafe(task)) {
                Ok(value) => value.map_err(|error| error.to_string()),
                Err(_) => Err(PANIC_MESSAGE.into()),
            });
        }));
        result
    }

    fn enqueue(&self, task: QueuedTask) {
        if let Err(mpsc::SendError(task)) = self.0.send(task) {
            task();
        }
    }
}

const PANIC_MESSAGE: &str = "reading an image crashed: this is a bug, please report it";

fn run_tasks(receiver: &Mutex<Receiver<QueuedTask>>) {
    let next_task = || receiver.lock().ok()?.recv().ok();
    while let Some(task) = next_task() {
        task();
    }
}

impl<T> TaskResult<T> {
    fn finish(&self, value: Result<T, String>) {
        let _guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.value.get_or_init(|| value);
        self.finished.notify_all();
    }

    /// Returns whether the task finishes within `timeout`.
    pub(super) fn finishes_within(&self, timeout: Duration) -> bool {
        let guard = self.lock.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.finished.wait_timeout_while(guard, timeout, |()| self.value.get().is_none()));
        self.value.get().is_some()
    }

    /// Blocks until the task has finished.
    pub(super) fn wait(&self) -> Result<&T, DataError> {
        self.value.wait().as_ref().map_err(|message| DataError::Mismatch(message.clone()))
    }
}
