//! Buffers each job's recent events in a *feed*, for clients that follow the job. Feeds last for
//! one leader term.
//!
//! Older events may be missing. Status events always come from committed records.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::Name;
use api::lock;
use api::protocol::events::JobEvent;
use tokio::sync::watch;

const MAX_STEP_EVENTS: usize = 512;
const MAX_OTHER_EVENTS: usize = 256;
/// Limits the total number of phase history entries in a feed, since every status event repeats the
/// job's whole phase history.
const MAX_HISTORY_ENTRIES: usize = 4096;
/// The least recently used feeds are evicted first.
const MAX_FEEDS: usize = 1024;
/// Feeds of ended jobs are kept only for clients that start following slightly too late.
const MAX_ENDED_FEEDS: usize = 64;
/// Limits how many events are copied while the lock is held.
const MAX_BATCH_SIZE: usize = 128;

/// One event of a job.
#[derive(Clone, Debug)]
pub(crate) struct FeedEntry {
    /// The event's position in the feed, counted from 0.
    index: u64,
    /// The version of the record, for status events.
    pub(crate) version: Option<u64>,
    pub(crate) event: Arc<JobEvent>,
}

#[derive(Default)]
struct JobFeed {
    events: VecDeque<FeedEntry>,
    next_index: u64,
    change_tx: watch::Sender<u64>,
    /// The value of `access_counter` when the feed was last used.
    last_used: u64,
    has_ended: bool,
}

impl JobFeed {
    fn push(&mut self, event: JobEvent, version: Option<u64>) {
        if let JobEvent::Status(status) = &event {
            self.has_ended = status.phase.is_terminal();
            let history_len = |entry: &FeedEntry| match &*entry.event {
                JobEvent::Status(status) => status.history.len(),
                _ => 0,
            };
            let mut history_total =
                self.events.iter().map(history_len).sum::<usize>() + status.history.len();
            // Drop the oldest status events until the total is within the limit.
            self.events.retain(|entry| {
                let is_retained = history_total <= MAX_HISTORY_ENTRIES || history_len(entry) == 0;
                history_total -= if is_retained { 0 } else { history_len(entry) };
                is_retained
            });
        }

        let is_step = matches!(event, JobEvent::Step(_));
        let limit = if is_step { MAX_STEP_EVENTS } else { MAX_OTHER_EVENTS };
        let mut same_kind_positions = (0..).zip(&self.events).filter_map(|(position, entry)| {
            (matches!(*entry.event, JobEvent::Step(_)) == is_step).then_some(position)
        });
        // If this kind of event is at its limit, drop the oldest one.
        if let Some(oldest) = same_kind_positions.next()
            && same_kind_positions.count() + 1 == limit
        {
            self.events.remove(oldest);
        }

        self.events.push_back(FeedEntry {
            index: self.next_index,
            version,
            event: Arc::new(event),
        });
        self.next_index += 1;
        self.change_tx.send_replace(self.next_index);
    }

    /// Returns up to [`MAX_BATCH_SIZE`] events, starting at index `cursor`.
    fn read(&self, cursor: u64) -> Vec<FeedEntry> {
        let start = self.events.partition_point(|entry| entry.index < cursor);
        self.events.range(start..).take(MAX_BATCH_SIZE).cloned().collect()
    }
}

/// The feeds of all jobs.
#[derive(Default)]
pub(crate) struct JobFeeds {
    /// Stays valid even if a thread panics while holding the lock.
    state: Mutex<FeedTable>,
}

#[derive(Default)]
struct FeedTable {
    feeds: HashMap<Name, JobFeed>,
    access_counter: u64,
}

impl FeedTable {
    fn get_or_create(&mut self, job: &Name) -> &mut JobFeed {
        self.access_counter += 1;
        if !self.feeds.contains_key(job) {
            self.evict_idle(MAX_ENDED_FEEDS, |feed| feed.has_ended);
            self.evict_idle(MAX_FEEDS, |_| true);
        }

        let feed = self.feeds.entry(job.clone()).or_default();
        feed.last_used = self.access_counter;
        feed
    }

    /// Evicts the oldest matching feeds that have no reader, until fewer than `limit` feeds match.
    fn evict_idle(&mut self, limit: usize, is_match: fn(&JobFeed) -> bool) {
        let count = self.feeds.values().filter(|feed| is_match(feed)).count();
        for _ in limit..=count {
            let is_idle = |feed: &JobFeed| is_match(feed) && feed.change_tx.receiver_count() == 0;
            let idle_feeds = self.feeds.iter().filter(|(_, feed)| is_idle(feed));
            let oldest =
                idle_feeds.min_by_key(|(_, feed)| feed.last_used).map(|(name, _)| name.clone());
            let Some(oldest) = oldest else { return };
            self.feeds.remove(&oldest);
        }
    }
}

impl JobFeeds {
    /// Adds an event. For status events, `version` is the version of the job's record.
    pub(crate) fn publish(&self, job: &Name, event: JobEvent, version: Option<u64>) {
        lock(&self.state).get_or_create(job).push(event, version);
    }

    /// Returns a reader that starts at the oldest buffered event.
    pub(crate) fn subscribe(self: &Arc<Self>, job: &Name) -> FeedReader {
        let change_rx = lock(&self.state).get_or_create(job).change_tx.subscribe();
        FeedReader { feeds: Arc::clone(self), job: job.clone(), cursor: 0, change_rx }
    }
}

