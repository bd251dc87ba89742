//! The priority of background threads.

// `nix` has no safe wrapper for these system calls.
#![allow(unsafe_code)]

use nix::libc;

/// Added to the niceness of background threads. They mostly use processor time that training leaves,
/// but still get about a tenth of a processor when training leaves none, so that every checkpoint
/// completes.
const BACKGROUND: libc::c_int = 10;

/// Gives the calling thread a lower priority than the threads that train. If the system refuses, saving
/// slows training down more.
pub(crate) fn lower_priority() {
    // Relative to the process's first thread: the calling thread may have inherited a lower priority.
    let first = std::process::id();
    // SAFETY: takes integers only; 0 is the calling thread, to which Linux confines the change.
    unsafe {
        let niceness = libc::getpriority(libc::PRIO_PROCESS, first);
        libc::setpriority(libc::PRIO_PROCESS, 0, niceness + BACKGROUND);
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
        let before = niceness();
        let thread = std::thread::spawn(|| {
            lower_priority();
            let started_by_it = std::thread::spawn(|| {
                lower_priority();
                niceness()
            });
            (niceness(), started_by_it.join().expect("no panic"))
        });
        let lower = (before + BACKGROUND).min(19);
        assert_eq!(thread.join().expect("no panic"), (lower, lower));
        assert_eq!(niceness(), before);
    }
}
