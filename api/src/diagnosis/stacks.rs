//! The stacks of a rank's threads, and the state of each thread as the kernel reports it.
//!
//! A worker captures the stacks before it replaces a rank that makes training hang, and for
//! `cluster flight --stacks`. They are saved next to the flight logs, which list each rank's recent
//! collective operations.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Rank};

/// Largest number of threads in a dump; a rank has about ten.
pub const MAX_THREADS: usize = 256;
/// Maximum number of frames per thread. The innermost ones are kept.
pub const MAX_FRAMES_PER_THREAD: usize = 96;
/// Largest number of frames of all threads together, so that they fit into one message.
pub const MAX_TOTAL_FRAMES: usize = 4_096;
/// Largest saved dump, in bytes. A larger file is not a dump.
pub const MAX_DUMP_BYTES: u64 = 4 << 20;
/// Maximum length of a function name in bytes. Longer names are truncated.
pub const MAX_FUNCTION_NAME_BYTES: usize = 200;

/// The name of the thread that captures the other threads' stacks.
pub const CAPTURE_THREAD: &str = "stacks";

/// Name prefixes of library functions. These are not shown as a thread's position, because their
/// caller is more informative.
const LIBRARY_PREFIXES: [&str; 12] = [
    "std::",
    "core::",
    "alloc::",
    "backtrace::",
    "stacks::",
    "rayon",
    "crossbeam",
    "tokio::",
    "mio::",
    "parking_lot",
    "rustix::",
    "nix::",
];

/// The threads of one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackDump {
    /// The job's generation at the time. The generation increases each time the ranks form a new
    /// process group.
    pub generation: Generation,
    /// The process's rank in that generation.
    pub rank: Rank,
    /// The name of the process's host.
    pub host: String,
    /// The process id.
    pub pid: u32,
    /// Milliseconds since the Unix epoch, by the host's clock.
    pub taken_ms: u64,
    /// Why the stacks are missing. Empty if they were captured.
    #[serde(rename = "absent")]
    pub missing_reason: String,
    /// The threads, with the main thread first.
    pub threads: Vec<ThreadStack>,
}

/// One thread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ThreadStack {
    /// The thread id.
    pub id: u32,
    /// The thread's name, at most 15 bytes.
    pub name: String,
    /// The scheduler state, such as "sleeping".
    pub state: String,
    /// CPU time used so far, in milliseconds.
    pub cpu_ms: u64,
    /// The system call that the thread is in. `None` if there is none or it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub system_call: Option<String>,
    /// The kernel function in which the thread waits. `None` if there is none or it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_in: Option<String>,
    /// The stack, innermost frame first. Empty if unknown.
    pub frames: Vec<StackFrame>,
}

/// One function on a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StackFrame {
    /// The function's name, or its address if the name is unknown.
    pub function: String,
    /// The source file, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The source line, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u32>,
}

impl StackFrame {
    /// Returns whether the frame is in application code rather than a library.
    pub fn is_application_code(&self) -> bool {
        let name = self.function.as_str();
        if let Some(file) = self.file.as_ref().filter(|file| file.ends_with(".py")) {
            let libraries = ["site-packages/", "dist-packages/", "lib/python", "_cohort/"];
            return !libraries.iter().any(|folder| file.contains(folder));
        }

        // Rust dependencies are in folders with a version number, such as `rayon-core-1.13.0`.
        if let Some(file) = &self.file {
            let folder = file.split('/').next().unwrap_or_default();
            let is_versioned =
                folder.split('-').any(|part| part.starts_with(|c: char| c.is_ascii_digit()));
            return file.ends_with(".rs")
                && !is_versioned
                && !matches!(folder, "std" | "core" | "alloc" | "stacks");
        }

        // A method's name starts with its type in angle brackets.
        let name = name.trim_start_matches(['<', '&']);
        name.contains("::") && !LIBRARY_PREFIXES.iter().any(|library| name.starts_with(library))
    }
}

impl fmt::Display for StackFrame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.function)?;
        match (&self.file, self.line) {
            (Some(file), Some(line)) => write!(f, " ({file}:{line})"),
            (Some(file), None) => write!(f, " ({file})"),
            (None, _) => Ok(()),
        }
    }
}

impl ThreadStack {
    /// Returns the innermost frame that is in application code.
    pub fn innermost_application_frame(&self) -> Option<&StackFrame> {
        self.frames.iter().find(|frame| frame.is_application_code())
    }