/// A client's position in a job's feed.
pub(crate) struct FeedReader {
    feeds: Arc<JobFeeds>,
    job: Name,
    cursor: u64,
    change_rx: watch::Receiver<u64>,
}

impl FeedReader {
    /// Returns the next events, if any, without waiting. A slow reader misses events that were
    /// dropped.
    pub(crate) fn read(&mut self) -> Vec<FeedEntry> {
        self.change_rx.mark_unchanged();
        let batch = lock(&self.feeds.state).feeds.get(&self.job).map(|feed| feed.read(self.cursor));
        let batch = batch.unwrap_or_default();
        if let Some(last) = batch.last() {
            self.cursor = last.index + 1;
        }
        batch
    }

    /// Waits for new events.
    pub(crate) async fn changed(&mut self) {
        if self.change_rx.changed().await.is_err() {
            // The feed no longer exists. Wait forever: the client's stream is closed when the term
            // ends.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;
    use api::ids::Step;
    use api::protocol::events::StepMetrics;
    use api::records::{JobStatus, Phase, PhaseChange};

    use super::*;

    fn step(step: u64) -> JobEvent {
        JobEvent::Step(StepMetrics { step: Step(step), ..StepMetrics::default() })
    }

    fn drain(reader: &mut FeedReader) -> Vec<String> {
        let mut events = Vec::new();
        loop {
            let batch = reader.read();
            if batch.is_empty() {
                return events;
            }
            events.extend(batch.iter().map(|entry| match &*entry.event {
                JobEvent::Step(metrics) => metrics.step.to_string(),
                JobEvent::Note { text, .. } => text.clone(),
                other => format!("{other:?}"),
            }));
        }
    }

    #[test]
    fn a_late_reader_gets_the_newest_steps_and_all_notes_in_order() {
        let feeds = Arc::new(JobFeeds::default());
        let job: Name = "a".parse().expect("a name");
        for number in 1..=600 {
            feeds.publish(&job, step(number), None);
            if number == 10 || number == 590 {
                let text = format!("note {number}");
                let note = JobEvent::Note {
                    generation: Generation(1),
                    rank: None,
                    text,
                    is_warning: false,
                };
                feeds.publish(&job, note, None);
            }
        }

        let mut reader = feeds.subscribe(&job);
        let events = drain(&mut reader);
        assert_eq!(events.len(), MAX_STEP_EVENTS + 2);
        assert_eq!(events[..2], ["note 10".to_owned(), "s89".to_owned()]);
        assert_eq!(events[events.len() - 11..][..2], ["note 590".to_owned(), "s591".to_owned()]);

        feeds.publish(&job, step(601), None);
        assert_eq!(drain(&mut reader), ["s601"]);
    }

    #[test]
    fn idle_feeds_are_evicted_at_the_limit() {
        let feeds = Arc::new(JobFeeds::default());
        let name = |n: usize| format!("job-{n}").parse::<Name>().expect("a name");
        let reader = feeds.subscribe(&name(0));
        for number in 1..=MAX_FEEDS + 10 {
            feeds.publish(&name(number), step(1), None);
        }

        let state = lock(&feeds.state);
        assert_eq!(state.feeds.len(), MAX_FEEDS);
        assert!(state.feeds.contains_key(&reader.job), "a watched feed was dropped");
        assert!(!state.feeds.contains_key(&name(1)), "the oldest idle feed was kept");
    }

    #[test]
    fn long_histories_retain_only_the_newest_status_events() {
        let feeds = Arc::new(JobFeeds::default());
        let job = "a".parse().expect("a name");
        let history_entry = PhaseChange {
            time_ms: 0,
            generation: Generation(1),
            phase: Phase::Running,
            text: String::new(),
        };
        let status = JobStatus { history: vec![history_entry; 512], ..JobStatus::default() };

        feeds.publish(&job, step(1), None);
        for version in 0..20 {
            feeds.publish(&job, JobEvent::Status(Box::new(status.clone())), Some(version));
        }

        let retained_versions = feeds.subscribe(&job).read().into_iter().map(|entry| entry.version);
        // 8 histories of 512 entries fit the limit. The leading `None` is the step event.
        assert!(retained_versions.eq([None].into_iter().chain((12..20).map(Some))));
    }

    #[test]
    fn retains_only_the_newest_feeds_of_ended_jobs() {
        let feeds = Arc::new(JobFeeds::default());
        let name = |n: usize| format!("job-{n}").parse::<Name>().expect("a name");
        let status =
            |phase| JobEvent::Status(Box::new(JobStatus { phase, ..JobStatus::default() }));

        // Job 0 is resumed, and job 1 still has a reader.
        feeds.publish(&name(0), status(Phase::Failed), None);
        feeds.publish(&name(0), status(Phase::Queued), None);
        let _reader = feeds.subscribe(&name(1));
        for number in 1..=3 * MAX_ENDED_FEEDS {
            feeds.publish(&name(number), status(Phase::Succeeded), None);
        }

        let state = lock(&feeds.state);
        assert_eq!(state.feeds.len(), 1 + MAX_ENDED_FEEDS);
        let is_retained =
            [0, 1, 2, 3 * MAX_ENDED_FEEDS].map(|number| state.feeds.contains_key(&name(number)));
        assert_eq!(is_retained, [true, true, false, true]);
    }
}
