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

use api::diagnosis::stacks::{MAX_FRAMES_PER_THREAD, MAX_THREADS};
use nix::errno::Errno;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

/// A signal that neither the Rust runtime nor debuggers use.
const SIGNAL: Signal = Signal::SIGUSR2;
/// How often to check whether the threads have responded.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The maximum number of frames in the signal handler itself. These are removed from the result.
const MAX_HANDLER_FRAMES: usize = 8;

/// Memory for the stack of one thread.
struct StackSlot {
    /// The id of the thread that writes here, or 0.
    thread: AtomicU32,
    /// 0 until the thread has responded, then the number of addresses plus one.
    count_plus_one: AtomicUsize,
    addresses: [AtomicUsize; MAX_FRAMES_PER_THREAD + MAX_HANDLER_FRAMES],
}

static SLOTS: [StackSlot; MAX_THREADS] = [const {
    StackSlot {
        thread: AtomicU32::new(0),
        count_plus_one: AtomicUsize::new(0),
        addresses: [const { AtomicUsize::new(0) }; MAX_FRAMES_PER_THREAD + MAX_HANDLER_FRAMES],
    }
}; MAX_THREADS];

/// Locked while the slots are in use.
static CAPTURE_LOCK: Mutex<()> = Mutex::new(());

/// The return addresses of the threads.
pub(crate) struct CapturedStacks {
    /// The kernel's id of each thread, and its addresses, the innermost first.
    pub(crate) threads: Vec<(u32, Vec<usize>)>,
    /// The number of threads that did not respond in time.
    pub(crate) unresponsive_threads: usize,
}

/// Installs the signal handler. Call this once, at the start of the process.
///
/// # Errors
/// Fails if the kernel rejects the handler.
pub fn install_signal_handler() -> Result<(), Errno> {
    // The unwinder initializes on first use, which must not happen in a signal handler.
    backtrace::trace(|_| true);
    // With SA_RESTART most interrupted system calls continue.
    let action = SigAction::new(SigHandler::Handler(note), SaFlags::SA_RESTART, SigSet::all());
    // SAFETY: `note` only does what is allowed in a signal handler (see there), and no other part
    // of this program uses the signal.
    unsafe { sigaction(SIGNAL, &action) }.map(|_| ())
}

/// Handles the signal by recording this thread's return addresses. `strip_handler_frames`
/// recognizes this function by name.
extern "C" fn note(_: c_int) {
    let errno = Errno::last_raw();
    // SAFETY: this system call has no arguments, and it is allowed in a signal handler.
    let thread = unsafe { libc::syscall(libc::SYS_gettid) } as u32;
    if let Some(slot) = SLOTS.iter().find(|slot| slot.thread.load(Ordering::Acquire) == thread) {
        let mut count = 0;
        let record_frame = |frame: &backtrace::Frame| {
            slot.addresses[count].store(frame.ip() as usize, Ordering::Relaxed);
            count += 1;
            count < slot.addresses.len()
        };
        // SAFETY: "unsynchronized" refers to the crate's symbol lookup state, which this function
        // does not use on Linux. It calls `_Unwind_Backtrace`, which does not allocate and reads
        // only this thread's stack (currently unchanging) and the loaded libraries' tables. Recent
        // glibc reads those tables without a lock (`_dl_find_object`). Older versions use a
        // reentrant lock. Another thread that holds it can always proceed and release it, because
        // this thread holds no other lock.
        unsafe { backtrace::trace_unsynchronized(record_frame) };
        slot.count_plus_one.store(count + 1, Ordering::Release);
    }
    Errno::set_raw(errno);
}

