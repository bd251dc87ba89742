//! Uploads the output of tasks and the points of their metrics to the object store, so that they can still be read when
//! this host or the leader has been lost. While the store is down, they wait on disk.
//!
//! The name of each object begins with the number of its first line or point. After a crash, a chunk may be uploaded
//! again, perhaps with more in it. Readers skip what they have. Small objects are merged in the background,
//! so an upload never waits for a listing.
//!
//! The points of an idle replica are uploaded only rarely, or when the leader wants to read them.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use api::lock;
use api::{Generation, Name, Rank, TaskId};
use bytes::Bytes;
use history::logs::{MERGED_CHUNKS_MIN, merge};
use history::metrics::{MERGED_SEGMENTS_MIN, compact};
use store::{Store, StoreError, keys};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::host::folder::log_folder;
use crate::output::metrics::Recorder;
use crate::output::spool::Stream;
use crate::output::tail::{Tail, allow_merge};
use crate::stores::Stores;

/// Longest time between uploads while the store answers.
const INTERVAL: Duration = Duration::from_secs(5);
/// An upload that takes this much longer than on a slow link is tried again.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const SLOW_BYTES_PER_SECOND: u64 = 8 << 10;
/// A merge is cut off after this time. The next one continues with what is left.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);
const MERGES_AT_ONCE: usize = 4;
/// Longest time that a flush waits for the merges of tasks that have ended. Their workloads may be deleted right after it.
const LAST_MERGES_WAIT: Duration = Duration::from_secs(3);
/// Fewest chunks for a merge when their task has ended.
const LAST_CHUNKS_MIN: usize = 3;
/// Longest pause between two attempts while the store is down.
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// Orders that can wait during an upload.
const ORDER_QUEUE: usize = 1_024;
/// Folders of ended tasks that stay on disk after the upload, for users.
const UPLOADED_FOLDERS_MAX: usize = 64;
/// Folders of ended tasks that can wait for a store that is down. If there are more, the oldest are
/// deleted.
const WAITING_FOLDERS_MAX: usize = 1_024;

/// Chunks uploaded per task before the next task has its turn, as much as a task has on disk by default. A
/// task that prints faster than the store accepts must not keep the others waiting.
const CHUNKS_PER_TURN: usize = 64;

enum Order {
    Follow(TaskId, Recorder),
    Ended(TaskId),
    Flush { done: oneshot::Sender<()>, is_forced: bool },
    Release { done: oneshot::Sender<()>, workload: Name },
}

/// Gives orders to the task that uploads. That task ends when the last clone of this is dropped.
#[derive(Clone)]
pub(crate) struct Archive {
    orders: mpsc::Sender<Order>,
}

impl Archive {
    /// Also uploads what was left by the worker that used this folder before.
    pub(crate) fn start(stores: impl Into<Stores>, logs: PathBuf, grown: Arc<Notify>) -> Self {
        let (orders, inbox) = mpsc::channel(ORDER_QUEUE);
        let uploader = Uploader {
            stores: stores.into(),
            logs,
            tails: BTreeMap::new(),
            ended: VecDeque::new(),
            is_down: false,
            has_more: false,
            merges: Merges {
                slots: Arc::new(Semaphore::new(MERGES_AT_ONCE)),
                last: TaskTracker::new(),
            },
        };
        // Only then does a wait for them end.
        uploader.merges.last.close();
        tokio::spawn(uploader.run(inbox, grown));
        Self { orders }
    }

    pub(crate) async fn follow(&self, task: &TaskId, recorder: Recorder) {
        // It can only fail when the process ends.
        let _ = self.orders.send(Order::Follow(task.clone(), recorder)).await;
    }

    pub(crate) async fn ended(&self, task: &TaskId) {
        let _ = self.orders.send(Order::Ended(task.clone())).await;
    }

    /// Tries once to upload what is on disk. While the store is down, only a forced flush tries it.
    pub(crate) async fn flush(&self, is_forced: bool) {
        let (done, flushed) = oneshot::channel();
        if self.orders.send(Order::Flush { done, is_forced }).await.is_ok() {
            let _ = flushed.await;
        }
    }

    /// Tries once to upload the points that idle replicas of a workload have on disk.
    pub(crate) async fn release(&self, workload: Name) {
        let (done, released) = oneshot::channel();
        if self.orders.send(Order::Release { done, workload }).await.is_ok() {
            let _ = released.await;
        }
    }
}

