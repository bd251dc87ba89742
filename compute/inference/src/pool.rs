//! Threads for parallel regions of a few microseconds.
//!
//! The caller takes part, and every thread claims one task at a time. A region ends when its tasks
//! are done, so a thread that sleeps or has no processor holds up nobody. Threads spin between the
//! regions of a token, and sleep when there is no work.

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

/// After this time, a waiting thread offers its processor to others.
const SPIN: Duration = Duration::from_micros(30);
/// After this time it sleeps. Choosing the next token takes less.
const STAY_AWAKE: Duration = Duration::from_micros(500);

/// A fixed number of threads. They end when the pool is dropped.
#[derive(Debug)]
pub struct Pool {
    shared: Arc<Shared>,
    helpers: Vec<JoinHandle<()>>,
    is_in_use: AtomicBool,
}

/// The counters come first and share one cache line, because a claim reads them all.
#[derive(Debug, Default)]
#[repr(C, align(128))]
struct Shared {
    unclaimed: AtomicUsize,
    unfinished: AtomicUsize,
    /// Valid while `unfinished` is not zero.
    region: AtomicPtr<Region<'static>>,
    is_closed: AtomicBool,
    began: Signal,
    ended: Signal,
}

struct Region<'a> {
    count: usize,
    task: &'a (dyn Fn(usize) + Sync),
    panic: Mutex<Option<Box<dyn Any + Send>>>,
}

impl Pool {
    /// A pool of `threads`, of which the caller is one. It has fewer if the system refuses some.
    pub fn new(threads: usize) -> Self {
        let shared = Arc::new(Shared::default());
        let start = |index| {
            let shared = Arc::clone(&shared);
            thread::Builder::new().name(format!("inference-{index}")).spawn(move || shared.help())
        };
        let helpers = (1..threads).map_while(|index| start(index).ok()).collect();
        Self { shared, helpers, is_in_use: AtomicBool::new(false) }
    }

    /// The number of threads, with the caller.
    pub fn threads(&self) -> usize {
        self.helpers.len() + 1
    }

    /// Calls `task` once with each index below `count`, and returns when all are done.
    /// While the pool is in use, also from within a task, the caller computes alone.
    ///
    /// # Panics
    /// If a task does.
    pub fn run(&self, count: usize, task: impl Fn(usize) + Sync) {
        self.run_region(Region { count, task: &task, panic: Mutex::new(None) });
    }

    fn run_region(&self, region: Region<'_>) {
        if region.count < 2 || self.helpers.is_empty() || self.is_in_use.swap(true, SeqCst) {
            return (0..region.count).for_each(region.task);
        }
        let shared = &*self.shared;
        shared.region.store((&raw const region).cast_mut().cast(), SeqCst);
        shared.unfinished.store(region.count, SeqCst);
        shared.unclaimed.store(region.count, SeqCst);
        shared.began.wake();
        shared.work();
        shared.ended.wait(|| shared.unfinished.load(SeqCst) == 0);
        self.is_in_use.store(false, SeqCst);
        if let Some(panic) = region.panic.into_inner().unwrap_or_else(PoisonError::into_inner) {
            resume_unwind(panic);
        }
    }

    /// Calls `task` with the index and the content of each chunk of `values.chunks_mut(size)`.
    pub fn chunks<T: Send>(
        &self,
        values: &mut [T],
        size: usize,
        task: impl Fn(usize, &mut [T]) + Sync,
    ) {
        let (length, values) = (values.len(), Disjoint::new(values));
        self.run(length.div_ceil(size), |index| {
            let start = index * size;
            // SAFETY: each index comes once, and the chunks do not overlap.
            task(index, unsafe { values.part(start, size.min(length - start)) });
        });
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.is_closed.store(true, SeqCst);
        self.shared.began.wake();
        self.helpers.drain(..).for_each(|helper| drop(helper.join()));
    }
}

impl Shared {
    fn help(&self) {
        while !self.is_closed.load(SeqCst) {
            self.began.wait(|| self.unclaimed.load(SeqCst) > 0 || self.is_closed.load(SeqCst));
            self.work();
        }
    }

