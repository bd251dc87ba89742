//! Uploads the output of tasks and the points of their metrics to the object store, so that they can still be read when
//! this host or the leader has been lost. While the store is down, they wait on disk.
//!
//! The name of each object begins with the number of its first line or point. After a crash, a chunk may be uploaded
//! again, perhaps with more in it. Readers skip what they have. Small objects are merged.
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
use history::logs::{File, Listing, MERGED_CHUNKS_MIN, merge};
use history::metrics::{MERGED_SEGMENTS_MIN, compact};
use store::{Store, keys};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use crate::host::folder::log_folder;
use crate::output::metrics::Recorder;
use crate::output::spool::Stream;
use crate::output::tail::Tail;

/// Longest time between uploads while the store answers.
const INTERVAL: Duration = Duration::from_secs(5);
/// An upload that takes this much longer than on a slow link is tried again.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const SLOW_BYTES_PER_SECOND: u64 = 8 << 10;
/// A merge of lines is cut off after this time. The next one continues with what is left.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Fewest chunks since the last merge for another one when their task has ended.
const LAST_CHUNKS_MIN: usize = 3;
/// A log with more files is one of an earlier release. Its merge would delay the uploads of other tasks for minutes.
const RESUMED_FILES_MAX: usize = 1_000;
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
    pub(crate) fn start(store: Store, logs: PathBuf, grown: Arc<Notify>) -> Self {
        let (orders, inbox) = mpsc::channel(ORDER_QUEUE);
        let uploader = Uploader {
            store,
            logs,
            tails: BTreeMap::new(),
            ended: VecDeque::new(),
            is_down: false,
            has_more: false,
        };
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
}

/// The streams of a task.
struct Tails {
    lines: Arc<std::sync::Mutex<Tail>>,
    points: Arc<std::sync::Mutex<Tail>>,
    /// Segments of points since the last merge.
    unmerged: usize,
    /// The same for chunks of lines.
    chunks: usize,
    /// Whether its lines are merged. Absent: that depends on what the worker before has stored.
    merges: Option<bool>,
    /// Absent: it is a task of the worker before.
    recorder: Option<Recorder>,
    /// When the last complete upload of points began. Absent: the next one must not wait.
    uploaded: Option<Instant>,
}

impl Tails {
    fn holds_points(&self) -> bool {
        let both = self.recorder.as_ref().zip(self.uploaded);
        both.is_some_and(|(recorder, uploaded)| recorder.can_wait(uploaded.into_std()))
    }
}

