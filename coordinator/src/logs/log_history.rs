//! Reads all log lines of a job, the oldest first: those that workers have written to the object store, and the
//! newest ones in memory.
//!
//! The lines of each task are in order and without repetitions. Where lines are missing, there is a line of the
//! stream "gap" that says how many. At most one file per rank is in memory.

use std::collections::{BTreeMap, VecDeque};
use std::io::Read as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Name, Rank, pb};
use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _};
use store::{Store, keys};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::logs::WindowLine;

/// Largest file after decompression. The files of workers are much smaller.
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// Number of folders that are listed at the same time.
const LISTINGS_AT_ONCE: usize = 16;
/// End of a file's key.
const SEGMENT_SUFFIX: &str = ".jsonl.zst";

/// Longest time until a line is in the store. Workers need at most 5 s, unless the store is slow.
const STORE_WAIT: Duration = Duration::from_secs(10);
/// Time between two looks for new files.
const STORE_POLL: Duration = Duration::from_millis(250);

/// Why lines are missing if nothing else is known.
const NOT_KEPT: &str = "they were not saved";

/// The number of the next line of each task.
pub(crate) type Positions = BTreeMap<(Generation, Rank), u64>;
/// Receives the lines. It is closed when the client leaves.
pub(crate) type LineSink = mpsc::Sender<Result<pb::LogLine, Status>>;

/// A line in the format for clients.
pub(crate) fn to_wire(entry: WindowLine) -> pb::LogLine {
    let WindowLine { generation, rank, line } = entry;
    let stream = match line.stream {
        LogStream::Stdout => "stdout",
        LogStream::Stderr => "stderr",
        LogStream::Gap => "gap",
    };
    pb::LogLine {
        generation: generation.0,
        rank: rank.0,
        time_ms: line.time_ms,
        stream: stream.to_owned(),
        text: line.text,
        sequence: line.sequence,
    }
}

/// The lines of one task: those in the store, then those in memory.
pub(crate) struct TaskLines {
    job: Name,
    generation: Generation,
    rank: Rank,
    /// The files that are not read yet.
    segments: VecDeque<String>,
    /// The last file that was found.
    newest: String,
    stored: VecDeque<LogLine>,
    window: VecDeque<LogLine>,
    pub(crate) next: u64,
    /// Why stored lines could not be read, since the last gap.
    unreadable: Option<String>,
    /// The line after the last gap.
    behind_gap: Option<LogLine>,
}

impl TaskLines {
    /// The lines from number `next` to `entry`. Those before `entry` are only in the store.
    pub(crate) async fn up_to(store: &Store, job: &Name, entry: WindowLine, next: u64) -> Self {
        let WindowLine { generation, rank, line } = entry;
        let window = VecDeque::from([line]);
        Self::new(store, job, generation, rank, window).await.from(next)
    }

    /// Only those from number `next` on.
    fn from(mut self, next: u64) -> Self {
        self.next = next;
        // Files are named by their first line, so the last one that does not start after `next` contains it.
        let later = self.segments.partition_point(|key| first_of(key) <= Some(next));
        self.segments.drain(..later.saturating_sub(1));
        self
    }

    async fn new(
        store: &Store,
        job: &Name,
        generation: Generation,
        rank: Rank,
        window: VecDeque<LogLine>,
    ) -> Self {
        let mut lines = Self {
            job: job.clone(),
            generation,
            rank,
            segments: VecDeque::new(),
            newest: String::new(),
            stored: VecDeque::new(),
            window,
            next: 0,
            unreadable: None,
            behind_gap: None,
        };
        lines.find_segments(store).await;
        lines
    }

    /// Looks for new files in the store.
    async fn find_segments(&mut self, store: &Store) {
        let prefix = keys::logs(&self.job, self.generation, self.rank);
        let objects = match store.list(&prefix).await {
            Ok(objects) => objects,
            Err(error) => return self.unreadable = Some(error.to_string()),
        };
        // The list for rank 1 can also contain files of rank 10.
        let is_own = |key: &String| {
            let file = key.strip_prefix(&prefix).and_then(|rest| rest.strip_prefix('/'));
            file.is_some_and(|file| file.ends_with(SEGMENT_SUFFIX))
        };
        let keys = objects.into_iter().map(|object| object.key).filter(is_own);
        let mut new: Vec<_> = keys.filter(|key| *key > self.newest).collect();
        new.sort();
        self.newest = new.last().unwrap_or(&self.newest).clone();
        self.segments.extend(new);
    }

    /// Waits until earlier lines than this one are in the store. False if there are none.
    async fn finds_more(&mut self, store: &Store, line: &LogLine) -> bool {
        let began = Instant::now();
        let written = UNIX_EPOCH + Duration::from_millis(line.time_ms);
        let age = SystemTime::now().duration_since(written).unwrap_or_default();
        loop {
            self.find_segments(store).await;
            let is_late = age + began.elapsed() >= STORE_WAIT;
            if !self.segments.is_empty() || is_late {
                return !self.segments.is_empty();
            }
            sleep(STORE_POLL).await;
        }
    }

