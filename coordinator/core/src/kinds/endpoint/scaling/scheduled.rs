//! Scheduled scaling: other limits from certain times on.
//!
//! Invariant: the limits are as if every action had been done at its time, also if no leader was there.

use std::fmt;

use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Scaling, Trend};
use crate::kinds::schedule::times::{Times, Timing};

/// Sets the limits at its times.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scheduled {
    /// Its name.
    pub name: String,
    /// A cron expression. It needs one of this, `every` and `at`.
    pub cron: Option<String>,
    /// A rate, from `start` or its creation.
    pub every: Option<Span>,
    /// One time.
    pub at: Option<String>,
    /// No time is before this one.
    pub start: Option<String>,
    /// No time is after this one.
    pub end: Option<String>,
    /// The time zone; absent: UTC.
    pub zone: Option<String>,
    /// Fewest replicas; absent: unchanged.
    pub min: Option<u32>,
    /// Most replicas; absent: unchanged.
    pub max: Option<u32>,
    /// Its times as Application Auto Scaling was told them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
    /// Earlier times do not count. The leader fills it in.
    pub created_ms: Option<u64>,
}

impl Scheduled {
    fn timing(&self) -> Timing<'_> {
        Timing {
            cron: self.cron.as_deref(),
            every: self.every,
            at: self.at.as_deref(),
            start: self.start.as_deref(),
            end: self.end.as_deref(),
            zone: self.zone.as_deref().unwrap_or("UTC"),
        }
    }

    /// `is_new`: it must have a time after `now_ms`.
    pub(super) fn check(&self, is_new: bool, now_ms: u64) -> Result<(), String> {
        let name = &self.name;
        let times = Times::parse(self.timing()).map_err(|why| format!("action `{name}`: {why}"))?;
        match (self.min, self.max) {
            (None, None) => Err(format!("action `{name}` sets no limit: give one or both")),
            (Some(min), Some(max)) if min > max => {
                Err(format!("action `{name}` has the minimum {min} above the maximum {max}"))
            }
            _ if is_new && times.after(now_ms).is_none() => {
                Err(format!("action `{name}` has no time in the future: {}", self.timing()))
            }
            _ => Ok(()),
        }
    }

    /// Its last time up to `now_ms`, and its next one.
    fn times(&self, now_ms: u64) -> (Option<u64>, Option<u64>) {
        let Ok(times) = Times::parse(self.timing()) else { return (None, None) };
        let first = times.after(self.created_ms.unwrap_or(now_ms));
        match first.filter(|first| *first <= now_ms) {
            Some(first) => {
                let last = times.back(first, now_ms).next();
                (last, times.after(last.unwrap_or(now_ms)))
            }
            None => (None, first),
        }
    }
}

impl fmt::Display for Scheduled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.min, self.max) {
            (Some(min), Some(max)) => write!(f, "{min} to {max} replicas")?,
            (Some(min), None) => write!(f, "at least {min} replicas")?,
            (None, max) => write!(f, "at most {} replicas", max.unwrap_or_default())?,
        }
        write!(f, ": {}", self.timing())
    }
}

/// Does the actions whose time has come. Returns the last of them, and the time of the next one.
pub(super) fn run<'a>(
    scaling: &'a Scaling,
    trend: &mut Trend,
    now_ms: u64,
) -> (Option<&'a Scheduled>, Option<u64>) {
    let done = trend.scheduled.map(|(time, ..)| time).max(scaling.limited_ms);
    let all: Vec<_> = scaling.schedule.iter().map(|it| (it.times(now_ms), it)).collect();
    let due = all.iter().filter_map(|((last, _), it)| Some(((*last)?, *it)));
    let mut due: Vec<_> = due.filter(|(time, _)| Some(*time) > done).collect();
    due.sort_by_key(|(time, _)| *time);
    for (time, action) in &due {
        let (mut min, mut max) = scaling.limits(trend);
        if !scaling.schedule_suspended {
            // The limit that it sets moves the other one, if necessary.
            (min, max) = (action.min.unwrap_or(min), action.max.unwrap_or(max));
            (min, max) =
                if action.max.is_some() { (min.min(max), max) } else { (min, max.max(min)) };
        }
        trend.scheduled = Some((*time, min, max));
    }
    let last = due.last().map(|(_, action)| *action).filter(|_| !scaling.schedule_suspended);
    (last, all.iter().filter_map(|((_, next), _)| *next).min())
}
