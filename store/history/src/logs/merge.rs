//! Merges the small files of a task. A merged file gets a new name, and is written before its parts are deleted. So a merge
//! can be interrupted at any time, and a write that arrives late replaces nothing.
//!
//! The newest chunk is never merged: a worker may upload it again with more lines, and it shows readers where lines are missing.

use std::io::{self, Read as _, Write as _};

use api::protocol::session::LogLine;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use store::{Store, StoreError};

use super::{FILE_BYTES_MAX, File, Listing, Merged};

/// Fewest chunks that are merged while their task runs.
pub const MERGED_CHUNKS_MIN: usize = 12;
/// A file with so many bytes after decompression is not merged again.
pub(super) const FULL_BYTES: u64 = 4 << 20;
/// A frame ends with the first line beyond this size.
const FRAME_BYTES: usize = 256 << 10;
const READS_AT_ONCE: usize = 16;

/// Merges the newest files in the folder of a task. Only the task's worker may call this. It must have uploaded all lines
/// before the number `end`, and may upload later ones meanwhile.
pub fn merge<'a>(
    store: &'a Store,
    folder: &'a str,
    end: u64,
    has_ended: bool,
) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let Listing { mut files, mut replaced } = Listing::read(store, folder).await?;
        files.retain(|file| file.first < end);
        let read = move |file: File| {
            let key = file.key(folder);
            async move { (file, store.get_bounded(&key, FILE_BYTES_MAX).await) }
        };
        let chosen = choose(&files, has_ended).to_vec();
        let mut reads = stream::iter(chosen).map(read).buffered(READS_AT_ONCE).boxed();
        let mut group = Group::default();
        while let Some((file, bytes)) = reads.next().await {
            // Readers ignore what the group's name covers. So a file within its range must be in it, and the range has no room
            // for a file that the listing has missed.
            let (overlaps, is_full) =
                (file.first < group.end, group.text.len() as u64 >= FULL_BYTES);
            if file.first > group.end || (is_full && !overlaps) {
                replaced.extend(std::mem::take(&mut group).write(store, folder).await?);
                delete(store, folder, std::mem::take(&mut replaced)).await?;
            }
            // A damaged file stays, so that readers can name it.
            let is_added = match bytes {
                Ok(bytes) => group.add(file, &bytes).is_some(),
                // If it is gone, the log is being deleted, and must not get a new file.
                Err(error) if error.is_retryable() || error.is_not_found() => return Err(error),
                Err(_) => false,
            };
            if overlaps && !is_added {
                group = Group::default();
            }
        }
        if files.last().is_some_and(|newest| newest.first >= group.end) {
            replaced.extend(group.write(store, folder).await?);
        }
        delete(store, folder, replaced).await
    })
}

async fn delete(store: &Store, folder: &str, files: Vec<File>) -> Result<(), StoreError> {
    let keys: Vec<String> = files.iter().map(|file| file.key(folder)).collect();
    store.delete_all(keys).await
}

/// The chunks since the last merged file, and small merged files before them. While the task runs, each of these must grow by
/// half. So a line is written a logarithmic number of times.
pub(super) fn choose(files: &[File], has_ended: bool) -> &[File] {
    let Some((newest, earlier)) = files.split_last() else { return &[] };
    let mut start = earlier.iter().rposition(|file| file.merged.is_some()).map_or(0, |at| at + 1);
    while let Some(&File { first, merged: Some(Merged { end, bytes }) }) = earlier[..start].last()
        && bytes < FULL_BYTES
        && (has_ended || (end - first) / 2 <= newest.first.saturating_sub(end))
    {
        start -= 1;
    }
    if earlier.len() - start > 1 { &earlier[start..] } else { &[] }
}

/// Files that become one.
#[derive(Default)]
struct Group {
    parts: Vec<File>,
    text: Vec<u8>,
    /// The number after that of the last line.
    end: u64,
}

impl Group {
    /// Adds the lines that it lacks. `None`: the file is damaged, and nothing was added.
    fn add(&mut self, file: File, bytes: &[u8]) -> Option<()> {
        let mut text = Vec::new();
        zstd::Decoder::new(bytes).ok()?.take(FILE_BYTES_MAX / 2).read_to_end(&mut text).ok()?;
        let lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
        // Chunks have no checksum. Damage within one must not spread to the lines around it.
        let numbers = lines.iter().map(|line| number(line)).collect::<Option<Vec<u64>>>()?;
        let end = numbers.last()?.checked_add(1)?;
        if numbers[0] != file.first || end < file.end() || !numbers.is_sorted_by(|a, b| a < b) {
            return None;
        }
        let known = numbers.partition_point(|number| *number < self.end);
        self.text.extend(lines[known..].concat());
        self.end = self.end.max(end);
        self.parts.push(file);
        Some(())
    }

    /// Returns the files that it has replaced.
    async fn write(self, store: &Store, folder: &str) -> Result<Vec<File>, StoreError> {
        let Self { mut parts, text, end } = self;
        let [File { first, .. }, _, ..] = parts[..] else { return Ok(Vec::new()) };
        let file = File { first, merged: Some(Merged { end, bytes: text.len() as u64 }) };
        let key = file.key(folder);
        let bytes = store::off_runtime(move || async move { compress(&text) }).await;
        let bytes = bytes.map_err(|error| StoreError::corrupt(&key, error.to_string()))?;
        store.put(&key, bytes).await?;
        parts.retain(|part| *part != file);
        Ok(parts)
    }
}

/// The number of a whole line.
fn number(line: &[u8]) -> Option<u64> {
    Some(serde_json::from_slice::<LogLine>(line.strip_suffix(b"\n")?).ok()?.sequence)
}

fn compress(mut text: &[u8]) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    while !text.is_empty() {
        let beyond = text.iter().skip(FRAME_BYTES).position(|byte| *byte == b'\n');
        let (frame, rest) = text.split_at(beyond.map_or(text.len(), |at| FRAME_BYTES + at + 1));
        let mut encoder = zstd::Encoder::new(&mut bytes, 3)?;
        encoder.include_checksum(true)?;
        encoder.write_all(frame)?;
        encoder.finish()?;
        text = rest;
    }
    Ok(bytes.into())
}
