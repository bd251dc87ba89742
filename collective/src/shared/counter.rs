//! A counter in shared memory. One rank advances it, and others wait for it: they spin, then sleep.
//!
//! The counters alone order all access to windows, slots and headers, also on CPUs with weak memory
//! ordering such as Arm. `advance` is a release store, and `has_reached` is an acquire load. A rank
//! that sees a new count therefore sees all that the owner wrote before. The owner's earlier reads
//! have finished too, so the rank may overwrite what the owner has read. The futex orders nothing:
//! callers check `has_reached` after every sleep.
//!
//! To sleep, a process waits in a Linux futex on the counter. It registers as a sleeper, and then
//! checks the counter one last time. The owner advances the counter, and then checks for sleepers.
//! Both use sequentially consistent fences, so at least one sees the other's write, and no wake-up
//! is lost. `sleepers` publishes no data, so these fences are all the ordering that it needs.
//!
//! A process that is killed while it sleeps stays registered, which only causes unnecessary
//! wake-ups.

#![allow(unsafe_code, reason = "the futex system call has no safe form in our libraries")]

use std::sync::atomic::{AtomicU32, Ordering, fence};
use std::time::{Duration, Instant};

use crate::spin::SpinBudget;

/// The number of counter checks between clock reads.
const POLLS_PER_CLOCK_CHECK: u32 = 64;
/// With more ranks than cores, a rank yields this many times before sleeping.
const YIELDS_BEFORE_SLEEP: u32 = 8;

/// A wrapping counter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counter<'a> {
    pub value: &'a AtomicU32,
    pub sleepers: &'a AtomicU32,
}

impl Counter<'_> {
    /// Returns whether the counter has reached `target`. Exact if the two differ by less than 2³¹.
    pub(crate) fn has_reached(self, target: u32) -> bool {
        (self.value.load(Ordering::Acquire).wrapping_sub(target) as i32) >= 0
    }

    /// Spins until the counter reaches `target`. Returns `false` if the caller should sleep
    /// instead.
    pub(crate) fn spin(self, target: u32, budget: &mut SpinBudget) -> bool {
        let Some(deadline) = budget.deadline() else {
            return (0..YIELDS_BEFORE_SLEEP).any(|_| {
                std::thread::yield_now();
                self.has_reached(target)
            });
        };

        loop {
            for _ in 0..POLLS_PER_CLOCK_CHECK {
                std::hint::spin_loop();
                if self.has_reached(target) {
                    budget.record_success();
                    return true;
                }
            }
            if Instant::now() >= deadline {
                budget.record_timeout();
                return false;
            }
        }
    }

    /// Sets the counter and wakes any sleeping ranks.
    pub(crate) fn advance(self, target: u32) {
        self.value.store(target, Ordering::Release);
        fence(Ordering::SeqCst);
        if self.sleepers.load(Ordering::Relaxed) != 0 {
            // Wake all sleepers.
            futex(self.value, libc::FUTEX_WAKE, i32::MAX as u32, None);
        }
    }

    /// Sleeps until the counter changes or the timeout expires. Returns immediately if it has
    /// reached `target`.
    pub(crate) fn sleep(self, target: u32, timeout: Duration) {
        self.sleepers.fetch_add(1, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let current_value = self.value.load(Ordering::Acquire);
        if (current_value.wrapping_sub(target) as i32) < 0 {
            futex(self.value, libc::FUTEX_WAIT, current_value, Some(timeout));
        }
        self.sleepers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Calls the futex system call. Ignores errors, because callers recheck the counter after every
/// wait.
fn futex(word: &AtomicU32, operation: i32, value: u32, timeout: Option<Duration>) {
    let timeout = timeout.map(|time| libc::timespec {
        tv_sec: time.as_secs() as libc::time_t,
        tv_nsec: time.subsec_nanos().into(),
    });
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the word is an aligned, mapped u32 for the length of the call, and the timeout is
    // null or points to a timespec on this stack; the kernel writes to neither.
    unsafe {
        libc::syscall(libc::SYS_futex, word.as_ptr(), operation, value, timeout, 0usize, 0u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counting_wraps() {
        let value = AtomicU32::new(u32::MAX);
        let sleepers = AtomicU32::new(0);
        let counter = Counter { value: &value, sleepers: &sleepers };
        assert!(counter.has_reached(u32::MAX) && counter.has_reached(u32::MAX - 1));
        assert!(!counter.has_reached(0));
        counter.advance(0);
        assert!(counter.has_reached(u32::MAX) && counter.has_reached(0) && !counter.has_reached(1));
    }

    #[test]
    fn sleep_returns_on_wakeup_or_timeout() {
        let value = AtomicU32::new(0);
        let sleepers = AtomicU32::new(0);
        let counter = Counter { value: &value, sleepers: &sleepers };
        counter.sleep(1, Duration::from_millis(1));
        assert!(!counter.has_reached(1));

        std::thread::scope(|scope| {
            scope.spawn(|| {
                while sleepers.load(Ordering::Relaxed) == 0 {
                    std::thread::yield_now();
                }
                counter.advance(1);
            });
            // The timeout is far longer than the test, so only a wake-up ends the sleep.
            while !counter.has_reached(1) {
                counter.sleep(1, Duration::from_secs(100));
            }
        });

        assert_eq!(sleepers.load(Ordering::Relaxed), 0);
    }
}
