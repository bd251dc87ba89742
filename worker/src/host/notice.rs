//! Watches for notices that this host will be reclaimed. Each source has its own submodule and is
//! polled for as long as the worker runs. A failing source logs one warning and keeps being polled.

mod aws;
mod azure;
#[cfg(test)]
mod fake;
mod file;
mod gcp;
mod metadata;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime};

use api::config::{NoticeSource, NoticesSection};
use chrono::{DateTime, Utc};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use self::aws::AwsPoller;
use self::azure::AzurePoller;
use self::file::NoticeFile;
use self::gcp::{GcpPoller, MetadataItem};
use self::metadata::MetadataError;

/// Metadata servers run on this host and respond quickly.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for a request that waits for a change.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of changes that can wait for the worker.
const CHANGE_QUEUE_CAPACITY: usize = 16;

/// An announcement that this host will or may be reclaimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReclaimNotice {
    /// Completes a status message such as "`w2` is leaving: …", where `w2` is the worker's name.
    pub(crate) cause: String,
    /// When the host will be reclaimed, if known.
    pub(crate) deadline: Option<SystemTime>,
    pub(crate) urgency: Urgency,
    /// The Azure event to acknowledge once this worker has left.
    pub(crate) azure_event_id: Option<String>,
}

/// How the worker should react to a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The host will shut down, so the worker must leave the cluster.
    Leave,
    /// The host may shut down, so start no more tasks on it.
    Avoid,
}

impl ReclaimNotice {
    /// Returns the time until the deadline, or zero if it has passed.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let time_until =
            |time: SystemTime| time.duration_since(SystemTime::now()).unwrap_or_default();
        self.deadline.map(time_until)
    }
}

/// Returns the notice to act on: `Leave` before `Avoid`, then the earliest deadline.
fn most_urgent(notices: impl IntoIterator<Item = ReclaimNotice>) -> Option<ReclaimNotice> {
    let sort_key =
        |notice: &ReclaimNotice| (notice.urgency, notice.deadline.is_none(), notice.deadline);
    notices.into_iter().min_by_key(sort_key)
}

/// Formats a time like "12:00:31Z".
fn format_time(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).format("%H:%M:%SZ").to_string()
}

/// The polling interval and timeouts.
#[derive(Clone, Copy, Debug)]
struct PollTiming {
    /// Time between two requests.
    interval: Duration,
    /// The timeout for an ordinary request.
    response_timeout: Duration,
    /// The timeout for a request that waits for a change.
    long_poll_timeout: Duration,
}

/// A source of notices.
trait NoticePoller {
    fn name(&self) -> &'static str;

    /// Returns the current notice, if any. May wait for a change.
    fn poll(&mut self)
    -> impl Future<Output = Result<Option<ReclaimNotice>, MetadataError>> + Send;
}

/// A source's index and its new notice.
type NoticeChange = (usize, Option<ReclaimNotice>);

/// Combines the notices from all of a worker's sources.
pub(crate) struct NoticeWatcher {
    changes: mpsc::Receiver<NoticeChange>,
    latest_notices: Vec<Option<ReclaimNotice>>,
    endpoint: String,
    timing: PollTiming,
    _tasks: JoinSet<()>,
}

impl NoticeWatcher {
    pub(crate) fn start(section: &NoticesSection) -> Self {
        let timing = PollTiming {
            interval: section.interval.0,
            response_timeout: RESPONSE_TIMEOUT,
            long_poll_timeout: LONG_POLL_TIMEOUT,
        };
        Self::start_with_timing(section, timing)
    }

    fn start_with_timing(section: &NoticesSection, timing: PollTiming) -> Self {
        let (sender, changes) = mpsc::channel(CHANGE_QUEUE_CAPACITY);
        let mut tasks = JoinSet::new();
        let mut latest_notices = Vec::new();
        let endpoint = section.endpoint.clone();

        for source in &section.sources {
            let mut register_source = || {
                latest_notices.push(None);
                latest_notices.len() - 1
            };
            match source {
                NoticeSource::Aws => {
                    let aws = AwsPoller::new(&endpoint, timing, section.act_on_rebalance);
                    tasks.spawn(watch_source(
                        aws,
                        timing.interval,
                        register_source(),
                        sender.clone(),
                    ));
                }
                NoticeSource::Gcp => {
                    for item in [MetadataItem::Preempted, MetadataItem::MaintenanceEvent] {
                        let gcp = GcpPoller::new(&endpoint, timing, item);
                        tasks.spawn(watch_source(
                            gcp,
                            timing.interval,
                            register_source(),
                            sender.clone(),
                        ));
                    }
                }
                NoticeSource::Azure => {
                    let azure = AzurePoller::new(&endpoint, timing);
                    tasks.spawn(watch_source(
                        azure,
                        timing.interval,
                        register_source(),
                        sender.clone(),
                    ));
                }
                NoticeSource::File => {
                    for path in std::iter::once(&section.file).chain(&section.file_next_to_config) {
                        tasks.spawn(watch_source(
                            NoticeFile::new(path.clone()),
                            timing.interval,
                            register_source(),
                            sender.clone(),
                        ));
                    }
                }
            }
        }

        Self { changes, latest_notices, endpoint, timing, _tasks: tasks }
    }

    /// Waits for a change, and returns the notice to act on. Without a source this never returns.
    pub(crate) async fn changed(&mut self) -> Option<ReclaimNotice> {
        let Some((source, notice)) = self.changes.recv().await else {
            return std::future::pending().await;
        };
        self.latest_notices[source] = notice;
        self.current()
    }

    fn current(&self) -> Option<ReclaimNotice> {
        most_urgent(self.latest_notices.iter().flatten().cloned())
    }

    /// Tells Azure that this worker has left. Other sources need no acknowledgement.
    pub(crate) async fn acknowledge_departure(&self) {
        let Some(event) = self.current().and_then(|notice| notice.azure_event_id) else { return };
        match azure::acknowledge(&self.endpoint, self.timing, &event).await {
            Ok(()) => info!(event, "acknowledged the Azure event"),
            Err(error) => {
                warn!(event, %error, "cannot acknowledge the Azure event: it will start as scheduled");
            }
        }
    }
}

/// Polls a source for as long as the worker runs, and sends each change.
async fn watch_source<S: NoticePoller>(
    mut source: S,
    interval: Duration,
    source_index: usize,
    sender: mpsc::Sender<NoticeChange>,
) {
    let name = source.name();
    let mut last_sent = None;
    let mut is_failing = false;

    loop {
        match source.poll().await {
            Ok(notice) => {
                if std::mem::take(&mut is_failing) {
                    info!(source = name, "this notice source has recovered");
                }
                if notice != last_sent {
                    last_sent.clone_from(&notice);
                    if sender.send((source_index, notice)).await.is_err() {
                        return;
                    }
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    warn!(source = name, %error, "cannot read notices; trying again");
                }
            }
        }
        sleep(interval).await;
    }
}
