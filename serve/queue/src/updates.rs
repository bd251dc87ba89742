//! Notifies the leader of new requests, and decides when it must list a queue to find them. Each
//! listing costs money on S3.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::broadcast;

use crate::ticket::RequestId;

/// How often an idle queue is listed. Such a listing finds only requests that were stored but never
/// acknowledged.
pub(crate) const IDLE_LISTING_INTERVAL: Duration = Duration::from_secs(3_600);
/// Longest pause between two listings while the leader must poll.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(120);

static UPDATES: LazyLock<broadcast::Sender<QueueUpdate>> =
    LazyLock::new(|| broadcast::Sender::new(1024));

/// A change to a queue, identified by its folder.
#[derive(Clone, Debug)]
pub enum QueueUpdate {
    /// This process has stored a request.
    Stored(String, RequestId),
    /// Another coordinator has stored requests. An empty folder means all queues.
    Reported(String),
}

impl QueueUpdate {
    /// Notifies the subscribers in this process.
    pub fn publish(self) {
        // Sending fails only if there are no subscribers.
        let _ = UPDATES.send(self);
    }

    /// Subscribes to all future updates.
    pub fn subscribe() -> broadcast::Receiver<Self> {
        UPDATES.subscribe()
    }

    pub(crate) fn folder(&self) -> &str {
        let (Self::Stored(folder, _) | Self::Reported(folder)) = self;
        folder
    }
}

/// How up to date the leader's view of a queue is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ListingFreshness {
    /// The queue has changed since the last listing started.
    Stale,
    /// The leader may not be notified of changes, so it must poll. Holds the time since the last
    /// known change.
    Unconfirmed(Duration),
    /// The leader is notified of every change, and has seen them all.
    Current,
}

impl ListingFreshness {
    /// Returns the time between listings, which is at least `min_interval`.
    pub(crate) fn listing_interval(self, min_interval: Duration) -> Duration {
        min_interval.max(match self {
            Self::Stale => Duration::ZERO,
            Self::Unconfirmed(quiet_time) => (quiet_time / 10).min(MAX_POLL_INTERVAL),
            Self::Current => IDLE_LISTING_INTERVAL,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_queue_is_listed_rarely_even_while_a_coordinator_is_silent() {
        let second = Duration::from_secs(1);
        let day = Duration::from_secs(86_400);
        let listings_per_day = |freshness: fn(Duration) -> ListingFreshness| {
            let next = |quiet_time: &Duration| {
                Some(*quiet_time + freshness(*quiet_time).listing_interval(second))
            };
            std::iter::successors(Some(Duration::ZERO), next).take_while(|it| *it < day).count()
        };

        assert_eq!(listings_per_day(|_| ListingFreshness::Current), 24);
        assert!(listings_per_day(ListingFreshness::Unconfirmed) < 800);
        for freshness in [ListingFreshness::Stale, ListingFreshness::Unconfirmed(10 * second)] {
            assert_eq!(freshness.listing_interval(second), second);
        }
    }
}
