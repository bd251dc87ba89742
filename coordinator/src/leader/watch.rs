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

const STEPS_MAX: usize = 512;
const OTHERS_MAX: usize = 256;
/// Limits the history entries across a job's status events, since every status event repeats the
/// whole history.
const MOMENTS_MAX: usize = 4096;
/// The least recently used feeds are evicted first.
const FEEDS_MAX: usize = 1024;
/// Feeds of ended jobs are kept only for clients that start following slightly too late.
const ENDED_MAX: usize = 64;
/// Limits how many events are copied while the lock is held.
const BATCH_MAX: usize = 128;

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
struct Feed {
    events: VecDeque<FeedEntry>,
    next: u64,
    changed: watch::Sender<u64>,
    touched: u64,
    has_ended: bool,
}

impl Feed {
    fn push(&mut self, event: JobEvent, version: Option<u64>) {
        if let JobEvent::Status(status) = &event {
            self.has_ended = status.phase.is_terminal();
            let moments = |entry: &FeedEntry| match &*entry.event {
                JobEvent::Status(status) => status.history.len(),
                _ => 0,
            };
            let mut left = self.events.iter().map(moments).sum::<usize>() + status.history.len();
            self.events.retain(|entry| {
                let stays = left <= MOMENTS_MAX || moments(entry) == 0;
                left -= if stays { 0 } else { moments(entry) };
                stays
            });
        }

        let is_step = matches!(event, JobEvent::Step(_));
        let max = if is_step { STEPS_MAX } else { OTHERS_MAX };
        let mut same = (0..).zip(&self.events).filter_map(|(place, entry)| {
            (matches!(*entry.event, JobEvent::Step(_)) == is_step).then_some(place)
        });
        // If this kind of event is at its limit, drop the oldest one.
        if let Some(oldest) = same.next()
            && same.count() + 1 == max
        {
            self.events.remove(oldest);
        }

        self.events.push_back(FeedEntry { index: self.next, version, event: Arc::new(event) });
        self.next += 1;
        self.changed.send_replace(self.next);
    }

    /// Returns up to [`MAX_BATCH_SIZE`] events, starting at index `cursor`.
    fn read(&self, cursor: u64) -> Vec<FeedEntry> {
        let from = self.events.partition_point(|entry| entry.index < cursor);
        self.events.range(from..).take(BATCH_MAX).cloned().collect()
    }
}

/// The feeds of all jobs.
#[derive(Default)]
pub(crate) struct Feeds {
    /// Stays valid even if a thread panics while holding the lock.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    feeds: HashMap<Name, Feed>,
    clock: u64,
}

impl State {
    fn feed(&mut self, job: &Name) -> &mut Feed {
        self.clock += 1;
        if !self.feeds.contains_key(job) {
            self.make_room(ENDED_MAX, |feed| feed.has_ended);
            self.make_room(FEEDS_MAX, |_| true);
        }

        let feed = self.feeds.entry(job.clone()).or_default();
        feed.touched = self.clock;
        feed
    }

    /// Evicts the oldest matching feeds that have no reader, until fewer than `limit` feeds match.
    fn make_room(&mut self, max: usize, is_of_sort: fn(&Feed) -> bool) {
        let count = self.feeds.values().filter(|feed| is_of_sort(feed)).count();
        for _ in max..=count {
            let is_idle = |feed: &Feed| is_of_sort(feed) && feed.changed.receiver_count() == 0;
            let idle = self.feeds.iter().filter(|(_, feed)| is_idle(feed));
            let oldest = idle.min_by_key(|(_, feed)| feed.touched).map(|(name, _)| name.clone());
            let Some(oldest) = oldest else { return };
            self.feeds.remove(&oldest);
        }
    }
}

impl Feeds {
    /// Adds an event. For status events, `version` is the version of the job's record.
    pub(crate) fn publish(&self, job: &Name, event: JobEvent, version: Option<u64>) {
        lock(&self.state).feed(job).push(event, version);
    }

    /// Returns a reader that starts at the oldest buffered event.
    pub(crate) fn subscribe(self: &Arc<Self>, job: &Name) -> FeedReader {
        let changed = lock(&self.state).feed(job).changed.subscribe();
        FeedReader { feeds: Arc::clone(self), job: job.clone(), cursor: 0, changed }
    }
}

/// A client's position in a job's feed.
pub(crate) struct FeedReader {
    feeds: Arc<Feeds>,
    job: Name,
    cursor: u64,
    changed: watch::Receiver<u64>,
}