    pub(crate) async fn next(&mut self, store: &Store) -> Option<LogLine> {
        if let Some(line) = self.behind_gap.take() {
            return Some(self.give(line));
        }
        loop {
            if self.stored.is_empty()
                && let Some(key) = self.segments.pop_front()
            {
                match read_segment(store, &key).await {
                    Ok(lines) => self.stored = lines,
                    Err(error) => self.unreadable = Some(error),
                }
                continue;
            }
            let from_window = match (self.stored.front(), self.window.front()) {
                (Some(stored), Some(recent)) => recent.sequence < stored.sequence,
                (stored, _) => stored.is_none(),
            };
            let line = if from_window { self.window.pop_front() } else { self.stored.pop_front() };
            let Some(line) = line else {
                let why = self.unreadable.take()?;
                return Some(gap_line(self.next, 0, format!("later lines are missing: {why}")));
            };
            if line.sequence < self.next {
                continue;
            }
            let is_gap = line.stream == LogStream::Gap;
            if from_window
                && (line.sequence > self.next || is_gap)
                && self.finds_more(store, &line).await
            {
                self.window.push_front(line);
                continue;
            }
            if line.sequence == self.next || is_gap {
                return Some(self.give(line));
            }
            let why = self.unreadable.take();
            let gap = missing_lines(self.next, &line, why.as_deref());
            self.behind_gap = Some(line);
            return Some(gap);
        }
    }

    fn give(&mut self, line: LogLine) -> LogLine {
        self.next = line.sequence.saturating_add(1);
        line
    }
}

/// The message about the missing lines from `next` to `line`.
fn missing_lines(next: u64, line: &LogLine, why: Option<&str>) -> LogLine {
    let count = line.sequence.saturating_sub(next);
    let noun = if count == 1 { "line is" } else { "lines are" };
    let text = format!("{count} {noun} missing: {}", why.unwrap_or(NOT_KEPT));
    gap_line(next, line.time_ms, text)
}

fn gap_line(sequence: u64, time_ms: u64, text: String) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Gap, text }
}

/// Reads one file.
async fn read_segment(store: &Store, key: &str) -> Result<VecDeque<LogLine>, String> {
    let bytes = store.get(key).await.map_err(|error| format!("`{key}`: {error}"))?;
    let parsed = tokio::task::spawn_blocking(move || parse_segment(&bytes)).await;
    let parsed = parsed.unwrap_or_else(|_| Err("it cannot be read".to_owned()));
    parsed.map_err(|error| format!("`{key}`: {error}"))
}

fn parse_segment(bytes: &[u8]) -> Result<VecDeque<LogLine>, String> {
    let decoder = zstd::stream::read::Decoder::new(bytes).map_err(|error| error.to_string())?;
    let mut text = Vec::new();
    let read = decoder.take(SEGMENT_BYTES_MAX + 1).read_to_end(&mut text);
    let bytes = read.map_err(|error| error.to_string())?;
    if bytes as u64 > SEGMENT_BYTES_MAX {
        return Err(format!("it has more than {SEGMENT_BYTES_MAX} bytes after decompression"));
    }
    let mut lines = VecDeque::new();
    for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let parsed = serde_json::from_slice::<LogLine>(line);
        lines.push_back(parsed.map_err(|error| format!("not a log line: {error}"))?);
    }
    lines.make_contiguous().sort_by_key(|line| line.sequence);
    Ok(lines)
}

/// The lines to read.
pub(crate) struct History {
    pub(crate) job: Name,
    /// The ranks whose lines are wanted.
    pub(crate) ranks: std::ops::Range<u32>,
    /// The newest generation.
    pub(crate) generation: Generation,
    /// The lines in memory, in order of arrival.
    pub(crate) window: Vec<WindowLine>,
    /// The first generation, and the number of the first line in it.
    pub(crate) start: (Generation, u64),
}

impl History {
    /// Sends the lines to `sink`, by generation and then by time. Returns the position of each task.
    pub(crate) async fn replay(self, store: &Store, sink: &LineSink) -> Positions {
        let mut window: BTreeMap<(Generation, Rank), VecDeque<LogLine>> = BTreeMap::new();
        for entry in self.window {
            if self.ranks.contains(&entry.rank.0) {
                let key = (entry.generation, entry.rank);
                window.entry(key).or_default().push_back(entry.line);
            }
        }
        let newest = window.keys().map(|(generation, _)| generation.0).max().unwrap_or(0);
        let mut positions = Positions::new();
        let (first, skipped) = self.start;
        for generation in (first.0..=self.generation.0.max(newest)).map(Generation) {
            let next = if generation == first { skipped } else { 0 };
            let opened = stream::iter(self.ranks.clone().map(Rank)).map(|rank| {
                let window = window.remove(&(generation, rank)).unwrap_or_default();
                let lines = TaskLines::new(store, &self.job, generation, rank, window);
                lines.map(move |lines| lines.from(next))
            });
            let mut tasks: Vec<_> = opened.buffered(LISTINGS_AT_ONCE).collect().await;
            let alive = merge_by_time(&mut tasks, store, sink).await;
            let reached = tasks.iter().filter(|task| task.next > 0);
            positions.extend(reached.map(|task| ((task.generation, task.rank), task.next)));
            if !alive {
                break;
            }
        }
        positions
    }
}

