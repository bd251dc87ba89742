//! Stores a task's output as zstd-compressed JSON lines.
//!
//! A worker uploads *chunks*, each named after its first line number. Later it merges chunks into
//! files named after their line range. Readers ignore chunks whose lines are in a merged file. A
//! merged file has several zstd frames, so that a reader need not decompress all of it.

mod merge;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::io::{BufRead as _, BufReader, Read as _};

use api::protocol::session::LogLine;
use bytes::Bytes;
use store::{Store, StoreError};

pub use self::merge::{MIN_CHUNKS_TO_MERGE, merge};

/// The size limit, before and after decompression. Workers write much smaller files.
pub const MAX_FILE_BYTES: u64 = 64 << 20;
const SUFFIX: &str = ".jsonl.zst";

/// A chunk or a merged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// The number of the file's first line.
    pub first_line: u64,
    /// `None` for a chunk.
    pub merged: Option<MergedRange>,
}

/// The metadata encoded in a merged file's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergedRange {
    /// The exclusive end of the line range.
    end_line: u64,
    uncompressed_bytes: u64,
}

impl LogFile {
    /// Returns the file name, the last component of the key.
    pub fn name(&self) -> String {
        match self.merged {
            Some(MergedRange { end_line, uncompressed_bytes }) => {
                format!("{:012}-{end_line:012}-{uncompressed_bytes}{SUFFIX}", self.first_line)
            }
            None => format!("{:012}{SUFFIX}", self.first_line),
        }
    }

    /// Returns the file's key in its task's folder.
    pub fn key(&self, folder: &str) -> String {
        format!("{folder}/{}", self.name())
    }

    fn parse(name: &str) -> Option<Self> {
        let numbers = name.strip_suffix(SUFFIX)?.split('-').map(|number| number.parse().ok());
        match numbers.collect::<Option<Vec<u64>>>()?[..] {
            [first_line] => Some(Self { first_line, merged: None }),
            [first_line, end_line, uncompressed_bytes] if first_line < end_line => Some(Self {
                first_line,
                merged: Some(MergedRange { end_line, uncompressed_bytes }),
            }),
            _ => None,
        }
    }

    /// Returns the exclusive end line. A chunk's name gives only a lower bound.
    fn end_line(&self) -> u64 {
        self.merged.map_or(self.first_line.saturating_add(1), |merged| merged.end_line)
    }
}

/// The files of a task.
#[derive(Debug, Default)]
pub struct LogListing {
    /// The files to read, in ascending order.
    pub files: Vec<LogFile>,
    /// Files whose lines are also in a merged file.
    superseded: Vec<LogFile>,
}

impl LogListing {
    /// Lists a task's folder. During a merge the listing can miss both the merged file and its
    /// parts, but never the newest chunk. List again before reporting a gap, or if a file is not
    /// found.
    pub async fn read(store: &Store, folder: &str) -> Result<Self, StoreError> {
        let objects = store.list(folder).await?;
        let names = objects.iter().filter_map(|it| it.key.strip_prefix(folder)?.strip_prefix('/'));
        Ok(Self::from_files(names.filter_map(LogFile::parse).collect()))
    }

    fn from_files(mut files: Vec<LogFile>) -> Self {
        files.sort_by_key(|file| (file.first_line, Reverse(file.end_line())));
        let mut listing = Self::default();
        for file in files {
            match listing.files.last().is_some_and(|last| last.end_line() >= file.end_line()) {
                true => listing.superseded.push(file),
                false => listing.files.push(file),
            }
        }
        listing
    }
}

/// A part of a file that can be decompressed by itself.
#[derive(Clone, Debug)]
pub struct LogFrame {
    /// The number of the frame's first line.
    pub first_line: u64,
    bytes: Bytes,
}

impl LogFrame {
    /// Splits a file into frames. Blocks the thread.
    pub fn split(file: LogFile, mut bytes: Bytes) -> Result<Vec<Self>, FrameError> {
        if file.merged.is_none() || bytes.is_empty() {
            return Ok(vec![Self { first_line: file.first_line, bytes }]);
        }

        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let length = zstd::zstd_safe::find_frame_compressed_size(&bytes).ok();
            let length = length.filter(|length| (1..=bytes.len()).contains(length));
            let mut frame =
                Self { first_line: 0, bytes: bytes.split_to(length.ok_or(FrameError::Damaged)?) };
            frame.first_line = frame.read_lines(1)?.first().ok_or(FrameError::Empty)?.sequence;
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Decompresses the first `limit` lines. Blocks the thread.
    pub fn read_lines(&self, limit: usize) -> Result<Vec<LogLine>, FrameError> {
        let decoder = zstd::Decoder::new(&self.bytes[..])?;
        let mut reader = BufReader::new(decoder.take(MAX_FILE_BYTES + 1));
        let mut lines = Vec::<LogLine>::new();
        let mut text = String::new();
        while lines.len() < limit && reader.read_line(&mut text)? > 0 {
            if reader.get_ref().limit() == 0 {
                return Err(FrameError::TooLarge);
            }
            if text != "\n" {
                let line = serde_json::from_str(&text);
                lines.push(line.map_err(FrameError::InvalidLine)?);
            }
            text.clear();
        }

        lines.sort_by_key(|line| line.sequence);
        Ok(lines)
    }
}

/// A compressed frame of a log file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// The frame's length cannot be determined.
    #[error("it is damaged")]
    Damaged,
    /// A frame of a merged file has no lines.
    #[error("a part of it is empty")]
    Empty,
    /// The frame cannot be decompressed into text.
    #[error(transparent)]
    Decompress(#[from] std::io::Error),
    /// The decompressed frame exceeds the size limit.
    #[error("it has more than {MAX_FILE_BYTES} bytes after decompression")]
    TooLarge,
    /// A line is not the JSON of a log line.
    #[error("not a log line: {0}")]
    InvalidLine(serde_json::Error),
}