/// What failed during an upload.
enum Failure {
    Disk(String),
    Store(String),
    Denied(String),
}

/// The lines or the points of a task.
struct Upload {
    tail: Arc<std::sync::Mutex<Tail>>,
    /// Objects since the last merge began.
    unmerged: usize,
    /// That merge, unless it was the last one.
    merge: Option<JoinHandle<()>>,
}

impl Upload {
    /// `least`: the fewest objects for a merge while the task runs, and at its end.
    fn needs_merge(&self, is_last: bool, least: (usize, usize)) -> bool {
        match is_last {
            true => self.merge.is_some() || self.unmerged >= least.1,
            false => {
                self.unmerged >= least.0 && self.merge.as_ref().is_none_or(JoinHandle::is_finished)
            }
        }
    }
}

/// The merges of all tasks. If one fails, nothing is lost, and the next one includes its objects.
struct Merges {
    slots: Arc<Semaphore>,
    /// Those of tasks that have ended.
    last: TaskTracker,
}

impl Merges {
    /// Runs a merge after the former one of its stream.
    fn start(
        &self,
        task: &TaskId,
        upload: &mut Upload,
        is_last: bool,
        merge: impl Future<Output = Result<(), String>> + Send + 'static,
    ) {
        let (task, former, slots) = (task.clone(), upload.merge.take(), Arc::clone(&self.slots));
        let run = async move {
            if let Some(former) = former {
                let _ = former.await;
            }
            let _slot = slots.acquire().await;
            let late = |_| Err(format!("it took more than {} s", MERGE_TIMEOUT.as_secs()));
            if let Err(error) = timeout(MERGE_TIMEOUT, merge).await.unwrap_or_else(late) {
                warn!(%task, error, "cannot merge the output or the metrics of a task in the store");
            }
        };
        upload.unmerged = 0;
        match is_last {
            true => drop(self.last.spawn(run)),
            false => upload.merge = Some(tokio::spawn(run)),
        }
    }
}

/// The streams of a task.
struct Tails {
    /// Where its lines are on disk.
    folder: PathBuf,
    lines: Upload,
    points: Upload,
    /// Absent: it is a task of the worker before.
    recorder: Option<Recorder>,
    /// When the last complete upload of points began. Absent: the next one must not wait.
    uploaded: Option<Instant>,
    /// When the store last refused its workload.
    denied: Option<Instant>,
}

impl Tails {
    fn holds_points(&self) -> bool {
        let both = self.recorder.as_ref().zip(self.uploaded);
        both.is_some_and(|(recorder, uploaded)| recorder.can_wait(uploaded.into_std()))
    }
}

struct Uploader {
    stores: Stores,
    logs: PathBuf,
    tails: BTreeMap<TaskId, Tails>,
    /// Tasks that have ended, the oldest first.
    ended: VecDeque<TaskId>,
    is_down: bool,
    /// Some tasks have more lines than were uploaded in their turn.
    has_more: bool,
    merges: Merges,
}

impl Uploader {
    async fn run(mut self, mut inbox: mpsc::Receiver<Order>, grown: Arc<Notify>) {
        for task in former_tasks(&self.logs) {
            self.follow(task.clone(), None);
            self.ended.push_back(task);
        }
        let mut pause = INTERVAL;
        let mut next = Instant::now();
        loop {
            let (mut flushed, mut released) = (None, None);
            let (mut has_ended, mut is_due) = (false, false);
            tokio::select! {
                order = inbox.recv() => match order {
                    None => return,
                    Some(Order::Follow(task, recorder)) => {
                        self.follow(task, Some(recorder));
                        continue;
                    }
                    Some(Order::Ended(task)) => {
                        self.ended.push_back(task);
                        has_ended = true;
                    }
                    Some(Order::Flush { done, is_forced }) => {
                        if is_forced {
                            self.release(None);
                        }
                        is_due = is_forced;
                        flushed = Some(done);
                    }
                    Some(Order::Release { done, workload }) => {
                        if !self.release(Some(&workload)) {
                            let _ = done.send(());
                            continue;
                        }
                        released = Some(done);
                    }
                },
                () = grown.notified() => {}
                () = sleep_until(next) => {}
            }
            // While the store is down, new lines do not cause an upload.
            if !self.is_down || is_due || Instant::now() >= next {
                self.is_down = !self.upload().await;
                pause = if self.is_down { (pause * 2).min(BACKOFF_MAX) } else { INTERVAL };
                next = Instant::now() + if self.has_more { Duration::ZERO } else { pause };
            }
            if has_ended {
                self.let_go().await;
            }
            if let Some(done) = released {
                let _ = done.send(());
            }
            if let Some(done) = flushed {
                let last = self.merges.last.clone();
                tokio::spawn(async move {
                    let _ = timeout(LAST_MERGES_WAIT, last.wait()).await;
                    let _ = done.send(());
                });
            }
        }
    }

