//! Collects the return addresses of each thread in a signal handler.
//!
//! This is the only unsafe code of this crate. A signal handler must not allocate memory, take a
//! lock, or use data that the interrupted function may be changing. This one reads the id of its
//! thread and writes its return addresses into static memory.

#![allow(unsafe_code, reason = "a signal handler, and a signal to one thread of this process")]

use std::ffi::c_int;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use api::diagnosis::stacks::{FRAMES_MAX, THREADS_MAX};
use nix::errno::Errno;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// A signal that neither the Rust runtime nor debuggers use.
const SIGNAL: Signal = Signal::SIGUSR2;
/// How often the answers are checked.
const LOOK: Duration = Duration::from_millis(1);
/// Most frames of the signal handler itself. They are left out.
const OWN_FRAMES_MAX: usize = 8;

/// Memory for the stack of one thread.
struct Slot {
    /// The id of the thread that writes here, or 0.
    thread: AtomicU32,
    /// 0 until the thread has answered, then the number of addresses plus one.
    answered: AtomicUsize,
    addresses: [AtomicUsize; FRAMES_MAX + OWN_FRAMES_MAX],
}

static SLOTS: [Slot; THREADS_MAX] = [const {
    Slot {
        thread: AtomicU32::new(0),
        answered: AtomicUsize::new(0),
        addresses: [const { AtomicUsize::new(0) }; FRAMES_MAX + OWN_FRAMES_MAX],
    }
}; THREADS_MAX];

/// Locked while the slots are in use.
static CAPTURING: Mutex<()> = Mutex::new(());

/// The return addresses of the threads.
pub(crate) struct Captured {
    /// The kernel's id of each thread, and its addresses, the innermost first.
    pub(crate) threads: Vec<(u32, Vec<usize>)>,
    /// Number of threads that did not answer.
    pub(crate) silent: usize,
}

/// Installs the signal handler. Call this once, at the start of the process.
///
/// # Errors
/// If the kernel refuses the handler.
pub fn install() -> Result<(), Errno> {
    // The first use of the unwinder prepares it, and this must not happen in a signal handler.
    backtrace::trace(|_| true);
    // With SA_RESTART most interrupted system calls continue.
    let action = SigAction::new(SigHandler::Handler(note), SaFlags::SA_RESTART, SigSet::all());
    // SAFETY: `note` only does what is allowed in a signal handler (see there), and no other part
    // of this program uses the signal.
    unsafe { sigaction(SIGNAL, &action) }.map(|_| ())
}

/// The signal handler.
extern "C" fn note(_: c_int) {
    let errno = Errno::last_raw();
    // SAFETY: this system call has no arguments, and it is allowed in a signal handler.
    let thread = unsafe { libc::syscall(libc::SYS_gettid) } as u32;
    if let Some(slot) = SLOTS.iter().find(|slot| slot.thread.load(Ordering::Acquire) == thread) {
        let mut count = 0;
        let note = |frame: &backtrace::Frame| {
            slot.addresses[count].store(frame.ip() as usize, Ordering::Relaxed);
            count += 1;
            count < slot.addresses.len()
        };
        // SAFETY: the function is "unsynchronized" because of the crate's data for looking up
        // names. On Linux it does not use them: it calls `_Unwind_Backtrace`, which allocates
        // nothing. That reads the stack of this thread, which does not change now, and the tables
        // of the loaded libraries. New versions of glibc need no lock for these
        // (`_dl_find_object`). Older ones use a lock that a thread can take again if it has it
        // already. If another thread has it, that thread can continue and release it, because this
        // one has no other lock.
        unsafe { backtrace::trace_unsynchronized(note) };
        slot.answered.store(count + 1, Ordering::Release);
    }
    Errno::set_raw(errno);
}

/// Collects the return addresses of all threads except the calling one. Waits at most `wait` for
/// them.
///
/// # Errors
/// If the threads cannot be listed.
pub(crate) fn capture(wait: Duration) -> Result<Captured, String> {
    let _one_at_a_time = CAPTURING.lock().unwrap_or_else(PoisonError::into_inner);
    let own = nix::unistd::gettid().as_raw() as u32;
    let listed = std::fs::read_dir("/proc/self/task")
        .map_err(|error| format!("cannot list its threads: {error}"))?;
    let mut threads: Vec<u32> = listed
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|thread| *thread != own)
        .collect();
    threads.sort_unstable();
    threads.truncate(THREADS_MAX);
    let mut asked: Vec<(u32, &Slot)> = Vec::new();
    for thread in threads {
        let holder = |slot: &&Slot| slot.thread.load(Ordering::Acquire);
        // If a thread did not answer the last time, it may still write into the slot that it had
        // then, so it gets the same one. A slot that another thread has filled too late is free.
        let own = SLOTS.iter().find(|slot| holder(slot) == thread);
        let free = || {
            SLOTS.iter().find(|slot| {
                let taken = asked.iter().any(|(_, taken)| std::ptr::eq(*taken, *slot));
                let is_late = || slot.answered.load(Ordering::Acquire) > 0;
                !taken && (holder(slot) == 0 || is_late())
            })
        };
        let Some(slot) = own.or_else(free) else { break };
        asked.push((thread, slot));
    }
    for (thread, slot) in &asked {
        slot.answered.store(0, Ordering::Relaxed);
        slot.thread.store(*thread, Ordering::Release);
        if interrupt(*thread).is_err() {
            // The thread has ended.
            slot.thread.store(0, Ordering::Release);
        }
    }
    let deadline = Instant::now() + wait;
    let is_missing = |(thread, slot): &(u32, &Slot)| {
        slot.thread.load(Ordering::Relaxed) == *thread && slot.answered.load(Ordering::Acquire) == 0
    };
    while asked.iter().any(is_missing) && Instant::now() < deadline {
        std::thread::sleep(LOOK);
    }
    let mut captured = Captured { threads: Vec::new(), silent: 0 };
    for (thread, slot) in asked {
        if slot.thread.load(Ordering::Relaxed) != thread {
            continue;
        }
        match slot.answered.load(Ordering::Acquire).checked_sub(1) {
            None => captured.silent += 1,
            Some(count) => {
                let noted = slot.addresses.iter().take(count);
                let noted = noted.map(|address| address.load(Ordering::Relaxed)).collect();
                captured.threads.push((thread, without_own(noted)));
                slot.thread.store(0, Ordering::Release);
            }
        }
    }
    Ok(captured)
}

/// Sends the signal to a thread.
fn interrupt(thread: u32) -> Result<(), Errno> {
    let process = std::process::id();
    // SAFETY: all arguments are numbers. If the id now belongs to a thread of another process, the
    // kernel refuses the call (`tgkill`).
    let sent = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, SIGNAL as c_int) };
    Errno::result(sent).map(|_| ())
}

/// Removes the frames of the signal handler and that of the function through which the kernel calls
/// it.
fn without_own(mut addresses: Vec<usize>) -> Vec<usize> {
    let is_handler = |address: &usize| {
        let mut is_it = false;
        backtrace::resolve((address.saturating_sub(1)) as *mut _, |symbol| {
            let name = symbol.name().map(|name| name.to_string()).unwrap_or_default();
            is_it |= name.starts_with("stacks::capture::note");
        });
        is_it
    };
    let outermost = addresses.iter().take(OWN_FRAMES_MAX).rposition(is_handler);
    addresses.drain(..outermost.map_or(0, |handler| (handler + 2).min(addresses.len())));
    addresses.truncate(FRAMES_MAX);
    addresses
}
