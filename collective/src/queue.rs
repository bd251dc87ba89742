//! Asynchronous calls: a thread makes them, and each caller gets a handle.
//!
//! Calls run one after another in the order in which they were submitted, so all ranks must submit
//! them in the same order. A call owns its buffers while it runs, and its handle returns them. So
//! nobody can change a buffer during a reduction, and nothing is copied.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::communicator::Communicator;
use crate::error::CollectiveError;

/// At most this many calls can wait; one more blocks. A training step usually has fewer.
const CALLS_MAX: usize = 1024;

type Task = Box<dyn FnOnce(&mut dyn Communicator) + Send>;

/// A communicator whose calls run on another thread.
///
/// In a group of one rank there is nothing to wait for, and calls run at once on the caller's
/// thread.
pub struct Queue {
    state: Arc<State>,
    sender: Option<SyncSender<Task>>,
    thread: Option<JoinHandle<()>>,
}

struct State {
    communicator: Mutex<Box<dyn Communicator>>,
    /// Calls that were submitted and have not ended.
    open: Mutex<usize>,
    idle: Condvar,
}

/// A submitted call.
pub struct Work<R> {
    result: Receiver<(Result<R, CollectiveError>, Duration)>,
}

/// The communicator itself, while no submitted call runs.
pub struct Turn<'a>(MutexGuard<'a, Box<dyn Communicator>>);

impl Queue {
    /// Starts a thread for the calls of a communicator.
    ///
    /// # Errors
    /// If the system refuses a thread.
    pub fn start(communicator: Box<dyn Communicator>) -> Result<Self, CollectiveError> {
        let alone = communicator.world_size() == 1;
        let state = Arc::new(State {
            communicator: Mutex::new(communicator),
            open: Mutex::new(0),
            idle: Condvar::new(),
        });
        if alone {
            return Ok(Self { state, sender: None, thread: None });
        }
        let (sender, receiver) = sync_channel::<Task>(CALLS_MAX);
        let for_thread = Arc::clone(&state);
        let thread = std::thread::Builder::new()
            .name("collective".to_owned())
            .spawn(move || {
                for task in receiver {
                    let mut communicator = lock(&for_thread.communicator);
                    let ran = catch_unwind(AssertUnwindSafe(|| task(communicator.as_mut())));
                    if ran.is_err() {
                        // The panic is printed. The abort tells the peers, and later calls fail at
                        // once, so that nobody waits.
                        communicator.abort_handle().abort("a collective of this rank panicked");
                    }
                    drop(communicator);
                    let mut open = lock(&for_thread.open);
                    *open -= 1;
                    if *open == 0 {
                        for_thread.idle.notify_all();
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
    ) -> Work<R> {
        let (result, receiver) = channel();
        let task: Task = Box::new(move |communicator| {
            let begin = Instant::now();
            let found = call(communicator);
            // If the handle was dropped, nobody needs the result.
            let _ = result.send((found, begin.elapsed()));
        });
        match &self.sender {
            None => task(lock(&self.state.communicator).as_mut()),
            Some(sender) => {
                *lock(&self.state.open) += 1;
                if sender.send(task).is_err() {
                    *lock(&self.state.open) -= 1;
                }
            }
        }
        Work { result: receiver }
    }

    /// Waits for all submitted calls, then gives access to the communicator for blocking calls.
    pub fn turn(&self) -> Turn<'_> {
        let mut open = lock(&self.state.open);
        while *open > 0 {
            open = self.state.idle.wait(open).unwrap_or_else(PoisonError::into_inner);
        }
        Turn(lock(&self.state.communicator))
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        drop(self.sender.take());
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, this was printed, and the handles returned errors.
            let _ = thread.join();
        }
    }
}

impl<R> Work<R> {
    /// Waits for the end of the call; returns its result and how long it ran.
    ///
    /// # Errors
    /// The call's own.
    pub fn wait(self) -> Result<(R, Duration), CollectiveError> {
        let ended = || "the thread of this rank's collectives has ended".to_owned();
        let (result, time) =
            self.result.recv().map_err(|_| CollectiveError::Aborted { reason: ended() })?;
        Ok((result?, time))
    }
}

impl Deref for Turn<'_> {
    type Target = dyn Communicator;

    fn deref(&self) -> &Self::Target {
        self.0.as_ref()
    }
}

impl DerefMut for Turn<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.0.as_mut()
    }
}

pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
