//! Keeps an in-memory *window* of each job's most recent log lines. Workers write older lines to
//! the object store, and `log_history` reads from both.
//!
//! Log lines are never in the Raft log. A line that a worker sends twice is kept once.

pub(crate) mod log_history;
pub(crate) mod log_stream;
#[cfg(test)]
mod range_tests;
mod selection;
mod task_lines;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use api::lock;
use api::protocol::session::LogLine;
use api::{Generation, Name, Rank, TaskId};
use tokio::sync::watch;

const MAX_BYTES_PER_JOB: usize = 4 << 20;
const MAX_TOTAL_BYTES: usize = 64 << 20;
/// The least recently used jobs are evicted first.
const MAX_JOBS: usize = 1024;
/// Limits the tasks per job whose sequence number is tracked to detect duplicate lines.
const MAX_TASKS_PER_JOB: usize = 4096;
/// The size of a line, excluding its text.
const LINE_OVERHEAD: usize = size_of::<WindowLine>();
/// Limits how many lines are copied while the lock is held.
const MAX_BATCH_SIZE: usize = 256;

/// A log line, with the rank that printed it and its generation (one start of the job's ranks).
#[derive(Clone, Debug)]
pub(crate) struct WindowLine {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    pub(crate) line: LogLine,
}

#[derive(Default)]
struct JobWindow {
    lines: VecDeque<WindowLine>,
    /// The position of `lines[0]` among all lines received for the job.
    first_index: u64,
    bytes: usize,
    next_sequence: BTreeMap<(Generation, Rank), u64>,
    change_tx: watch::Sender<u64>,
    /// The value of `access_counter` when the window was last used.
    last_used: u64,
}

impl JobWindow {
    fn end_index(&self) -> u64 {
        self.first_index + self.lines.len() as u64
    }

    fn push(&mut self, task: &TaskId, lines: Vec<LogLine>) {
        let key = (task.generation, task.rank);
        let mut expected_sequence = self.next_sequence.get(&key).copied().unwrap_or(0);
        for line in lines {
            if line.sequence < expected_sequence {
                continue;
            }
            expected_sequence = line.sequence.saturating_add(1);
            self.bytes += line.text.len() + LINE_OVERHEAD;
            let (generation, rank) = key;
            self.lines.push_back(WindowLine { generation, rank, line });
        }
        self.next_sequence.insert(key, expected_sequence);

        while self.next_sequence.len() > MAX_TASKS_PER_JOB {
            self.next_sequence.pop_first();
        }
        while self.bytes > MAX_BYTES_PER_JOB
            && let Some(evicted_line) = self.lines.pop_front()
        {
            self.bytes -= evicted_line.line.text.len() + LINE_OVERHEAD;
            self.first_index += 1;
        }

        self.change_tx.send_replace(self.end_index());
    }
}

#[derive(Default)]
struct WindowTable {
    jobs: HashMap<Name, JobWindow>,
    bytes: usize,
    access_counter: u64,
}

impl WindowTable {
    fn get_or_create(&mut self, job: &Name) -> &mut JobWindow {
        self.access_counter += 1;
        let window = self.jobs.entry(job.clone()).or_default();
        window.last_used = self.access_counter;
        window
    }

    fn drop_oldest_windows(&mut self) {
        while self.bytes > MAX_TOTAL_BYTES || self.jobs.len() > MAX_JOBS {
            let oldest = self.jobs.iter().min_by_key(|(_, window)| window.last_used);
            let Some(oldest) = oldest.map(|(name, _)| name.clone()) else { return };
            if let Some(evicted_window) = self.jobs.remove(&oldest) {
                self.bytes -= evicted_window.bytes;
            }
        }
    }
}

/// The newest lines of all jobs.
#[derive(Default)]
pub(crate) struct LogWindow {
    /// Stays valid even if a thread panics while holding the lock.
    state: Mutex<WindowTable>,
}

impl LogWindow {
    /// Appends a task's lines, skipping duplicates.
    pub(crate) fn push(&self, task: &TaskId, lines: Vec<LogLine>) {
        let mut state = lock(&self.state);
        let window = state.get_or_create(&task.workload);
        let bytes_before = window.bytes;
        window.push(task, lines);
        let bytes_after = window.bytes;
        state.bytes = state.bytes + bytes_after - bytes_before;
        state.drop_oldest_windows();
    }