impl FeedReader {
    /// Returns the next events, if any, without waiting. A slow reader misses events that were
    /// dropped.
    pub(crate) fn read(&mut self) -> Vec<FeedEntry> {
        self.changed.mark_unchanged();
        let batch = lock(&self.feeds.state).feeds.get(&self.job).map(|feed| feed.read(self.cursor));
        let batch = batch.unwrap_or_default();
        if let Some(last) = batch.last() {
            self.cursor = last.index + 1;
        }
        batch
    }

    /// Waits for new events.
    pub(crate) async fn changed(&mut self) {
        if self.changed.changed().await.is_err() {
            // The events were dropped. The end of the term will end the client's stream.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;
    use api::ids::Step;
    use api::protocol::events::StepMetrics;
    use api::records::{JobStatus, Moment, Phase};

    use super::*;

    fn step(step: u64) -> JobEvent {
        JobEvent::Step(StepMetrics { step: Step(step), ..StepMetrics::default() })
    }

    fn drain(reader: &mut FeedReader) -> Vec<String> {
        let mut seen = Vec::new();
        loop {
            let batch = reader.read();
            if batch.is_empty() {
                return seen;
            }
            seen.extend(batch.iter().map(|entry| match &*entry.event {
                JobEvent::Step(metrics) => metrics.step.to_string(),
                JobEvent::Note { text, .. } => text.clone(),
                other => format!("{other:?}"),
            }));
        }
    }

    #[test]
    fn a_late_reader_gets_the_newest_steps_and_all_notes_in_order() {
        let feeds = Arc::new(Feeds::default());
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
        let seen = drain(&mut reader);
        assert_eq!(seen.len(), STEPS_MAX + 2);
        assert_eq!(seen[..2], ["note 10".to_owned(), "s89".to_owned()]);
        assert_eq!(seen[seen.len() - 11..][..2], ["note 590".to_owned(), "s591".to_owned()]);

        feeds.publish(&job, step(601), None);
        assert_eq!(drain(&mut reader), ["s601"]);
    }

    #[test]
    fn feeds_are_bounded_and_the_idle_ones_go_first() {
        let feeds = Arc::new(Feeds::default());
        let name = |n: usize| format!("job-{n}").parse::<Name>().expect("a name");
        let watched = feeds.subscribe(&name(0));
        for number in 1..=FEEDS_MAX + 10 {
            feeds.publish(&name(number), step(1), None);
        }

        let state = lock(&feeds.state);
        assert_eq!(state.feeds.len(), FEEDS_MAX);
        assert!(state.feeds.contains_key(&watched.job), "a watched feed was dropped");
        assert!(!state.feeds.contains_key(&name(1)), "the oldest idle feed was kept");
    }

    #[test]
    fn of_a_long_history_only_the_newest_copies_stay() {
        let (feeds, job) = (Arc::new(Feeds::default()), "a".parse().expect("a name"));
        let moment = Moment {
            time_ms: 0,
            generation: Generation(1),
            phase: Phase::Running,
            text: String::new(),
        };
        let status = JobStatus { history: vec![moment; 512], ..JobStatus::default() };

        feeds.publish(&job, step(1), None);
        for version in 0..20 {
            feeds.publish(&job, JobEvent::Status(Box::new(status.clone())), Some(version));
        }

        let kept = feeds.subscribe(&job).read().into_iter().map(|entry| entry.version);
        assert!(kept.eq([None].into_iter().chain((12..20).map(Some))));
    }

    #[test]
    fn only_the_newest_feeds_of_ended_jobs_stay() {
        let feeds = Arc::new(Feeds::default());
        let name = |n: usize| format!("job-{n}").parse::<Name>().expect("a name");
        let status =
            |phase| JobEvent::Status(Box::new(JobStatus { phase, ..JobStatus::default() }));

        // Job 0 is resumed, and job 1 still has a reader.
        feeds.publish(&name(0), status(Phase::Failed), None);
        feeds.publish(&name(0), status(Phase::Queued), None);
        let _reader = feeds.subscribe(&name(1));
        for number in 1..=3 * ENDED_MAX {
            feeds.publish(&name(number), status(Phase::Succeeded), None);
        }

        let state = lock(&feeds.state);
        assert_eq!(state.feeds.len(), 1 + ENDED_MAX);
        let kept = [0, 1, 2, 3 * ENDED_MAX].map(|number| state.feeds.contains_key(&name(number)));
        assert_eq!(kept, [true, true, false, true]);
    }
}