    fn follow(&mut self, task: TaskId, recorder: Option<Recorder>) {
        let [lines, points] = [Stream::Lines, Stream::Points].map(|stream| {
            let tail = Tail::open(stream.folder(&self.logs, &task), stream);
            Upload { tail: Arc::new(std::sync::Mutex::new(tail)), unmerged: 0, merge: None }
        });
        let folder = log_folder(&self.logs, &task);
        let tails = Tails { folder, lines, points, recorder, uploaded: None, denied: None };
        self.tails.insert(task, tails);
    }

    /// Makes the next upload include the points of a workload, or of all. Returns whether some have waited for long.
    fn release(&mut self, only: Option<&Name>) -> bool {
        let mut has_waited = false;
        for (task, tails) in &mut self.tails {
            if only.is_none_or(|workload| *workload == task.workload) {
                // A replica that has just got a request has held its points until then.
                let is_due = tails.uploaded.is_none_or(|uploaded| uploaded.elapsed() > INTERVAL);
                if is_due || only.is_none() {
                    (tails.uploaded, has_waited) = (None, true);
                }
            }
        }
        has_waited
    }

    /// Uploads what is new of each task. Returns false if the store failed.
    async fn upload(&mut self) -> bool {
        self.has_more = false;
        let (mut done, mut has_more) = (Vec::new(), false);
        for (task, tails) in &mut self.tails {
            if tails.denied.is_some_and(|denied| denied.elapsed() < BACKOFF_MAX) {
                continue;
            }
            let has_ended = self.ended.contains(task);
            match upload_task(&self.stores.of(task), &self.merges, task, tails, has_ended).await {
                Ok(true) => done.push(task.clone()),
                Ok(false) => has_more = true,
                Err(Failure::Disk(error)) => {
                    // The next upload tries it again.
                    warn!(%task, error, "cannot read the output of a task from disk");
                }
                // It must not hold up the output of other workloads.
                Err(Failure::Denied(error)) if self.stores.are_separate() => {
                    if tails.denied.replace(Instant::now()).is_none() {
                        warn!(%task, error, "cannot upload the output of a task: it waits on disk");
                    }
                }
                Err(Failure::Store(error) | Failure::Denied(error)) => {
                    if !self.is_down {
                        warn!(%task, error, "cannot upload the output of tasks: it waits on disk");
                    }
                    return false;
                }
            }
        }
        self.has_more = has_more;
        if self.is_down {
            info!("the output of tasks is uploaded again");
        }
        for task in done {
            if let Some(index) = self.ended.iter().position(|ended| *ended == task) {
                self.ended.remove(index);
                self.tails.remove(&task);
            }
        }
        true
    }

    /// Deletes old folders of ended tasks if there are too many.
    async fn let_go(&mut self) {
        while self.ended.len() > WAITING_FOLDERS_MAX {
            let Some(task) = self.ended.pop_front() else { break };
            self.tails.remove(&task);
            warn!(%task, "the output of an ended task is lost: the store was down for too long");
        }
        let (logs, live) = (self.logs.clone(), self.tails.keys().cloned().collect::<Vec<_>>());
        let pruned = tokio::task::spawn_blocking(move || prune(&logs, &live)).await;
        if let Err(error) = pruned {
            warn!(%error, "cannot remove old output of tasks");
        }
    }
}

