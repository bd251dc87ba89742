//! Reads a task's stdout and stderr, numbers the lines, and forwards them to the leader and to
//! disk. Built-in training never blocks on its output, so lines are dropped if the disk is too
//! slow. A user's process blocks instead, so that none of its output is lost.

use std::io;
use std::os::fd::AsFd;
use std::process;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::protocol::session::{LogLine, LogStream};
use api::{TaskId, now_ms};
use tokio::io::AsyncReadExt;
use tokio::process::{ChildStderr, ChildStdout};
use tokio_util::sync::CancellationToken;

use crate::host::gpu_use::IdleGpuWatcher;
use crate::output::archive::OutputArchiver;
use crate::output::last_error::LastError;
use crate::output::lines::LineSplitter;
use crate::output::metrics::{MetricPatterns, MetricsRecorder};
use crate::output::spool::{Spooler, gap_line};
use crate::output::warnings::PrintedWarnings;
use crate::setup::SetupMarker;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::LogNotes;

/// Bytes read from a pipe at a time.
const READ_BYTES: usize = 16 << 10;
/// The kernel's default pipe buffer size.
const PIPE_BYTES: usize = 64 << 10;
/// Bytes that a line has on disk besides its text.
const LINE_OVERHEAD_BYTES: usize = 96;

/// How often the worker adds its own messages (*notes*) to the task's log.
const NOTES_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its setup the launcher, `cluster exec`, may still report that it could not start
/// the program.
const EXEC_FAILURE_WINDOW: Duration = Duration::from_secs(1);
/// A user's program waits when this much of its output is not in the object store yet.
const MAX_UNSTORED_BYTES: u64 = 2 << 20;

/// Reads the output of one task.
pub(crate) struct OutputCapture {
    task: TaskId,
    ledger: Arc<Ledger>,
    spooler: Spooler,
    next_sequence: u64,
    last_error: LastError,
    warnings: PrintedWarnings,
    /// When `cluster exec` finished its setup. Cleared once the leader is notified.
    prepared_at: Option<Instant>,
    /// Lines dropped because the disk queue was full, as (last sequence number, count).
    dropped_lines: Option<(u64, u64)>,
    /// Set if the process should block until its output is in the object store.
    archive: Option<OutputArchiver>,
    pub(crate) recorder: MetricsRecorder,
    /// The metric patterns of a user's command.
    pub(crate) patterns: Option<MetricPatterns>,
    /// The time of the last line. Readers search by time, so it never decreases.
    time_ms: u64,
    /// Bytes on disk that may not be in the object store yet.
    unstored_bytes: u64,
    /// Set if the process is expected to use a GPU.
    pub(crate) gpu_watch: Option<IdleGpuWatcher>,
    /// Notes about saving the process's files. `None` if its files are not saved.
    pub(crate) notes: Option<LogNotes>,
}

impl OutputCapture {
    pub(crate) fn new(
        task: TaskId,
        ledger: Arc<Ledger>,
        spooler: Spooler,
        archiver: Option<OutputArchiver>,
        recorder: MetricsRecorder,
    ) -> Self {
        Self {
            task,
            ledger,
            spooler,
            next_sequence: 0,
            last_error: LastError::default(),
            warnings: PrintedWarnings::default(),
            prepared_at: None,
            dropped_lines: None,
            archive: archiver,
            recorder,
            patterns: None,
            time_ms: 0,
            unstored_bytes: 0,
            gpu_watch: None,
            notes: None,
        }
    }

    /// Reads until both pipes close or `cancel` fires. Returns the last line of stderr.
    pub(crate) async fn run(
        &mut self,
        stdout: process::ChildStdout,
        stderr: process::ChildStderr,
        cancel: CancellationToken,
    ) -> io::Result<LastError> {
        let mut stdout = ChildStdout::from_std(stdout)?;
        let mut stderr = ChildStderr::from_std(stderr)?;
        // Each pair is (stdout, stderr).
        let mut buffers = (vec![0; READ_BYTES], vec![0; READ_BYTES]);
        let mut splitters = (LineSplitter::default(), LineSplitter::default());
        let mut pipes_open = (true, true);
        let mut notes_timer = tokio::time::interval(NOTES_INTERVAL);

        while pipes_open.0 || pipes_open.1 {
            tokio::select! {
                biased;
                () = cancel.cancelled() => break,
                () = self.wait_for_store() => {}
            }
            // A read error is treated as end of file.
            tokio::select! {
                read_result = stdout.read(&mut buffers.0), if pipes_open.0 => {
                    let count = read_result.unwrap_or(0);
                    pipes_open.0 = count > 0;
                    self.process_bytes(LogStream::Stdout, &mut splitters.0, &buffers.0[..count]);
                }
                read_result = stderr.read(&mut buffers.1), if pipes_open.1 => {
                    let count = read_result.unwrap_or(0);
                    pipes_open.1 = count > 0;
                    self.process_bytes(LogStream::Stderr, &mut splitters.1, &buffers.1[..count]);
                }
                _ = notes_timer.tick(), if self.patterns.is_some() || self.gpu_watch.is_some() || self.notes.is_some() => {
                    self.write_notes();
                    self.confirm_setup(EXEC_FAILURE_WINDOW);
                    if let Some(note) = self.gpu_watch.as_mut().and_then(IdleGpuWatcher::poll) {
                        self.add_note(note);
                    }
                }
                () = cancel.cancelled() => break,
            }
        }

        pipes_open.0 = pipes_open.0 && self.drain(LogStream::Stdout, &mut splitters.0, &stdout);
        pipes_open.1 = pipes_open.1 && self.drain(LogStream::Stderr, &mut splitters.1, &stderr);

        self.confirm_setup(Duration::ZERO);
        if let Some(note) = self.gpu_watch.take().and_then(IdleGpuWatcher::finish) {
            self.add_note(note);
        }

        if pipes_open.0 || pipes_open.1 {
            let text = "the task has finished, but a process that it detached still has its \
                        output open: what that process writes is not kept";
            self.add_line(LogStream::Gap, text.into());
        }
        Ok(std::mem::take(&mut self.last_error))
    }

