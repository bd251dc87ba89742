//! Replays the log lines that a job's tasks have printed so far and that match a request, ordered
//! by generation and then by time.
//!
//! For a tail request, the start is found by reading backward one compressed frame at a time. The
//! lines are then read forward like any other range, so a long tail needs no extra memory.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Name, Rank, pb};
use futures::stream::{self, StreamExt as _};
use store::Store;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tonic::Status;

use crate::logs::WindowLine;
use crate::logs::selection::{Positions, Selection};
use crate::logs::task_lines::TaskLines;

const OPENED_AT_ONCE: usize = 16;

/// The channel to the client, which closes when the client disconnects.
pub(crate) type LineSink = mpsc::Sender<Result<pb::LogLine, Status>>;

/// Converts a line to its protobuf form.
pub(crate) fn to_wire(generation: Generation, rank: Rank, line: LogLine) -> pb::LogLine {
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
        starts: Vec::new(),
    }
}

/// A job's log up to the present.
pub(crate) struct History {
    pub(crate) job: Name,
    pub(crate) ranks: u32,
    /// The newest generation.
    pub(crate) generation: Generation,
    /// The lines in memory, in order of arrival.
    pub(crate) window: Vec<WindowLine>,
}

impl History {
    /// Sends the selected lines to `sink`. Returns each task's next sequence number, or `None` if
    /// the client has disconnected.
    pub(crate) async fn replay(
        self,
        store: &Store,
        selection: &Selection,
        sink: &LineSink,
    ) -> Option<Positions> {
        let mut window: BTreeMap<_, Vec<LogLine>> = BTreeMap::new();
        for entry in self.window {
            window.entry((entry.generation, entry.rank)).or_default().push(entry.line);
        }

        let newest = window.keys().map(|(generation, _)| *generation).fold(self.generation, Generation::max);
        let ranks = selection.rank.map_or(0..self.ranks, |rank| rank.0..rank.0.saturating_add(1));
        let (mut tasks, mut positions) = (Vec::new(), Positions::new());
        for generation in selection.generations(newest) {
            let opened = stream::iter(ranks.clone().map(Rank)).map(|rank| {
                let window = window.remove(&(generation, rank)).unwrap_or_default();
                let opened = TaskLines::open(store, &self.job, (generation, rank), window);
                async move {
                    let mut task = opened.await;
                    task.seek(selection.numbers(generation, rank));
                    task.narrow(&selection.times).await;
                    task
                }
            });
            tasks.extend(opened.buffered(OPENED_AT_ONCE).collect::<Vec<_>>().await);
            if selection.tail.is_none() && !selection.by_time {
                send(&mut std::mem::take(&mut tasks), selection, sink, &mut positions).await?;
            }
        }

        if let Some(count) = selection.tail {
            seek_tail(&mut tasks, selection, count).await;
            let start = |task: &TaskLines| pb::LogPosition {
                generation: task.generation.0,
                rank: task.rank.0,
                sequence: task.left().start,
            };
            let starts = tasks.iter().map(start).filter(|start| start.sequence > 0).collect();
            sink.send(Ok(pb::LogLine { starts, ..Default::default() })).await.ok()?;
        }

        for tasks in tasks.chunk_by_mut(|a, b| selection.by_time || a.generation == b.generation) {
            send(tasks, selection, sink, &mut positions).await?;
        }
        Some(positions)
    }
}

/// Merges several tasks' lines by time and sends them, keeping the order within each task.
async fn send(
    tasks: &mut [TaskLines],
    selection: &Selection,
    sink: &LineSink,
    positions: &mut Positions,
) -> Option<()> {
    let mut heads = BTreeMap::new();
    let mut due: Vec<usize> = (0..tasks.len()).collect();
    loop {
        for index in due.drain(..) {
            let task = &mut tasks[index];
            match task.next(selection).await {
                Some(line) => drop(heads.insert((line.time_ms, index), line)),
                None => {
                    positions.insert((task.generation, task.rank), task.left().start);
                    // Release the task's buffered file.
                    task.seek(0..0);
                }
            }
        }

        let Some(((_, index), line)) = heads.pop_first() else { return Some(()) };
        sink.send(Ok(to_wire(tasks[index].generation, tasks[index].rank, line))).await.ok()?;
        due.push(index);
    }
}

/// Moves each task to the start of its share of the newest `count` lines. Gaps are not counted, but
/// any gap that could hide such a line stays in the range.
async fn seek_tail(tasks: &mut [TaskLines], selection: &Selection, mut count: u64) {
    let mut readers: Vec<Backward<'_>> = tasks.iter_mut().map(Backward::new).collect();
    let mut heads = BTreeMap::new();
    let mut due: Vec<usize> = (0..readers.len()).collect();
    loop {
        for index in due.drain(..) {
            let reader = &mut readers[index];
            // Processes can outlive their generation, so normally only the time shows which line is
            // newer. A single rank's lines are paginated, however, and need the same order in both
            // directions.
            let generation =
                selection.rank.filter(|_| !selection.by_time).map(|_| reader.task.generation);
            if let Some(mark) = reader.next(selection, count).await {
                heads.insert((generation, mark.time_ms, index), mark);
            }
        }

        if count == 0 {
            break;
        }
        let Some(((.., index), mark)) = heads.pop_last() else { break };
        count -= u64::from(mark.is_selected);
        due.push(index);
    }

    for ((.., index), mark) in heads {
        readers[index].numbers.start = mark.sequence.saturating_add(1);
    }
    for reader in readers {
        reader.task.seek(reader.numbers);
    }
}

/// A line without its text.
struct Mark {
    sequence: u64,
    time_ms: u64,
    is_selected: bool,
}

/// Reads a task's lines from newest to oldest.
struct Backward<'a> {
    task: &'a mut TaskLines,
    numbers: Range<u64>,
    /// All lines from this sequence number on have been read.
    end: u64,
    marks: VecDeque<Mark>,
}

impl<'a> Backward<'a> {
    fn new(task: &'a mut TaskLines) -> Self {
        let numbers = task.left();
        Self { task, end: numbers.end, numbers, marks: VecDeque::new() }
    }

    /// Returns the next selected line, going backward. Also returns the last line of each frame,
    /// whose time lets the search stop in a task with no matches. `count` is the most selected
    /// lines that the caller still needs.
    async fn next(&mut self, selection: &Selection, count: u64) -> Option<Mark> {
        while self.marks.is_empty() && self.end > self.numbers.start {
            let start = self.task.frame_before(self.end).await.max(self.numbers.start);
            self.task.seek(start..self.end);
            while let Some(line) = self.task.read().await {
                consume_budget().await;
                if line.stream != LogStream::Gap {
                    self.marks.pop_back_if(|mark| !mark.is_selected);
                    if self.marks.len() as u64 > count.saturating_add(1) {
                        self.marks.pop_front();
                    }
                    let LogLine { sequence, time_ms, .. } = line;
                    let is_selected = selection.takes(&line, 0);
                    self.marks.push_back(Mark { sequence, time_ms, is_selected });
                }
            }

            self.task.seek(0..0);
            self.end = start;
        }
        self.marks.pop_back()
    }
}