    /// Runs tasks until none is left to claim.
    fn work(&self) {
        while let Ok(left) = self.unclaimed.fetch_update(SeqCst, SeqCst, |left| left.checked_sub(1))
        {
            // SAFETY: the region was stored before its tasks could be claimed, and its caller waits
            // until the claimed task is counted as finished below.
            let region = unsafe { &*self.region.load(SeqCst) };
            let task = AssertUnwindSafe(|| (region.task)(region.count - left));
            if let Err(panic) = catch_unwind(task) {
                region.panic.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(panic);
            }
            if self.unfinished.fetch_sub(1, SeqCst) == 1 {
                self.ended.wake();
            }
        }
    }
}

/// Lets threads wait for a change of atomic values. Waking is free unless one sleeps.
#[derive(Debug, Default)]
struct Signal {
    sleepers: AtomicUsize,
    lock: Mutex<()>,
    changed: Condvar,
}

impl Signal {
    fn wait(&self, is_ready: impl Fn() -> bool) {
        let mut since = None;
        loop {
            for _ in 0..64 {
                if is_ready() {
                    return;
                }
                hint::spin_loop();
            }
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            if waited > STAY_AWAKE {
                self.sleep(&is_ready);
                // If the work is gone by now, more is about to come.
                since = None;
            } else if waited > SPIN {
                thread::yield_now();
            }
        }
    }

    fn sleep(&self, is_ready: &dyn Fn() -> bool) {
        // Either `wake` sees this sleeper, or the sleeper sees the change that came before `wake`.
        let guard = self.lock.lock();
        self.sleepers.fetch_add(1, SeqCst);
        if !is_ready() {
            drop(self.changed.wait(guard.unwrap_or_else(PoisonError::into_inner)));
        }
        self.sleepers.fetch_sub(1, SeqCst);
    }

    fn wake(&self) {
        if self.sleepers.load(SeqCst) > 0 {
            drop(self.lock.lock());
            self.changed.notify_all();
        }
    }
}

/// A slice of which several threads write different parts.
pub(crate) struct Disjoint<'a, T> {
    start: *mut T,
    length: usize,
    borrow: PhantomData<&'a mut [T]>,
}

// SAFETY: each element is used by one thread at a time, see `part`.
unsafe impl<T: Send> Sync for Disjoint<'_, T> {}

impl<'a, T> Disjoint<'a, T> {
    pub(crate) fn new(values: &'a mut [T]) -> Self {
        Self { start: values.as_mut_ptr(), length: values.len(), borrow: PhantomData }
    }

    /// # Safety
    /// No other part that is in use overlaps this one.
    #[expect(clippy::mut_from_ref, reason = "the caller keeps the parts apart")]
    pub(crate) unsafe fn part(&self, start: usize, length: usize) -> &mut [T] {
        assert!(start <= self.length && length <= self.length - start);
        // SAFETY: the part is within the borrowed slice, and nobody else uses it.
        unsafe { slice::from_raw_parts_mut(self.start.add(start), length) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn every_task_runs_once_also_with_nested_and_concurrent_callers() {
        let pool = Pool::new(3);
        let call = || {
            for length in (0..3000).map(|round| round % 41) {
                let mut values = vec![0; length];
                pool.chunks(&mut values, 3, |chunk, values| {
                    pool.chunks(values, 1, |at, value| value[0] += 3 * chunk + at + 1);
                });
                assert!(values.into_iter().eq(1..=length));
            }
        };
        thread::scope(|scope| {
            scope.spawn(call);
            call();
        });
    }

    #[test]
    fn idle_threads_sleep_and_a_panic_of_theirs_reaches_the_caller() {
        let (pool, caller, both) = (Pool::new(2), thread::current().id(), Barrier::new(2));
        let until_asleep = |signal: &Signal| {
            while signal.sleepers.load(SeqCst) == 0 {
                thread::sleep(STAY_AWAKE);
            }
        };
        for _ in 0..2 {
            until_asleep(&pool.shared.began);
            let task = |_| {
                both.wait();
                if thread::current().id() != caller {
                    until_asleep(&pool.shared.ended);
                    // A wake that is late for an earlier region must not end this one.
                    pool.shared.ended.wake();
                    thread::sleep(4 * STAY_AWAKE);
                    resume_unwind(Box::new(7));
                }
            };
            let panic = catch_unwind(AssertUnwindSafe(|| pool.run(2, task))).unwrap_err();
            assert_eq!(panic.downcast_ref(), Some(&7));
        }
    }
}
