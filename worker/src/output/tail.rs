//! Reads a spool (a task's logs or metric points, buffered on disk in segment files) back in
//! chunks, for upload to the object store.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use api::protocol::session::{LogLine, LogStream, MAX_LOG_LINE_BYTES};
use history::logs;
use history::metrics::{MAGIC, MAX_SEGMENT_POINTS, Segment};
use serde::{Deserialize, Serialize};

use crate::output::spool::{CHUNK_BYTES, SpoolStream, gap_line, list_segments, segment_path};

/// The largest line as JSON, where escaping can turn one byte into six.
const MAX_ENCODED_LINE_BYTES: usize = MAX_LOG_LINE_BYTES * 6 + 256;
/// Larger than any batch of points.
const POINTS_READ_BYTES: usize = 2 << 20;
const CURSOR_FILE: &str = "cursor.json";
/// Holds the sequence number below which all lines are in the store and may have been merged.
const MERGED_FILE: &str = "merged.json";
/// A larger cursor file is ignored as invalid.
const MAX_CURSOR_BYTES: u64 = 4 << 10;

const _: () = assert!(MAX_ENCODED_LINE_BYTES < CHUNK_BYTES);

/// The position up to which the output of a task has been uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UploadCursor {
    segment: u64,
    offset: u64,
    next_sequence: u64,
}

/// Reads the segments of a task in order, and adds a note where lines are missing.
pub(crate) struct SpoolReader {
    folder: PathBuf,
    stream: SpoolStream,
    cursor: UploadCursor,
}

/// The next object to upload.
pub(crate) struct UploadChunk {
    /// Number of its first line, note or point.
    pub(crate) first_sequence: u64,
    /// The last part of its key.
    pub(crate) name: String,
    /// JSON lines that are compressed with zstd, or a segment of points.
    pub(crate) bytes: Vec<u8>,
    end_cursor: UploadCursor,
}

impl SpoolReader {
    /// Resumes after the last upload, even if a previous worker process made it.
    pub(crate) fn open(folder: PathBuf, stream: SpoolStream) -> Self {
        let read = |name: &str| {
            let path = folder.join(name);
            let is_small = fs::metadata(&path).is_ok_and(|file| file.len() <= MAX_CURSOR_BYTES);
            if is_small { fs::read(&path).unwrap_or_default() } else { Vec::new() }
        };

        // Without a cursor, everything since the last merge is uploaded again.
        let mut cursor: UploadCursor =
            serde_json::from_slice(&read(CURSOR_FILE)).unwrap_or_default();
        let merged_up_to: u64 = serde_json::from_slice(&read(MERGED_FILE)).unwrap_or_default();
        cursor.next_sequence = cursor.next_sequence.max(merged_up_to);
        Self { folder, stream, cursor }
    }

    /// Returns the next lines or points, or `None` if there is nothing new.
    pub(crate) fn next_chunk(&self) -> io::Result<Option<UploadChunk>> {
        // List before reading: a segment is known to be complete only if a later one existed before
        // the read.
        let segment_starts = list_segments(&self.folder, self.stream)?;
        let mut cursor = self.cursor;
        while let Some(&segment) = segment_starts.iter().find(|first| **first >= cursor.segment) {
            if segment != cursor.segment {
                cursor = UploadCursor { segment, offset: 0, ..cursor };
            }

            let path = segment_path(&self.folder, self.stream, segment);
            let limit =
                if self.stream == SpoolStream::Lines { CHUNK_BYTES } else { POINTS_READ_BYTES };
            let bytes = match read_at(&path, cursor.offset, limit) {
                // The segment was deleted after the listing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                bytes => bytes?,
            };

            let (consumed_bytes, chunk) = match self.stream {
                SpoolStream::Lines => build_line_chunk(&bytes, cursor)?,
                SpoolStream::Points => build_point_chunk(&bytes, cursor),
            };
            if chunk.is_some() {
                return Ok(chunk);
            }

            cursor.offset += consumed_bytes as u64;
            if consumed_bytes == 0 {
                let Some(&next) = segment_starts.iter().find(|first| **first > segment) else {
                    break;
                };
                cursor = UploadCursor { segment: next, offset: 0, ..cursor };
            }
        }
        Ok(None)
    }