/// Sends the lines of several tasks by time, without changing the order within a task. False if the client has
/// left.
async fn merge_by_time(tasks: &mut [TaskLines], store: &Store, sink: &LineSink) -> bool {
    let mut heads = BTreeMap::new();
    for (index, task) in tasks.iter_mut().enumerate() {
        if let Some(line) = task.next(store).await {
            heads.insert((line.time_ms, index), line);
        }
    }
    while let Some(((_, index), line)) = heads.pop_first() {
        let task = &mut tasks[index];
        let entry = WindowLine { generation: task.generation, rank: task.rank, line };
        if sink.send(Ok(to_wire(entry))).await.is_err() {
            return false;
        }
        if let Some(line) = task.next(store).await {
            heads.insert((line.time_ms, index), line);
        }
    }
    true
}

/// The number of a file's first line, which is its name.
fn first_of(key: &str) -> Option<u64> {
    key.rsplit('/').next()?.strip_suffix(SEGMENT_SUFFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use api::config::StoreSection;

    use super::*;

    fn line(sequence: u64, time_ms: u64) -> LogLine {
        LogLine { sequence, time_ms, stream: LogStream::Stdout, text: format!("line {sequence}") }
    }

    fn segment(lines: &[LogLine]) -> Vec<u8> {
        let text: String = lines
            .iter()
            .map(|line| serde_json::to_string(line).expect("serialises") + "\n")
            .collect();
        zstd::encode_all(text.as_bytes(), 1).expect("compresses")
    }

    async fn put(
        store: &Store,
        job: &Name,
        generation: u64,
        rank: u32,
        bytes: Vec<u8>,
        first: u64,
    ) {
        let prefix = keys::logs(job, Generation(generation), Rank(rank));
        let key = format!("{}/{first:012}{SEGMENT_SUFFIX}", prefix.trim_end_matches('/'));
        store.put(&key, bytes.into()).await.expect("stored");
    }

    fn entry(generation: u64, rank: u32, line: LogLine) -> WindowLine {
        WindowLine { generation: Generation(generation), rank: Rank(rank), line }
    }

    #[tokio::test]
    async fn stored_and_recent_lines_are_merged_and_gaps_are_reported() {
        let folder = tempfile::tempdir().expect("a folder");
        let uri = format!("file://{}", folder.path().display());
        let store = Store::open(&StoreSection::default(), &uri).expect("opens");
        let job: Name = "a".parse().expect("a name");
        // Rank 0 of g1: 0–2 stored, 2–3 in the window, then a jump to 6. Rank 1: stored only, then
        // a segment with a flipped byte. g2: only in the window.
        put(&store, &job, 1, 0, segment(&[line(0, 10), line(1, 11)]), 0).await;
        put(&store, &job, 1, 0, segment(&[line(2, 30)]), 2).await;
        put(&store, &job, 1, 1, segment(&[line(0, 20)]), 0).await;
        let mut damaged = segment(&[line(1, 21)]);
        damaged[0] ^= 1;
        put(&store, &job, 1, 1, damaged, 1).await;
        let window = vec![
            entry(1, 0, line(2, 30)),
            entry(1, 0, line(3, 31)),
            entry(1, 0, line(6, 34)),
            entry(2, 0, line(0, 5)),
        ];
        let replay = async |ranks, start| {
            let (job, window) = (job.clone(), window.clone());
            let history = History { job, ranks, generation: Generation(2), window, start };
            let (sink, mut lines) = mpsc::channel(64);
            let positions = history.replay(&store, &sink).await;
            drop(sink);
            let mut seen = Vec::new();
            while let Some(line) = lines.recv().await {
                let pb::LogLine { generation, rank, sequence, stream, text, .. } =
                    line.expect("a line");
                let text = text.split(" missing").next().filter(|_| stream == "gap");
                seen.push(format!("g{generation} r{rank} {sequence} {}", text.unwrap_or_default()));
            }
            (seen, positions)
        };
        let (seen, positions) = replay(0..2, (Generation(1), 0)).await;
        // The damaged segment's gap carries no time of its own, so it stands where it was found.
        assert_eq!(
            seen,
            [
                "g1 r0 0 ",
                "g1 r0 1 ",
                "g1 r1 0 ",
                "g1 r1 1 later lines are",
                "g1 r0 2 ",
                "g1 r0 3 ",
                "g1 r0 4 2 lines are",
                "g1 r0 6 ",
                "g2 r0 0 "
            ]
        );
        let reached: Vec<u64> = positions.into_values().collect();
        assert_eq!(reached, [7, 1, 1]);
        let (seen, _) = replay(0..1, (Generation(1), 3)).await;
        assert_eq!(seen, ["g1 r0 3 ", "g1 r0 4 2 lines are", "g1 r0 6 ", "g2 r0 0 "]);
        assert_eq!(replay(0..1, (Generation(2), 1)).await.0, [""; 0]);
    }
}
