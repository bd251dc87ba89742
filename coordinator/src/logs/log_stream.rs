//! Streams a job's log lines to a client. In follow mode, new lines are sent until the job ends.

use std::sync::Arc;
use std::time::Duration;

use api::protocol::session::LogStream;
use api::{Generation, Name, pb};
use coordinator_core::Records;
use store::Store;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::leader::leadership::Leadership;
use crate::logs::log_history::{History, LineSink, to_wire};
use crate::logs::selection::{Positions, Selection};
use crate::logs::task_lines::TaskLines;
use crate::logs::{LogReader, LogWindow, WindowLine};
use crate::raft_node::RaftHandle;
use crate::rpc::reply::find_any;
use crate::rpc::status::leadership_lost;

/// The number of lines buffered for a slow client.
const LINES_MAX: usize = 64;
/// Workers may still send lines after a job ends, so the stream stays open until they are quiet for
/// this long.
const DRAIN_QUIET: Duration = Duration::from_millis(300);
/// The stream closes no later than this after the job ends.
const DRAIN_MAX: Duration = Duration::from_secs(3);

/// The parts of a workload's status that log streaming needs.
struct Workload {
    id: Name,
    generation: Generation,
    ranks: u32,
    ended: bool,
}

impl Workload {
    fn find(records: &Records, text: &str) -> Result<Self, Status> {
        let (_, found, _) = find_any(records, text)?;
        let status = found.status;
        // Spare processes log under the numbers that follow the ranks.
        let ranks = status.ranks_most.saturating_add(status.spares_most);
        let ended = status.phase.is_terminal();
        Ok(Self { id: found.id, generation: status.generation, ranks, ended })
    }
}

/// The handles needed to read stored and recent log lines.
#[derive(Clone)]
pub(crate) struct LogSources {
    pub(crate) store: Store,
    pub(crate) window: Arc<LogWindow>,
    pub(crate) raft: RaftHandle,
}

impl LogSources {
    /// Starts streaming a workload's lines, and returns the receiver.
    pub(crate) fn open(
        self,
        leadership: &Leadership,
        request: &pb::LogsRequest,
    ) -> Result<mpsc::Receiver<Result<pb::LogLine, Status>>, Status> {
        let workload = Workload::find(&self.raft.records(), &request.job)?;
        let selection = Selection::new(request)?;

        let (sink, lines) = mpsc::channel(LINES_MAX);
        tokio::spawn(self.stream(
            workload,
            selection,
            request.follow,
            leadership.over.clone(),
            sink,
        ));
        Ok(lines)
    }

    /// Sends the lines to `sink`. With `follow`, continues until the workload ends, the client
    /// disconnects, or the term ends.
    async fn stream(
        self,
        workload: Workload,
        selection: Selection,
        follows: bool,
        over: CancellationToken,
        sink: LineSink,
    ) {
        let (window, reader) = self.window.snapshot(&workload.id);
        let (job, generation) = (workload.id.clone(), workload.generation);
        let history = History { job, ranks: workload.ranks, generation, window };

        let reader_left = sink.clone();
        let positions = tokio::select! {
            positions = history.replay(&self.store, &selection, &sink) => positions,
            () = reader_left.closed() => return,
            () = over.cancelled() => return give_up(&sink).await,
        };

        if let Some(positions) = positions.filter(|_| follows) {
            let applied = self.raft.watch_applied();
            let Self { store, raft, .. } = self;
            let follower =
                Follower { workload, selection, reader, positions, applied, raft, store };
            tokio::select! {
                () = follower.run(&sink) => {}
                () = reader_left.closed() => {}
                () = over.cancelled() => give_up(&sink).await,
            }
        }
    }
}

async fn give_up(sink: &LineSink) {
    // A client that does not read this error finds the stream closed.
    let _ = sink.try_send(Err(leadership_lost()));
}

/// Sends new lines as they arrive, after the history has been replayed.
struct Follower {
    workload: Workload,
    selection: Selection,
    reader: LogReader,
    positions: Positions,
    applied: watch::Receiver<u64>,
    raft: RaftHandle,
    store: Store,
}

impl Follower {
    async fn run(mut self, sink: &LineSink) {
        let mut ended_at = None;
        loop {
            let lines = self.reader.read();
            if !lines.is_empty() {
                for line in lines {
                    if !self.give(line, sink).await {
                        return;
                    }
                }
                continue;
            }

            if self.has_ended() && ended_at.is_none() {
                ended_at = Some(Instant::now());
            }
            let quiet_until = ended_at.map(|at| (at + DRAIN_MAX).min(Instant::now() + DRAIN_QUIET));
            tokio::select! {
                () = self.reader.changed() => {}
                changed = self.applied.changed(), if ended_at.is_none() => {
                    if changed.is_err() {
                        return give_up(sink).await;
                    }
                }
                () = sleep_until(quiet_until.unwrap_or_else(Instant::now)), if ended_at.is_some() => return,
            }

            if ended_at.is_some_and(|at| at.elapsed() > DRAIN_MAX) {
                return;
            }
        }
    }

    /// Sends a line, preceded by any missed lines from the store. Returns `false` if the client has
    /// disconnected.
    async fn give(&mut self, entry: WindowLine, sink: &LineSink) -> bool {
        let WindowLine { generation, rank, line } = entry;
        let (numbers, after) =
            (self.selection.numbers(generation, rank), line.sequence.saturating_add(1));
        let next = self.positions.entry((generation, rank)).or_insert(numbers.start);
        if *next >= after.min(numbers.end) {
            return true;
        }

        let send = async |line| sink.send(Ok(to_wire(generation, rank, line))).await.is_ok();
        if line.sequence == *next && line.stream != LogStream::Gap {
            *next = after;
            return !self.selection.takes(&line, 0) || send(line).await;
        }

        let mut lines =
            TaskLines::open(&self.store, &self.workload.id, (generation, rank), vec![line]).await;
        lines.seek(*next..after.min(numbers.end));
        while let Some(line) = lines.next(&self.selection).await {
            if !send(line).await {
                return false;
            }
        }

        *next = lines.left().start;
        true
    }

    fn has_ended(&self) -> bool {
        let found = Workload::find(&self.raft.records(), &format!("@{}", self.workload.id));
        found.map_or(true, |found| found.ended)
    }
}
