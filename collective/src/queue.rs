//! Runs collectives asynchronously on a background thread, and returns a handle for each.
//!
//! Calls run sequentially in submission order, so all ranks must submit them in the same order. A
//! call owns its buffers while it runs, and its handle returns them. The caller therefore cannot
//! modify a buffer during a reduction, and no copy is needed.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::communicator::Communicator;
use crate::error::CollectiveError;

/// Submitting blocks once this many calls are queued. A training step usually has fewer.
const MAX_QUEUED_CALLS: usize = 1024;

type Task = Box<dyn FnOnce(&mut dyn Communicator) + Send>;

/// A communicator whose calls run on another thread.
///
/// In a group of one rank there is nothing to wait for, and calls run at once on the caller's
/// thread.
pub struct CollectiveQueue {
    state: Arc<QueueState>,
    sender: Option<SyncSender<Task>>,
    thread: Option<JoinHandle<()>>,
}

struct QueueState {
    communicator: Mutex<Box<dyn Communicator>>,
    /// The number of submitted calls that have not finished.
    pending_calls: Mutex<usize>,
    idle: Condvar,
}

/// A handle to the result of a submitted call.
pub struct WorkHandle<R> {
    result: Receiver<(Result<R, CollectiveError>, Duration)>,
}

/// Exclusive access to the communicator, while no submitted call is running.
pub struct CommunicatorGuard<'a>(MutexGuard<'a, Box<dyn Communicator>>);

impl CollectiveQueue {
    /// Starts a thread for the calls of a communicator.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(communicator: Box<dyn Communicator>) -> Result<Self, CollectiveError> {
        let is_only_rank = communicator.world_size() == 1;
        let state = Arc::new(QueueState {
            communicator: Mutex::new(communicator),
            pending_calls: Mutex::new(0),
            idle: Condvar::new(),
        });
        if is_only_rank {
            return Ok(Self { state, sender: None, thread: None });
        }

        let (sender, receiver) = sync_channel::<Task>(MAX_QUEUED_CALLS);
        let thread_state = Arc::clone(&state);
        let thread = std::thread::Builder::new()
            .name("collective".to_owned())
            .spawn(move || {
                for task in receiver {
                    let mut communicator = lock(&thread_state.communicator);
                    let task_result =
                        catch_unwind(AssertUnwindSafe(|| task(communicator.as_mut())));
                    if task_result.is_err() {
                        // The panic has been printed. Aborting notifies the peers and fails later
                        // calls immediately, so that nothing hangs.
                        communicator.abort_handle().abort("a collective of this rank panicked");
                    }
                    drop(communicator);

                    let mut pending_calls = lock(&thread_state.pending_calls);
                    *pending_calls -= 1;
                    if *pending_calls == 0 {
                        thread_state.idle.notify_all();
                    }
                }
            })
            .map_err(|error| CollectiveError::socket("start a thread for collectives", error))?;

        Ok(Self { state, sender: Some(sender), thread: Some(thread) })
    }

    /// Submits a call; the handle returns its result, which can contain its buffers.
    pub fn submit<R: Send + 'static>(
        &self,
        call: impl FnOnce(&mut dyn Communicator) -> Result<R, CollectiveError> + Send + 'static,
    ) -> WorkHandle<R> {
        let (result_sender, receiver) = channel();
        let task: Task = Box::new(move |communicator| {
            let started_at = Instant::now();
            let call_result = call(communicator);
            // If the handle was dropped, nobody needs the result.
            let _ = result_sender.send((call_result, started_at.elapsed()));
        });

        match &self.sender {
            None => task(lock(&self.state.communicator).as_mut()),
            Some(sender) => {
                *lock(&self.state.pending_calls) += 1;
                if sender.send(task).is_err() {
                    *lock(&self.state.pending_calls) -= 1;
                }
            }
        }

        WorkHandle { result: receiver }
    }

    /// Waits for all submitted calls, then gives access to the communicator for blocking calls.
    pub fn lock_when_idle(&self) -> CommunicatorGuard<'_> {
        let mut pending_calls = lock(&self.state.pending_calls);
        while *pending_calls > 0 {
            pending_calls =
                self.state.idle.wait(pending_calls).unwrap_or_else(PoisonError::into_inner);
        }
        CommunicatorGuard(lock(&self.state.communicator))
    }
}

impl Drop for CollectiveQueue {
    fn drop(&mut self) {
        drop(self.sender.take());
        if let Some(thread) = self.thread.take() {
            // Any panic has already been printed, and the handles have returned errors.
            let _ = thread.join();
        }
    }
}

impl<R> WorkHandle<R> {
    /// Waits for the call to finish, and returns its result and duration.
    ///
    /// # Errors
    /// Returns the call's error.
    pub fn wait(self) -> Result<(R, Duration), CollectiveError> {
        let exit_reason = || "this rank's collective thread has exited".to_owned();
        let (result, elapsed) =
            self.result.recv().map_err(|_| CollectiveError::Aborted { reason: exit_reason() })?;
        Ok((result?, elapsed))
    }
}

impl Deref for CommunicatorGuard<'_> {
    type Target = dyn Communicator;

    fn deref(&self) -> &Self::Target {
        self.0.as_ref()
    }
}

impl DerefMut for CommunicatorGuard<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.0.as_mut()
    }
}

pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
