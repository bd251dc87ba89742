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
use history::logs::{FILE_BYTES_MAX, File, Frame, Listing};
use store::{Store, keys};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::logs::selection::Selection;

/// Prefetching keeps a long read from waiting for each file in turn.
const AHEAD_MAX: usize = 8;

/// How long to wait for a line to reach the store. Workers need at most 5 s, unless the store is
/// slow.
const STORE_WAIT: Duration = Duration::from_secs(10);
/// How often to check for new files while waiting.
const STORE_POLL: Duration = Duration::from_millis(250);

const NOT_KEPT: &str = "they were not saved";

/// A background download of a file's frames.
type Fetched = AbortOnDropHandle<Result<Vec<Frame>, Unread>>;

struct Unread {
    why: String,
    is_gone: bool,
}

impl Unread {
    fn because(why: impl ToString) -> Self {
        Self { why: why.to_string(), is_gone: false }
    }
}

/// A seekable reader for one task's log.
pub(crate) struct TaskLines {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    store: Store,
    folder: String,
    /// The stored files, in ascending order.
    files: Vec<File>,
    /// The merged file that is being read backward.
    kept: Option<(File, Vec<Frame>)>,
    /// Why the files could not be listed.
    unlisted: Option<String>,
    window: Vec<LogLine>,
    cursor: Cursor,
}

#[derive(Default)]
struct Cursor {
    /// The sequence numbers that are still to be read.
    left: Range<u64>,
    /// The time of the last line that was read.
    time_ms: u64,
    /// The index of the next file.
    file: usize,
    files_read: usize,
    /// Downloads of the next file and the ones after it.
    ahead: VecDeque<Fetched>,
    /// The unread frames of the current file.
    frames: VecDeque<Frame>,
    /// The unread lines of the current frame.
    stored: VecDeque<LogLine>,
    /// The index of the next line in the window.
    recent: usize,
    /// The error from reading stored lines, if one occurred since the last gap.
    unreadable: Option<String>,
}

impl TaskLines {
    /// Lists a task's files and returns a reader. `window` holds the task's in-memory lines.
    pub(crate) async fn open(
        store: &Store,
        job: &Name,
        (generation, rank): (Generation, Rank),
        window: Vec<LogLine>,
    ) -> Self {
        let (store, folder) = (store.clone(), keys::logs(job, generation, rank));
        let mut lines = Self {
            generation,
            rank,
            store,
            folder,
            files: Vec::new(),
            kept: None,
            unlisted: None,
            window,
            cursor: Cursor::default(),
        };
        lines.finds_files(u64::MAX).await;
        lines
    }

    /// Lists the files again. Switches to the new list and returns `true` if it has a new file that
    /// starts before line `end` and could contain unread lines.
    async fn finds_files(&mut self, end: u64) -> bool {
        let listed = Listing::read(&self.store, &self.folder).await;
        self.unlisted = listed.as_ref().err().map(ToString::to_string);
        let Ok(Listing { files, .. }) = listed else { return false };

        let start = file_with(&files, self.cursor.left.start);
        let is_new = |file: &File| self.files.get(file_with(&self.files, file.first)) != Some(file);
        if !files[start..].iter().take_while(|file| file.first < end).any(is_new) {
            return false;
        }

        (self.files, self.cursor.file) = (files, start);
        self.cursor.ahead.clear();
        true
    }

    /// Restarts reading with this range of sequence numbers.
    pub(crate) fn seek(&mut self, numbers: Range<u64>) {
        self.cursor = Cursor {
            file: file_with(&self.files, numbers.start),
            recent: self.window.partition_point(|line| line.sequence < numbers.start),
            left: numbers,
            ..Cursor::default()
        };
    }

    /// Returns the sequence numbers that are still to be read.
    pub(crate) fn left(&self) -> Range<u64> {
        self.cursor.left.clone()
    }

