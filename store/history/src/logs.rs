//! The output of a task in the store: JSON lines that are compressed with zstd.
//!
//! A worker uploads *chunks*, each named by the number of its first line. Later it merges them into files whose names have
//! their range, and readers ignore what such a file covers. A merged file has several frames of zstd, so that a reader
//! need not decompress all of it.

mod merge;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::io::{BufRead as _, BufReader, Read as _};

use api::protocol::session::LogLine;
use bytes::Bytes;
use store::{Store, StoreError};

pub use self::merge::{MERGED_CHUNKS_MIN, merge};

/// Largest file, also after decompression. The files of workers are much smaller.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
const SUFFIX: &str = ".jsonl.zst";

/// A chunk or a merged file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct File {
    /// The number of its first line.
    pub first: u64,
    /// Absent: it is a chunk.
    pub merged: Option<Merged>,
}

/// What the name of a merged file says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merged {
    /// The number after that of its last line.
    end: u64,
    /// Its size after decompression.
    bytes: u64,
}

impl File {
    /// The last part of its key.
    pub fn name(&self) -> String {
        match self.merged {
            Some(Merged { end, bytes }) => format!("{:012}-{end:012}-{bytes}{SUFFIX}", self.first),
            None => format!("{:012}{SUFFIX}", self.first),
        }
    }

    /// Its key in the folder of its task.
    pub fn key(&self, folder: &str) -> String {
        format!("{folder}/{}", self.name())
    }

    fn parse(name: &str) -> Option<Self> {
        let numbers = name.strip_suffix(SUFFIX)?.split('-').map(|number| number.parse().ok());
        match numbers.collect::<Option<Vec<u64>>>()?[..] {
            [first] => Some(Self { first, merged: None }),
            [first, end, bytes] if first < end => {
                Some(Self { first, merged: Some(Merged { end, bytes }) })
            }
            _ => None,
        }
    }

    /// As far as its name tells.
    fn end(&self) -> u64 {
        self.merged.map_or(self.first.saturating_add(1), |merged| merged.end)
    }
}

/// The files of a task.
#[derive(Debug, Default)]
pub struct Listing {
    /// Those that count, in ascending order.
    pub files: Vec<File>,
    /// Those whose lines are also in a merged one.
    replaced: Vec<File>,
}

impl Listing {
    /// Lists the folder of a task. During a merge, both the merged file and its parts can be missing, but never the newest
    /// chunk. So list it again before you believe in a gap, and if a file is not found.
    pub async fn read(store: &Store, folder: &str) -> Result<Self, StoreError> {
        let listed = store.list(folder).await?;
        let names = listed.iter().filter_map(|it| it.key.strip_prefix(folder)?.strip_prefix('/'));
        Ok(Self::of(names.filter_map(File::parse).collect()))
    }

    fn of(mut all: Vec<File>) -> Self {
        all.sort_by_key(|file| (file.first, Reverse(file.end())));
        let mut listing = Self::default();
        for file in all {
            match listing.files.last().is_some_and(|last| last.end() >= file.end()) {
                true => listing.replaced.push(file),
                false => listing.files.push(file),
            }
        }
        listing
    }
}

/// A part of a file that can be decompressed by itself.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The number of its first line.
    pub first: u64,
    bytes: Bytes,
}

impl Frame {
    /// The frames of a file. It blocks.
    pub fn split(file: File, mut bytes: Bytes) -> Result<Vec<Self>, FrameError> {
        if file.merged.is_none() || bytes.is_empty() {
            return Ok(vec![Self { first: file.first, bytes }]);
        }
        let mut frames = Vec::new();
        while !bytes.is_empty() {
            let length = zstd::zstd_safe::find_frame_compressed_size(&bytes).ok();
            let length = length.filter(|length| (1..=bytes.len()).contains(length));
            let mut frame =
                Self { first: 0, bytes: bytes.split_to(length.ok_or(FrameError::Damaged)?) };
            frame.first = frame.lines(1)?.first().ok_or(FrameError::Empty)?.sequence;
            frames.push(frame);
        }
        Ok(frames)
    }

    /// Its first `most` lines. It blocks.
    pub fn lines(&self, most: usize) -> Result<Vec<LogLine>, FrameError> {
        let decoder = zstd::Decoder::new(&self.bytes[..])?;
        let mut reader = BufReader::new(decoder.take(FILE_BYTES_MAX + 1));
        let (mut lines, mut text) = (Vec::<LogLine>::new(), String::new());
        while lines.len() < most && reader.read_line(&mut text)? > 0 {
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
    #[error("it has more than {FILE_BYTES_MAX} bytes after decompression")]
    TooLarge,
    /// A line is not the JSON of a log line.
    #[error("not a log line: {0}")]
    InvalidLine(serde_json::Error),
}
