//! Defines *samples*: the queued metrics and log lines, which may be dropped if the queue is full.

use api::protocol::session::{LogLine, LogStream, RankReport, TaskEvent, WorkerMessage};
use api::{Generation, TaskId};

/// The size that a metrics report is counted as, which exceeds its real size.
const METRICS_BYTES: usize = 1 << 10;
/// Bytes of a line besides its text, for JSON keys and numbers.
pub(super) const LOG_LINE_OVERHEAD: usize = 128;

pub(super) enum Sample {
    Metrics { task: TaskId, generation: Generation, report: RankReport },
    Logs { task: TaskId, gap: Option<LogGap>, lines: Vec<LogLine>, bytes: usize },
}

impl Sample {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Metrics { .. } => METRICS_BYTES,
            Self::Logs { lines, bytes, .. } => bytes + lines.len() * LOG_LINE_OVERHEAD,
        }
    }

    pub(super) fn to_message(&self) -> WorkerMessage {
        match self {
            Self::Metrics { task, generation, report } => WorkerMessage::Task {
                task: task.clone(),
                event: TaskEvent::Report { generation: *generation, report: report.clone() },
            },
            Self::Logs { task, gap, lines, .. } => {
                let note = gap.iter().map(|gap| LogLine {
                    sequence: gap.sequence,
                    time_ms: gap.time_ms,
                    stream: LogStream::Gap,
                    text: format!(
                        "{} lines are missing here: the worker could not reach a coordinator in \
                         time; the object store may have them",
                        gap.lines
                    ),
                });
                WorkerMessage::Logs {
                    task: task.clone(),
                    lines: note.chain(lines.iter().cloned()).collect(),
                }
            }
        }
    }
}

/// Lines that were dropped from the queue.
#[derive(Clone, Debug)]
pub(super) struct LogGap {
    /// The sequence number of the last dropped line. The note takes this number, so the next line
    /// follows it directly.
    pub(super) sequence: u64,
    pub(super) time_ms: u64,
    pub(super) lines: u64,
}

impl LogGap {
    pub(super) fn merge_earlier(self, earlier: Option<Self>) -> Self {
        Self { lines: self.lines + earlier.map_or(0, |gap| gap.lines), ..self }
    }
}

pub(super) fn is_sample(report: &RankReport) -> bool {
    matches!(report, RankReport::Step(_) | RankReport::Evaluation(_) | RankReport::Busy { .. })
}
