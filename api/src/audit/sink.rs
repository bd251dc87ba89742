//! Buffers one coordinator's audit events until they are sent to the leader.
//!
//! When the buffer is full, or refused requests exceed a rate limit, further events are only
//! counted. This bounds both memory use and the growth of the log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use super::{AuditActor, AuditEvent, AuditOutcome};
use crate::lock;

/// Number of consecutive refusals that get their own entries. After that, only one per second does.
const REFUSAL_BURST: u64 = 20_000;
/// Maximum number of buffered events, for example while there is no leader.
const MAX_PENDING_EVENTS: usize = 100_000;
/// Number of recent events that are searched for a duplicate of a refusal.
const DEDUP_LOOKBACK: usize = 16;
/// How long events are aggregated before their counts are flushed.
const AGGREGATION_WINDOW_MS: u64 = 60_000;
/// Maximum number of separate counters per window. Changes that would need a further counter are
/// added to one shared counter.
const MAX_CHANGE_COUNTERS: usize = 2_000;
/// The same limit for refusals. It is lower, because anybody can cause a refusal.
const MAX_REFUSAL_COUNTERS: usize = 100;
/// The action of a count that aggregates different actions.
const AGGREGATE_ACTION: &str = "many";

/// Receives changes and refusals from the frontends. Clones share one buffer, and no method waits
/// or fails.
#[derive(Clone, Debug, Default)]
pub struct AuditSink(Arc<Mutex<EventBuffer>>);

impl AuditSink {
    /// Records that a caller had no valid credentials, lacked a permission, or exceeded a limit.
    pub fn record_refusal(
        &self,
        actor: impl Into<AuditActor>,
        action: &str,
        target: &str,
        reason: &str,
    ) {
        let event = AuditEvent::new(actor.into(), AuditOutcome::Refused, action, target, reason);
        lock(&self.0).add(event);
    }

    /// Records a change that a frontend made directly, rather than by a request to the leader.
    pub fn record_change(&self, actor: impl Into<AuditActor>, action: &str, target: &str) {
        let event = AuditEvent::new(actor.into(), AuditOutcome::Changed, action, target, "");
        lock(&self.0).add(event);
    }

    /// Records a frequent change. Identical changes share one entry per minute.
    pub fn record_frequent_change(&self, actor: impl Into<AuditActor>, action: &str, target: &str) {
        let event = AuditEvent::new(actor.into(), AuditOutcome::Changed, action, target, "");
        lock(&self.0).aggregate(event);
    }

    /// Turns the aggregated counts into events before their window ends.
    pub fn flush_counts(&self) {
        lock(&self.0).flush_counts();
    }

    /// Removes and returns the oldest events, up to about `max_bytes` bytes of JSON.
    pub fn take_events(&self, now_ms: u64, max_bytes: usize) -> Vec<AuditEvent> {
        let mut buffer = lock(&self.0);
        // Use the absolute difference, because the clock may have been set back.
        if now_ms.abs_diff(buffer.counting_since_ms) >= AGGREGATION_WINDOW_MS {
            buffer.flush_counts();
        }

        let mut events = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes
            && let Some(event) = buffer.pending.pop_front()
        {
            bytes += serde_json::to_vec(&event).map_or(0, |json| json.len());
            events.push(event);
        }
        events
    }
}

#[derive(Debug, Default)]
struct EventBuffer {
    pending: VecDeque<AuditEvent>,
    /// The first time and the count of each aggregated event, keyed by the event with its time
    /// zeroed.
    counts: BTreeMap<AuditEvent, (u64, u64)>,
    counting_since_ms: u64,
    /// Virtual clocks in Unix seconds that rate-limit refusals. Each refusal that gets its own
    /// entry advances a clock by one second, until the clock is `REFUSAL_BURST` seconds ahead of
    /// real time.
    ///
    /// Index 0 is for known users. Index 1 is for unauthenticated callers, so that they cannot use
    /// up the users' allowance.
    rate_limit_clocks: [u64; 2],
}

