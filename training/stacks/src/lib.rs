//! Dumps the stacks of all threads in this process, like a JVM on SIGQUIT. Each thread records its
//! return addresses in a signal handler, and the calling thread then resolves them to symbols.
//!
//! The names come from the binary's symbol table, and files and lines from its debug information if
//! there is any. A thread has no frames if it does not handle the signal in time, because a
//! debugger has stopped it or it is in uninterruptible sleep.

mod capture;
mod symbols;

use std::collections::BTreeMap;
use std::time::Duration;

use api::diagnosis::stacks::{MAX_TOTAL_FRAMES, StackFrame};

pub use capture::install_signal_handler;

/// How long to wait for the threads to handle the signal.
const CAPTURE_TIMEOUT: Duration = Duration::from_millis(500);

/// The standard library calls a thread's own code through a function with this name.
const THREAD_ENTRY_MARKER: &str = "__rust_begin_short_backtrace";

/// Returns the kernel thread id and stack (innermost frame first) of every other thread, and a
/// warning about missing stacks. The warning is empty if none is missing.
///
/// Takes up to half a second if a thread does not respond, plus the time to read the binary's
/// symbols.
pub fn dump() -> (Vec<(u32, Vec<StackFrame>)>, String) {
    let captured = match capture::capture(CAPTURE_TIMEOUT) {
        Ok(captured) => captured,
        Err(error) => return (Vec::new(), error),
    };

    let mut symbol_cache = BTreeMap::new();
    let mut frame_budget = MAX_TOTAL_FRAMES;
    let mut stacks = Vec::new();
    for (thread, addresses) in captured.threads {
        let mut frames: Vec<StackFrame> = Vec::new();
        // The outermost address can be zero.
        for address in addresses.into_iter().filter(|address| *address > 0) {
            let resolved_frames = symbol_cache
                .entry(address)
                .or_insert_with(|| symbols::resolve_frames(address))
                .clone();
            frames.extend(
                resolved_frames.into_iter().take(frame_budget - frames.len().min(frame_budget)),
            );
        }

        // Frames beyond the marker are the same in all threads.
        let outermost =
            frames.iter().position(|frame| frame.function.contains(THREAD_ENTRY_MARKER));
        frames.truncate(outermost.unwrap_or(frames.len()));
        frame_budget -= frames.len();
        stacks.push((thread, frames));
    }

    let warning = match captured.unresponsive_threads {
        0 => String::new(),
        1 => "the stack of one thread is missing: it did not respond".to_owned(),
        count => format!("the stacks of {count} threads are missing: they did not respond"),
    };
    (stacks, warning)
}
