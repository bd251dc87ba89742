//! Why this worker should get no more tasks: it ends, it is drained, or something is wrong with its
//! host.

use std::time::Duration;

use api::protocol::session::{LeaveScope, WorkerMessage};
use tokio::time::Instant;

/// Before the host ends, the worker needs this time to send its last messages …
const MARGIN_MAX: Duration = Duration::from_secs(5);
/// … but it leaves the tasks at least three quarters of the time.
const MARGIN_PART: u32 = 4;

/// A reason to get no more tasks, as the leader is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Leave {
    pub(crate) scope: LeaveScope,
    /// Appears after "`w2` is leaving: ".
    pub(crate) cause: String,
    /// When the host ends or the tasks must have ended.
    pub(crate) deadline: Option<Instant>,
}

impl Leave {
    pub(crate) fn message(&self) -> WorkerMessage {
        let left = self.deadline.map(|at| at.saturating_duration_since(Instant::now()));
        WorkerMessage::Leaving {
            deadline_ms: left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
            cause: self.cause.clone(),
            scope: self.scope,
        }
    }
}

/// The reasons that hold now.
#[derive(Debug, Default)]
pub(crate) struct Leaves {
    pub(crate) end: Option<Leave>,
    pub(crate) drain: Option<Leave>,
    pub(crate) avoid: Option<Leave>,
}

impl Leaves {
    /// The most important reason, which is the one that the leader is told.
    pub(crate) fn strongest(&self) -> Option<Leave> {
        self.end.as_ref().or(self.drain.as_ref()).or(self.avoid.as_ref()).cloned()
    }
}

/// The time that tasks get for their last checkpoint if the host ends after `left`. If that time is
/// over and the host still runs, nobody knows when it ends, so they get the usual time.
pub(crate) fn task_limit(stop_timeout: Duration, left: Option<Duration>) -> Duration {
    match left {
        Some(left) if !left.is_zero() => {
            stop_timeout.min(left - MARGIN_MAX.min(left / MARGIN_PART))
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
        for (left, expected) in [
            (None, seconds(60)),
            (Some(seconds(0)), seconds(60)),
            (Some(seconds(4)), seconds(3)),
            (Some(seconds(30)), seconds(25)),
            (Some(seconds(120)), seconds(60)),
        ] {
            assert_eq!(task_limit(seconds(60), left), expected, "{left:?}");
        }
    }

    #[test]
    fn the_leader_is_told_the_strongest_reason() {
        let leave = |scope| Some(Leave { scope, cause: String::new(), deadline: None });
        let mut leaves = Leaves { avoid: leave(LeaveScope::Avoided), ..Leaves::default() };
        let said = |leaves: &Leaves| leaves.strongest().map(|leave| leave.scope);
        assert_eq!(said(&leaves), Some(LeaveScope::Avoided));
        leaves.drain = leave(LeaveScope::Drains);
        assert_eq!(said(&leaves), Some(LeaveScope::Drains));
        leaves.end = leave(LeaveScope::Ends);
        assert_eq!(said(&leaves), Some(LeaveScope::Ends));
        assert_eq!(said(&Leaves::default()), None);
    }
}
