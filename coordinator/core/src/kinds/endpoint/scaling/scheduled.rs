//! Scheduled scaling: changes a variant's replica limits at certain times.
//!
//! Invariant: the limits are as if every action had run on time, even if there was no leader then.

use std::fmt;

use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ScalingConfig, ScalingState};
use crate::kinds::schedule::times::{ScheduleTimes, ScheduleTiming};

/// An action that sets the replica limits on a schedule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScheduledAction {
    /// The action's name.
    pub name: String,
    /// A cron expression. Exactly one of `cron`, `every` and `at` is required.
    pub cron: Option<String>,
    /// An interval, counted from `start` or from the action's creation.
    pub every: Option<TimeSpan>,
    /// A single time.
    pub at: Option<String>,
    /// The action does not run before this time.
    pub start: Option<String>,
    /// The action does not run after this time.
    pub end: Option<String>,
    /// The time zone. Defaults to UTC.
    pub zone: Option<String>,
    /// The minimum number of replicas. `None` leaves it unchanged.
    pub min: Option<u32>,
    /// The maximum number of replicas. `None` leaves it unchanged.
    pub max: Option<u32>,
    /// The schedule as given in the Application Auto Scaling request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
    /// The creation time, set by the leader. Earlier scheduled times are ignored.
    pub created_ms: Option<u64>,
}

impl ScheduledAction {
    fn timing(&self) -> ScheduleTiming<'_> {
        ScheduleTiming {
            cron: self.cron.as_deref(),
            every: self.every,
            at: self.at.as_deref(),
            start: self.start.as_deref(),
            end: self.end.as_deref(),
            zone: self.zone.as_deref().unwrap_or("UTC"),
        }
    }

    /// Validates the action. A new action must have a scheduled time after `now_ms`.
    pub(super) fn validate(&self, is_new: bool, now_ms: u64) -> Result<(), String> {
        let name = &self.name;
        let times = ScheduleTimes::parse(self.timing())
            .map_err(|error| format!("action `{name}`: {error}"))?;
        match (self.min, self.max) {
            (None, None) => Err(format!("action `{name}` sets no limit: set one or both")),
            (Some(min), Some(max)) if min > max => {
                Err(format!("action `{name}` has a minimum of {min} above its maximum of {max}"))
            }
            _ if is_new && times.next_after(now_ms).is_none() => {
                Err(format!("action `{name}` has no future run time: {}", self.timing()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the last scheduled time up to `now_ms`, and the next one.
    fn last_and_next_time(&self, now_ms: u64) -> (Option<u64>, Option<u64>) {
        let Ok(times) = ScheduleTimes::parse(self.timing()) else { return (None, None) };
        let first = times.next_after(self.created_ms.unwrap_or(now_ms));
        match first.filter(|first| *first <= now_ms) {
            Some(first) => {
                let last = times.iter_backwards(first, now_ms).next();
                (last, times.next_after(last.unwrap_or(now_ms)))
            }
            None => (None, first),
        }
    }
}

impl fmt::Display for ScheduledAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.min, self.max) {
            (Some(min), Some(max)) => write!(f, "{min} to {max} replicas")?,
            (Some(min), None) => write!(f, "at least {min} replicas")?,
            (None, max) => write!(f, "at most {} replicas", max.unwrap_or_default())?,
        }
        write!(f, ": {}", self.timing())
    }
}

/// Applies the actions that are due. Returns the last of them, and the time of the next action.
pub(super) fn apply_due_actions<'a>(
    scaling: &'a ScalingConfig,
    state: &mut ScalingState,
    now_ms: u64,
) -> (Option<&'a ScheduledAction>, Option<u64>) {
    let applied_until_ms = state.scheduled_limits.map(|(time, ..)| time).max(scaling.limits_set_ms);
    let actions_with_times: Vec<_> =
        scaling.schedule.iter().map(|action| (action.last_and_next_time(now_ms), action)).collect();
    let due_actions =
        actions_with_times.iter().filter_map(|((last, _), action)| Some(((*last)?, *action)));
    let mut due_actions: Vec<_> =
        due_actions.filter(|(time, _)| Some(*time) > applied_until_ms).collect();
    due_actions.sort_by_key(|(time, _)| *time);

    for (time, action) in &due_actions {
        let (mut min, mut max) = scaling.limits(state);
        if !scaling.schedule_suspended {
            // If the limits would cross, the one that the action sets wins.
            min = action.min.unwrap_or(min);
            max = action.max.unwrap_or(max);
            (min, max) =
                if action.max.is_some() { (min.min(max), max) } else { (min, max.max(min)) };
        }
        state.scheduled_limits = Some((*time, min, max));
    }

    let last =
        due_actions.last().map(|(_, action)| *action).filter(|_| !scaling.schedule_suspended);
    (last, actions_with_times.iter().filter_map(|((_, next), _)| *next).min())
}
