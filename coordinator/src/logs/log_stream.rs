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

use crate::leader::leadership::LeaderHandle;
use crate::logs::log_history::{LineSink, LogHistory, to_proto};
use crate::logs::selection::{LogFilter, TaskPositions};
use crate::logs::task_lines::TaskLogReader;
use crate::logs::{LogReader, LogWindow, WindowLine};
use crate::raft_node::RaftHandle;
use crate::rpc::reply::find_workload;
use crate::rpc::status::leadership_lost;

/// The number of lines buffered for a slow client.
const MAX_BUFFERED_LINES: usize = 64;
/// Workers may still send lines after a job ends, so the stream stays open until they are quiet for
/// this long.
const DRAIN_QUIET_PERIOD: Duration = Duration::from_millis(300);
/// The stream closes no later than this after the job ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The parts of a workload's status that log streaming needs.
struct WorkloadLogInfo {
    id: Name,
    generation: Generation,
    rank_count: u32,
    has_ended: bool,
}

impl WorkloadLogInfo {
    fn find(records: &Records, name_or_id: &str) -> Result<Self, Status> {
        let (_, workload, _) = find_workload(records, name_or_id)?;
        let status = workload.status;
        // Spares (standby processes that replace failed ranks) log under rank numbers above those
        // of the real ranks.
        let rank_count = status.peak_ranks.saturating_add(status.peak_spares);
        let has_ended = status.phase.is_terminal();
        Ok(Self { id: workload.id, generation: status.generation, rank_count, has_ended })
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
    pub(crate) fn open_stream(
        self,
        leadership: &LeaderHandle,
        request: &pb::LogsRequest,
    ) -> Result<mpsc::Receiver<Result<pb::LogLine, Status>>, Status> {
        let workload = WorkloadLogInfo::find(&self.raft.records(), &request.job)?;
        let filter = LogFilter::new(request)?;

        let (sink, lines) = mpsc::channel(MAX_BUFFERED_LINES);
        tokio::spawn(self.stream_lines(
            workload,
            filter,
            request.follow,
            leadership.term_ended.clone(),
            sink,
        ));
        Ok(lines)
    }

    /// Sends the lines to `sink`. With `follow`, continues until the workload ends, the client
    /// disconnects, or the term ends.
    async fn stream_lines(
        self,
        workload: WorkloadLogInfo,
        filter: LogFilter,
        follow: bool,
        term_ended: CancellationToken,
        sink: LineSink,
    ) {
        let (window, reader) = self.window.snapshot(&workload.id);
        let job = workload.id.clone();
        let generation = workload.generation;
        let history = LogHistory { job, rank_count: workload.rank_count, generation, window };

        let client_channel = sink.clone();
        let positions = tokio::select! {
            positions = history.replay(&self.store, &filter, &sink) => positions,
            () = client_channel.closed() => return,
            () = term_ended.cancelled() => return send_leadership_lost(&sink).await,
        };

        if let Some(positions) = positions.filter(|_| follow) {
            let applied_index = self.raft.watch_applied();
            let Self { store, raft, .. } = self;
            let follower =
                LogFollower { workload, filter, reader, positions, applied_index, raft, store };
            tokio::select! {
                () = follower.run(&sink) => {}
                () = client_channel.closed() => {}
                () = term_ended.cancelled() => send_leadership_lost(&sink).await,
            }
        }
    }
}

async fn send_leadership_lost(sink: &LineSink) {
    // If the channel is full, the client misses this error and only sees the stream close.
    let _ = sink.try_send(Err(leadership_lost()));
}

/// Sends new lines as they arrive, after the history has been replayed.
struct LogFollower {
    workload: WorkloadLogInfo,
    filter: LogFilter,
    reader: LogReader,
    positions: TaskPositions,
    applied_index: watch::Receiver<u64>,
    raft: RaftHandle,
    store: Store,
}

impl LogFollower {
    async fn run(mut self, sink: &LineSink) {
        let mut ended_at = None;
        loop {
            let lines = self.reader.read();
            if !lines.is_empty() {
                for line in lines {
                    if !self.send_line(line, sink).await {
                        return;
                    }
                }
                continue;
            }

            if self.has_ended() && ended_at.is_none() {
                ended_at = Some(Instant::now());
            }
            let quiet_until =
                ended_at.map(|at| (at + DRAIN_TIMEOUT).min(Instant::now() + DRAIN_QUIET_PERIOD));
            tokio::select! {
                () = self.reader.changed() => {}
                changed = self.applied_index.changed(), if ended_at.is_none() => {
                    if changed.is_err() {
                        return send_leadership_lost(sink).await;
                    }
                }
                () = sleep_until(quiet_until.unwrap_or_else(Instant::now)), if ended_at.is_some() => return,
            }

            if ended_at.is_some_and(|at| at.elapsed() > DRAIN_TIMEOUT) {
                return;
            }
        }
    }

    /// Sends a line, preceded by any missed lines from the store. Returns `false` if the client has
    /// disconnected.
    async fn send_line(&mut self, entry: WindowLine, sink: &LineSink) -> bool {
        let WindowLine { generation, rank, line } = entry;
        let sequences = self.filter.sequence_range(generation, rank);
        let sequence_after_line = line.sequence.saturating_add(1);
        let expected_sequence = self.positions.entry((generation, rank)).or_insert(sequences.start);
        if *expected_sequence >= sequence_after_line.min(sequences.end) {
            return true;
        }

        let send = async |line| sink.send(Ok(to_proto(generation, rank, line))).await.is_ok();
        if line.sequence == *expected_sequence && line.stream != LogStream::Gap {
            *expected_sequence = sequence_after_line;
            // The second argument of `includes` matters only for gaps.
            return !self.filter.includes(&line, 0) || send(line).await;
        }

        let mut task_reader =
            TaskLogReader::open(&self.store, &self.workload.id, generation, rank, vec![line]).await;
        task_reader.seek(*expected_sequence..sequence_after_line.min(sequences.end));
        while let Some(line) = task_reader.next_selected(&self.filter).await {
            if !send(line).await {
                return false;
            }
        }

        *expected_sequence = task_reader.remaining_range().start;
        true
    }

    fn has_ended(&self) -> bool {
        // The `@` prefix selects a workload by id instead of by name.
        let workload =
            WorkloadLogInfo::find(&self.raft.records(), &format!("@{}", self.workload.id));
        workload.map_or(true, |workload| workload.has_ended)
    }
}