    /// Returns a job's buffered lines in arrival order, and a reader for the lines that follow.
    pub(crate) fn snapshot(self: &Arc<Self>, job: &Name) -> (Vec<WindowLine>, LogReader) {
        let mut state = lock(&self.state);
        let window = state.get_or_create(job);
        let lines = window.lines.iter().cloned().collect();
        let cursor = window.end_index();
        let change_rx = window.change_tx.subscribe();
        state.drop_oldest_windows();
        (lines, LogReader { window: Arc::clone(self), job: job.clone(), cursor, change_rx })
    }
}

/// A client's position in a job's window.
pub(crate) struct LogReader {
    window: Arc<LogWindow>,
    job: Name,
    cursor: u64,
    change_rx: watch::Receiver<u64>,
}

impl LogReader {
    /// Returns the next lines in arrival order, without waiting. A slow reader misses dropped
    /// lines, which shows as a jump in sequence numbers.
    pub(crate) fn read(&mut self) -> Vec<WindowLine> {
        self.change_rx.mark_unchanged();
        let mut state = lock(&self.window.state);
        let window = state.get_or_create(&self.job);
        if self.change_rx.has_changed().is_err() {
            // This job's window was evicted and recreated, so continue from the start of the new
            // window.
            self.change_rx = window.change_tx.subscribe();
            self.cursor = 0;
        }

        let skip = self.cursor.saturating_sub(window.first_index);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX).min(window.lines.len());
        let lines: Vec<_> = window.lines.range(skip..).take(MAX_BATCH_SIZE).cloned().collect();
        self.cursor = window.first_index + (skip + lines.len()) as u64;
        lines
    }

    /// Waits for new lines.
    pub(crate) async fn changed(&mut self) {
        // An error means that the job's window was evicted, which `read` handles.
        let _ = self.change_rx.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use api::protocol::session::LogStream;

    use super::*;

    fn task(job: &str, rank: u32) -> TaskId {
        let workload = job.parse().expect("a name");
        TaskId { workload, generation: Generation(1), rank: Rank(rank) }
    }

    fn line(sequence: u64, text: &str) -> LogLine {
        LogLine { sequence, time_ms: sequence, stream: LogStream::Stdout, text: text.to_owned() }
    }

    fn sequences(lines: &[WindowLine]) -> Vec<u64> {
        lines.iter().map(|entry| entry.line.sequence).collect()
    }

    #[test]
    fn repeated_lines_are_kept_once_and_readers_continue_after_the_snapshot() {
        let window = Arc::new(LogWindow::default());
        let task = task("a", 0);
        window.push(&task, vec![line(0, "x"), line(1, "y")]);

        let (lines, mut reader) = window.snapshot(&task.workload);
        assert_eq!(sequences(&lines), [0, 1]);
        assert!(reader.read().is_empty());

        window.push(&task, vec![line(1, "y"), line(2, "z")]);
        assert_eq!(sequences(&reader.read()), [2]);
        assert!(reader.read().is_empty());
    }

    #[test]
    fn the_size_of_one_job_and_of_all_jobs_is_limited() {
        let window = Arc::new(LogWindow::default());
        let text = "x".repeat(8 << 10);
        let lines = |count: u64| (0..count).map(|n| line(n, &text)).collect::<Vec<_>>();

        window.push(&task("loud", 0), lines(1_000));
        let retained_bytes = lock(&window.state).jobs.values().map(|job| job.bytes).sum::<usize>();
        assert!(
            retained_bytes <= MAX_BYTES_PER_JOB && retained_bytes > MAX_BYTES_PER_JOB / 2,
            "{retained_bytes}"
        );
        let (retained_lines, _) = window.snapshot(&"loud".parse().expect("a name"));
        assert_eq!(retained_lines.last().map(|entry| entry.line.sequence), Some(999));

        for number in 0..40 {
            window.push(&task(&format!("job-{number}"), 0), lines(300));
        }

        let state = lock(&window.state);
        let total: usize = state.jobs.values().map(|job| job.bytes).sum();
        assert_eq!(total, state.bytes);
        assert!(total <= MAX_TOTAL_BYTES, "{total}");
        assert!(!state.jobs.contains_key(&"loud".parse().expect("a name")), "the oldest was kept");
    }
}
