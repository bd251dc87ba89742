//! Reads the files of a spool again, for the upload to the object store.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use api::protocol::session::{LOG_LINE_BYTES_MAX, LogLine, LogStream};
use history::logs;
use history::metrics::{MAGIC, SEGMENT_POINTS_MAX, Segment};
use serde::{Deserialize, Serialize};

use crate::output::spool::{CHUNK_BYTES, Stream, gap, segment_path, segments};

/// Largest line as JSON. A character can become six.
const ENCODED_LINE_BYTES_MAX: usize = LOG_LINE_BYTES_MAX * 6 + 256;
/// More than the largest batch of points has.
const POINTS_READ_BYTES: usize = 2 << 20;
const CURSOR_FILE: &str = "cursor.json";
/// Has a number before which all lines are in the store, and may have been merged.
const MERGED_FILE: &str = "merged.json";
/// A larger file is not a cursor.
const CURSOR_BYTES_MAX: u64 = 4 << 10;

const _: () = assert!(ENCODED_LINE_BYTES_MAX < CHUNK_BYTES);

/// The position up to which the output of a task has been uploaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Cursor {
    segment: u64,
    offset: u64,
    next_sequence: u64,
}

/// Reads the segments of a task in order, and adds a note where lines are missing.
pub(crate) struct Tail {
    folder: PathBuf,
    stream: Stream,
    cursor: Cursor,
}

/// The next object to upload.
pub(crate) struct Chunk {
    /// Number of its first line, note or point.
    pub(crate) first: u64,
    /// The last part of its key.
    pub(crate) name: String,
    /// JSON lines that are compressed with zstd, or a segment of points.
    pub(crate) bytes: Vec<u8>,
    end: Cursor,
}

impl Tail {
    /// Continues after the last upload, also if another worker process has made it.
    pub(crate) fn open(folder: PathBuf, stream: Stream) -> Self {
        let read = |name: &str| {
            let path = folder.join(name);
            let small = fs::metadata(&path).is_ok_and(|file| file.len() <= CURSOR_BYTES_MAX);
            if small { fs::read(&path).unwrap_or_default() } else { Vec::new() }
        };
        // Without a cursor, everything since the last merge is uploaded again.
        let mut cursor: Cursor = serde_json::from_slice(&read(CURSOR_FILE)).unwrap_or_default();
        let merged: u64 = serde_json::from_slice(&read(MERGED_FILE)).unwrap_or_default();
        cursor.next_sequence = cursor.next_sequence.max(merged);
        Self { folder, stream, cursor }
    }

    /// The next lines or points. `None` if there is nothing new.
    pub(crate) fn next_chunk(&self) -> io::Result<Option<Chunk>> {
        // Listed before reading, because a segment is complete if there is a later one.
        let listed = segments(&self.folder, self.stream)?;
        let mut cursor = self.cursor;
        while let Some(&segment) = listed.iter().find(|first| **first >= cursor.segment) {
            if segment != cursor.segment {
                cursor = Cursor { segment, offset: 0, ..cursor };
            }
            let path = segment_path(&self.folder, self.stream, segment);
            let limit = if self.stream == Stream::Lines { CHUNK_BYTES } else { POINTS_READ_BYTES };
            let bytes = match read_at(&path, cursor.offset, limit) {
                // It has been deleted since.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
                bytes => bytes?,
            };
            let (used, chunk) = match self.stream {
                Stream::Lines => lines(&bytes, cursor)?,
                Stream::Points => points(&bytes, cursor),
            };
            if chunk.is_some() {
                return Ok(chunk);
            }
            cursor.offset += used as u64;
            if used == 0 {
                let Some(&next) = listed.iter().find(|first| **first > segment) else { break };
                cursor = Cursor { segment: next, offset: 0, ..cursor };
            }
        }
        Ok(None)
    }

    /// The number after that of the last line or point that was uploaded.
    pub(crate) fn end(&self) -> u64 {
        self.cursor.next_sequence
    }

    /// Stores that the chunk has been uploaded.
    pub(crate) fn advance(&mut self, chunk: &Chunk) -> io::Result<()> {
        self.cursor = chunk.end;
        let temporary = self.folder.join("cursor.tmp");
        fs::write(&temporary, serde_json::to_vec(&self.cursor)?)?;
        fs::rename(temporary, self.folder.join(CURSOR_FILE))
    }
}

/// Makes sure that the lines before `end` are never uploaded again, because readers ignore a chunk that begins within a
/// merged file. Unlike the cursor, this survives a power failure. It blocks.
pub(crate) fn allow_merge(folder: &Path, end: u64) -> io::Result<()> {
    let temporary = folder.join("merged.tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(end.to_string().as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, folder.join(MERGED_FILE))?;
    File::open(folder)?.sync_all()
}

fn read_at(path: &Path, offset: u64, limit: usize) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The complete lines in `bytes`. Also returns how many bytes these have.
fn lines(bytes: &[u8], mut cursor: Cursor) -> io::Result<(usize, Option<Chunk>)> {
    let used = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |end| end + 1);
    cursor.offset += used as u64;
    let (mut out, mut first) = (Vec::with_capacity(bytes.len()), None);
    let mut write = |line: &LogLine| {
        first.get_or_insert(line.sequence);
        serde_json::to_writer(&mut out, line)?;
        out.push(b'\n');
        io::Result::Ok(())
    };
    for bytes in bytes[..used].split(|b| *b == b'\n') {
        // A power failure can damage lines. They count as missing.
        let Ok(line) = serde_json::from_slice::<LogLine>(bytes) else { continue };
        if line.sequence < cursor.next_sequence {
            continue;
        }
        if line.sequence > cursor.next_sequence && line.stream != LogStream::Gap {
            let missing = line.sequence - cursor.next_sequence;
            let text = format!("{missing} lines are missing here: deleted from the worker's disk");
            write(&gap(line.sequence - 1, line.time_ms, text))?;
        }
        write(&line)?;
        cursor.next_sequence = line.sequence + 1;
    }
    let Some(first) = first else { return Ok((used, None)) };
    let name = logs::File { first, merged: None }.name();
    let bytes = zstd::encode_all(out.as_slice(), 3)?;
    Ok((used, Some(Chunk { first, name, bytes, end: cursor })))
}

/// The batches at the start of `bytes` as one segment, up to the first missing one. Also returns how many bytes it has used.
fn points(bytes: &[u8], mut cursor: Cursor) -> (usize, Option<Chunk>) {
    let (mut batches, mut used) = (Vec::<Segment>::new(), 0);
    loop {
        let rest = &bytes[used..];
        let batch = match Segment::length(rest) {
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
            used += 1 + next.unwrap_or(rest.len() - MAGIC.len());
            continue;
        };
        batch.follows_drop = batch.first > cursor.next_sequence;
        let is_full = |first: &Segment| batch.end - first.first > SEGMENT_POINTS_MAX;
        if batch.first >= cursor.next_sequence {
            if batches.first().is_some_and(|first| batch.follows_drop || is_full(first)) {
                break;
            }
            cursor.next_sequence = batch.end;
            batches.push(batch);
        }
        used += length;
    }
    cursor.offset += used as u64;
    let chunk = (!batches.is_empty()).then(|| Segment::join(batches)).map(|segment| Chunk {
        first: segment.first,
        name: segment.name(),
        bytes: segment.encode(),
        end: cursor,
    });
    (used, chunk)
}
