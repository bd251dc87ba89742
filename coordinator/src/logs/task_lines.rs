//! Reads a range of one task's log lines, from both the object store and the in-memory window.
//!
//! Lines come out in order and without duplicates. Missing lines are replaced by a *gap* line,
//! which states how many are missing and carries the sequence number of the last one.
//!
//! Files are named after their first sequence number, and timestamps never decrease within a task.
//! A sequence number can therefore be found from file names alone, and a time by binary search.
//! Files are decompressed one frame at a time. The worker may merge files during a read, so the
//! folder is listed again when a file is missing.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Name, Rank};
use history::logs::{LogFile, LogFrame, LogListing, MAX_FILE_BYTES};
use store::{Store, keys};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::logs::selection::LogFilter;

/// Prefetching keeps a long read from waiting for each file in turn.
const MAX_PREFETCHED_FILES: usize = 8;

/// How long to wait for a line to reach the store. Workers need at most 5 s, unless the store is
/// slow.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check for new files while waiting.
const STORE_POLL_INTERVAL: Duration = Duration::from_millis(250);

const NOT_SAVED_REASON: &str = "they were not saved";

/// A background download of a file's frames.
type FrameDownload = AbortOnDropHandle<Result<Vec<LogFrame>, FetchError>>;

struct FetchError {
    reason: String,
    is_not_found: bool,
}

impl FetchError {
    fn from_reason(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), is_not_found: false }
    }
}

/// A seekable reader for one task's log.
pub(crate) struct TaskLogReader {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    store: Store,
    folder: String,
    /// The stored files, in ascending order.
    files: Vec<LogFile>,
    /// The merged file that is being read backward.
    cached_file: Option<(LogFile, Vec<LogFrame>)>,
    /// Why the files could not be listed.
    list_error: Option<String>,
    window: Vec<LogLine>,
    cursor: Cursor,
}

#[derive(Default)]
struct Cursor {
    /// The sequence numbers that are still to be read.
    remaining_range: Range<u64>,
    /// The time of the last line that was read.
    time_ms: u64,
    /// The index of the next file.
    next_file: usize,
    files_read: usize,
    /// Downloads of the next file and the ones after it.
    prefetches: VecDeque<FrameDownload>,
    /// The unread frames of the current file.
    frames: VecDeque<LogFrame>,
    /// The unread lines of the current frame.
    stored_lines: VecDeque<LogLine>,
    /// The index of the next line in the window.
    window_index: usize,
    /// The error from reading stored lines, if one occurred since the last gap.
    read_error: Option<String>,
}

impl TaskLogReader {
    /// Lists a task's files and returns a reader. `window` holds the task's in-memory lines.
    pub(crate) async fn open(
        store: &Store,
        job: &Name,
        generation: Generation,
        rank: Rank,
        window: Vec<LogLine>,
    ) -> Self {
        let store = store.clone();
        let folder = keys::logs(job, generation, rank);
        let mut reader = Self {
            generation,
            rank,
            store,
            folder,
            files: Vec::new(),
            cached_file: None,
            list_error: None,
            window,
            cursor: Cursor::default(),
        };
        reader.refresh_files(u64::MAX).await;
        reader
    }

    /// Lists the files again. Switches to the new list and returns `true` if it has a new file that
    /// starts before line `end` and could contain unread lines.
    async fn refresh_files(&mut self, end: u64) -> bool {
        let listing = LogListing::read(&self.store, &self.folder).await;
        self.list_error = listing.as_ref().err().map(ToString::to_string);
        let Ok(LogListing { files, .. }) = listing else { return false };

        let start = file_index_for(&files, self.cursor.remaining_range.start);
        let is_new = |file: &LogFile| {
            self.files.get(file_index_for(&self.files, file.first_line)) != Some(file)
        };
        if !files[start..].iter().take_while(|file| file.first_line < end).any(is_new) {
            return false;
        }

        self.files = files;
        self.cursor.next_file = start;
        self.cursor.prefetches.clear();
        true
    }

    /// Restarts reading with this range of sequence numbers.
    pub(crate) fn seek(&mut self, sequences: Range<u64>) {
        self.cursor = Cursor {
            next_file: file_index_for(&self.files, sequences.start),
            window_index: self.window.partition_point(|line| line.sequence < sequences.start),
            remaining_range: sequences,
            ..Cursor::default()
        };
    }

    /// Returns the sequence numbers that are still to be read.
    pub(crate) fn remaining_range(&self) -> Range<u64> {
        self.cursor.remaining_range.clone()
    }

