//! Reads a range of the lines of one task: those that its worker has written to the object store, and the newest
//! ones in memory.
//!
//! The lines are in order and without repetitions. Where lines are missing, there is a line of the stream "gap"
//! that says how many, and has the number of the last one. Files are named by the number of their first line, and times
//! do not decrease within a task. So a number is found by the names alone, and a time by bisection.
//! One frame of a file is decompressed at a time. The worker merges files meanwhile, so they are listed again when one is missing.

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

/// Most files that are fetched before their turn, so that a long read does not wait for each.
const AHEAD_MAX: usize = 8;

/// Longest time until a line is in the store. Workers need at most 5 s, unless the store is slow.
const STORE_WAIT: Duration = Duration::from_secs(10);
/// Time between two looks for new files.
const STORE_POLL: Duration = Duration::from_millis(250);

/// Why lines are missing if nothing else is known.
const NOT_KEPT: &str = "they were not saved";

/// The frames of a file, on their way from the store.
type Fetched = AbortOnDropHandle<Result<Vec<Frame>, Unread>>;

/// Why a file was not read.
struct Unread {
    why: String,
    is_gone: bool,
}

impl Unread {
    fn because(why: impl ToString) -> Self {
        Self { why: why.to_string(), is_gone: false }
    }
}

/// The lines of one task, and a position in them.
pub(crate) struct TaskLines {
    pub(crate) generation: Generation,
    pub(crate) rank: Rank,
    store: Store,
    folder: String,
    /// In ascending order.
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
    /// The numbers of the lines that are still to be read.
    left: Range<u64>,
    /// The time of the last line that was read.
    time_ms: u64,
    /// The index of the next file, and how many were read before it.
    file: usize,
    files_read: usize,
    /// That file and those after it, on their way from the store.
    ahead: VecDeque<Fetched>,
    /// What is left of the file before it, and of the frame before those.
    frames: VecDeque<Frame>,
    stored: VecDeque<LogLine>,
    /// The index of the next line in the window.
    recent: usize,
    /// Why stored lines could not be read, since the last gap.
    unreadable: Option<String>,
}

impl TaskLines {
    /// Finds the files of a task. `window`: its lines in memory.
    pub(crate) async fn open(
        store: &Store,
        job: &Name,
        (generation, rank): (Generation, Rank),
        window: Vec<LogLine>,
    ) -> Self {
        let (store, folder) = (store.clone(), keys::logs(job, generation, rank));
        let (files, kept, unlisted, cursor) = Default::default();
        let mut lines =
            Self { generation, rank, store, folder, files, kept, unlisted, window, cursor };
        lines.finds_files(u64::MAX).await;
        lines
    }

    /// Lists the files again. If a new one can have lines that are still to be read, and begins before the line `end`, it
    /// continues with the new list, and returns true.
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

    /// Continues with the lines that have these numbers.
    pub(crate) fn seek(&mut self, numbers: Range<u64>) {
        self.cursor = Cursor {
            file: file_with(&self.files, numbers.start),
            recent: self.window.partition_point(|line| line.sequence < numbers.start),
            left: numbers,
            ..Cursor::default()
        };
    }

    /// The numbers of the lines that are still to be read.
    pub(crate) fn left(&self) -> Range<u64> {
        self.cursor.left.clone()
    }

    /// The number of the first line of the frame in which the lines before `end` end.
    pub(crate) async fn frame_before(&mut self, end: u64) -> u64 {
        let file = self.files.get(file_with(&self.files, end.saturating_sub(1))).copied();
        let Some(file) = file.filter(|file| file.first < end) else { return 0 };
        if file.merged.is_none() {
            return file.first;
        }
        // The reading that follows tells what is wrong with it.
        let Ok(Ok(frames)) = self.fetch(file).await else { return file.first };
        let first = frames.iter().map(|frame| frame.first).rfind(|first| *first < end);
        self.kept = Some((file, frames));
        first.unwrap_or(file.first)
    }

    /// Leaves out the files that are entirely before or after these times.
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

    /// The numbers of a line before this time, and of one that is not before it, both at the beginnings of files. If a
    /// file cannot be read, the search goes on in the earlier ones or in the later ones.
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

    /// The next line that is selected.
    pub(crate) async fn next(&mut self, selection: &Selection) -> Option<LogLine> {
        loop {
            // A search can be slow.
            consume_budget().await;
            let before_ms = self.cursor.time_ms;
            let line = self.read().await?;
            if selection.takes(&line, before_ms) {
                return Some(line);
            }
        }
    }

    /// The next line or gap.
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
            // A note of the worker explains the gap, unless a file in it cannot be read.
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

    /// Waits for the files with the lines before one of this time. False if there are none.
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
        // Only a read that has been long so far looks far ahead. Merged files are large.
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

    /// Notes what is wrong with the file that is being read.
    fn note_unreadable(&mut self, why: &str) {
        let key = self.files[self.cursor.file - 1].key(&self.folder);
        self.cursor.unreadable = Some(format!("`{key}`: {why}"));
    }

    fn fetch(&self, file: File) -> Fetched {
        let (store, key) = (self.store.clone(), file.key(&self.folder));
        let kept = self.kept.as_ref().filter(|kept| kept.0 == file).map(|kept| kept.1.clone());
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

/// The index of the file in which a line would be.
fn file_with(files: &[File], number: u64) -> usize {
    files.partition_point(|file| file.first <= number).saturating_sub(1)
}

/// The first `most` lines of a frame.
async fn decode(frame: Frame, most: usize) -> Result<Vec<LogLine>, String> {
    let lines = tokio::task::spawn_blocking(move || frame.lines(most)).await;
    lines.map_err(|error| error.to_string())?
}

fn gap(sequence: u64, time_ms: u64, text: String) -> LogLine {
    LogLine { sequence, time_ms, stream: LogStream::Gap, text }
}