struct Uploader {
    store: Store,
    logs: PathBuf,
    tails: BTreeMap<TaskId, Tails>,
    /// Tasks that have ended, the oldest first.
    ended: VecDeque<TaskId>,
    is_down: bool,
    /// Some tasks have more lines than were uploaded in their turn.
    has_more: bool,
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
            let mut flushed = None;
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
                        flushed = Some(done);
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
            if let Some(done) = flushed {
                let _ = done.send(());
            }
        }
    }

    fn follow(&mut self, task: TaskId, recorder: Option<Recorder>) {
        let [lines, points] = [Stream::Lines, Stream::Points].map(|stream| {
            Arc::new(std::sync::Mutex::new(Tail::open(stream.folder(&self.logs, &task), stream)))
        });
        let merges = recorder.is_some().then_some(true);
        let tails =
            Tails { lines, points, unmerged: 0, chunks: 0, merges, recorder, uploaded: None };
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
            match upload_task(&self.store, task, tails, self.ended.contains(task)).await {
                Ok(true) => done.push(task.clone()),
                Ok(false) => has_more = true,
                Err(Failure::Disk(error)) => {
                    // The next upload tries it again.
                    warn!(%task, error, "cannot read the output of a task from disk");
                }
                Err(Failure::Store(error)) => {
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
    task: &TaskId,
    tails: &mut Tails,
    has_ended: bool,
) -> Result<bool, Failure> {
    let TaskId { workload, generation, rank } = task;
    let folder = keys::logs(workload, *generation, *rank);
    if tails.merges.is_none() {
        resume(store, &folder, tails).await?;
    }
    let lines = upload_stream(store, &folder, &tails.lines, |_| tails.chunks += 1).await?;
    let is_last = has_ended && lines;
    let least = if is_last { LAST_CHUNKS_MIN } else { MERGED_CHUNKS_MIN };
    if tails.merges == Some(true) && tails.chunks >= least {
        // The merged ones count, so that there is a last merge.
        tails.chunks = if is_last { 0 } else { LAST_CHUNKS_MIN - 1 };
        if let Ok(Err(error)) = timeout(MERGE_TIMEOUT, merge(store, &folder, is_last)).await {
            warn!(%task, %error, "cannot merge the files of a task's output");
        }
    }
    if !has_ended && tails.holds_points() {
        return Ok(lines);
    }
    let begun = Instant::now();
    let folder = keys::metrics_of_task(workload, *generation, *rank);
    // The first segment alone needs no merge.
    let count = |first| tails.unmerged += usize::from(first > 0);
    let points = upload_stream(store, &folder, &tails.points, count).await?;
    tails.uploaded = points.then_some(begun);
    let is_last = has_ended && points;
    if tails.unmerged >= if is_last { 1 } else { MERGED_SEGMENTS_MIN } {
        // The merged one counts, so that the last merge deletes its parts.
        tails.unmerged = usize::from(!is_last);
        // Nothing is lost, and the next merge includes these segments.
        if let Ok(Err(error)) = timeout(PUT_TIMEOUT, compact(store, task, is_last)).await {
            warn!(%task, %error, "cannot merge the segments of a task's metrics");
        }
    }
    Ok(lines && points)
}

/// Prepares the lines that the worker before has left. Its cursor may be behind the store, and a chunk that begins within a
/// merged file would be ignored.
async fn resume(store: &Store, folder: &str, tails: &mut Tails) -> Result<(), Failure> {
    if on_tail(&tails.lines, |tail| tail.next_chunk()).await?.is_none() {
        return Ok(());
    }
    let files = match timeout(PUT_TIMEOUT, Listing::read(store, folder)).await {
        Ok(Ok(listing)) => listing.files,
        Ok(Err(error)) if error.is_retryable() => return Err(Failure::Store(error.to_string())),
        // If the store answers otherwise, the log is too long to list. Then it has never been merged.
        Ok(Err(_)) | Err(_) => {
            let key = File { first: 0, merged: None }.key(folder);
            return match timeout(PUT_TIMEOUT, store.size(&key)).await {
                Ok(Err(error)) if !error.is_not_found() => Err(Failure::Store(error.to_string())),
                Ok(_) => {
                    tails.merges = Some(false);
                    Ok(())
                }
                Err(_) => Err(Failure::Store("no answer to a listing".into())),
            };
        }
    };
    lock(&tails.lines).skip_to(files.last().map_or(0, |newest| newest.first));
    (tails.chunks, tails.merges) = (files.len(), Some(files.len() <= RESUMED_FILES_MAX));
    Ok(())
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

    fn recorder(spooler: &Spooler) -> Recorder {
        Recorder::new(task(1), spooler.clone(), Arc::new(Ledger::new()))
    }

    async fn following(folder: &Path) -> (Store, Spooler, Recorder, Archive) {
        let uri = format!("file://{}/store", folder.display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let spooler = Spooler::start(folder.join("logs"), 1 << 20).expect("starts");
        let archive = Archive::start(store.clone(), folder.join("logs"), Arc::default());
        let recorder = recorder(&spooler);
        archive.follow(&task(1), recorder.clone()).await;
        // Now it has looked for the tasks of an earlier worker.
        archive.flush(true).await;
        (store, spooler, recorder, archive)
    }

    #[tokio::test]
    async fn chunks_are_merged_and_a_worker_without_its_cursor_loses_no_line() {
        let folder = tempfile::tempdir().expect("a folder");
        let (store, spooler, _, archive) = following(folder.path()).await;
        let batch = |sequence| {
            let (stream, text) = (LogStream::Stdout, "a line".to_owned());
            vec![LogLine { sequence, time_ms: 1, stream, text }]
        };
        for sequence in 0..14 {
            assert!(spooler.offer(&task(1), batch(sequence)));
            spooler.settle(&task(1), false).await;
            archive.flush(true).await;
        }
        let stored = async || {
            let listed = store.list("jobs/job/logs").await.expect("listed");
            let mut lines = Vec::new();
            for object in listed {
                let text = zstd::decode_all(&*store.get(&object.key).await.expect("read"));
                lines.push(String::from_utf8_lossy(&text.expect("zstd")).lines().count());
            }
            lines
        };
        assert_eq!(stored().await, [11, 1, 1, 1]);

        // The host has lost its power.
        drop(archive);
        assert!(spooler.offer(&task(1), batch(14)));
        spooler.settle(&task(1), true).await;
        let logs = folder.path().join("logs");
        fs::remove_file(log_folder(&logs, &task(1)).join("cursor.json")).expect("removes");
        Archive::start(store.clone(), logs, Arc::new(Notify::new())).flush(true).await;
        assert_eq!(stored().await, [13, 2]);
    }

    #[tokio::test]
    async fn the_points_of_an_idle_replica_wait_until_it_has_a_request() {
        let folder = tempfile::tempdir().expect("a folder");
        let (store, spooler, recorder, archive) = following(folder.path()).await;
        // With whether the flush is forced, and the points in the store afterwards.
        for (requests, is_forced, expected) in [
            (1.0, false, 1),
            (0.0, false, 2),
            (0.0, false, 2),
            (0.0, false, 2),
            (3.0, false, 5),
            (0.0, false, 6),
            (0.0, false, 6),
            (0.0, true, 8),
        ] {
            let report = RankReport::Measured { metrics: [("requests".into(), requests)].into() };
            recorder.record_report(&RankLine { generation: Generation(1), report });
            recorder.flush();
            spooler.settle(&task(1), false).await;
            archive.flush(is_forced).await;
            let run = history::metrics::read(&store, &task(1).workload, &|_| true).await;
            assert_eq!(run.expect("read").series[0].values.len(), expected);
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
        archive.follow(&task(1), recorder(&spooler)).await;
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