    /// Returns the first sequence number of the last frame that starts before line `end`.
    pub(crate) async fn frame_before(&mut self, end: u64) -> u64 {
        let file = self.files.get(file_index_for(&self.files, end.saturating_sub(1))).copied();
        let Some(file) = file.filter(|file| file.first_line < end) else { return 0 };
        if file.merged.is_none() {
            return file.first_line;
        }

        // Ignore errors here, because the read that follows reports them.
        let Ok(Ok(frames)) = self.fetch(file).await else { return file.first_line };
        let first = frames.iter().map(|frame| frame.first_line).rfind(|first| *first < end);
        self.cached_file = Some((file, frames));
        first.unwrap_or(file.first_line)
    }

    /// Skips the files that lie entirely outside this time range.
    pub(crate) async fn narrow_to_time_range(&mut self, times: &Range<u64>) {
        let Range { mut start, mut end } = self.remaining_range();
        // At an unreadable file, search earlier for the start and later for the end, so that no
        // matching line is skipped.
        if times.start > 0 {
            start = start.max(self.bisect_by_time(times.start, true).await.start);
        }
        if times.end < u64::MAX {
            end = end.min(self.bisect_by_time(times.end, false).await.end);
        }
        self.seek(start..end);
    }

    /// Finds `time_ms` by binary search over the files. Returns a range of sequence numbers: from
    /// the first line of a file that starts before that time, to the first line of a file that
    /// starts at or after it. At an unreadable file, `prefers_earlier` decides in which half the
    /// search continues.
    async fn bisect_by_time(&self, time_ms: u64, prefers_earlier: bool) -> Range<u64> {
        let mut files = 0..self.files.len();
        let mut bounds = 0..u64::MAX;
        while !files.is_empty() {
            let middle = files.start.midpoint(files.end);
            let frames = self.fetch(self.files[middle]).await.ok().and_then(Result::ok);
            let lines = match frames.and_then(|frames| frames.into_iter().next()) {
                // Decode two lines, because the first may be a gap.
                Some(frame) => decode_frame(frame, 2).await.unwrap_or_default(),
                None => Vec::new(),
            };

            let first = lines.iter().find(|line| line.stream != LogStream::Gap);
            match first {
                Some(line) if line.time_ms < time_ms => bounds.start = line.sequence,
                Some(line) => bounds.end = line.sequence,
                None => {}
            }
            match first.map_or(prefers_earlier, |line| line.time_ms >= time_ms) {
                true => files.end = middle,
                false => files.start = middle + 1,
            }
        }
        bounds
    }

    /// Returns the next line that `filter` includes.
    pub(crate) async fn next_selected(&mut self, filter: &LogFilter) -> Option<LogLine> {
        loop {
            // Yield to other tasks, because a search can take long.
            consume_budget().await;
            let previous_line_ms = self.cursor.time_ms;
            let line = self.read().await?;
            if filter.includes(&line, previous_line_ms) {
                return Some(line);
            }
        }
    }

    /// Returns the next line or gap.
    pub(crate) async fn read(&mut self) -> Option<LogLine> {
        while !self.cursor.remaining_range.is_empty() {
            if self.cursor.stored_lines.is_empty()
                && let Some(frame) = self.cursor.frames.pop_front()
            {
                match decode_frame(frame, usize::MAX).await {
                    Ok(lines) => self.cursor.stored_lines = lines.into(),
                    Err(reason) => self.record_read_error(&reason),
                }
                continue;
            }
            if self.cursor.stored_lines.is_empty() && self.cursor.next_file < self.files.len() {
                self.read_file().await;
                continue;
            }

            let next_sequence = self.cursor.remaining_range.start;
            let candidates =
                [self.cursor.stored_lines.front(), self.window.get(self.cursor.window_index)];
            let [stored_sequence, window_sequence] =
                candidates.map(|line| line.map(|line| line.sequence));
            let is_from_window = stored_sequence.is_none_or(|stored_sequence| {
                window_sequence.is_some_and(|window_sequence| window_sequence < stored_sequence)
            });
            let Some(line) = candidates[usize::from(is_from_window)] else {
                let reason = self.cursor.read_error.take().or_else(|| self.list_error.clone())?;
                self.cursor.remaining_range.end = next_sequence;
                return Some(gap_line(
                    next_sequence,
                    // The gap's time is unknown.
                    0,
                    format!("later lines are missing: {reason}"),
                ));
            };

            let sequence = line.sequence;
            let time_ms = line.time_ms;
            let is_gap_line = line.stream == LogStream::Gap;
            let follows_gap =
                sequence > next_sequence || (sequence == next_sequence && is_gap_line);
            if follows_gap && stored_sequence.is_none() && self.wait_for_upload(time_ms).await {
                continue;
            }

            // A gap line from the worker already explains the gap, unless an unreadable file is
            // also involved.
            if sequence > next_sequence && (!is_gap_line || self.cursor.read_error.is_some()) {
                let reason = self.cursor.read_error.take().or_else(|| self.list_error.clone());
                let count = sequence - next_sequence;
                let reason = reason.as_deref().unwrap_or(NOT_SAVED_REASON);
                let noun = if count == 1 { "line is" } else { "lines are" };
                self.cursor.remaining_range.start = sequence;
                return Some(gap_line(
                    sequence - 1,
                    time_ms,
                    format!("{count} {noun} missing: {reason}"),
                ));
            }

            self.cursor.window_index += usize::from(is_from_window);
            let line = match is_from_window {
                true => self.window[self.cursor.window_index - 1].clone(),
                false => self.cursor.stored_lines.pop_front()?,
            };
            if sequence >= next_sequence {
                self.cursor.remaining_range.start = sequence.saturating_add(1);
                self.cursor.time_ms = time_ms;
                self.cursor.read_error.take_if(|_| !is_from_window);
                return Some(line);
            }
        }
        None
    }