    /// Returns the sequence number that follows the last uploaded line or point.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.cursor.next_sequence
    }

    /// Records that the chunk has been uploaded.
    pub(crate) fn advance(&mut self, chunk: &UploadChunk) -> io::Result<()> {
        self.cursor = chunk.end_cursor;
        let temp_path = self.folder.join("cursor.tmp");
        fs::write(&temp_path, serde_json::to_vec(&self.cursor)?)?;
        fs::rename(temp_path, self.folder.join(CURSOR_FILE))
    }
}

/// Records that the lines before `end` must never be uploaded again. Readers ignore a chunk that
/// starts inside a merged file, so any new lines in such a chunk would be lost. Unlike the cursor,
/// the watermark survives a power failure. Does blocking I/O.
pub(crate) fn persist_merge_watermark(folder: &Path, end: u64) -> io::Result<()> {
    let temp_path = folder.join("merged.tmp");
    let mut file = File::create(&temp_path)?;
    file.write_all(end.to_string().as_bytes())?;
    file.sync_all()?;
    fs::rename(temp_path, folder.join(MERGED_FILE))?;
    File::open(folder)?.sync_all()
}

fn read_at(path: &Path, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Builds a chunk from the complete lines in `bytes`. Also returns the number of bytes consumed.
fn build_line_chunk(
    bytes: &[u8],
    mut cursor: UploadCursor,
) -> io::Result<(usize, Option<UploadChunk>)> {
    let consumed_bytes = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |end| end + 1);
    cursor.offset += consumed_bytes as u64;

    let mut encoded = Vec::with_capacity(bytes.len());
    let mut first_sequence = None;
    let mut write = |line: &LogLine| {
        first_sequence.get_or_insert(line.sequence);
        serde_json::to_writer(&mut encoded, line)?;
        encoded.push(b'\n');
        io::Result::Ok(())
    };

    for bytes in bytes[..consumed_bytes].split(|b| *b == b'\n') {
        // A power failure can damage lines. They count as missing.
        let Ok(line) = serde_json::from_slice::<LogLine>(bytes) else { continue };
        if line.sequence < cursor.next_sequence {
            continue;
        }
        if line.sequence > cursor.next_sequence && line.stream != LogStream::Gap {
            let missing = line.sequence - cursor.next_sequence;
            let text = format!("{missing} lines are missing here: deleted from the worker's disk");
            write(&gap_line(line.sequence - 1, line.time_ms, text))?;
        }
        write(&line)?;
        cursor.next_sequence = line.sequence + 1;
    }

    let Some(first_sequence) = first_sequence else { return Ok((consumed_bytes, None)) };
    let name = logs::LogFile { first_line: first_sequence, merged: None }.name();
    let bytes = zstd::encode_all(encoded.as_slice(), 3)?;
    Ok((consumed_bytes, Some(UploadChunk { first_sequence, name, bytes, end_cursor: cursor })))
}

/// Builds a chunk from the batches at the start of `bytes`, up to the first missing one. Also
/// returns the number of bytes consumed.
fn build_point_chunk(bytes: &[u8], mut cursor: UploadCursor) -> (usize, Option<UploadChunk>) {
    let mut batches = Vec::<Segment>::new();
    let mut consumed_bytes = 0;
    loop {
        let rest = &bytes[consumed_bytes..];
        let batch = match Segment::peek_length(rest) {
            Ok(Some(length)) if length <= rest.len() => {
                Segment::decode(&rest[..length], &|_| true).ok().map(|batch| (length, batch))
            }
            // The rest is being written, or comes with the next read.
            Ok(length) if length.is_none_or(|length| length <= POINTS_READ_BYTES) => break,
            _ => None,
        };
        let Some((length, mut batch)) = batch else {
            // A power failure can damage batches. They count as missing.
            let next = rest[1..].windows(MAGIC.len()).position(|start| start == MAGIC);
            consumed_bytes += 1 + next.unwrap_or(rest.len() - MAGIC.len());
            continue;
        };

        batch.follows_drop = batch.first > cursor.next_sequence;
        let is_full = |first: &Segment| batch.end - first.first > MAX_SEGMENT_POINTS;
        if batch.first >= cursor.next_sequence {
            if batches.first().is_some_and(|first| batch.follows_drop || is_full(first)) {
                break;
            }
            cursor.next_sequence = batch.end;
            batches.push(batch);
        }
        consumed_bytes += length;
    }

    cursor.offset += consumed_bytes as u64;
    let chunk = (!batches.is_empty()).then(|| Segment::join(batches)).map(|segment| UploadChunk {
        first_sequence: segment.first,
        name: segment.file_name(),
        bytes: segment.encode(),
        end_cursor: cursor,
    });
    (consumed_bytes, chunk)
}
