//! Merges a task's small log files. A merged file gets a new name, and is written before its parts
//! are deleted, so a merge can be interrupted at any time and a delayed write overwrites nothing.
//!
//! The newest chunk is never merged, because a worker may upload it again with more lines. That
//! chunk also shows readers how long the log is, so that they can detect missing lines.

use std::io::{self, Read as _, Write as _};

use api::protocol::session::LogLine;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use store::{Store, StoreError};

use super::{LogFile, LogListing, MAX_FILE_BYTES, MergedRange};

/// The fewest chunks that are merged while their task is running.
pub const MIN_CHUNKS_TO_MERGE: usize = 12;
/// A file of this uncompressed size is not merged again.
pub(super) const FULL_FILE_BYTES: u64 = 4 << 20;
/// A frame ends with the first line beyond this size.
const FRAME_BYTES: usize = 256 << 10;
const CONCURRENT_READS: usize = 16;

/// Merges the newest files in a task's folder. Only the task's worker may call this. It must have
/// uploaded all lines before `end_line`, and may upload later ones concurrently.
pub fn merge<'a>(
    store: &'a Store,
    folder: &'a str,
    end_line: u64,
    is_task_finished: bool,
) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let LogListing { mut files, mut superseded } = LogListing::read(store, folder).await?;
        files.retain(|file| file.first_line < end_line);

        let read_file = move |file: LogFile| {
            let key = file.key(folder);
            async move { (file, store.get_bounded(&key, MAX_FILE_BYTES).await) }
        };
        let selected_files = select_files(&files, is_task_finished).to_vec();
        let mut reads =
            stream::iter(selected_files).map(read_file).buffered(CONCURRENT_READS).boxed();

        let mut group = MergeGroup::default();
        while let Some((file, bytes)) = reads.next().await {
            // Once the group is merged, readers ignore every other file in its line range. The
            // group must therefore include each overlapping file. It must also end at a gap,
            // because the gap may be a file that the listing missed.
            let overlaps = file.first_line < group.end_line;
            let is_full = group.text.len() as u64 >= FULL_FILE_BYTES;
            if file.first_line > group.end_line || (is_full && !overlaps) {
                superseded.extend(std::mem::take(&mut group).write(store, folder).await?);
                delete_files(store, folder, std::mem::take(&mut superseded)).await?;
            }

            // Leave a damaged file in place, so that readers can report it.
            let is_added = match bytes {
                Ok(bytes) => group.add(file, &bytes).is_some(),
                // A missing file means that the log is being deleted, so no new file may be
                // written.
                Err(error) if error.is_retryable() || error.is_not_found() => return Err(error),
                Err(_) => false,
            };
            if overlaps && !is_added {
                group = MergeGroup::default();
            }
        }

        if files.last().is_some_and(|newest| newest.first_line >= group.end_line) {
            superseded.extend(group.write(store, folder).await?);
        }
        delete_files(store, folder, superseded).await
    })
}

async fn delete_files(store: &Store, folder: &str, files: Vec<LogFile>) -> Result<(), StoreError> {
    let keys: Vec<String> = files.iter().map(|file| file.key(folder)).collect();
    store.delete_all(keys).await
}

/// Selects the chunks since the last merged file, and the small merged files before them.
///
/// While the task runs, a merged file is selected only if merging grows it by at least half. A line
/// is therefore rewritten only a logarithmic number of times.
pub(super) fn select_files(files: &[LogFile], is_task_finished: bool) -> &[LogFile] {
    let Some((newest, older_files)) = files.split_last() else { return &[] };
    let mut start =
        older_files.iter().rposition(|file| file.merged.is_some()).map_or(0, |index| index + 1);
    while let Some(&LogFile {
        first_line,
        merged: Some(MergedRange { end_line, uncompressed_bytes: bytes }),
    }) = older_files[..start].last()
        && bytes < FULL_FILE_BYTES
        && (is_task_finished
            || (end_line - first_line) / 2 <= newest.first_line.saturating_sub(end_line))
    {
        start -= 1;
    }

    if older_files.len() - start > 1 { &older_files[start..] } else { &[] }
}

/// Files being merged into one.
#[derive(Default)]
struct MergeGroup {
    parts: Vec<LogFile>,
    text: Vec<u8>,
    /// The exclusive end of the line range.
    end_line: u64,
}

impl MergeGroup {
    /// Adds a file's new lines. Returns `None` and adds nothing if the file is damaged.
    fn add(&mut self, file: LogFile, bytes: &[u8]) -> Option<()> {
        let mut text = Vec::new();
        zstd::Decoder::new(bytes).ok()?.take(MAX_FILE_BYTES / 2).read_to_end(&mut text).ok()?;
        let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();

        // Chunks have no checksum, so validate each line to keep corruption out of the merged file.
        let line_numbers =
            lines.iter().map(|line| parse_line_number(line)).collect::<Option<Vec<u64>>>()?;
        let end_line = line_numbers.last()?.checked_add(1)?;
        if line_numbers[0] != file.first_line
            || end_line < file.end_line()
            || !line_numbers.is_sorted_by(|a, b| a < b)
        {
            return None;
        }

        let duplicate_count = line_numbers.partition_point(|number| *number < self.end_line);
        self.text.extend(lines[duplicate_count..].concat());
        self.end_line = self.end_line.max(end_line);
        self.parts.push(file);
        Some(())
    }

    /// Writes the merged file, and returns the files that it supersedes.
    async fn write(self, store: &Store, folder: &str) -> Result<Vec<LogFile>, StoreError> {
        let Self { mut parts, text, end_line } = self;
        // Fewer than two parts need no merge.
        let [LogFile { first_line, .. }, _, ..] = parts[..] else { return Ok(Vec::new()) };

        let file = LogFile {
            first_line,
            merged: Some(MergedRange { end_line, uncompressed_bytes: text.len() as u64 }),
        };
        let key = file.key(folder);
        let bytes = store::run_off_runtime(move || async move { compress(&text) }).await;
        let bytes = bytes.map_err(|error| StoreError::corrupt(&key, error.to_string()))?;
        store.put(&key, bytes).await?;

        parts.retain(|part| *part != file);
        Ok(parts)
    }
}

/// Returns the sequence number of a complete line.
fn parse_line_number(line: &[u8]) -> Option<u64> {
    Some(serde_json::from_slice::<LogLine>(line.strip_suffix(b"\n")?).ok()?.sequence)
}

fn compress(mut text: &[u8]) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    while !text.is_empty() {
        let newline_offset = text.iter().skip(FRAME_BYTES).position(|byte| *byte == b'\n');
        let (frame, rest) =
            text.split_at(newline_offset.map_or(text.len(), |index| FRAME_BYTES + index + 1));
        let mut encoder = zstd::Encoder::new(&mut bytes, 3)?;
        encoder.include_checksum(true)?;
        encoder.write_all(frame)?;
        encoder.finish()?;
        text = rest;
    }
    Ok(bytes.into())
}
