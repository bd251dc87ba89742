//! Spools task logs and metric points to the worker's disk. Each stream is split into segment
//! files, named after the sequence number of their first line or point. A dedicated thread does the
//! writing, so that no task waits for a slow disk.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::TaskId;
use api::protocol::session::{LogLine, LogStream};
use history::metrics::Segment;
use tokio::sync::{Notify, mpsc, oneshot};
use tracing::{debug, warn};

use crate::host::folder::log_folder;

/// Batches of lines that can wait for the disk. Each has at most 16 KiB of text.
const QUEUE_BATCHES: usize = 1_024;
/// Each segment gets this fraction (1/N) of the size limit. The oldest segment is deleted when the
/// limit is exceeded.
const SEGMENTS_PER_SPOOL: u64 = 8;
/// Largest size of a segment.
const MAX_SEGMENT_BYTES: u64 = 4 << 20;
/// Bytes per upload before compression.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;
const DROPPED_NOTE_FILE: &str = "dropped.jsonl";

/// The two streams that a task writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpoolStream {
    /// Log output, as JSON lines.
    Lines,
    /// Metric points, as batches in the store's format.
    Points,
}

impl SpoolStream {
    pub(crate) fn folder(self, logs_dir: &Path, task: &TaskId) -> PathBuf {
        match self {
            Self::Lines => log_folder(logs_dir, task),
            Self::Points => log_folder(logs_dir, task).join("metrics"),
        }
    }

    fn suffix(self) -> &'static str {
        if self == Self::Lines { ".jsonl" } else { ".points" }
    }
}

/// Returns a note that lines are missing. `sequence` is the number of the last missing line.
pub(crate) fn gap_line(sequence: u64, time_ms: u64, text: String) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Gap, text }
}

enum SpoolCommand {
    Lines { task: TaskId, lines: Vec<LogLine> },
    Points { task: TaskId, batch: Segment },
    Flush { task: TaskId, is_last: bool, done: oneshot::Sender<()> },
}

/// A handle to the writer thread, which exits when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Spooler {
    commands: mpsc::Sender<SpoolCommand>,
    /// Notified when there are enough new lines on disk for an upload.
    pub(crate) upload_ready: Arc<Notify>,
    /// Bytes kept per task and stream.
    pub(crate) max_bytes: u64,
}

impl Spooler {
    pub(crate) fn start(logs_dir: PathBuf, max_bytes: u64) -> io::Result<Self> {
        let (commands, mut inbox) = mpsc::channel(QUEUE_BATCHES);
        let upload_ready = Arc::new(Notify::new());
        let notify = upload_ready.clone();

        std::thread::Builder::new().name("worker-logs".into()).spawn(move || {
            let mut spools: BTreeMap<(TaskId, SpoolStream), Spool> = BTreeMap::new();
            let open = |(task, stream): &(TaskId, SpoolStream)| {
                Spool::new(stream.folder(&logs_dir, task), *stream, max_bytes)
            };

            let mut new_bytes = 0;
            while let Some(command) = inbox.blocking_recv() {
                match command {
                    SpoolCommand::Lines { task, lines } => {
                        new_bytes += spools
                            .entry((task, SpoolStream::Lines))
                            .or_insert_with_key(open)
                            .append(lines);
                    }
                    SpoolCommand::Points { task, batch } => {
                        let spool =
                            spools.entry((task, SpoolStream::Points)).or_insert_with_key(open);
                        new_bytes += spool.append_points(&batch);
                        // Upload the first batch promptly. Readers can only notice that a stream's
                        // end is missing if they have its start.
                        if batch.first == 0 && !batch.is_last {
                            notify.notify_one();
                        }
                    }
                    SpoolCommand::Flush { task, is_last, done } => {
                        if is_last {
                            spools.retain(|(other, _), _| *other != task);
                        }
                        // The caller may have stopped waiting.
                        let _ = done.send(());
                    }
                }

                if new_bytes >= CHUNK_BYTES as u64 {
                    new_bytes = 0;
                    notify.notify_one();
                }
            }
        })?;
        Ok(Self { commands, upload_ready, max_bytes })
    }

    /// Queues lines without waiting. Returns false if the queue is full.
    pub(crate) fn try_queue_lines(&self, task: &TaskId, lines: Vec<LogLine>) -> bool {
        self.commands.try_send(SpoolCommand::Lines { task: task.clone(), lines }).is_ok()
    }