/// Collects the return addresses of all other threads, waiting at most `timeout` for them.
///
/// # Errors
/// Fails if the threads cannot be listed.
pub(crate) fn capture(timeout: Duration) -> Result<CapturedStacks, String> {
    let _guard = CAPTURE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);

    let current_thread = nix::unistd::gettid().as_raw() as u32;
    let task_entries = std::fs::read_dir("/proc/self/task")
        .map_err(|error| format!("cannot list its threads: {error}"))?;
    let mut threads: Vec<u32> = task_entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|thread| *thread != current_thread)
        .collect();
    threads.sort_unstable();
    threads.truncate(MAX_THREADS);

    let mut assigned_slots: Vec<(u32, &StackSlot)> = Vec::new();
    for thread in threads {
        let owner_of = |slot: &&StackSlot| slot.thread.load(Ordering::Acquire);
        // A thread that did not respond last time may still write to its old slot, so it gets that
        // slot again. A slot that another thread filled after the deadline is free.
        let previous_slot = SLOTS.iter().find(|slot| owner_of(slot) == thread);
        let find_free_slot = || {
            SLOTS.iter().find(|slot| {
                let taken = assigned_slots.iter().any(|(_, taken)| std::ptr::eq(*taken, *slot));
                let was_filled_after_deadline = || slot.count_plus_one.load(Ordering::Acquire) > 0;
                !taken && (owner_of(slot) == 0 || was_filled_after_deadline())
            })
        };
        let Some(slot) = previous_slot.or_else(find_free_slot) else { break };
        assigned_slots.push((thread, slot));
    }

    for (thread, slot) in &assigned_slots {
        slot.count_plus_one.store(0, Ordering::Relaxed);
        slot.thread.store(*thread, Ordering::Release);
        if signal_thread(*thread).is_err() {
            // The thread has exited.
            slot.thread.store(0, Ordering::Release);
        }
    }

    let deadline = Instant::now() + timeout;
    let is_pending = |(thread, slot): &(u32, &StackSlot)| {
        slot.thread.load(Ordering::Relaxed) == *thread
            && slot.count_plus_one.load(Ordering::Acquire) == 0
    };
    while assigned_slots.iter().any(is_pending) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }

    let mut stacks = CapturedStacks { threads: Vec::new(), unresponsive_threads: 0 };
    for (thread, slot) in assigned_slots {
        if slot.thread.load(Ordering::Relaxed) != thread {
            continue;
        }
        match slot.count_plus_one.load(Ordering::Acquire).checked_sub(1) {
            None => stacks.unresponsive_threads += 1,
            Some(count) => {
                let addresses = slot.addresses.iter().take(count);
                let addresses = addresses.map(|address| address.load(Ordering::Relaxed)).collect();
                stacks.threads.push((thread, strip_handler_frames(addresses)));
                slot.thread.store(0, Ordering::Release);
            }
        }
    }
    Ok(stacks)
}

/// Sends the signal to a thread.
fn signal_thread(thread: u32) -> Result<(), Errno> {
    let process = std::process::id();
    // SAFETY: all arguments are integers. If the id now belongs to a thread of another process,
    // `tgkill` fails.
    let result = unsafe { libc::syscall(libc::SYS_tgkill, process, thread, SIGNAL as c_int) };
    Errno::result(result).map(|_| ())
}

/// Removes the frames of the signal handler and of the signal trampoline.
fn strip_handler_frames(mut addresses: Vec<usize>) -> Vec<usize> {
    let is_handler = |address: &usize| {
        let mut matches_handler = false;
        backtrace::resolve((address.saturating_sub(1)) as *mut _, |symbol| {
            // The alternate format omits the hashes of crates.
            let name = symbol.name().map(|name| format!("{name:#}")).unwrap_or_default();
            matches_handler |= name.starts_with("stacks::capture::note");
        });
        matches_handler
    };

    let outermost = addresses.iter().take(MAX_HANDLER_FRAMES).rposition(is_handler);
    // Remove everything up to and including the handler, plus the trampoline that follows it.
    addresses.drain(..outermost.map_or(0, |handler| (handler + 2).min(addresses.len())));
    addresses.truncate(MAX_FRAMES_PER_THREAD);
    addresses
}
