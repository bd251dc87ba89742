//! The last line of a task's standard error, and whether it explains the task's end.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use api::protocol::session::LogStream;
use nix::sys::signal::Signal;

use crate::plain;

/// A process that works on for longer after a line has not failed because of it.
const AGE_MAX: Duration = Duration::from_secs(3);
/// Shells and launchers exit with this plus the number of the signal that ended their child.
const SIGNAL_CODES: i32 = 128;

/// Follows the output of one task.
#[derive(Default)]
pub(crate) struct LastError {
    line: Option<(String, Instant)>,
    /// Whether standard output has continued long after the line.
    is_outdated: bool,
    /// Whether it is the exception of a process of `mpirun`, which then writes much about the abort.
    is_of_mpi: bool,
}

impl LastError {
    pub(crate) fn saw(&mut self, stream: LogStream, text: &str, now: Instant) {
        if stream != LogStream::Stderr {
            self.is_outdated |= self.is_old(now);
            return;
        }
        let text = plain(text);
        let untagged = without_mpi_tag(&text);
        let is_of_mpi = untagged.is_some_and(is_exception);
        // The other processes fail because of the first.
        if self.is_of_mpi && !self.is_old(now) {
            return;
        }
        let text = untagged.unwrap_or(&*text);
        if !text.trim().is_empty() && !is_appendix(text) && !tells_start(text) {
            *self = Self { line: Some((text.to_owned(), now)), is_outdated: false, is_of_mpi };
        }
    }

    fn is_old(&self, now: Instant) -> bool {
        self.line.as_ref().is_some_and(|(_, time)| now.saturating_duration_since(*time) > AGE_MAX)
    }

    /// The line, if it can be the reason why the process `ended` with this status.
    pub(crate) fn reason(self, status: ExitStatus, ended: Instant) -> Option<String> {
        use Signal::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGKILL, SIGSEGV, SIGTERM, SIGTRAP};
        let signal = |number: i32| Signal::try_from(number).ok();
        let of_child = status.code().and_then(|code| signal(code - SIGNAL_CODES));
        let is_warning =
            self.line.as_ref().is_some_and(|(line, _)| line.to_lowercase().contains("warn"));
        let explains = match (status.signal().map(signal), of_child) {
            (Some(Some(SIGABRT | SIGBUS | SIGFPE | SIGILL | SIGSEGV | SIGTRAP)), _)
            | (None, Some(SIGKILL | SIGTERM)) => !self.is_old(ended) && !is_warning,
            // The signal came from outside, and the process could not say anything about it.
            (Some(_), _) => false,
            // A program may take long to clean up after its error.
            (None, _) => !self.is_outdated,
        };
        self.line.filter(|_| explains).map(|(line, _)| line)
    }
}

/// What follows the tag of `mpirun --tag-output`, such as `[1,0]<stderr>:`.
fn without_mpi_tag(line: &str) -> Option<&str> {
    Some(line.strip_prefix('[')?.split_once("]<stderr>:")?.1.trim_start())
}

/// Whether a line looks like the last one of Python's traceback.
fn is_exception(line: &str) -> bool {
    let name = line.split(':').next().unwrap_or_default();
    // Open MPI's own messages have a line `Error: …`.
    name != "Error"
        && !name.contains(' ')
        && (name.ends_with("Error") || name.ends_with("Exception"))
}

/// Whether a line only says how a Python program was started.
fn tells_start(line: &str) -> bool {
    let beginnings = ["cluster: warm start", "cluster: cold start", "cluster: starting again cold"];
    beginnings.iter().any(|beginning| line.starts_with(beginning))
}

/// Whether a line only follows the message of an error: a hint of Rust, or a native stack trace.
fn is_appendix(line: &str) -> bool {
    const BEGINNINGS: [&str; 7] = [
        "note: ",
        // XGBoost and MXNet
        "Stack trace:",
        "Stack trace returned ",
        "[bt] (",
        // PyTorch
        "Exception raised from ",
        "frame #",
        "<omitting python frames>",
    ];
    BEGINNINGS.iter().any(|beginning| line.trim_start().starts_with(beginning))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_above_a_native_stack_trace_is_the_reason() {
        for (error, trace) in [
            (
                "xgboost.core.XGBoostError: [17:53:02] Failed to initialize Rabit",
                "Stack trace:\n  [bt] (0) libxgboost.so(+0x173e33) [0x7f34e5773e33]\n\n",
            ),
            (
                "  what():  CUDA error: out of memory",
                "Exception raised from check at a.cpp:43 (most recent call first):\n\
                 frame #0: c10::Error::Error() + 0x96\n<omitting python frames>",
            ),
        ] {
            let (mut last, now) = (LastError::default(), Instant::now());
            for line in
                ["Traceback (most recent call last):", error].into_iter().chain(trace.lines())
            {
                last.saw(LogStream::Stderr, line, now);
            }
            assert_eq!(last.reason(ExitStatus::from_raw(1 << 8), now).as_deref(), Some(error));
        }
    }

    #[test]
    fn the_first_exception_under_mpirun_is_the_reason() {
        let (mut last, now) = (LastError::default(), Instant::now());
        let reset = "  Error: Connection reset by peer (104)";
        for line in [reset, "ValueError: mine", reset, "mpi4py.MPI.Exception: MPI_ERR_OTHER"] {
            last.saw(LogStream::Stderr, &format!("[1,0]<stderr>:{line}"), now);
        }
        let reason = last.reason(ExitStatus::from_raw(1 << 8), now);
        assert_eq!(reason.as_deref(), Some("ValueError: mine"));
    }

    #[test]
    fn a_line_is_quoted_only_if_it_can_be_the_reason() {
        let (code, signal) = (|code: i32| ExitStatus::from_raw(code << 8), ExitStatus::from_raw);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        // The line, the second of the last standard output and that of the end, and the status.
        for (line, output, end, status, is_quoted) in [
            ("ValueError", 0, 0, code(1), true),
            ("ValueError", 1, 60, code(1), true),
            ("downloading", 59, 60, code(1), false),
            ("downloading", 0, 0, signal(9), false),
            ("downloading", 0, 0, signal(15), false),
            ("assertion failed", 0, 1, signal(6), true),
            ("downloading", 0, 60, signal(11), false),
            ("UserWarning: old", 0, 0, signal(11), false),
            ("Killed", 0, 0, code(137), true),
            ("downloading", 0, 60, code(137), false),
        ] {
            let mut last = LastError::default();
            last.saw(LogStream::Stderr, &format!("\x1b[31m{line}"), start);
            last.saw(LogStream::Stderr, "\x1b[0m", start);
            last.saw(LogStream::Stdout, "step", at(output));
            let reason = last.reason(status, at(end));
            assert_eq!(reason.as_deref(), is_quoted.then_some(line), "{line} {end} {status}");
        }
    }
}
