//! Reads the standard output and error of a task, numbers the lines, and passes them on to the
//! leader and to the disk. Training never waits for its output. A user's program waits, as it would if
//! the reader of a pipe were slow, so that none of its output is lost.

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

use crate::host::gpu_use::GpuWatch;
use crate::output::archive::Archive;
use crate::output::last_error::LastError;
use crate::output::lines::LineSplitter;
use crate::output::metrics::{Patterns, Recorder};
use crate::output::spool::{Spooler, gap};
use crate::setup::Marker;
use crate::tasks::ledger::Ledger;
use crate::tasks::run_folder::Notes;

/// Bytes read from a pipe at a time.
const READ_BYTES: usize = 16 << 10;
/// The kernel's buffer of a pipe, unless a program has enlarged it.
const PIPE_BYTES: usize = 64 << 10;
/// Bytes that a line has on disk besides its text.
const LINE_BYTES: usize = 96;

/// How often the worker's own lines are added.
const NOTES_INTERVAL: Duration = Duration::from_secs(1);
/// If `cluster exec` cannot execute the program that it has prepared, it says so within this time.
const EXEC_WAIT: Duration = Duration::from_secs(1);
/// A user's program waits when this much of its output is not in the object store yet.
const UNSTORED_BYTES_MAX: u64 = 2 << 20;

/// Reads the output of one task.
pub(crate) struct Capture {
    task: TaskId,
    ledger: Arc<Ledger>,
    spooler: Spooler,
    next: u64,
    last_error: LastError,
    /// When `cluster exec` had prepared the program, until the leader is told.
    prepared_at: Option<Instant>,
    /// Lines that did not fit into the queue of the disk: the number of the last one, and how many.
    lost: Option<(u64, u64)>,
    /// Given for programs that wait until their output is in the object store.
    archive: Option<Archive>,
    pub(crate) recorder: Recorder,
    /// Given for the programs of users.
    pub(crate) patterns: Option<Patterns>,
    /// The time of the last line. Readers search by time, so it never decreases.
    time_ms: u64,
    /// Bytes on disk that may not be in the object store yet.
    unstored: u64,
    /// Given for programs that should use a GPU.
    pub(crate) gpu_watch: Option<GpuWatch>,
    /// Given for programs whose files are saved.
    pub(crate) notes: Option<Notes>,
}

impl Capture {
    pub(crate) fn new(
        task: TaskId,
        ledger: Arc<Ledger>,
        spooler: Spooler,
        archive: Option<Archive>,
        recorder: Recorder,
    ) -> Self {
        Self {
            task,
            ledger,
            spooler,
            next: 0,
            last_error: LastError::default(),
            prepared_at: None,
            lost: None,
            archive,
            recorder,
            patterns: None,
            time_ms: 0,
            unstored: 0,
            gpu_watch: None,
            notes: None,
        }
    }

    /// Reads until both pipes end or until `give_up`. Returns the last line of standard error.
    pub(crate) async fn run(
        &mut self,
        stdout: process::ChildStdout,
        stderr: process::ChildStderr,
        give_up: CancellationToken,
    ) -> io::Result<LastError> {
        let mut stdout = ChildStdout::from_std(stdout)?;
        let mut stderr = ChildStderr::from_std(stderr)?;
        let mut buffers = (vec![0; READ_BYTES], vec![0; READ_BYTES]);
        let mut splitters = (LineSplitter::default(), LineSplitter::default());
        let mut open = (true, true);
        let mut noting = tokio::time::interval(NOTES_INTERVAL);
        while open.0 || open.1 {
            // After an error there is nothing more to read.
            tokio::select! {
                biased;
                () = give_up.cancelled() => break,
                () = self.wait_for_store() => {}
            }
            tokio::select! {
                read = stdout.read(&mut buffers.0), if open.0 => {
                    let bytes = read.unwrap_or(0);
                    open.0 = bytes > 0;
                    self.take(LogStream::Stdout, &mut splitters.0, &buffers.0[..bytes]);
                }
                read = stderr.read(&mut buffers.1), if open.1 => {
                    let bytes = read.unwrap_or(0);
                    open.1 = bytes > 0;
                    self.take(LogStream::Stderr, &mut splitters.1, &buffers.1[..bytes]);
                }
                _ = noting.tick(), if self.patterns.is_some() || self.gpu_watch.is_some() || self.notes.is_some() => {
                    self.write_notes();
                    self.confirm_setup(EXEC_WAIT);
                    if let Some(note) = self.gpu_watch.as_mut().and_then(GpuWatch::look) {
                        self.note(note);
                    }
                }
                () = give_up.cancelled() => break,
            }
        }
        open.0 = open.0 && self.drain(LogStream::Stdout, &mut splitters.0, &stdout);
        open.1 = open.1 && self.drain(LogStream::Stderr, &mut splitters.1, &stderr);
        self.confirm_setup(Duration::ZERO);
        if let Some(note) = self.gpu_watch.take().and_then(GpuWatch::at_end) {
            self.note(note);
        }
        if open.0 || open.1 {
            let text = "the task has ended, but a process that it detached still has its output open: \
                        what that process writes is not kept";
            self.add(LogStream::Gap, text.into());
        }
        Ok(std::mem::take(&mut self.last_error))
    }

