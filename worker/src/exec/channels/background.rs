//! Starts background processes that keep running after `cluster exec` has become the user's program.

#![allow(unsafe_code, reason = "a thread would not survive `exec`, so the process must fork")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{io, thread};

use nix::errno::Errno;
use nix::sys::prctl::set_dumpable;
use nix::sys::signal::{SigSet, kill};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid, fork};

const PROGRAM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work` in a new process. This process must have no other threads.
///
/// The new process is not a child of the program, which might wait for all of its children. It
/// ignores stop signals, because the program may still read data while it shuts down.
pub(super) fn spawn(work: impl FnOnce()) -> io::Result<()> {
    let program = Pid::this();

    // SAFETY: `cluster exec` has no other threads that could hold a lock, and no child returns.
    if let ForkResult::Parent { child } = unsafe { fork() }? {
        return match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            _ => Err(io::Error::other("cannot start a background process")),
        };
    }

    // The memory of this process holds secrets that the program must not read.
    let prepared = set_dumpable(false).and_then(|()| SigSet::all().thread_block());
    // SAFETY: a forked process has only one thread.
    match prepared.and_then(|()| unsafe { fork() }) {
        Ok(ForkResult::Child) => {}
        Ok(ForkResult::Parent { .. }) => exit(0),
        Err(_) => exit(1),
    }

    let result = catch_unwind(AssertUnwindSafe(|| {
        thread::spawn(move || exit_after(program));
        work();
    }));
    exit(result.is_err().into())
}

/// Exits once `program` is gone. The worker normally kills this process first, unless the worker
/// itself has died.
fn exit_after(program: Pid) {
    while kill(program, None) != Err(Errno::ESRCH) {
        thread::sleep(PROGRAM_POLL_INTERVAL);
    }
    exit(0)
}

/// Exits without running the exit handlers that were inherited from the parent.
fn exit(code: i32) -> ! {
    // SAFETY: `_exit` only terminates the process.
    unsafe { libc::_exit(code) }
}
