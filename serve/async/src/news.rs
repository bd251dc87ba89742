//! How the leader learns of new requests, and when it must list a queue to find them. Each listing costs money on S3.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::sync::broadcast;

use crate::ticket::Id;

/// How often an idle queue is listed. That only finds requests that were stored but never acknowledged.
pub(crate) const IDLE: Duration = Duration::from_secs(3_600);
/// Longest pause between two listings while the leader must poll.
const POLL_MAX: Duration = Duration::from_secs(120);

static NEWS: LazyLock<broadcast::Sender<News>> = LazyLock::new(|| broadcast::Sender::new(1024));

/// What has happened to the queue in a folder.
#[derive(Clone, Debug)]
pub enum News {
    /// This process has stored a request.
    Stored(String, Id),
    /// Another coordinator has stored some. The empty folder stands for all.
    Reported(String),
}

impl News {
    /// Tells the subscribers in this process.
    pub fn publish(self) {
        // It fails if there are none.
        let _ = NEWS.send(self);
    }

    /// All news from now on.
    pub fn subscribe() -> broadcast::Receiver<Self> {
        NEWS.subscribe()
    }

    pub(crate) fn folder(&self) -> &str {
        let (Self::Stored(folder, _) | Self::Reported(folder)) = self;
        folder
    }
}

/// What the leader knows about a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Knowledge {
    /// It has changed since the last listing began.
    Stale,
    /// It can change without any news, but has not done so for this long.
    Unsure(Duration),
    Current,
}

impl Knowledge {
    /// The time from one listing to the next, which is never less than `least`.
    pub(crate) fn pause(self, least: Duration) -> Duration {
        least.max(match self {
            Self::Stale => Duration::ZERO,
            Self::Unsure(quiet) => (quiet / 10).min(POLL_MAX),
            Self::Current => IDLE,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quiet_queue_is_listed_rarely_even_while_a_coordinator_is_silent() {
        let (second, day) = (Duration::from_secs(1), Duration::from_secs(86_400));
        let listings = |knowledge: fn(Duration) -> Knowledge| {
            let next = |quiet: &Duration| Some(*quiet + knowledge(*quiet).pause(second));
            std::iter::successors(Some(Duration::ZERO), next).take_while(|it| *it < day).count()
        };
        assert_eq!(listings(|_| Knowledge::Current), 24);
        assert!(listings(Knowledge::Unsure) < 800);
        for soon in [Knowledge::Stale, Knowledge::Unsure(10 * second)] {
            assert_eq!(soon.pause(second), second);
        }
    }
}