    /// Describes the thread's state, such as "sleeping, in futex (futex_wait_queue)".
    pub fn describe_state(&self) -> String {
        let mut text = self.state.clone();
        if let Some(call) = &self.system_call {
            text.push_str(&format!(", in {call}"));
        }
        if let Some(function) = &self.waits_in {
            text.push_str(&format!(" ({function})"));
        }
        text
    }
}

impl StackDump {
    /// Adds the stacks that the process has sent, by thread id.
    pub fn add_frames(&mut self, stacks: Vec<(u32, Vec<StackFrame>)>) {
        self.threads.retain(|thread| thread.name != CAPTURE_THREAD);
        let mut stacks: BTreeMap<u32, Vec<StackFrame>> = stacks.into_iter().collect();
        for thread in &mut self.threads {
            thread.frames = stacks.remove(&thread.id).unwrap_or_default();
        }
    }

    /// Describes where the process was in a few words, or returns `None` if nothing useful is
    /// known.
    ///
    /// Most threads only wait for work, so this picks the one with the most application frames.
    pub fn summary(&self) -> Option<String> {
        let application_frames =
            |thread: &ThreadStack| thread.frames.iter().filter(|f| f.is_application_code()).count();
        // `max_by_key` returns the last of equal elements, so reversing makes the main thread win
        // ties.
        let busiest = self.threads.iter().rev().max_by_key(|thread| application_frames(thread));
        if let Some((thread, frame)) =
            busiest.and_then(|t| Some((t, t.innermost_application_frame()?)))
        {
            return Some(format!("thread `{}` was in {frame}", thread.name));
        }

        let stuck_thread = self.threads.iter().find(|thread| thread.state == UNINTERRUPTIBLE)?;
        Some(format!("thread `{}` was {}", stuck_thread.name, stuck_thread.describe_state()))
    }
}

/// The state of a thread that waits for a disk or a network file system. It ignores signals.
pub const UNINTERRUPTIBLE: &str = "in uninterruptible sleep";

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(function: &str) -> StackFrame {
        StackFrame { function: function.into(), ..StackFrame::default() }
    }

    #[test]
    fn summary_names_the_busiest_threads_innermost_application_frame() {
        let thread = |id, name: &str, functions: &[&str]| ThreadStack {
            id,
            name: name.into(),
            frames: functions.iter().map(|function| frame(function)).collect(),
            ..ThreadStack::default()
        };
        let mut dump = StackDump {
            threads: vec![
                thread(1, "main", &["syscall", "std::sys::wait", "trainer::rank::run", "main"]),
                thread(
                    2,
                    "pool",
                    &[
                        "poll",
                        "<core::option::Option<T>>::map",
                        "collective::link::wait",
                        "trainer::train::step",
                        "rayon_core::scope",
                    ],
                ),
                thread(3, "control", &["read", "api::protocol::control::read_orders"]),
            ],
            ..StackDump::default()
        };

        let summary = dump.summary();
        assert_eq!(summary.as_deref(), Some("thread `pool` was in collective::link::wait"));

        dump.add_frames(Vec::new());
        assert_eq!(dump.summary(), None);

        dump.threads[1].state = UNINTERRUPTIBLE.into();
        dump.threads[1].system_call = Some("read".into());
        dump.threads[1].waits_in = Some("nfs_wait".into());
        let summary = dump.summary();
        let expected = "thread `pool` was in uninterruptible sleep, in read (nfs_wait)";
        assert_eq!(summary.as_deref(), Some(expected));
    }

    #[test]
    fn frames_are_formatted_and_classified() {
        let with_line = StackFrame { file: Some("a.rs".into()), line: Some(7), ..frame("x::y") };
        assert_eq!(with_line.to_string(), "x::y (a.rs:7)");
        assert_eq!(frame("x::y").to_string(), "x::y");

        for (file, is_application_code) in [
            ("trainer/src/train.rs", true),
            ("cli/main.rs", true),
            ("/home/ann/train.py", true),
            ("/env/lib/python3.12/site-packages/torch/nn/functional.py", false),
            ("rayon-core-1.13.0/src/scope/mod.rs", false),
            ("std/src/sync/condvar.rs", false),
            ("./nptl/pthread_create.c", false),
        ] {
            let frame = StackFrame { file: Some(file.into()), ..frame("wait") };
            assert_eq!(frame.is_application_code(), is_application_code, "{file}");
        }

        assert!(!frame("<tokio::runtime::park::Inner>::park").is_application_code());
        assert!(frame("<collective::tcp::Link>::receive").is_application_code());
    }
}