impl EventBuffer {
    fn add(&mut self, event: AuditEvent) {
        let mut gets_own_entry = self.pending.len() < MAX_PENDING_EVENTS;
        if event.outcome == AuditOutcome::Refused {
            let is_duplicate = |other: &&mut AuditEvent| {
                (&other.actor, &other.action, &other.target, other.outcome, &other.detail)
                    == (&event.actor, &event.action, &event.target, event.outcome, &event.detail)
            };
            if let Some(duplicate) =
                self.pending.iter_mut().rev().take(DEDUP_LOOKBACK).find(is_duplicate)
            {
                duplicate.count += 1;
                return;
            }

            let now_seconds = event.time_ms / 1_000;
            let clock = &mut self.rate_limit_clocks[usize::from(event.actor.user.is_empty())];
            *clock = (*clock).clamp(now_seconds, now_seconds + REFUSAL_BURST);
            gets_own_entry &= *clock < now_seconds + REFUSAL_BURST;
            *clock += u64::from(gets_own_entry);
        }

        match gets_own_entry {
            true => self.pending.push_back(event),
            false => self.aggregate(without_details(event)),
        }
    }

    fn aggregate(&mut self, event: AuditEvent) {
        let time_ms = event.time_ms;
        if self.counts.is_empty() {
            self.counting_since_ms = time_ms;
        }

        let max_counters = if event.outcome == AuditOutcome::Refused {
            MAX_REFUSAL_COUNTERS
        } else {
            MAX_CHANGE_COUNTERS
        };
        let mut key = AuditEvent { time_ms: 0, ..event };
        if self.counts.len() >= max_counters && !self.counts.contains_key(&key) {
            key = AuditEvent { actor: AuditActor::default(), ..without_details(key) };
        }
        let (_, count) = self.counts.entry(key).or_insert((time_ms, 0));
        *count += 1;
    }

    fn flush_counts(&mut self) {
        if self.pending.len() >= MAX_PENDING_EVENTS {
            return;
        }

        for (event, (time_ms, count)) in std::mem::take(&mut self.counts) {
            if event.action == AGGREGATE_ACTION {
                let outcome = event.outcome.name();
                let who = event.actor.display_name();
                tracing::warn!(
                    count,
                    outcome,
                    who,
                    "too many requests: the audit log only counts them"
                );
            }
            self.pending.push_back(AuditEvent { time_ms, count, ..event });
        }
    }
}

fn without_details(event: AuditEvent) -> AuditEvent {
    let detail = "too many requests to list each one".to_owned();
    AuditEvent { action: AGGREGATE_ACTION.to_owned(), target: String::new(), detail, ..event }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_flood_is_aggregated_without_losing_counts_or_changes() {
        let sink = AuditSink::default();
        let requests = REFUSAL_BURST + 5_000;
        let template =
            AuditEvent::new(AuditActor::default(), AuditOutcome::Refused, "get", "", "no key");
        for number in 0..requests {
            // Every two requests come from a new client address.
            let actor = AuditActor::unauthenticated("s3", number / 2);
            lock(&sink.0).add(AuditEvent { actor, target: number.to_string(), ..template.clone() });
        }
        sink.record_change(AuditActor::default(), "PutObject", "s3://a/b");
        (0..3).for_each(|_| {
            sink.record_frequent_change(AuditActor::default(), "log-points", "run/a")
        });

        let individual_events = sink.take_events(template.time_ms, usize::MAX);
        assert_eq!(
            (
                individual_events.len() as u64,
                individual_events[REFUSAL_BURST as usize].target.as_str()
            ),
            (REFUSAL_BURST + 1, "s3://a/b")
        );

        let aggregated_events =
            sink.take_events(template.time_ms + AGGREGATION_WINDOW_MS, usize::MAX);
        // The two extra counters are the shared overflow counter and the frequent change.
        assert_eq!(aggregated_events.len(), MAX_REFUSAL_COUNTERS + 2);
        assert_eq!(aggregated_events.iter().map(|it| it.count).sum::<u64>(), 5_000 + 3);

        // A second later, the rate limit admits one more refusal and its duplicates.
        for target in ["a", "a", "b"] {
            let time_ms = template.time_ms + 1_000;
            lock(&sink.0).add(AuditEvent { time_ms, target: target.into(), ..template.clone() });
        }
        let later_events = sink.take_events(template.time_ms, usize::MAX);
        assert_eq!(
            Vec::from_iter(later_events.iter().map(|it| (&*it.target, it.count))),
            [("a", 2)]
        );

        sink.record_refusal(
            AuditActor { user: "ann".into(), ..AuditActor::default() },
            "get",
            "job/a",
            "no role",
        );
        assert_eq!(sink.take_events(template.time_ms, usize::MAX)[0].target, "job/a");
    }
}
