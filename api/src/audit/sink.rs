//! Buffers one coordinator's audit events until they are sent to the leader. Memory use is bounded,
//! and so is the log growth from a flood of refusals: events that get no entry of their own are
//! aggregated into counts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use super::{Event, Outcome, Who};
use crate::lock;

/// Number of consecutive refusals that get their own entries. After that, only one per second does.
const BURST: u64 = 20_000;
/// Maximum number of buffered events, for example while there is no leader.
const WAITING_MAX: usize = 100_000;
/// Number of recent events that are searched for a duplicate of a refusal.
const RECENT: usize = 16;
/// How long events are aggregated before their counts are flushed.
const COUNT_MS: u64 = 60_000;
/// Maximum number of distinct counts for changes per window. Further callers share one count.
const COUNTS_MAX: usize = 2_000;
/// The lower cap for refusals, which anybody can cause.
const REFUSAL_COUNTS_MAX: usize = 100;
/// The action of a count that aggregates different actions.
const MANY: &str = "many";

/// Receives changes and refusals from the frontends. Clones share one buffer, and no method waits
/// or fails.
#[derive(Clone, Debug, Default)]
pub struct Sink(Arc<Mutex<Buffer>>);

impl Sink {
    /// Records that a caller had no valid credentials, lacked a permission, or exceeded a limit.
    pub fn refused(&self, who: impl Into<Who>, action: &str, target: &str, reason: &str) {
        let event = Event::new(who.into(), Outcome::Refused, action, target, reason);
        lock(&self.0).add(event);
    }

    /// Records a change that did not go through a leader command.
    pub fn changed(&self, who: impl Into<Who>, action: &str, target: &str) {
        let event = Event::new(who.into(), Outcome::Changed, action, target, "");
        lock(&self.0).add(event);
    }

    /// Records a frequent change. Identical changes share one entry per minute.
    pub fn counted(&self, who: impl Into<Who>, action: &str, target: &str) {
        let event = Event::new(who.into(), Outcome::Changed, action, target, "");
        lock(&self.0).count(event);
    }

    /// Turns the aggregated counts into events before their window ends.
    pub fn end_counts(&self) {
        lock(&self.0).end_counts();
    }

    /// Removes and returns the oldest events, up to about `bytes_max` bytes of JSON.
    pub fn take(&self, now_ms: u64, bytes_max: usize) -> Vec<Event> {
        let mut buffer = lock(&self.0);
        // The clock may have been set back.
        if now_ms.abs_diff(buffer.counting_since_ms) >= COUNT_MS {
            buffer.end_counts();
        }

        let (mut taken, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max
            && let Some(event) = buffer.waiting.pop_front()
        {
            bytes += serde_json::to_vec(&event).map_or(0, |json| json.len());
            taken.push(event);
        }
        taken
    }
}

#[derive(Debug, Default)]
struct Buffer {
    waiting: VecDeque<Event>,
    /// The first time and the count of each aggregated event, keyed by the event with its time
    /// zeroed.
    counts: BTreeMap<Event, (u64, u64)>,
    counting_since_ms: u64,
    /// Rate limiter clocks in Unix seconds, each advanced by one for every refusal that gets its
    /// own entry. Unauthenticated callers use the second clock, so that they cannot crowd out the
    /// refusals of users.
    paid_until: [u64; 2],
}

impl Buffer {
    fn add(&mut self, event: Event) {
        let mut has_room = self.waiting.len() < WAITING_MAX;
        if event.outcome == Outcome::Refused {
            let is_same = |it: &&mut Event| {
                (&it.who, &it.action, &it.target, it.outcome, &it.detail)
                    == (&event.who, &event.action, &event.target, event.outcome, &event.detail)
            };
            if let Some(same) = self.waiting.iter_mut().rev().take(RECENT).find(is_same) {
                same.count += 1;
                return;
            }

            let now = event.time_ms / 1_000;
            let clock = &mut self.paid_until[usize::from(event.who.user.is_empty())];
            *clock = (*clock).clamp(now, now + BURST);
            has_room &= *clock < now + BURST;
            *clock += u64::from(has_room);
        }

        match has_room {
            true => self.waiting.push_back(event),
            false => self.count(without_details(event)),
        }
    }

    fn count(&mut self, event: Event) {
        let time_ms = event.time_ms;
        if self.counts.is_empty() {
            self.counting_since_ms = time_ms;
        }

        let max = if event.outcome == Outcome::Refused { REFUSAL_COUNTS_MAX } else { COUNTS_MAX };
        let mut key = Event { time_ms: 0, ..event };
        if self.counts.len() >= max && !self.counts.contains_key(&key) {
            key = Event { who: Who::default(), ..without_details(key) };
        }
        let (_, count) = self.counts.entry(key).or_insert((time_ms, 0));
        *count += 1;
    }

    fn end_counts(&mut self) {
        if self.waiting.len() >= WAITING_MAX {
            return;
        }

        for (event, (time_ms, count)) in std::mem::take(&mut self.counts) {
            if event.action == MANY {
                let (outcome, who) = (event.outcome.name(), event.who.shown());
                tracing::warn!(
                    count,
                    outcome,
                    who,
                    "too many requests: the audit log only counts them"
                );
            }
            self.waiting.push_back(Event { time_ms, count, ..event });
        }
    }
}

fn without_details(event: Event) -> Event {
    let detail = "too many requests to list each one".to_owned();
    Event { action: MANY.to_owned(), target: String::new(), detail, ..event }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_completely_in_few_entries_and_hides_no_change() {
        let (sink, requests) = (Sink::default(), BURST + 5_000);
        let first = Event::new(Who::default(), Outcome::Refused, "get", "", "no key");
        for number in 0..requests {
            let who = Who::unknown("s3", number / 2);
            lock(&sink.0).add(Event { who, target: number.to_string(), ..first.clone() });
        }
        sink.changed(Who::default(), "PutObject", "s3://a/b");
        (0..3).for_each(|_| sink.counted(Who::default(), "log-points", "run/a"));

        let listed = sink.take(first.time_ms, usize::MAX);
        assert_eq!(
            (listed.len() as u64, listed[BURST as usize].target.as_str()),
            (BURST + 1, "s3://a/b")
        );

        let counted = sink.take(first.time_ms + COUNT_MS, usize::MAX);
        assert_eq!(counted.len(), REFUSAL_COUNTS_MAX + 2);
        assert_eq!(counted.iter().map(|it| it.count).sum::<u64>(), 5_000 + 3);

        // A second later, the rate limit admits one more refusal and its duplicates.
        for target in ["a", "a", "b"] {
            let time_ms = first.time_ms + 1_000;
            lock(&sink.0).add(Event { time_ms, target: target.into(), ..first.clone() });
        }
        let later = sink.take(first.time_ms, usize::MAX);
        assert_eq!(Vec::from_iter(later.iter().map(|it| (&*it.target, it.count))), [("a", 2)]);

        sink.refused(Who { user: "ann".into(), ..Who::default() }, "get", "job/a", "no role");
        assert_eq!(sink.take(first.time_ms, usize::MAX)[0].target, "job/a");
    }
}