/// Returns whether nothing is left.
async fn upload_task(
    store: &Store,
    merges: &Merges,
    task: &TaskId,
    tails: &mut Tails,
    has_ended: bool,
) -> Result<bool, Failure> {
    let TaskId { workload, generation, rank } = task;
    let folder = keys::logs(workload, *generation, *rank);
    let count = |_| tails.lines.unmerged += 1;
    let lines = upload_stream(store, &folder, &tails.lines.tail, count).await?;
    let is_last = has_ended && lines;
    // What the worker before has left stays as it is. An earlier release can have left more than a listing may have.
    if tails.lines.needs_merge(is_last, (MERGED_CHUNKS_MIN, LAST_CHUNKS_MIN))
        && tails.recorder.as_ref().is_some_and(Recorder::can_merge)
    {
        let (store, end, on_disk) =
            (store.clone(), lock(&tails.lines.tail).end(), tails.folder.clone());
        merges.start(task, &mut tails.lines, is_last, async move {
            let allowed = tokio::task::spawn_blocking(move || allow_merge(&on_disk, end)).await;
            allowed.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
            merge(&store, &folder, end, is_last).await.map_err(|error| error.to_string())
        });
    }
    if !has_ended && tails.holds_points() {
        return Ok(lines);
    }
    let begun = Instant::now();
    let folder = keys::metrics_of_task(workload, *generation, *rank);
    // The first segment alone needs no merge.
    let count = |first| tails.points.unmerged += usize::from(first > 0);
    let points = upload_stream(store, &folder, &tails.points.tail, count).await?;
    tails.uploaded = points.then_some(begun);
    let is_last = has_ended && points;
    if tails.points.needs_merge(is_last, (MERGED_SEGMENTS_MIN, 1)) {
        let (store, end, own) = (store.clone(), lock(&tails.points.tail).end(), task.clone());
        merges.start(task, &mut tails.points, is_last, async move {
            compact(&store, &own, end, is_last).await.map_err(|error| error.to_string())
        });
    }
    Ok(lines && points)
}

/// Returns whether nothing is left. `uploaded` gets the first number of each chunk.
async fn upload_stream(
    store: &Store,
    folder: &str,
    tail: &Arc<std::sync::Mutex<Tail>>,
    mut uploaded: impl FnMut(u64),
) -> Result<bool, Failure> {
    for _ in 0..CHUNKS_PER_TURN {
        let chunk = on_tail(tail, |tail| tail.next_chunk()).await?;
        let Some(mut chunk) = chunk else { return Ok(true) };
        let key = format!("{folder}/{}", chunk.name);
        let bytes = Bytes::from(std::mem::take(&mut chunk.bytes));
        let limit = PUT_TIMEOUT + Duration::from_secs(bytes.len() as u64 / SLOW_BYTES_PER_SECOND);
        match timeout(limit, store.put(&key, bytes)).await {
            Ok(Ok(())) => uploaded(chunk.first),
            Ok(Err(error @ StoreError::Denied { .. })) => {
                return Err(Failure::Denied(error.to_string()));
            }
            Ok(Err(error)) => return Err(Failure::Store(error.to_string())),
            Err(_) => {
                return Err(Failure::Store(format!("no answer within {} s", limit.as_secs())));
            }
        }
        on_tail(tail, move |tail| tail.advance(&chunk)).await?;
    }
    Ok(false)
}

async fn on_tail<T: Send + 'static>(
    tail: &Arc<std::sync::Mutex<Tail>>,
    act: impl FnOnce(&mut Tail) -> std::io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let tail = tail.clone();
    let acted = tokio::task::spawn_blocking(move || act(&mut lock(&tail)));
    let result = acted.await.map_err(|error| Failure::Disk(error.to_string()))?;
    result.map_err(|error| Failure::Disk(error.to_string()))
}

/// Tasks with output on disk, the oldest first.
fn former_tasks(logs: &Path) -> Vec<TaskId> {
    let mut found: Vec<(SystemTime, TaskId)> = Vec::new();
    let below = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    for workload in below(logs) {
        let Some(name) = workload.file_name().to_str().and_then(|n| n.parse().ok()) else {
            continue;
        };
        for generation in below(&workload.path()) {
            let Some(number) = numbered(&generation, 'g') else { continue };
            for rank in below(&generation.path()) {
                let Some(rank_number) = numbered(&rank, 'r') else { continue };
                let Ok(rank_number) = u32::try_from(rank_number) else { continue };
                let modified = rank.metadata().and_then(|m| m.modified());
                let (generation, rank) = (Generation(number), Rank(rank_number));
                let task = TaskId { workload: Clone::clone(&name), generation, rank };
                found.push((modified.unwrap_or(SystemTime::UNIX_EPOCH), task));
            }
        }
    }
    found.sort();
    found.into_iter().map(|(_, task)| task).collect()
}

fn numbered(entry: &fs::DirEntry, letter: char) -> Option<u64> {
    entry.file_name().to_str()?.strip_prefix(letter)?.parse().ok()
}