    /// Queues points without waiting. If they are lost, readers see that their numbers are missing.
    pub(crate) fn try_queue_points(&self, task: &TaskId, batch: Segment) {
        let _ = self.commands.try_send(SpoolCommand::Points { task: task.clone(), batch });
    }

    /// Waits until there is room in the queue.
    pub(crate) async fn wait_for_capacity(&self) {
        // Reserving fails only during shutdown.
        let _ = self.commands.reserve().await;
    }

    /// Waits until the task's queued lines and points are on disk, or lost because the disk is
    /// full. `is_last` means that no more will follow.
    pub(crate) async fn flush(&self, task: &TaskId, is_last: bool) {
        let (done, flush_ack) = oneshot::channel();
        if self
            .commands
            .send(SpoolCommand::Flush { task: task.clone(), is_last, done })
            .await
            .is_ok()
        {
            let _ = flush_ack.await;
        }
    }
}

/// Writes the segments of a task.
struct Spool {
    folder: PathBuf,
    stream: SpoolStream,
    max_bytes: u64,
    segment_bytes: u64,
    current_file: Option<File>,
    /// Each segment as (first sequence number, size in bytes), oldest first. The last segment is
    /// being written.
    segments: VecDeque<(u64, u64)>,
    /// The gap note and the count for lines that could not be written. The note is written before
    /// the next line.
    lost_lines: Option<(LogLine, u64)>,
}

impl Spool {
    fn new(folder: PathBuf, stream: SpoolStream, max_bytes: u64) -> Self {
        let segment_bytes = (max_bytes / SEGMENTS_PER_SPOOL).clamp(1, MAX_SEGMENT_BYTES);
        let current_file = None;
        let segments = VecDeque::new();
        let lost_lines = None;
        Self { folder, stream, max_bytes, segment_bytes, current_file, segments, lost_lines }
    }

    /// Returns the number of written bytes.
    fn append(&mut self, lines: Vec<LogLine>) -> u64 {
        let mut bytes_written = 0;
        for line in lines {
            match self.append_line(&line) {
                Ok(bytes) => bytes_written += bytes,
                Err(error) => self.record_lost_line(&line, &error),
            }
        }
        bytes_written
    }

    fn record_lost_line(&mut self, line: &LogLine, error: &io::Error) {
        if self.lost_lines.is_none() {
            warn!(folder = %self.folder.display(), %error, "cannot write a task's output to disk");
        }
        let count = self.lost_lines.take().map_or(1, |(_, previous_count)| previous_count + 1);
        let text = format!("cannot write them to disk: {error}");
        self.lost_lines = Some((gap_line(line.sequence, line.time_ms, text), count));
    }

    fn append_line(&mut self, line: &LogLine) -> io::Result<u64> {
        // 96 bytes cover the other JSON fields.
        let mut bytes = Vec::with_capacity(line.text.len() + 96);
        let mut first_sequence = line.sequence;
        if let Some((note, count)) = &self.lost_lines {
            let text = format!("{count} lines are missing here: {}", note.text);
            serde_json::to_writer(&mut bytes, &LogLine { text, ..note.clone() })?;
            bytes.push(b'\n');
            first_sequence = note.sequence;
        }

        serde_json::to_writer(&mut bytes, line)?;
        bytes.push(b'\n');
        let bytes_written = self.write(first_sequence, &bytes)?;
        self.lost_lines = None;
        Ok(bytes_written)
    }

    /// Returns the number of written bytes.
    fn append_points(&mut self, batch: &Segment) -> u64 {
        self.write(batch.first, &batch.encode()).unwrap_or_else(|error| {
            debug!(folder = %self.folder.display(), %error, "cannot write a task's metrics to disk");
            0
        })
    }

