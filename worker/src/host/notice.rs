//! Notices that this host will be reclaimed, one file for each source. Every source is asked
//! regularly as long as the worker runs. If that fails, a warning is logged once and the source is
//! asked again.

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

use self::aws::Aws;
use self::azure::Azure;
use self::file::NoticeFile;
use self::gcp::{Gcp, Item};
use self::metadata::Trouble;

/// Time for an answer. Metadata servers run on this host and answer fast.
const ANSWER: Duration = Duration::from_secs(5);
/// Time for an answer that comes when something changes.
const WAIT: Duration = Duration::from_secs(60);
/// Number of changes that can wait for the worker.
const CHANGE_QUEUE: usize = 16;

/// Something that will happen to this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Notice {
    /// Stands behind "`w2` is leaving: ".
    pub(crate) cause: String,
    /// When it happens, if that is known.
    pub(crate) deadline: Option<SystemTime>,
    pub(crate) urgency: Urgency,
    /// The Azure event to acknowledge once this worker has left.
    pub(crate) acknowledge: Option<String>,
}

/// What to do about a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The host will end: leave it.
    Leave,
    /// The host may end: start no more tasks on it.
    Avoid,
}

impl Notice {
    /// Time until it happens, or zero.
    pub(crate) fn left(&self) -> Option<Duration> {
        let left = |at: SystemTime| at.duration_since(SystemTime::now()).unwrap_or_default();
        self.deadline.map(left)
    }
}

/// The notice to act on: one to leave before one to avoid, and then the earliest.
fn most_urgent(notices: impl IntoIterator<Item = Notice>) -> Option<Notice> {
    let rank = |notice: &Notice| (notice.urgency, notice.deadline.is_none(), notice.deadline);
    notices.into_iter().min_by_key(rank)
}

/// "12:00:31Z".
fn clock(at: SystemTime) -> String {
    DateTime::<Utc>::from(at).format("%H:%M:%SZ").to_string()
}

/// How often to ask, and how long to wait.
#[derive(Clone, Copy, Debug)]
struct Pace {
    /// Time between two requests.
    interval: Duration,
    /// Time for an answer that comes at once.
    answer: Duration,
    /// Time for an answer that comes with a change.
    wait: Duration,
}

/// Where notices come from.
trait Source {
    fn name(&self) -> &'static str;

    /// The current notice, if there is one. May wait for a change.
    fn look(&mut self) -> impl Future<Output = Result<Option<Notice>, Trouble>> + Send;
}

/// The number of a source, and its new notice.
type Change = (usize, Option<Notice>);

/// All sources of a worker.
pub(crate) struct Notices {
    changes: mpsc::Receiver<Change>,
    found: Vec<Option<Notice>>,
    endpoint: String,
    pace: Pace,
    _tasks: JoinSet<()>,
}

impl Notices {
    pub(crate) fn start(section: &NoticesSection) -> Self {
        let pace = Pace { interval: section.interval.0, answer: ANSWER, wait: WAIT };
        Self::at_pace(section, pace)
    }

    fn at_pace(section: &NoticesSection, pace: Pace) -> Self {
        let (sink, changes) = mpsc::channel(CHANGE_QUEUE);
        let mut tasks = JoinSet::new();
        let mut found = Vec::new();
        let endpoint = section.endpoint.clone();
        for source in &section.sources {
            let mut next = || {
                found.push(None);
                (found.len() - 1, sink.clone())
            };
            match source {
                NoticeSource::Aws => {
                    let aws = Aws::new(&endpoint, pace, section.act_on_rebalance);
                    tasks.spawn(watch(aws, pace.interval, next()));
                }
                NoticeSource::Gcp => {
                    for item in [Item::Preempted, Item::MaintenanceEvent] {
                        let gcp = Gcp::new(&endpoint, pace, item);
                        tasks.spawn(watch(gcp, pace.interval, next()));
                    }
                }
                NoticeSource::Azure => {
                    let azure = Azure::new(&endpoint, pace);
                    tasks.spawn(watch(azure, pace.interval, next()));
                }
                NoticeSource::File => {
                    for path in std::iter::once(&section.file).chain(&section.file_next_to_config) {
                        tasks.spawn(watch(NoticeFile::new(path.clone()), pace.interval, next()));
                    }
                }
            }
        }
        Self { changes, found, endpoint, pace, _tasks: tasks }
    }

    /// Waits for a change, and returns the notice to act on. Without a source this never returns.
    pub(crate) async fn changed(&mut self) -> Option<Notice> {
        let Some((source, notice)) = self.changes.recv().await else {
            return std::future::pending().await;
        };
        self.found[source] = notice;
        self.current()
    }

    fn current(&self) -> Option<Notice> {
        most_urgent(self.found.iter().flatten().cloned())
    }

    /// Acknowledges the notice, if its source wants to know that this worker has left.
    pub(crate) async fn has_left(&self) {
        let Some(event) = self.current().and_then(|notice| notice.acknowledge) else { return };
        match azure::acknowledge(&self.endpoint, self.pace, &event).await {
            Ok(()) => info!(event, "acknowledged the event of Azure"),
            Err(error) => {
                warn!(event, %error, "cannot acknowledge the event of Azure: it begins as planned");
            }
        }
    }
}

/// Asks a source as long as the worker runs.
async fn watch<S: Source>(
    mut source: S,
    interval: Duration,
    (number, sink): (usize, mpsc::Sender<Change>),
) {
    let name = source.name();
    let mut told = None;
    let mut has_trouble = false;
    loop {
        match source.look().await {
            Ok(notice) => {
                if std::mem::take(&mut has_trouble) {
                    info!(source = name, "this source of notices works again");
                }
                if notice != told {
                    told.clone_from(&notice);
                    if sink.send((number, notice)).await.is_err() {
                        return;
                    }
                }
            }
            Err(error) => {
                if !std::mem::replace(&mut has_trouble, true) {
                    warn!(source = name, %error, "cannot read notices; trying again");
                }
            }
        }
        sleep(interval).await;
    }
}