    /// Reports a successful setup if no failure has followed it within `wait`.
    fn confirm_setup(&mut self, wait: Duration) {
        if self.prepared_at.take_if(|time| time.elapsed() >= wait).is_some() {
            self.ledger.setup_succeeded(&self.task);
        }
    }

    /// Reads what is in a pipe without waiting. Returns whether a process still has it open.
    fn drain(&mut self, stream: LogStream, splitter: &mut LineSplitter, pipe: impl AsFd) -> bool {
        let mut buffer = vec![0; PIPE_BYTES];
        let mut is_open = true;
        // The second read finds the end.
        for _ in 0..2 {
            let Ok(count) = nix::unistd::read(&pipe, &mut buffer) else { break };
            is_open = count > 0;
            self.take(stream, splitter, &buffer[..count]);
        }
        self.take(stream, splitter, &[]);
        is_open
    }

    /// Adds what the worker has to say about the files and the metrics of the program.
    pub(crate) fn write_notes(&mut self) {
        let of_files = self.notes.as_ref().map(Notes::take).unwrap_or_default();
        for text in of_files.into_iter().chain(self.recorder.notes.take()) {
            self.note(text);
        }
    }

    fn now_ms(&mut self) -> u64 {
        self.time_ms = self.time_ms.max(now_ms());
        self.time_ms
    }

    /// Adds a line that the worker writes itself.
    pub(crate) fn note(&mut self, text: String) {
        self.add(LogStream::Stderr, text);
    }

    fn add(&mut self, stream: LogStream, text: String) {
        let line = LogLine { sequence: self.next, time_ms: self.now_ms(), stream, text };
        self.next += 1;
        self.emit(vec![line]);
    }

    /// Waits until there is room for more output. If much of it is not in the object store yet, waits for an
    /// upload, unless the last one failed.
    async fn wait_for_store(&mut self) {
        let Some(archive) = &self.archive else { return };
        self.spooler.ready().await;
        if self.unstored >= UNSTORED_BYTES_MAX.min(self.spooler.bytes_max / 4) {
            self.spooler.settle(&self.task, false).await;
            archive.flush(false).await;
            self.unstored = 0;
        }
    }

    /// `bytes` is empty when the stream has ended.
    fn take(&mut self, stream: LogStream, splitter: &mut LineSplitter, bytes: &[u8]) {
        let (time_ms, now) = (self.now_ms(), Instant::now());
        self.recorder.saw_output();
        let mut lines = Vec::new();
        let mut line = |mut text: String| {
            if let Some((marker, unfinished_line)) = Marker::split(&text) {
                self.prepared_at = (marker == Marker::Prepared).then_some(now);
                if marker == Marker::Failed {
                    self.ledger.setup_failed(&self.task);
                }
                if unfinished_line.is_empty() {
                    return;
                }
                text = unfinished_line.to_owned();
            }
            if let Some(patterns) = &mut self.patterns {
                patterns.read(&self.recorder, &text);
            }
            self.last_error.saw(stream, &text, now);
            lines.push(LogLine { sequence: self.next, time_ms, stream, text });
            self.next += 1;
        };
        splitter.push(bytes, &mut line);
        if bytes.is_empty()
            && let Some(text) = splitter.finish()
        {
            line(text);
        }
        if !lines.is_empty() {
            let bytes: usize = lines.iter().map(|line| line.text.len() + LINE_BYTES).sum();
            self.unstored += bytes as u64;
            self.emit(lines);
        }
    }

    fn emit(&mut self, lines: Vec<LogLine>) {
        let mut batch = Vec::with_capacity(lines.len() + 1);
        if let Some((last, count)) = self.lost {
            let text = format!("{count} lines are missing here: the disk is too slow for them");
            batch.push(gap(last, self.time_ms, text));
        }
        batch.extend(lines.iter().cloned());
        if self.spooler.offer(&self.task, batch) {
            self.lost = None;
        } else {
            let before = self.lost.map_or(0, |(_, before)| before);
            self.lost = lines.last().map(|last| (last.sequence, before + lines.len() as u64));
        }
        self.ledger.lines(&self.task, lines);
    }
}