    /// Waits for the upload of lines printed before `time_ms`. Returns `false` if no new file
    /// appears.
    async fn wait_for_upload(&mut self, time_ms: u64) -> bool {
        let age = Duration::from_millis(api::now_ms().saturating_sub(time_ms));
        let deadline = Instant::now() + UPLOAD_TIMEOUT.saturating_sub(age);
        loop {
            let has_more = self.refresh_files(u64::MAX).await;
            if has_more || Instant::now() >= deadline {
                return has_more;
            }
            sleep(STORE_POLL_INTERVAL).await;
        }
    }

    async fn read_file(&mut self) {
        let index = self.cursor.next_file;
        let next_sequence = self.cursor.remaining_range.start;
        let file = self.files[index];
        // A listing made during a merge can miss both the merged file and its parts, so list again
        // before accepting a gap.
        if file.first_line > next_sequence && self.refresh_files(file.first_line).await {
            return;
        }

        let download = self.cursor.prefetches.pop_front().unwrap_or_else(|| self.fetch(file));
        // Prefetch more as the read goes on, but only one file at a time for merged files, which
        // are large.
        let needed_files =
            self.files.partition_point(|file| file.first_line < self.cursor.remaining_range.end);
        let max_prefetch = if file.merged.is_some() { 1 } else { MAX_PREFETCHED_FILES };
        let end = needed_files.min(index + 1 + self.cursor.files_read.min(max_prefetch));
        for file_index in index + 1 + self.cursor.prefetches.len()..end {
            self.cursor.prefetches.push_back(self.fetch(self.files[file_index]));
        }

        self.cursor.next_file += 1;
        self.cursor.files_read += 1;
        match download.await.unwrap_or_else(|panic| Err(FetchError::from_reason(panic))) {
            Ok(mut frames) => {
                let next_frame = frames.partition_point(|frame| frame.first_line <= next_sequence);
                self.cursor.frames = frames.split_off(next_frame.saturating_sub(1)).into();
            }
            Err(FetchError { reason, is_not_found }) => {
                let was_merged_away = is_not_found && self.refresh_files(u64::MAX).await;
                if !was_merged_away {
                    self.record_read_error(&reason);
                }
            }
        }
    }

    /// Records an error for the current file.
    fn record_read_error(&mut self, reason: &str) {
        let key = self.files[self.cursor.next_file - 1].key(&self.folder);
        self.cursor.read_error = Some(format!("`{key}`: {reason}"));
    }

    fn fetch(&self, file: LogFile) -> FrameDownload {
        let store = self.store.clone();
        let key = file.key(&self.folder);
        let cached_frames = self
            .cached_file
            .as_ref()
            .filter(|(cached, _)| *cached == file)
            .map(|(_, frames)| frames.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            if let Some(frames) = cached_frames {
                return Ok(frames);
            }

            let bytes = store.get_bounded(&key, MAX_FILE_BYTES).await;
            let bytes = bytes.map_err(|error| FetchError {
                is_not_found: error.is_not_found(),
                reason: error.to_string(),
            })?;
            let frames = tokio::task::spawn_blocking(move || LogFrame::split(file, bytes)).await;
            frames.map_err(FetchError::from_reason)?.map_err(FetchError::from_reason)
        }))
    }
}

/// Returns the index of the file that would contain this line.
fn file_index_for(files: &[LogFile], sequence: u64) -> usize {
    files.partition_point(|file| file.first_line <= sequence).saturating_sub(1)
}

/// Decodes up to `max_lines` lines from the start of a frame.
async fn decode_frame(frame: LogFrame, max_lines: usize) -> Result<Vec<LogLine>, String> {
    let lines = tokio::task::spawn_blocking(move || frame.read_lines(max_lines)).await;
    lines.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

fn gap_line(sequence: u64, time_ms: u64, text: String) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Gap, text }
}
