//! A thread pool for parallel regions that last a few microseconds.
//!
//! A region is one call of `ThreadPool::run`. The calling thread participates, and each thread
//! claims one task at a time. A region finishes as soon as its tasks do, so it does not wait for
//! idle threads that are asleep or descheduled. Computing a token takes many regions. Threads spin
//! between them, and sleep when there is no work. Training uses rayon instead, because its loops
//! are nested, and this pool runs a nested region on one thread.
//!
//! Every atomic access is sequentially consistent, which also suffices on Arm. A thread that claims
//! a task sees the region's inputs, and the caller sees all outputs once no task is unfinished.
//! Sleeping needs the single order: each side writes one atomic, and then reads the other's.

#![allow(unsafe_code, reason = "the threads borrow the caller's task")]

use std::any::Any;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{hint, slice};

/// How long a waiting thread spins before it starts yielding its CPU.
const YIELD_AFTER: Duration = Duration::from_micros(30);
/// How long a thread waits before sleeping. Longer than it takes to sample the next token.
const SLEEP_AFTER: Duration = Duration::from_micros(500);

/// A fixed-size pool whose threads exit when it is dropped.
#[derive(Debug)]
pub struct ThreadPool {
    shared: Arc<PoolState>,
    workers: Vec<JoinHandle<()>>,
    is_in_use: AtomicBool,
}

/// State shared by the pool's threads. The counters come first and share a cache line, because
/// claiming a task reads them all.
#[derive(Debug, Default)]
#[repr(C, align(128))]
struct PoolState {
    unclaimed_tasks: AtomicUsize,
    unfinished_tasks: AtomicUsize,
    /// Valid while `unfinished_tasks` is nonzero.
    region: AtomicPtr<ParallelRegion<'static>>,
    is_closed: AtomicBool,
    region_started: SpinSignal,
    region_finished: SpinSignal,
}

struct ParallelRegion<'a> {
    task_count: usize,
    task: &'a (dyn Fn(usize) + Sync),
    panic: Mutex<Option<Box<dyn Any + Send>>>,
}

impl ThreadPool {
    /// Creates a pool of `threads` threads, counting the caller. The pool is smaller if spawning
    /// fails.
    pub fn new(threads: usize) -> Self {
        let shared = Arc::new(PoolState::default());
        let spawn_worker = |index| {
            let shared = Arc::clone(&shared);
            thread::Builder::new()
                .name(format!("inference-{index}"))
                .spawn(move || shared.run_worker())
        };
        let workers = (1..threads).map_while(|index| spawn_worker(index).ok()).collect();
        Self { shared, workers, is_in_use: AtomicBool::new(false) }
    }

    /// Returns the number of threads, counting the caller.
    pub fn thread_count(&self) -> usize {
        self.workers.len() + 1
    }

    /// Calls `task` once for each index below `task_count` and waits for all calls. If the pool is
    /// busy, as in a nested call, the tasks run on the calling thread.
    ///
    /// # Panics
    /// If a task panics.
    pub fn run(&self, task_count: usize, task: impl Fn(usize) + Sync) {
        self.run_region(ParallelRegion { task_count, task: &task, panic: Mutex::new(None) });
    }

    fn run_region(&self, region: ParallelRegion<'_>) {
        if region.task_count < 2 || self.workers.is_empty() || self.is_in_use.swap(true, SeqCst) {
            return (0..region.task_count).for_each(region.task);
        }

        let shared = &*self.shared;
        shared.region.store((&raw const region).cast_mut().cast(), SeqCst);
        shared.unfinished_tasks.store(region.task_count, SeqCst);
        shared.unclaimed_tasks.store(region.task_count, SeqCst);
        shared.region_started.wake();

        shared.run_tasks();
        shared.region_finished.wait(|| shared.unfinished_tasks.load(SeqCst) == 0);
        self.is_in_use.store(false, SeqCst);

        if let Some(panic) = region.panic.into_inner().unwrap_or_else(PoisonError::into_inner) {
            resume_unwind(panic);
        }
    }

    /// Calls `task` with the index and the content of each chunk of `values.chunks_mut(size)`.
    pub fn for_each_chunk<T: Send>(
        &self,
        values: &mut [T],
        size: usize,
        task: impl Fn(usize, &mut [T]) + Sync,
    ) {
        let length = values.len();
        let values = DisjointSlice::new(values);
        self.run(length.div_ceil(size), |index| {
            let start = index * size;
            // SAFETY: each index is visited once, and the chunks do not overlap.
            task(index, unsafe { values.slice_mut(start, size.min(length - start)) });
        });
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, SeqCst);
        self.shared.region_started.wake();
        self.workers.drain(..).for_each(|worker| drop(worker.join()));
    }
}

impl PoolState {
    fn run_worker(&self) {
        while !self.is_closed.load(SeqCst) {
            self.region_started
                .wait(|| self.unclaimed_tasks.load(SeqCst) > 0 || self.is_closed.load(SeqCst));
            self.run_tasks();
        }
    }