/// Deletes the oldest folders if there are too many. Keeps those of `live` tasks.
fn prune(logs: &Path, live: &[TaskId]) {
    let mut tasks = former_tasks(logs);
    tasks.retain(|task| !live.contains(task));
    let excess = tasks.len().saturating_sub(UPLOADED_FOLDERS_MAX);
    for task in tasks.drain(..excess) {
        let folder = log_folder(logs, &task);
        if let Err(error) = fs::remove_dir_all(&folder) {
            warn!(folder = %folder.display(), %error, "cannot remove old output");
        }
        // The folders above it, if they are empty now.
        for parent in folder.ancestors().skip(1).take(2) {
            let _ = fs::remove_dir(parent);
        }
    }
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;
    use api::protocol::session::{LogLine, LogStream, RankLine, RankReport};
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;
    use crate::output::spool::Spooler;
    use crate::tasks::ledger::Ledger;

    fn task(generation: u64) -> TaskId {
        let workload = "job".parse().expect("a name");
        TaskId { workload, generation: Generation(generation), rank: Rank(0) }
    }

    async fn print(spooler: &Spooler, task: &TaskId, sequence: u64) {
        let text = format!("line {sequence}");
        let line = LogLine { sequence, time_ms: 1, stream: LogStream::Stdout, text };
        assert!(spooler.offer(task, vec![line]));
        spooler.settle(task, true).await;
    }

    fn recorder(spooler: &Spooler, leader_is_current: bool) -> Recorder {
        let ledger = Ledger::new();
        ledger.set_leader_is_current(leader_is_current);
        Recorder::new(task(1), spooler.clone(), Arc::new(ledger))
    }

    /// A worker with one task.
    struct Host {
        folder: tempfile::TempDir,
        store: Store,
        spooler: Spooler,
        recorder: Recorder,
        archive: Archive,
    }

    impl Host {
        /// `listing`: how long each listing of the worker takes.
        async fn start(leader_is_current: bool, listing: Duration) -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            let (objects, logs) = (Arc::new(InMemory::new()), folder.path().to_owned());
            let slow = ThrottleConfig { wait_list_per_call: listing, ..ThrottleConfig::default() };
            let slow = Arc::new(ThrottledStore::new(Arc::clone(&objects), slow));
            let spooler = Spooler::start(logs.clone(), 1 << 20).expect("starts");
            let archive = Archive::start(Store::with_inner(slow, "slow"), logs, Arc::default());
            let recorder = recorder(&spooler, leader_is_current);
            archive.follow(&task(1), recorder.clone()).await;
            // Now it has looked for the tasks of an earlier worker.
            archive.flush(true).await;
            Self { folder, store: Store::with_inner(objects, "store"), spooler, recorder, archive }
        }

        /// Writes a line and a point to the disk.
        async fn write(&self, sequence: u64, requests: f64) {
            let (stream, text) = (LogStream::Stdout, "a line".to_owned());
            assert!(
                self.spooler.offer(&task(1), vec![LogLine { sequence, time_ms: 1, stream, text }])
            );
            let report = RankReport::Measured { metrics: [("requests".into(), requests)].into() };
            self.recorder.record_report(&RankLine { generation: Generation(1), report });
            self.recorder.flush();
            self.spooler.settle(&task(1), false).await;
        }

        /// The number of lines in each file of the store.
        async fn lines(&self) -> Vec<usize> {
            let mut lines = Vec::new();
            for object in self.store.list("jobs/job/logs").await.expect("listed") {
                let text = zstd::decode_all(&*self.store.get(&object.key).await.expect("read"));
                lines.push(String::from_utf8_lossy(&text.expect("zstd")).lines().count());
            }
            lines
        }

        async fn points(&self) -> usize {
            let run = history::metrics::read(&self.store, &task(1).workload, &|_| true).await;
            run.expect("read").series[0].values.len()
        }
    }

    #[tokio::test]
    async fn chunks_are_merged_and_a_worker_without_its_cursor_loses_no_line() {
        let host = Host::start(true, Duration::ZERO).await;
        for sequence in 0..14 {
            host.write(sequence, 1.0).await;
            host.archive.flush(true).await;
        }
        host.archive.ended(&task(1)).await;
        host.archive.flush(true).await;
        while host.lines().await != [13, 1] {
            host.archive.flush(true).await;
        }

        // The host has lost its power, and the next worker finds a line that is not in the store.
        host.write(14, 1.0).await;
        let logs = host.folder.path().to_owned();
        fs::remove_file(log_folder(&logs, &task(1)).join("cursor.json")).expect("removes");
        Archive::start(host.store.clone(), logs, Arc::default()).flush(true).await;
        assert_eq!(host.lines().await, [13, 1, 1]);
    }

    #[tokio::test]
    async fn uploads_go_on_while_listings_hang() {
        let host = Host::start(true, Duration::from_secs(3_600)).await;
        let uploads = async {
            for sequence in 0..30 {
                host.write(sequence, 1.0).await;
                host.archive.flush(true).await;
            }
        };
        timeout(PUT_TIMEOUT, uploads).await.expect("no upload waits for a merge");
        assert_eq!((host.lines().await, host.points().await), (vec![1; 30], 30));
    }

    #[tokio::test]
    async fn a_leader_of_an_earlier_release_finds_all_lines_and_points() {
        let host = Host::start(false, Duration::ZERO).await;
        for sequence in 0..14 {
            host.write(sequence, 0.0).await;
            host.archive.flush(false).await;
        }
        assert_eq!(host.points().await, 14);
        host.archive.ended(&task(1)).await;
        host.archive.flush(true).await;
        assert_eq!(host.lines().await, [1; 14]);
    }

    #[tokio::test]
    async fn the_points_of_an_idle_replica_wait_until_it_has_a_request() {
        let host = Host::start(true, Duration::ZERO).await;
        // With whether the flush is forced, and the points in the store afterwards.
        let steps = [
            (1.0, false, 1),
            (0.0, false, 2),
            (0.0, false, 2),
            (0.0, false, 2),
            (3.0, false, 5),
            (0.0, false, 6),
            (0.0, false, 6),
            (0.0, true, 8),
        ];
        for (sequence, (requests, is_forced, expected)) in (0..).zip(steps) {
            host.write(sequence, requests).await;
            host.archive.flush(is_forced).await;
            assert_eq!(host.points().await, expected);
        }
    }

    #[tokio::test]
    async fn output_waits_on_disk_while_the_store_is_down() {
        let folder = tempfile::tempdir().expect("a folder");
        let (logs, place) = (folder.path().join("logs"), folder.path().join("store"));
        fs::create_dir(&place).expect("creates");
        let uri = format!("file://{}", place.display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let spooler = Spooler::start(logs.clone(), 1 << 20).expect("starts");
        let archive = Archive::start(store.clone(), logs.clone(), spooler.grown.clone());
        archive.follow(&task(1), recorder(&spooler, true)).await;
        // With a file in place of the store's folder, every write fails.
        fs::remove_dir_all(&place).expect("removes");
        fs::write(&place, "").expect("writes");
        print(&spooler, &task(1), 0).await;
        archive.flush(true).await;
        archive.ended(&task(1)).await;
        archive.flush(true).await;

        fs::remove_file(&place).expect("removes");
        fs::create_dir(&place).expect("creates");
        archive.flush(true).await;
        let key = "jobs/job/logs/g1/r0/000000000000.jsonl.zst";
        let stored = store.get(key).await.expect("the object is there");
        let text = zstd::decode_all(stored.as_ref()).expect("zstd");
        assert!(String::from_utf8_lossy(&text).contains("line 0"));

        // The next worker does not upload it again.
        store.delete(key).await.expect("deletes");
        let next = Archive::start(store.clone(), logs, Arc::new(Notify::new()));
        next.flush(true).await;
        assert!(store.get(key).await.is_err(), "it was uploaded again");
    }

    #[test]
    fn only_the_newest_folders_of_ended_tasks_are_kept() {
        let folder = tempfile::tempdir().expect("a folder");
        let logs = folder.path();
        let count = UPLOADED_FOLDERS_MAX as u64 + 3;
        for generation in 0..count {
            let path = log_folder(logs, &task(generation));
            fs::create_dir_all(&path).expect("creates");
            fs::write(path.join("000000000000.jsonl"), "").expect("writes");
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(generation);
            fs::File::open(path).and_then(|f| f.set_modified(modified)).expect("sets its time");
        }
        prune(logs, &[task(1)]);
        let mut kept: Vec<u64> =
            former_tasks(logs).into_iter().map(|task| task.generation.0).collect();
        kept.sort_unstable();
        let expected: Vec<u64> = std::iter::once(1).chain(3..count).collect();
        assert_eq!(kept, expected, "0 and 2 are deleted, 1 is live");
    }
}
