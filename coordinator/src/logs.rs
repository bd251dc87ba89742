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

const JOB_BYTES_MAX: usize = 4 << 20;
const TOTAL_BYTES_MAX: usize = 64 << 20;
/// The least recently used jobs are evicted first.
const JOBS_MAX: usize = 1024;
/// Limits the tasks per job whose sequence number is tracked to detect duplicate lines.
const TASKS_MAX: usize = 4096;
/// The size of a line, excluding its text.
const LINE_OVERHEAD: usize = size_of::<WindowLine>();
/// Limits how many lines are copied while the lock is held.
const BATCH_MAX: usize = 256;

/// A log line, with the generation and rank that printed it.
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
    first: u64,
    bytes: usize,
    next_sequence: BTreeMap<(Generation, Rank), u64>,
    changed: watch::Sender<u64>,
    touched: u64,
}

impl JobWindow {
    fn end(&self) -> u64 {
        self.first + self.lines.len() as u64
    }

    fn push(&mut self, task: &TaskId, lines: Vec<LogLine>) {
        let key = (task.generation, task.rank);
        let mut next = self.next_sequence.get(&key).copied().unwrap_or(0);
        for line in lines {
            if line.sequence < next {
                continue;
            }
            next = line.sequence.saturating_add(1);
            self.bytes += line.text.len() + LINE_OVERHEAD;
            let (generation, rank) = key;
            self.lines.push_back(WindowLine { generation, rank, line });
        }
        self.next_sequence.insert(key, next);

        while self.next_sequence.len() > TASKS_MAX {
            self.next_sequence.pop_first();
        }
        while self.bytes > JOB_BYTES_MAX
            && let Some(dropped) = self.lines.pop_front()
        {
            self.bytes -= dropped.line.text.len() + LINE_OVERHEAD;
            self.first += 1;
        }

        self.changed.send_replace(self.end());
    }
}

#[derive(Default)]
struct State {
    jobs: HashMap<Name, JobWindow>,
    bytes: usize,
    clock: u64,
}

impl State {
    fn window(&mut self, job: &Name) -> &mut JobWindow {
        self.clock += 1;
        let window = self.jobs.entry(job.clone()).or_default();
        window.touched = self.clock;
        window
    }

    fn drop_oldest_windows(&mut self) {
        while self.bytes > TOTAL_BYTES_MAX || self.jobs.len() > JOBS_MAX {
            let oldest = self.jobs.iter().min_by_key(|(_, window)| window.touched);
            let Some(oldest) = oldest.map(|(name, _)| name.clone()) else { return };
            if let Some(dropped) = self.jobs.remove(&oldest) {
                self.bytes -= dropped.bytes;
            }
        }
    }
}

/// The newest lines of all jobs.
#[derive(Default)]
pub(crate) struct LogWindow {
    /// Stays valid even if a thread panics while holding the lock.
    state: Mutex<State>,
}

impl LogWindow {
    /// Appends a task's lines, skipping duplicates.
    pub(crate) fn push(&self, task: &TaskId, lines: Vec<LogLine>) {
        let mut state = lock(&self.state);
        let window = state.window(&task.workload);
        let before = window.bytes;
        window.push(task, lines);
        let after = window.bytes;
        state.bytes = state.bytes + after - before;
        state.drop_oldest_windows();
    }

    /// Returns a job's buffered lines in arrival order, and a reader for the lines that follow.
    pub(crate) fn snapshot(self: &Arc<Self>, job: &Name) -> (Vec<WindowLine>, LogReader) {
        let mut state = lock(&self.state);
        let window = state.window(job);
        let lines = window.lines.iter().cloned().collect();
        let (cursor, changed) = (window.end(), window.changed.subscribe());
        state.drop_oldest_windows();
        (lines, LogReader { window: Arc::clone(self), job: job.clone(), cursor, changed })
    }
}

/// A client's position in a job's window.
pub(crate) struct LogReader {
    window: Arc<LogWindow>,
    job: Name,
    cursor: u64,
    changed: watch::Receiver<u64>,
}

impl LogReader {
    /// Returns the next lines in arrival order, without waiting. A slow reader misses dropped
    /// lines, which shows as a jump in sequence numbers.
    pub(crate) fn read(&mut self) -> Vec<WindowLine> {
        self.changed.mark_unchanged();
        let mut state = lock(&self.window.state);
        let window = state.window(&self.job);
        if self.changed.has_changed().is_err() {
            // The lines of this job were dropped, so the reader starts again with the new ones.
            self.changed = window.changed.subscribe();
            self.cursor = 0;
        }

        let skip = self.cursor.saturating_sub(window.first);
        let skip = usize::try_from(skip).unwrap_or(usize::MAX).min(window.lines.len());
        let lines: Vec<_> = window.lines.range(skip..).take(BATCH_MAX).cloned().collect();
        self.cursor = window.first + (skip + lines.len()) as u64;
        lines
    }

    /// Waits for new lines.
    pub(crate) async fn changed(&mut self) {
        // An error means that the lines were dropped. `read` handles this.
        let _ = self.changed.changed().await;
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
        let kept = lock(&window.state).jobs.values().map(|job| job.bytes).sum::<usize>();
        assert!(kept <= JOB_BYTES_MAX && kept > JOB_BYTES_MAX / 2, "{kept}");
        let (kept, _) = window.snapshot(&"loud".parse().expect("a name"));
        assert_eq!(kept.last().map(|entry| entry.line.sequence), Some(999));

        for number in 0..40 {
            window.push(&task(&format!("job-{number}"), 0), lines(300));
        }

        let state = lock(&window.state);
        let total: usize = state.jobs.values().map(|job| job.bytes).sum();
        assert_eq!(total, state.bytes);
        assert!(total <= TOTAL_BYTES_MAX, "{total}");
        assert!(!state.jobs.contains_key(&"loud".parse().expect("a name")), "the oldest was kept");
    }
}
