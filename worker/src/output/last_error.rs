//! Tracks the last line of a task's stderr, and whether it explains why the task exited.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use api::protocol::session::LogStream;
use nix::sys::signal::Signal;

use super::hardware_error::{find_hardware_error, without_rank_tag};
use crate::strip_escapes;

/// If a process keeps running this long after a line, the line is not why it failed.
const MAX_LINE_AGE: Duration = Duration::from_secs(3);
/// How long a process may take to exit after a hardware error. NCCL's watchdog waits for a minute.
const MAX_HARDWARE_ERROR_AGE: Duration = Duration::from_secs(120);
/// Shells and launchers exit with this plus the number of the signal that ended their child.
const SIGNAL_EXIT_BASE: i32 = 128;

/// The latest stderr line of a task that could be an error message.
#[derive(Default)]
pub(crate) struct LastError {
    line: Option<(String, Instant)>,
    /// Whether standard output has continued long after the line.
    is_outdated: bool,
    /// Whether the line is an exception under `mpirun`, which is followed by many lines about the
    /// abort.
    is_mpi_exception: bool,
    /// The latest hardware error. It is rarely the last line, because advice and a launcher's
    /// summary follow it.
    hardware_error: Option<(&'static str, Instant)>,
}

impl LastError {
    pub(crate) fn observe_line(&mut self, stream: LogStream, text: &str, now: Instant) {
        if stream != LogStream::Stderr {
            self.is_outdated |= self.is_old(now);
            self.forget_survived_hardware_error(now);
            return;
        }

        let text = strip_escapes(text);
        let untagged = without_mpi_tag(&text);
        self.track_hardware_error(untagged.unwrap_or(&*text), now);

        let is_mpi_exception = untagged.is_some_and(is_exception);
        // Keep the first MPI exception, since the other processes fail because of it.
        if self.is_mpi_exception && !self.is_old(now) {
            return;
        }

        let text = untagged.unwrap_or(&*text);
        if !text.trim().is_empty() && !is_error_trailer(text) && !is_startup_message(text) {
            self.line = Some((text.to_owned(), now));
            self.is_outdated = false;
            self.is_mpi_exception = is_mpi_exception;
        }
    }

    fn track_hardware_error(&mut self, line: &str, now: Instant) {
        if let Some(fault) = find_hardware_error(line) {
            self.hardware_error = Some((fault, now));
        } else if is_exception(without_rank_tag(line)) && !is_launcher_exception(line) {
            self.forget_survived_hardware_error(now);
        }
    }

    /// Called when the program shows that it is still working, or fails for another reason.
    fn forget_survived_hardware_error(&mut self, now: Instant) {
        self.hardware_error
            .take_if(|(_, time)| now.saturating_duration_since(*time) > MAX_LINE_AGE);
    }

    /// Describes the hardware error that preceded the process's exit, if any.
    pub(crate) fn hardware_error(&self, exited_at: Instant) -> Option<&'static str> {
        let (fault, time) = self.hardware_error?;
        (exited_at.saturating_duration_since(time) <= MAX_HARDWARE_ERROR_AGE).then_some(fault)
    }

    fn is_old(&self, now: Instant) -> bool {
        self.line
            .as_ref()
            .is_some_and(|(_, time)| now.saturating_duration_since(*time) > MAX_LINE_AGE)
    }

    /// Returns the line if it could be why the process exited with `status`.
    pub(crate) fn exit_reason(self, status: ExitStatus, exited_at: Instant) -> Option<String> {
        use Signal::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGKILL, SIGSEGV, SIGTERM, SIGTRAP};
        let to_signal = |number: i32| Signal::try_from(number).ok();
        let child_signal = status.code().and_then(|code| to_signal(code - SIGNAL_EXIT_BASE));
        let is_warning =
            self.line.as_ref().is_some_and(|(line, _)| line.to_lowercase().contains("warn"));

        let explains_exit = match (status.signal().map(to_signal), child_signal) {
            // The process crashed, or a shell reports that its child was killed.
            (Some(Some(SIGABRT | SIGBUS | SIGFPE | SIGILL | SIGSEGV | SIGTRAP)), _)
            | (None, Some(SIGKILL | SIGTERM)) => !self.is_old(exited_at) && !is_warning,
            // The signal came from outside, so the process could not have reported it.
            (Some(_), _) => false,
            // A program may take long to clean up after its error.
            (None, _) => !self.is_outdated,
        };
        self.line.filter(|_| explains_exit).map(|(line, _)| line)
    }
}