    /// Runs tasks until none is left to claim.
    fn run_tasks(&self) {
        while let Ok(remaining) =
            self.unclaimed_tasks.try_update(SeqCst, SeqCst, |remaining| remaining.checked_sub(1))
        {
            // SAFETY: the region was stored before its tasks could be claimed, and its caller waits
            // until the claimed task is counted as finished below.
            let region = unsafe { &*self.region.load(SeqCst) };
            let task = AssertUnwindSafe(|| (region.task)(region.task_count - remaining));
            if let Err(panic) = catch_unwind(task) {
                region.panic.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(panic);
            }

            if self.unfinished_tasks.fetch_sub(1, SeqCst) == 1 {
                self.region_finished.wake();
            }
        }
    }
}

/// Lets threads wait for atomics to change. Waking costs nothing unless a thread is asleep.
#[derive(Debug, Default)]
struct SpinSignal {
    sleepers: AtomicUsize,
    lock: Mutex<()>,
    condvar: Condvar,
}

impl SpinSignal {
    fn wait(&self, is_ready: impl Fn() -> bool) {
        let mut waiting_since = None;
        loop {
            for _ in 0..64 {
                if is_ready() {
                    return;
                }
                hint::spin_loop();
            }

            let elapsed = waiting_since.get_or_insert_with(Instant::now).elapsed();
            if elapsed > SLEEP_AFTER {
                self.sleep(&is_ready);
                // Spin again: even if other threads took the work, more is about to arrive.
                waiting_since = None;
            } else if elapsed > YIELD_AFTER {
                thread::yield_now();
            }
        }
    }

    fn sleep(&self, is_ready: &dyn Fn() -> bool) {
        // No wakeup is lost: either `wake` sees this thread in `sleepers`, or `is_ready` sees the
        // change that was made before `wake` was called.
        let guard = self.lock.lock();
        self.sleepers.fetch_add(1, SeqCst);
        if !is_ready() {
            drop(self.condvar.wait(guard.unwrap_or_else(PoisonError::into_inner)));
        }
        self.sleepers.fetch_sub(1, SeqCst);
    }

    fn wake(&self) {
        if self.sleepers.load(SeqCst) > 0 {
            // Taking the lock waits until a counted sleeper is actually waiting on the condvar.
            drop(self.lock.lock());
            self.condvar.notify_all();
        }
    }
}

/// A slice that several threads write to in non-overlapping ranges.
pub(crate) struct DisjointSlice<'a, T> {
    start: *mut T,
    length: usize,
    borrow: PhantomData<&'a mut [T]>,
}

// SAFETY: each element is accessed by one thread at a time; see `slice_mut`.
unsafe impl<T: Send> Sync for DisjointSlice<'_, T> {}

impl<'a, T> DisjointSlice<'a, T> {
    pub(crate) fn new(values: &'a mut [T]) -> Self {
        Self { start: values.as_mut_ptr(), length: values.len(), borrow: PhantomData }
    }

    /// # Safety
    /// The range must not overlap any other slice that is still in use.
    #[expect(clippy::mut_from_ref, reason = "the caller keeps the ranges disjoint")]
    pub(crate) unsafe fn slice_mut(&self, start: usize, length: usize) -> &mut [T] {
        assert!(start <= self.length && length <= self.length - start);
        // SAFETY: the range is within the borrowed slice, and the caller guarantees exclusive
        // access.
        unsafe { slice::from_raw_parts_mut(self.start.add(start), length) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn every_task_runs_once_with_nested_and_concurrent_callers() {
        let pool = ThreadPool::new(3);
        let run_nested = || {
            for length in (0..3000).map(|round| round % 41) {
                let mut values = vec![0; length];
                pool.for_each_chunk(&mut values, 3, |chunk, values| {
                    pool.for_each_chunk(values, 1, |index, value| {
                        value[0] += 3 * chunk + index + 1
                    });
                });
                assert!(values.into_iter().eq(1..=length));
            }
        };

        thread::scope(|scope| {
            scope.spawn(run_nested);
            run_nested();
        });
    }

    #[test]
    fn idle_workers_sleep_and_worker_panics_reach_the_caller() {
        let pool = ThreadPool::new(2);
        let caller = thread::current().id();
        let barrier = Barrier::new(2);
        let wait_for_sleeper = |signal: &SpinSignal| {
            while signal.sleepers.load(SeqCst) == 0 {
                thread::sleep(SLEEP_AFTER);
            }
        };

        for _ in 0..2 {
            wait_for_sleeper(&pool.shared.region_started);
            let task = |_| {
                barrier.wait();
                if thread::current().id() != caller {
                    wait_for_sleeper(&pool.shared.region_finished);
                    // A late wakeup from an earlier region must not finish this one.
                    pool.shared.region_finished.wake();
                    thread::sleep(4 * SLEEP_AFTER);
                    resume_unwind(Box::new(7));
                }
            };

            let panic = catch_unwind(AssertUnwindSafe(|| pool.run(2, task))).unwrap_err();
            assert_eq!(panic.downcast_ref(), Some(&7));
        }
    }
}