    /// Returns the first sequence number of the last frame that starts before line `end`.
    pub(crate) async fn frame_before(&mut self, end: u64) -> u64 {
        let file = self.files.get(file_with(&self.files, end.saturating_sub(1))).copied();
        let Some(file) = file.filter(|file| file.first < end) else { return 0 };
        if file.merged.is_none() {
            return file.first;
        }

        // Ignore errors here, because the read that follows reports them.
        let Ok(Ok(frames)) = self.fetch(file).await else { return file.first };
        let first = frames.iter().map(|frame| frame.first).rfind(|first| *first < end);
        self.kept = Some((file, frames));
        first.unwrap_or(file.first)
    }

    /// Skips the files that lie entirely outside this time range.
    pub(crate) async fn narrow(&mut self, times: &Range<u64>) {
        let Range { mut start, mut end } = self.left();
        if times.start > 0 {
            start = start.max(self.bisect(times.start, true).await.start);
        }
        if times.end < u64::MAX {
            end = end.min(self.bisect(times.end, false).await.end);
        }
        self.seek(start..end);
    }

    /// Returns a range from a line before `time_ms` to a line at or after it, both at the start of
    /// a file. At an unreadable file, `prefers_earlier` decides in which half the search continues.
    async fn bisect(&self, time_ms: u64, prefers_earlier: bool) -> Range<u64> {
        let (mut files, mut found) = (0..self.files.len(), 0..u64::MAX);
        while !files.is_empty() {
            let middle = files.start.midpoint(files.end);
            let frames = self.fetch(self.files[middle]).await.ok().and_then(Result::ok);
            let lines = match frames.and_then(|frames| frames.into_iter().next()) {
                Some(frame) => decode(frame, 2).await.unwrap_or_default(),
                None => Vec::new(),
            };

            let first = lines.iter().find(|line| line.stream != LogStream::Gap);
            match first {
                Some(line) if line.time_ms < time_ms => found.start = line.sequence,
                Some(line) => found.end = line.sequence,
                None => {}
            }
            match first.map_or(prefers_earlier, |line| line.time_ms >= time_ms) {
                true => files.end = middle,
                false => files.start = middle + 1,
            }
        }
        found
    }

    /// Returns the next line that `selection` includes.
    pub(crate) async fn next(&mut self, selection: &Selection) -> Option<LogLine> {
        loop {
            // Yield to other tasks, because a search can take long.
            consume_budget().await;
            let before_ms = self.cursor.time_ms;
            let line = self.read().await?;
            if selection.takes(&line, before_ms) {
                return Some(line);
            }
        }
    }

    /// Returns the next line or gap.
    pub(crate) async fn read(&mut self) -> Option<LogLine> {
        while !self.cursor.left.is_empty() {
            if self.cursor.stored.is_empty()
                && let Some(frame) = self.cursor.frames.pop_front()
            {
                match decode(frame, usize::MAX).await {
                    Ok(lines) => self.cursor.stored = lines.into(),
                    Err(why) => self.note_unreadable(&why),
                }
                continue;
            }
            if self.cursor.stored.is_empty() && self.cursor.file < self.files.len() {
                self.read_file().await;
                continue;
            }

            let next = self.cursor.left.start;
            let fronts = [self.cursor.stored.front(), self.window.get(self.cursor.recent)];
            let [stored, recent] = fronts.map(|line| line.map(|line| line.sequence));
            let is_recent =
                stored.is_none_or(|stored| recent.is_some_and(|recent| recent < stored));
            let Some(line) = fronts[usize::from(is_recent)] else {
                let why = self.cursor.unreadable.take().or_else(|| self.unlisted.clone())?;
                self.cursor.left.end = next;
                return Some(gap(next, 0, format!("later lines are missing: {why}")));
            };

            let (sequence, time_ms, is_note) =
                (line.sequence, line.time_ms, line.stream == LogStream::Gap);
            let follows_gap = sequence > next || (sequence == next && is_note);
            if follows_gap && stored.is_none() && self.finds_more(time_ms).await {
                continue;
            }

            // A gap line from the worker already explains the gap, unless an unreadable file is
            // also involved.
            if sequence > next && (!is_note || self.cursor.unreadable.is_some()) {
                let why = self.cursor.unreadable.take().or_else(|| self.unlisted.clone());
                let (count, why) = (sequence - next, why.as_deref().unwrap_or(NOT_KEPT));
                let noun = if count == 1 { "line is" } else { "lines are" };
                self.cursor.left.start = sequence;
                return Some(gap(sequence - 1, time_ms, format!("{count} {noun} missing: {why}")));
            }

            self.cursor.recent += usize::from(is_recent);
            let line = match is_recent {
                true => self.window[self.cursor.recent - 1].clone(),
                false => self.cursor.stored.pop_front()?,
            };
            if sequence >= next {
                self.cursor.left.start = sequence.saturating_add(1);
                self.cursor.time_ms = time_ms;
                self.cursor.unreadable.take_if(|_| !is_recent);
                return Some(line);
            }
        }
        None
    }

