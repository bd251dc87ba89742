//! Tests uploading, merging and pruning task output.

use std::fs;
use std::time::SystemTime;

use api::config::StoreSection;
use api::protocol::session::{LogLine, LogStream, RankMessage, RankReport};
use api::{Generation, Rank};
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};

use super::folders::MAX_UPLOADED_FOLDERS;
use super::*;
use crate::output::spool::Spooler;
use crate::tasks::ledger::Ledger;

fn task(generation: u64) -> TaskId {
    let workload = "job".parse().expect("a name");
    TaskId { workload, generation: Generation(generation), rank: Rank(0) }
}

async fn write_line(spooler: &Spooler, task: &TaskId, sequence: u64) {
    let text = format!("line {sequence}");
    let line = LogLine { sequence, time_ms: 1, stream: LogStream::Stdout, text };
    assert!(spooler.try_queue_lines(task, vec![line]));
    spooler.flush(task, true).await;
}

fn recorder(spooler: &Spooler) -> MetricsRecorder {
    MetricsRecorder::new(task(1), spooler.clone(), Arc::new(Ledger::new()))
}

/// A worker with one task.
struct TestWorker {
    folder: tempfile::TempDir,
    store: Store,
    spooler: Spooler,
    recorder: MetricsRecorder,
    archiver: OutputArchiver,
}

impl TestWorker {
    /// Starts a worker whose store listings each take `list_delay`.
    async fn start(list_delay: Duration) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let objects = Arc::new(InMemory::new());
        let logs_dir = folder.path().to_owned();
        let throttle =
            ThrottleConfig { wait_list_per_call: list_delay, ..ThrottleConfig::default() };
        let slow_store = Arc::new(ThrottledStore::new(Arc::clone(&objects), throttle));

        let spooler = Spooler::start(logs_dir.clone(), 1 << 20).expect("starts");
        let archiver =
            OutputArchiver::start(Store::with_inner(slow_store, "slow"), logs_dir, Arc::default());
        let recorder = recorder(&spooler);
        archiver.follow(&task(1), recorder.clone()).await;

        // Wait until the uploader has scanned for a previous worker's tasks.
        archiver.flush(true).await;
        Self { folder, store: Store::with_inner(objects, "store"), spooler, recorder, archiver }
    }

    /// Writes a line and a point to the disk.
    async fn write(&self, sequence: u64, requests: f64) {
        let stream = LogStream::Stdout;
        let text = "a line".to_owned();
        assert!(
            self.spooler
                .try_queue_lines(&task(1), vec![LogLine { sequence, time_ms: 1, stream, text }])
        );
        let report = RankReport::Measured { metrics: [("requests".into(), requests)].into() };
        self.recorder.record_report(&RankMessage { generation: Generation(1), report });
        self.recorder.flush();
        self.spooler.flush(&task(1), false).await;
    }

    /// Returns the number of lines in each stored object.
    async fn stored_line_counts(&self) -> Vec<usize> {
        let mut lines = Vec::new();
        for object in self.store.list("jobs/job/logs").await.expect("listed") {
            let text = zstd::decode_all(&*self.store.get(&object.key).await.expect("read"));
            lines.push(String::from_utf8_lossy(&text.expect("zstd")).lines().count());
        }
        lines
    }

    async fn stored_point_count(&self) -> usize {
        let run = history::metrics::read(&self.store, &task(1).workload, &|_| true).await;
        run.expect("read").series[0].values.len()
    }
}

#[tokio::test]
async fn chunks_are_merged_and_a_worker_without_its_cursor_loses_no_line() {
    let worker = TestWorker::start(Duration::ZERO).await;
    for sequence in 0..14 {
        worker.write(sequence, 1.0).await;
        worker.archiver.flush(true).await;
    }
    worker.archiver.mark_finished(&task(1)).await;
    worker.archiver.flush(true).await;
    while worker.stored_line_counts().await != [13, 1] {
        worker.archiver.flush(true).await;
    }

    // Simulate a power loss, after which the next worker finds a line that is not in the store.
    worker.write(14, 1.0).await;
    let logs_dir = worker.folder.path().to_owned();
    fs::remove_file(log_folder(&logs_dir, &task(1)).join("cursor.json")).expect("removes");
    OutputArchiver::start(worker.store.clone(), logs_dir, Arc::default()).flush(true).await;
    assert_eq!(worker.stored_line_counts().await, [13, 1, 1]);
}

