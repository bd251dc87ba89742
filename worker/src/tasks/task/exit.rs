//! Determines why a task's process exited, from its exit status and its reports.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;

use api::protocol::session::ExitCause;
use nix::sys::signal::Signal;

use super::MAX_MESSAGE_CHARS;
use super::reports::ReportedFailure;
use crate::output::metrics::open_regular;
use crate::strip_escapes;

pub(super) fn start_failure_cause(error: io::Error) -> ExitCause {
    ExitCause::not_started(truncate_message(&error.to_string()))
}

pub(super) fn truncate_message(text: &str) -> String {
    strip_escapes(text).chars().take(MAX_MESSAGE_CHARS).collect()
}

pub(super) fn exit_cause(
    status: ExitStatus,
    kill_reason: Option<String>,
    reported_failure: Option<ReportedFailure>,
    last_error: &str,
) -> ExitCause {
    match (status.code(), status.signal(), kill_reason) {
        (_, Some(signal), Some(reason)) if signal == Signal::SIGKILL as i32 => {
            ExitCause::Killed { reason: truncate_message(&reason) }
        }
        (Some(0), ..) => ExitCause::Completed,
        (Some(code), ..) => {
            let (message, retryable, damaged) = reported_failure
                .map_or((last_error.to_owned(), true, None), |failure| {
                    (failure.message, failure.retryable, failure.damaged_step)
                });
            ExitCause::Code {
                code,
                message: truncate_message(&message),
                retryable,
                damaged_checkpoint: damaged,
            }
        }
        (None, signal, _) => {
            let message = reported_failure
                .map_or_else(|| last_error.to_owned(), |reported_failure| reported_failure.message);
            ExitCause::Signal { signal: signal.unwrap_or(0), message: truncate_message(&message) }
        }
    }
}

/// Reads the failure message that a program wrote to `path`.
pub(super) fn read_failure_message(path: &Path) -> Option<String> {
    // A symlink created inside a container image would resolve to a host file.
    let file = Some(path).filter(|path| !path.is_symlink()).and_then(open_regular)?;
    let mut failure_message = Vec::new();
    // Ignore read errors: the message is optional.
    let _ = io::Read::read_to_end(
        &mut io::Read::take(file, MAX_MESSAGE_CHARS as u64),
        &mut failure_message,
    );
    Some(String::from_utf8_lossy(&failure_message).into_owned())
}
