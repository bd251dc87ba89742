//! Reads the stacks of all threads of this process. Each thread gets a signal and writes down its
//! return addresses, and the calling thread then finds their names. A JVM does the same on SIGQUIT.
//!
//! The names come from the binary's symbol table, and files and lines from its debug information if
//! there is any. A thread has no frames if it does not handle the signal in time, because a
//! debugger has stopped it or it is in uninterruptible sleep.

mod capture;
mod symbols;

use std::collections::BTreeMap;
use std::time::Duration;

use api::diagnosis::stacks::{FRAMES_IN_ALL, StackFrame};

pub use capture::install;

/// Time limit for the threads.
const CAPTURE_WAIT: Duration = Duration::from_millis(500);

/// The standard library calls a thread's own code through a function with this name.
const BEGINNING: &str = "__rust_begin_short_backtrace";

/// The stacks of all threads except the calling one, with the kernel's thread ids and the innermost
/// frame first. The text says what is missing, and is empty if nothing is.
///
/// Takes up to half a second if a thread cannot answer, and the time to read the binary's symbols.
pub fn dump() -> (Vec<(u32, Vec<StackFrame>)>, String) {
    let captured = match capture::capture(CAPTURE_WAIT) {
        Ok(captured) => captured,
        Err(why) => return (Vec::new(), why),
    };
    let mut names = BTreeMap::new();
    let mut left = FRAMES_IN_ALL;
    let mut stacks = Vec::new();
    for (thread, addresses) in captured.threads {
        let mut frames: Vec<StackFrame> = Vec::new();
        // The outermost address can be zero.
        for address in addresses.into_iter().filter(|address| *address > 0) {
            let named = names.entry(address).or_insert_with(|| symbols::of(address)).clone();
            frames.extend(named.into_iter().take(left - frames.len().min(left)));
        }
        // The frames outside of it are the same in all threads.
        let outermost = frames.iter().position(|frame| frame.function.contains(BEGINNING));
        frames.truncate(outermost.unwrap_or(frames.len()));
        left -= frames.len();
        stacks.push((thread, frames));
    }
    let absent = match captured.silent {
        0 => String::new(),
        1 => "the stack of one thread is missing: it did not answer".to_owned(),
        count => format!("the stacks of {count} threads are missing: they did not answer"),
    };
    (stacks, absent)
}