    /// Writes all of `bytes` or nothing. `first_sequence` is the number of their first line or
    /// point.
    fn write(&mut self, first_sequence: u64, bytes: &[u8]) -> io::Result<u64> {
        let is_full = self.segments.back().is_none_or(|(_, bytes)| *bytes >= self.segment_bytes);
        if is_full || self.current_file.is_none() {
            fs::create_dir_all(&self.folder)?;
            let path = segment_path(&self.folder, self.stream, first_sequence);
            self.current_file = Some(OpenOptions::new().create_new(true).append(true).open(path)?);
            self.segments.push_back((first_sequence, 0));
        }

        let (Some(file), Some((_, length))) = (&mut self.current_file, self.segments.back_mut())
        else {
            return Err(io::Error::other("no segment is open"));
        };
        if let Err(error) = file.write_all(bytes) {
            file.set_len(*length)?;
            return Err(error);
        }
        *length += bytes.len() as u64;

        if let Err(error) = self.enforce_size_limit() {
            // Only warn, since the new bytes were written.
            warn!(folder = %self.folder.display(), %error, "cannot delete old output of a task");
        }
        Ok(bytes.len() as u64)
    }

    fn enforce_size_limit(&mut self) -> io::Result<()> {
        let mut total: u64 = self.segments.iter().map(|(_, bytes)| bytes).sum();
        let mut oldest_retained = None;
        while total > self.max_bytes && self.segments.len() > 1 {
            let Some((first_sequence, bytes)) = self.segments.pop_front() else { break };
            fs::remove_file(segment_path(&self.folder, self.stream, first_sequence))?;
            total -= bytes;
            oldest_retained = self.segments.front().map(|(first_sequence, _)| *first_sequence);
        }

        let Some(first_sequence) = oldest_retained.filter(|_| self.stream == SpoolStream::Lines)
        else {
            return Ok(());
        };
        let text = format!(
            "{first_sequence} lines are missing here: deleted because of worker.log_bytes = {}",
            self.max_bytes
        );
        let temp_path = self.folder.join("dropped.tmp");
        fs::write(
            &temp_path,
            serde_json::to_vec(&gap_line(first_sequence.saturating_sub(1), 0, text))?,
        )?;
        fs::rename(temp_path, self.folder.join(DROPPED_NOTE_FILE))
    }
}

pub(super) fn segment_path(folder: &Path, stream: SpoolStream, first_sequence: u64) -> PathBuf {
    folder.join(format!("{first_sequence:012}{}", stream.suffix()))
}

pub(super) fn list_segments(folder: &Path, stream: SpoolStream) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut segment_starts: Vec<u64> = entries
        .filter_map(|entry| {
            entry.ok()?.file_name().to_str()?.strip_suffix(stream.suffix())?.parse().ok()
        })
        .collect();
    segment_starts.sort_unstable();
    Ok(segment_starts)
}

#[cfg(test)]
mod tests {
    use history::metrics::{Point, Series, SeriesLabel};

    use super::*;
    use crate::output::tail::SpoolReader;

    fn line(sequence: u64) -> LogLine {
        let text = format!("line {sequence} {}", "x".repeat(40));
        LogLine { sequence, time_ms: 1, stream: LogStream::Stdout, text }
    }

    fn read_all(reader: &mut SpoolReader) -> Vec<LogLine> {
        let mut lines = Vec::new();
        while let Some(chunk) = reader.next_chunk().expect("reads") {
            let bytes = zstd::decode_all(chunk.bytes.as_slice()).expect("decompresses");
            let text = String::from_utf8(bytes).expect("text");
            let chunk_start = lines.len();
            lines.extend(text.lines().map(|l| serde_json::from_str::<LogLine>(l).expect("a line")));
            assert_eq!(lines[chunk_start].sequence, chunk.first_sequence);
            reader.advance(&chunk).expect("writes");
        }
        lines
    }

    #[test]
    fn a_tail_sees_every_line_once_across_segments_and_restarts() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut spool = Spool::new(folder.path().to_owned(), SpoolStream::Lines, 1 << 20);
        spool.segment_bytes = 300;
        let mut lines_read = Vec::new();
        let mut next = 0;
        for count in [1, 2, 7, 30] {
            spool.append((next..next + count).map(line).collect());
            next += count;
            lines_read.extend(read_all(&mut SpoolReader::open(
                folder.path().to_owned(),
                SpoolStream::Lines,
            )));
        }

