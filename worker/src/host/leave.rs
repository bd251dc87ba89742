//! Tracks why this worker should get no more tasks: it is shutting down, it is being drained, or
//! its host has a problem.

use std::time::Duration;

use api::protocol::session::{LeaveScope, WorkerMessage};
use tokio::time::Instant;

/// Time reserved for the worker to send its last messages before the host shuts down.
const MAX_MARGIN: Duration = Duration::from_secs(5);
/// Caps the margin at a quarter of the remaining time, so that tasks get the rest.
const MARGIN_DIVISOR: u32 = 4;

/// A reason to stop receiving tasks, as reported to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaveReason {
    pub(crate) scope: LeaveScope,
    /// Completes a status message such as "`w2` is leaving: …", where `w2` is the worker's name.
    pub(crate) cause: String,
    /// When the host shuts down or the tasks must have exited.
    pub(crate) deadline: Option<Instant>,
}

impl LeaveReason {
    pub(crate) fn to_message(&self) -> WorkerMessage {
        let time_left =
            self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        WorkerMessage::Leaving {
            deadline_ms: time_left
                .map(|time_left| u64::try_from(time_left.as_millis()).unwrap_or(u64::MAX)),
            cause: self.cause.clone(),
            scope: self.scope,
        }
    }
}

/// The reasons that currently apply.
#[derive(Debug, Default)]
pub(crate) struct LeaveReasons {
    pub(crate) shutdown: Option<LeaveReason>,
    pub(crate) drain: Option<LeaveReason>,
    /// The worker gets no new tasks, but its running tasks stay.
    pub(crate) avoid: Option<LeaveReason>,
}

impl LeaveReasons {
    /// Returns the most important reason, which is the one reported to the leader.
    pub(crate) fn most_severe(&self) -> Option<LeaveReason> {
        self.shutdown.as_ref().or(self.drain.as_ref()).or(self.avoid.as_ref()).cloned()
    }
}

/// Returns how long tasks get for their last checkpoint if the host shuts down in `time_left`. If
/// the announced deadline has already passed, the actual shutdown time is unknown, and tasks get
/// the full `stop_timeout`.
pub(crate) fn task_grace_period(stop_timeout: Duration, time_left: Option<Duration>) -> Duration {
    match time_left {
        Some(time_left) if !time_left.is_zero() => {
            stop_timeout.min(time_left - MAX_MARGIN.min(time_left / MARGIN_DIVISOR))
        }
        _ => stop_timeout,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_get_most_of_the_time_that_is_left() {
        let seconds = Duration::from_secs;
        for (time_left, expected) in [
            (None, seconds(60)),
            (Some(seconds(0)), seconds(60)),
            (Some(seconds(4)), seconds(3)),
            (Some(seconds(30)), seconds(25)),
            (Some(seconds(120)), seconds(60)),
        ] {
            assert_eq!(task_grace_period(seconds(60), time_left), expected, "{time_left:?}");
        }
    }

    #[test]
    fn most_severe_reason_is_reported() {
        let reason = |scope| Some(LeaveReason { scope, cause: String::new(), deadline: None });
        let mut reasons =
            LeaveReasons { avoid: reason(LeaveScope::Cordon), ..LeaveReasons::default() };
        let reported_scope =
            |reasons: &LeaveReasons| reasons.most_severe().map(|reason| reason.scope);
        assert_eq!(reported_scope(&reasons), Some(LeaveScope::Cordon));
        reasons.drain = reason(LeaveScope::Drain);
        assert_eq!(reported_scope(&reasons), Some(LeaveScope::Drain));
        reasons.shutdown = reason(LeaveScope::Exit);
        assert_eq!(reported_scope(&reasons), Some(LeaveScope::Exit));
        assert_eq!(reported_scope(&LeaveReasons::default()), None);
    }
}
