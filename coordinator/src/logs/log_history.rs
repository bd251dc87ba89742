//! Replays the log lines that a job's tasks have printed so far and that match a request. Lines are
//! ordered by generation (one start of the job's ranks) and then by time. A *gap* is a placeholder
//! for lines that were lost.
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
use crate::logs::selection::{LogFilter, TaskPositions};
use crate::logs::task_lines::TaskLogReader;

const MAX_CONCURRENT_OPENS: usize = 16;

/// The channel to the client, which closes when the client disconnects.
pub(crate) type LineSink = mpsc::Sender<Result<pb::LogLine, Status>>;

/// Converts a line to its protobuf form.
pub(crate) fn to_proto(generation: Generation, rank: Rank, line: LogLine) -> pb::LogLine {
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
pub(crate) struct LogHistory {
    pub(crate) job: Name,
    pub(crate) rank_count: u32,
    /// The newest generation.
    pub(crate) generation: Generation,
    /// The lines in memory, in order of arrival.
    pub(crate) window: Vec<WindowLine>,
}

impl LogHistory {
    /// Sends the selected lines to `sink`. Returns each task's next sequence number, or `None` if
    /// the client has disconnected.
    pub(crate) async fn replay(
        self,
        store: &Store,
        filter: &LogFilter,
        sink: &LineSink,
    ) -> Option<TaskPositions> {
        let mut window: BTreeMap<_, Vec<LogLine>> = BTreeMap::new();
        for entry in self.window {
            window.entry((entry.generation, entry.rank)).or_default().push(entry.line);
        }

        let newest_generation =
            window.keys().map(|(generation, _)| *generation).fold(self.generation, Generation::max);
        let ranks = filter.rank.map_or(0..self.rank_count, |rank| rank.0..rank.0.saturating_add(1));
        let mut tasks = Vec::new();
        let mut positions = TaskPositions::new();
        for generation in filter.generations(newest_generation) {
            let open_readers = stream::iter(ranks.clone().map(Rank)).map(|rank| {
                let window = window.remove(&(generation, rank)).unwrap_or_default();
                let open_reader = TaskLogReader::open(store, &self.job, generation, rank, window);
                async move {
                    let mut task = open_reader.await;
                    task.seek(filter.sequence_range(generation, rank));
                    task.narrow_to_time_range(&filter.time_range).await;
                    task
                }
            });
            tasks.extend(open_readers.buffered(MAX_CONCURRENT_OPENS).collect::<Vec<_>>().await);
            if filter.tail.is_none() && !filter.orders_by_time {
                send_merged(&mut std::mem::take(&mut tasks), filter, sink, &mut positions).await?;
            }
        }

        if let Some(count) = filter.tail {
            seek_tail(&mut tasks, filter, count).await;
            let start_position = |task: &TaskLogReader| pb::LogPosition {
                generation: task.generation.0,
                rank: task.rank.0,
                sequence: task.remaining_range().start,
            };
            let starts =
                tasks.iter().map(start_position).filter(|start| start.sequence > 0).collect();
            // The first message of a tail has no text. It tells the client where each task's lines
            // start.
            sink.send(Ok(pb::LogLine { starts, ..Default::default() })).await.ok()?;
        }

        for tasks in
            tasks.chunk_by_mut(|a, b| filter.orders_by_time || a.generation == b.generation)
        {
            send_merged(tasks, filter, sink, &mut positions).await?;
        }
        Some(positions)
    }
}

/// Merges several tasks' lines by time and sends them, keeping the order within each task.
async fn send_merged(
    tasks: &mut [TaskLogReader],
    filter: &LogFilter,
    sink: &LineSink,
    positions: &mut TaskPositions,
) -> Option<()> {
    let mut next_lines = BTreeMap::new();
    let mut to_advance: Vec<usize> = (0..tasks.len()).collect();
    loop {
        for index in to_advance.drain(..) {
            let task = &mut tasks[index];
            match task.next_selected(filter).await {
                Some(line) => drop(next_lines.insert((line.time_ms, index), line)),
                None => {
                    positions.insert((task.generation, task.rank), task.remaining_range().start);
                    // Release the task's buffered file.
                    task.seek(0..0);
                }
            }
        }

        let Some(((_, index), line)) = next_lines.pop_first() else { return Some(()) };
        sink.send(Ok(to_proto(tasks[index].generation, tasks[index].rank, line))).await.ok()?;
        to_advance.push(index);
    }
}

/// Positions each task's reader so that, together, they yield the newest `count` selected lines.
/// Gaps do not count as lines, but a gap stays in the range if its lost lines could belong to the
/// tail.
async fn seek_tail(tasks: &mut [TaskLogReader], filter: &LogFilter, mut count: u64) {
    let mut readers: Vec<ReverseReader<'_>> = tasks.iter_mut().map(ReverseReader::new).collect();
    let mut next_headers = BTreeMap::new();
    let mut to_advance: Vec<usize> = (0..readers.len()).collect();
    loop {
        for index in to_advance.drain(..) {
            let reader = &mut readers[index];
            // This order only selects which lines belong to the tail. Select by time, because a
            // process can still print after the next generation has started. For a single rank,
            // compare generations first, as the forward read does: clients page through those lines
            // and need the same order in both directions.
            let generation =
                filter.rank.filter(|_| !filter.orders_by_time).map(|_| reader.task.generation);
            if let Some(header) = reader.next(filter, count).await {
                next_headers.insert((generation, header.time_ms, index), header);
            }
        }

        if count == 0 {
            break;
        }
        let Some(((.., index), header)) = next_headers.pop_last() else { break };
        count -= u64::from(header.is_selected);
        to_advance.push(index);
    }

    for ((.., index), header) in next_headers {
        readers[index].sequences.start = header.sequence.saturating_add(1);
    }
    for reader in readers {
        reader.task.seek(reader.sequences);
    }
}

/// A line without its text.
struct LineHeader {
    sequence: u64,
    time_ms: u64,
    is_selected: bool,
}

/// Reads a task's lines from newest to oldest.
struct ReverseReader<'a> {
    task: &'a mut TaskLogReader,
    sequences: Range<u64>,
    /// All lines from this sequence number on have been read.
    end: u64,
    headers: VecDeque<LineHeader>,
}

impl<'a> ReverseReader<'a> {
    fn new(task: &'a mut TaskLogReader) -> Self {
        let sequences = task.remaining_range();
        Self { task, end: sequences.end, sequences, headers: VecDeque::new() }
    }

    /// Returns the next selected line, going backward. The last line of each frame is returned even
    /// if it is not selected. Its timestamp lets the caller stop early instead of scanning the
    /// whole log of a task with no matches. The caller needs at most `count` more selected lines.
    async fn next(&mut self, filter: &LogFilter, count: u64) -> Option<LineHeader> {
        while self.headers.is_empty() && self.end > self.sequences.start {
            let start = self.task.frame_before(self.end).await.max(self.sequences.start);
            self.task.seek(start..self.end);
            while let Some(line) = self.task.read().await {
                consume_budget().await;
                if line.stream != LogStream::Gap {
                    self.headers.pop_back_if(|header| !header.is_selected);
                    if self.headers.len() as u64 > count.saturating_add(1) {
                        self.headers.pop_front();
                    }
                    let LogLine { sequence, time_ms, .. } = line;
                    // The second argument matters only for gaps.
                    let is_selected = filter.includes(&line, 0);
                    self.headers.push_back(LineHeader { sequence, time_ms, is_selected });
                }
            }

            // Release the task's buffered file.
            self.task.seek(0..0);
            self.end = start;
        }
        self.headers.pop_back()
    }
}
