//! Lowers the scheduling priority of background threads.

// `nix` has no safe wrapper for these system calls.
#![allow(unsafe_code)]

use nix::libc;

/// Added to the niceness of background threads. They mostly use idle CPU time, but still get about
/// a tenth of a CPU under full training load, so that every checkpoint completes.
const BACKGROUND_NICENESS: libc::c_int = 10;

/// Gives the calling thread a lower priority than the training threads. If this fails, saving just
/// slows training down more.
pub(crate) fn lower_priority() {
    // Use the main thread as the baseline, because the calling thread may have inherited a lower
    // priority.
    let main_thread = std::process::id();
    // SAFETY: takes integers only; 0 is the calling thread, to which Linux confines the change.
    unsafe {
        let niceness = libc::getpriority(libc::PRIO_PROCESS, main_thread);
        libc::setpriority(libc::PRIO_PROCESS, 0, niceness + BACKGROUND_NICENESS);
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    fn niceness() -> libc::c_int {
        // SAFETY: as above.
        unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) }
    }

    #[test]
    fn only_the_calling_thread_is_changed_and_only_once() {
        let initial_niceness = niceness();
        let thread = std::thread::spawn(|| {
            lower_priority();
            let child_thread = std::thread::spawn(|| {
                lower_priority();
                niceness()
            });
            (niceness(), child_thread.join().expect("no panic"))
        });

        // 19 is the highest niceness on Linux.
        let expected = (initial_niceness + BACKGROUND_NICENESS).min(19);
        assert_eq!(thread.join().expect("no panic"), (expected, expected));
        assert_eq!(niceness(), initial_niceness);
    }
}