    /// Waits for the upload of lines printed before `time_ms`. Returns `false` if no new file
    /// appears.
    async fn finds_more(&mut self, time_ms: u64) -> bool {
        let age = Duration::from_millis(api::now_ms().saturating_sub(time_ms));
        let deadline = Instant::now() + STORE_WAIT.saturating_sub(age);
        loop {
            let has_more = self.finds_files(u64::MAX).await;
            if has_more || Instant::now() >= deadline {
                return has_more;
            }
            sleep(STORE_POLL).await;
        }
    }

    async fn read_file(&mut self) {
        let (index, next) = (self.cursor.file, self.cursor.left.start);
        let file = self.files[index];
        // The listing may have missed a merged file and its parts.
        if file.first > next && self.finds_files(file.first).await {
            return;
        }

        let fetched = self.cursor.ahead.pop_front().unwrap_or_else(|| self.fetch(file));
        // Prefetch more as the read goes on, but only one file at a time for merged files, which
        // are large.
        let wanted = self.files.partition_point(|file| file.first < self.cursor.left.end);
        let most = if file.merged.is_some() { 1 } else { AHEAD_MAX };
        let end = wanted.min(index + 1 + self.cursor.files_read.min(most));
        for later in index + 1 + self.cursor.ahead.len()..end {
            self.cursor.ahead.push_back(self.fetch(self.files[later]));
        }

        self.cursor.file += 1;
        self.cursor.files_read += 1;
        match fetched.await.unwrap_or_else(|panic| Err(Unread::because(panic))) {
            Ok(mut frames) => {
                let later = frames.partition_point(|frame| frame.first <= next);
                self.cursor.frames = frames.split_off(later.saturating_sub(1)).into();
            }
            Err(Unread { why, is_gone }) => {
                let is_merged = is_gone && self.finds_files(u64::MAX).await;
                if !is_merged {
                    self.note_unreadable(&why);
                }
            }
        }
    }

    /// Records an error for the current file.
    fn note_unreadable(&mut self, why: &str) {
        let key = self.files[self.cursor.file - 1].key(&self.folder);
        self.cursor.unreadable = Some(format!("`{key}`: {why}"));
    }

    fn fetch(&self, file: File) -> Fetched {
        let (store, key) = (self.store.clone(), file.key(&self.folder));
        let kept = self
            .kept
            .as_ref()
            .filter(|(cached, _)| *cached == file)
            .map(|(_, frames)| frames.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            if let Some(frames) = kept {
                return Ok(frames);
            }

            let bytes = store.get_bounded(&key, FILE_BYTES_MAX).await;
            let bytes = bytes.map_err(|error| Unread {
                is_gone: error.is_not_found(),
                why: error.to_string(),
            })?;
            let frames = tokio::task::spawn_blocking(move || Frame::split(file, bytes)).await;
            frames.map_err(Unread::because)?.map_err(Unread::because)
        }))
    }
}

/// Returns the index of the file that would contain this line.
fn file_with(files: &[File], number: u64) -> usize {
    files.partition_point(|file| file.first <= number).saturating_sub(1)
}

/// Decodes up to `max_lines` lines from the start of a frame.
async fn decode(frame: Frame, most: usize) -> Result<Vec<LogLine>, String> {
    let lines = tokio::task::spawn_blocking(move || frame.lines(most)).await;
    lines.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

fn gap(sequence: u64, time_ms: u64, text: String) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Gap, text }
}