#[tokio::test]
async fn uploads_continue_while_listings_hang() {
    let worker = TestWorker::start(Duration::from_secs(3_600)).await;
    let upload_loop = async {
        for sequence in 0..30 {
            worker.write(sequence, 1.0).await;
            worker.archiver.flush(true).await;
        }
    };
    timeout(PUT_TIMEOUT, upload_loop).await.expect("no upload waits for a merge");
    assert_eq!(
        (worker.stored_line_counts().await, worker.stored_point_count().await),
        (vec![1; 30], 30)
    );
}

#[tokio::test]
async fn idle_replica_holds_points_until_next_request() {
    let worker = TestWorker::start(Duration::ZERO).await;
    // Each step is (requests, forced flush, expected points in the store).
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
        worker.write(sequence, requests).await;
        worker.archiver.flush(is_forced).await;
        assert_eq!(worker.stored_point_count().await, expected);
    }
}

#[tokio::test]
async fn output_waits_on_disk_while_the_store_is_down() {
    let folder = tempfile::tempdir().expect("a folder");
    let logs_dir = folder.path().join("logs");
    let store_dir = folder.path().join("store");
    fs::create_dir(&store_dir).expect("creates");
    let uri = format!("file://{}", store_dir.display());
    let store = Store::open(&StoreSection::default(), &uri).expect("opens");
    let spooler = Spooler::start(logs_dir.clone(), 1 << 20).expect("starts");
    let archiver =
        OutputArchiver::start(store.clone(), logs_dir.clone(), spooler.upload_ready.clone());
    archiver.follow(&task(1), recorder(&spooler)).await;

    // With a file in place of the store's folder, every write fails.
    fs::remove_dir_all(&store_dir).expect("removes");
    fs::write(&store_dir, "").expect("writes");
    write_line(&spooler, &task(1), 0).await;
    archiver.flush(true).await;
    archiver.mark_finished(&task(1)).await;
    archiver.flush(true).await;

    fs::remove_file(&store_dir).expect("removes");
    fs::create_dir(&store_dir).expect("creates");
    archiver.flush(true).await;
    let key = "jobs/job/logs/g1/r0/000000000000.jsonl.zst";
    let stored = store.get(key).await.expect("the object is there");
    let text = zstd::decode_all(stored.as_ref()).expect("zstd");
    assert!(String::from_utf8_lossy(&text).contains("line 0"));

    // The next worker does not upload it again.
    store.delete(key).await.expect("deletes");
    let restarted = OutputArchiver::start(store.clone(), logs_dir, Arc::new(Notify::new()));
    restarted.flush(true).await;
    assert!(store.get(key).await.is_err(), "it was uploaded again");
}

#[test]
fn only_the_newest_folders_of_ended_tasks_are_kept() {
    let folder = tempfile::tempdir().expect("a folder");
    let logs_dir = folder.path();
    let count = MAX_UPLOADED_FOLDERS as u64 + 3;
    for generation in 0..count {
        let path = log_folder(logs_dir, &task(generation));
        fs::create_dir_all(&path).expect("creates");
        fs::write(path.join("000000000000.jsonl"), "").expect("writes");
        let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(generation);
        fs::File::open(path).and_then(|f| f.set_modified(modified)).expect("sets its time");
    }

    prune(logs_dir, &[task(1)]);
    let mut remaining: Vec<u64> =
        tasks_on_disk(logs_dir).into_iter().map(|task| task.generation.0).collect();
    remaining.sort_unstable();
    let expected: Vec<u64> = std::iter::once(1).chain(3..count).collect();
    assert_eq!(remaining, expected, "0 and 2 are deleted, 1 is live");
}