/// Strips the tag that `mpirun --tag-output` adds, such as `[1,0]<stderr>:`.
fn without_mpi_tag(line: &str) -> Option<&str> {
    Some(line.strip_prefix('[')?.split_once("]<stderr>:")?.1.trim_start())
}

/// Returns whether a line looks like the last line of a Python traceback.
fn is_exception(line: &str) -> bool {
    let name = line.split(':').next().unwrap_or_default();
    // Open MPI's own messages have a line `Error: …`.
    name != "Error"
        && !name.contains(' ')
        && (name.ends_with("Error") || name.ends_with("Exception"))
}

/// Returns whether an exception only says that a child process has failed.
fn is_launcher_exception(line: &str) -> bool {
    let names = ["ChildFailedError", "CalledProcessError", "ProcessExitedException"];
    names.iter().any(|name| line.contains(name))
}

/// Returns whether a line only reports how a Python process was started.
fn is_startup_message(line: &str) -> bool {
    let prefixes = ["cluster: warm start", "cluster: cold start", "cluster: restarting cold"];
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

/// Returns whether a line merely follows an error message, like a Rust hint or a native stack
/// trace.
fn is_error_trailer(line: &str) -> bool {
    const PREFIXES: [&str; 7] = [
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
    PREFIXES.iter().any(|prefix| line.trim_start().starts_with(prefix))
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
            let mut last_error = LastError::default();
            let now = Instant::now();
            for line in
                ["Traceback (most recent call last):", error].into_iter().chain(trace.lines())
            {
                last_error.observe_line(LogStream::Stderr, line, now);
            }
            assert_eq!(
                last_error.exit_reason(ExitStatus::from_raw(1 << 8), now).as_deref(),
                Some(error)
            );
        }
    }

    #[test]
    fn a_hardware_error_counts_unless_the_program_has_outlived_it() {
        let start = Instant::now();
        for (stream, next_line, seconds, is_cause) in [
            (LogStream::Stderr, "For debugging consider passing CUDA_LAUNCH_BLOCKING=1", 0, true),
            (LogStream::Stderr, "RuntimeError: cannot clean up", 1, true),
            (LogStream::Stderr, "errors.ChildFailedError: ", 30, true),
            (LogStream::Stderr, "[rank0]: ValueError: mine", 30, false),
            (LogStream::Stdout, "step 7", 30, false),
            (LogStream::Stderr, "step 7", 600, false),
        ] {
            let now = start + Duration::from_secs(seconds);
            let mut last_error = LastError::default();
            last_error.observe_line(LogStream::Stderr, "RuntimeError: GPU is lost", start);
            last_error.observe_line(stream, next_line, now);
            assert_eq!(last_error.hardware_error(now).is_some(), is_cause, "{next_line}");
        }
    }

    #[test]
    fn the_first_exception_under_mpirun_is_the_reason() {
        let mut last_error = LastError::default();
        let now = Instant::now();
        let reset = "  Error: Connection reset by peer (104)";
        for line in [reset, "ValueError: mine", reset, "mpi4py.MPI.Exception: MPI_ERR_OTHER"] {
            last_error.observe_line(LogStream::Stderr, &format!("[1,0]<stderr>:{line}"), now);
        }
        let reason = last_error.exit_reason(ExitStatus::from_raw(1 << 8), now);
        assert_eq!(reason.as_deref(), Some("ValueError: mine"));
    }

    #[test]
    fn a_line_is_quoted_only_if_it_can_be_the_reason() {
        let code = |code: i32| ExitStatus::from_raw(code << 8);
        let signal = ExitStatus::from_raw;
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        // Each case is (stderr line, time of the last stdout line, exit time, status, expected),
        // with times in seconds.
        for (line, stdout_at, exit_at, status, is_reason) in [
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
            let mut last_error = LastError::default();
            last_error.observe_line(LogStream::Stderr, &format!("\x1b[31m{line}"), start);
            last_error.observe_line(LogStream::Stderr, "\x1b[0m", start);
            last_error.observe_line(LogStream::Stdout, "step", at(stdout_at));
            let reason = last_error.exit_reason(status, at(exit_at));
            assert_eq!(reason.as_deref(), is_reason.then_some(line), "{line} {exit_at} {status}");
        }
    }
}