    /// Reports a successful setup if no failure has followed it within `wait`.
    fn confirm_setup(&mut self, wait: Duration) {
        if self.prepared_at.take_if(|time| time.elapsed() >= wait).is_some() {
            self.ledger.record_setup_success(&self.task);
        }
    }

    /// Reads what is in a pipe without waiting. Returns whether a process still has it open.
    fn drain(&mut self, stream: LogStream, splitter: &mut LineSplitter, pipe: impl AsFd) -> bool {
        let mut buffer = vec![0; PIPE_BYTES];
        let mut is_open = true;
        // The second read detects end of file.
        for _ in 0..2 {
            let Ok(count) = nix::unistd::read(&pipe, &mut buffer) else { break };
            is_open = count > 0;
            self.process_bytes(stream, splitter, &buffer[..count]);
        }
        self.process_bytes(stream, splitter, &[]);
        is_open
    }

    /// Logs the worker's pending notes about the task's files and metrics.
    pub(crate) fn write_notes(&mut self) {
        let file_notes = self.notes.as_ref().map(LogNotes::take).unwrap_or_default();
        for text in file_notes.into_iter().chain(self.recorder.notes.take()) {
            self.add_note(text);
        }
    }

    fn now_ms(&mut self) -> u64 {
        self.time_ms = self.time_ms.max(now_ms());
        self.time_ms
    }

    /// Adds a line that the worker writes itself.
    pub(crate) fn add_note(&mut self, text: String) {
        self.add_line(LogStream::Stderr, text);
    }

    fn add_line(&mut self, stream: LogStream, text: String) {
        let line = LogLine { sequence: self.next_sequence, time_ms: self.now_ms(), stream, text };
        self.next_sequence += 1;
        self.emit(vec![line]);
    }

    /// Waits until there is room for more output. If much of it is not in the object store yet, waits for an
    /// upload, unless the last one failed.
    async fn wait_for_store(&mut self) {
        let Some(archiver) = &self.archive else { return };
        self.spooler.wait_for_capacity().await;
        if self.unstored_bytes >= MAX_UNSTORED_BYTES.min(self.spooler.max_bytes / 4) {
            self.spooler.flush(&self.task, false).await;
            archiver.flush(false).await;
            self.unstored_bytes = 0;
        }
    }

    /// Splits `bytes` into lines and emits them. Empty `bytes` mean end of file.
    fn process_bytes(&mut self, stream: LogStream, splitter: &mut LineSplitter, bytes: &[u8]) {
        let time_ms = self.now_ms();
        let now = Instant::now();
        self.recorder.notify_output();

        let mut lines = Vec::new();
        let mut handle_line = |mut text: String| {
            if let Some((marker, unfinished_line)) = SetupMarker::split(&text) {
                self.prepared_at = (marker == SetupMarker::Prepared).then_some(now);
                self.warnings.has_program_started |= marker == SetupMarker::Prepared;
                if marker == SetupMarker::Failed {
                    self.ledger.record_setup_failure(&self.task);
                }
                if unfinished_line.is_empty() {
                    return;
                }
                text = unfinished_line.to_owned();
            }

            if let Some(patterns) = &mut self.patterns {
                patterns.scan_line(&self.recorder, &text);
            }
            if let Some(warning) = self.warnings.observe_line(stream, &text) {
                self.recorder.report_from_rank_zero(warning);
            }
            self.last_error.observe_line(stream, &text, now);
            lines.push(LogLine { sequence: self.next_sequence, time_ms, stream, text });
            self.next_sequence += 1;
        };

        splitter.push(bytes, &mut handle_line);
        if bytes.is_empty()
            && let Some(text) = splitter.finish()
        {
            handle_line(text);
        }

        if !lines.is_empty() {
            let line_bytes: usize =
                lines.iter().map(|line| line.text.len() + LINE_OVERHEAD_BYTES).sum();
            self.unstored_bytes += line_bytes as u64;
            self.emit(lines);
        }
    }

    fn emit(&mut self, lines: Vec<LogLine>) {
        let mut batch = Vec::with_capacity(lines.len() + 1);
        if let Some((last_sequence, count)) = self.dropped_lines {
            let text = format!("{count} lines are missing here: the disk is too slow for them");
            batch.push(gap_line(last_sequence, self.time_ms, text));
        }
        batch.extend(lines.iter().cloned());

        if self.spooler.try_queue_lines(&self.task, batch) {
            self.dropped_lines = None;
        } else {
            let dropped_so_far = self.dropped_lines.map_or(0, |(_, dropped_so_far)| dropped_so_far);
            self.dropped_lines =
                lines.last().map(|last| (last.sequence, dropped_so_far + lines.len() as u64));
        }

        self.ledger.queue_lines(&self.task, lines);
    }
}