        assert!(list_segments(folder.path(), SpoolStream::Lines).expect("lists").len() > 5);
        assert_eq!(lines_read, (0..next).map(line).collect::<Vec<_>>());
    }

    #[test]
    fn deleted_lines_leave_a_gap_note() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut spool = Spool::new(folder.path().to_owned(), SpoolStream::Lines, 4_000);
        let mut reader = SpoolReader::open(folder.path().to_owned(), SpoolStream::Lines);
        spool.append((0..3).map(line).collect());
        assert_eq!(read_all(&mut reader).len(), 3);

        spool.append((3..200).map(line).collect());
        let retained_segments = list_segments(folder.path(), SpoolStream::Lines).expect("lists");
        let size = |first_sequence: &u64| {
            fs::metadata(segment_path(folder.path(), SpoolStream::Lines, *first_sequence))
                .map(|f| f.len())
        };
        let bytes: u64 = retained_segments
            .iter()
            .map(|first_sequence| size(first_sequence).expect("a file"))
            .sum();
        assert!(bytes <= 4_000, "{bytes} bytes are kept");
        let note = fs::read_to_string(folder.path().join(DROPPED_NOTE_FILE)).expect("a note");
        assert!(note.contains(&format!("{} lines are missing", retained_segments[0])), "{note}");

        let lines = read_all(&mut reader);
        assert_eq!(
            (lines[0].stream, lines[0].sequence),
            (LogStream::Gap, retained_segments[0] - 1)
        );
        assert!(
            lines[0].text.starts_with(&format!("{} lines are missing", retained_segments[0] - 3))
        );
        assert_eq!(lines[1..], (retained_segments[0]..200).map(line).collect::<Vec<_>>());
    }

    #[test]
    fn unwritable_lines_leave_a_gap_note() {
        let folder = tempfile::tempdir().expect("a folder");
        let blocked_path = folder.path().join("logs");
        fs::write(&blocked_path, "a file where the folder should be").expect("writes");
        let mut spool = Spool::new(blocked_path.clone(), SpoolStream::Lines, 1 << 20);
        spool.append((0..5).map(line).collect());
        fs::remove_file(&blocked_path).expect("removes");
        spool.append((5..7).map(line).collect());

        let lines = read_all(&mut SpoolReader::open(blocked_path, SpoolStream::Lines));
        assert_eq!((lines[0].stream, lines[0].sequence), (LogStream::Gap, 4));
        assert!(lines[0].text.starts_with("5 lines are missing here: cannot write them to disk"));
        assert_eq!(lines[1..], [line(5), line(6)]);
    }

    #[test]
    fn points_upload_once_and_lost_points_become_gaps() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path();
        let stream = SpoolStream::Points;
        let mut spool = Spool::new(path.to_owned(), stream, 8_000);
        let mut write = |steps: std::ops::Range<u64>| {
            for step in steps {
                let generation = api::Generation(1);
                let rank = api::Rank(0);
                let mut series = Series::new(SeriesLabel {
                    name: "a".into(),
                    generation,
                    rank,
                    has_implicit_steps: false,
                });
                series.push(Point { step, time_ms: 100_000 * step, value: 0.5 });
                let batch = Segment {
                    first: step,
                    end: step + 1,
                    series: vec![series],
                    ..Segment::default()
                };
                spool.append_points(&batch);
            }
        };

        let mut uploaded_segments = Vec::new();
        let mut upload_pending = || {
            // Reopen the reader, as after a worker restart.
            let mut reader = SpoolReader::open(path.to_owned(), stream);
            while let Some(chunk) = reader.next_chunk().expect("reads") {
                uploaded_segments
                    .push(Segment::decode(&chunk.bytes, &|_| true).expect("a segment"));
                reader.advance(&chunk).expect("writes");
            }
        };

        write(0..3);
        upload_pending();

        write(3..100);
        let retained_segments = list_segments(path, stream).expect("lists");
        let mut bytes = fs::read(segment_path(path, stream, retained_segments[2])).expect("reads");
        bytes[30] ^= 1;
        fs::write(segment_path(path, stream, retained_segments[2]), bytes).expect("writes");
        upload_pending();

        let joined = Segment::join(uploaded_segments);
        let expected =
            (0..3).chain(retained_segments[0]..100).filter(|step| *step != retained_segments[2]);
        assert_eq!(joined.series[0].steps, Vec::from_iter(expected));
        assert_eq!(
            Vec::from_iter(joined.gaps.iter().map(|gap| gap.point_count)),
            [retained_segments[0] - 3, 1]
        );
        assert!(joined.gaps[0].reason.contains("worker.log_bytes"), "{:?}", joined.gaps);
    }
}
