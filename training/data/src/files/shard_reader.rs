//! Finds and reads the data files of a streamed channel, and names them in errors.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::dataset_files::{ListedFile, SHARD_EXTENSIONS, select_text_files};
use super::source::DataSource;
use super::streamed::{PendingRead, StreamedFile, StreamedFiles, finish_read};
use super::walk::is_hidden;
use crate::channel::Channel;
use crate::error::{ContentError, DataError};
use crate::findings::ChannelFindings;

/// The stems of the files that are not streamed even with `data_files = "all"`.
const METADATA_NAMES: [&str; 16] = [
    "readme",
    "license",
    "licence",
    "_success",
    "sha256sums",
    "tokenizer",
    "tokenizer_config",
    "special_tokens_map",
    "added_tokens",
    "vocab",
    "merges",
    "_metadata",
    "_common_metadata",
    "dataset_info",
    "dataset_infos",
    "dataset_dict",
];

/// A streamed channel with its name.
#[derive(Clone, Debug)]
pub(crate) struct ShardReader {
    pub(crate) channel: String,
    pub(crate) stream: Arc<dyn StreamedFiles>,
}

impl ShardReader {
    pub(crate) fn new(channel: &str, stream: &Arc<dyn StreamedFiles>) -> Self {
        Self { channel: channel.to_owned(), stream: Arc::clone(stream) }
    }

    pub(crate) fn get(&self, file: usize) -> StreamedFile {
        self.stream.file(file)
    }

    pub(crate) fn size(&self, file: usize) -> u64 {
        self.stream.file_size(file)
    }

    /// Returns the file that has this path.
    pub(crate) fn find(&self, path: &Path) -> Option<usize> {
        let mut candidates = 0..self.stream.file_count();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            match self.stream.file_path(middle).as_path().cmp(path) {
                std::cmp::Ordering::Less => candidates.start = middle + 1,
                std::cmp::Ordering::Equal => return Some(middle),
                std::cmp::Ordering::Greater => candidates.end = middle,
            }
        }
        None
    }

    pub(crate) fn has_extension(&self, file: usize, extension: &str) -> bool {
        self.stream.file_path(file).extension().is_some_and(|actual| actual == extension)
    }

    pub(crate) fn has_shard_extension(&self, file: usize) -> bool {
        SHARD_EXTENSIONS.iter().any(|extension| self.has_extension(file, extension))
    }

    /// Builds the error for a file's invalid content.
    pub(crate) fn malformed(&self, file: usize, error: impl Into<ContentError>) -> DataError {
        DataSource::channel(&self.channel, &self.stream.file_path(file)).malformed(error)
    }

    /// Builds the error for a failed read.
    pub(crate) fn unreadable(&self, file: usize, error: io::Error) -> DataError {
        DataSource::channel(&self.channel, &self.stream.file_path(file)).unreadable(error)
    }

    pub(crate) fn wait_for_read(
        &self,
        file: usize,
        read: &PendingRead,
    ) -> Result<Vec<u8>, DataError> {
        finish_read(read).map_err(|error| self.unreadable(file, error))
    }

    pub(crate) fn read(&self, file: usize, range: Range<u64>) -> Result<Vec<u8>, DataError> {
        self.wait_for_read(file, &self.stream.start_read(file, range))
    }

    /// Reads up to `bytes` from the start of several files concurrently.
    pub(crate) fn read_heads(
        &self,
        files: &[usize],
        bytes: u64,
    ) -> Result<Vec<Vec<u8>>, DataError> {
        let start = |file: &usize| self.stream.start_read(*file, 0..bytes.min(self.size(*file)));
        let reads = Vec::from_iter(files.iter().map(start));
        files.iter().zip(&reads).map(|(file, read)| self.wait_for_read(*file, read)).collect()
    }

    /// Returns the files of all splits, and records the others in `findings`.
    pub(crate) fn data_files(&self, findings: &mut ChannelFindings) -> Vec<usize> {
        let mut data_files = Vec::new();
        for file in 0..self.stream.file_count() {
            let path = self.stream.file_path(file);
            let stem = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
            let is_metadata = METADATA_NAMES.contains(&stem.as_str()) || stem.ends_with(".recipe");
            if path.ancestors().any(is_hidden) {
                findings.record_skipped_file("hidden", path.display().to_string());
            } else if is_metadata && !self.has_shard_extension(file) {
                findings.record_skipped_file("not data", path.display().to_string());
            } else {
                data_files.push(file);
            }
        }
        data_files
    }

    /// Returns the files that a text channel reads, and records the others in `findings`.
    pub(crate) fn text_files(
        &self,
        channel: &Channel<'_>,
        reads_all_files: bool,
        findings: &mut ChannelFindings,
    ) -> Result<Vec<usize>, DataError> {
        if reads_all_files {
            return Ok(self.data_files(findings));
        }
        if channel.streams_single_file() {
            return Ok(vec![0]);
        }

        let files =
            Vec::from_iter((0..self.stream.file_count()).map(|file| ListedFile {
                path: self.stream.file_path(file),
                bytes: self.size(file),
            }));
        select_text_files(&channel.source(), &files, channel.allow_skipped, findings)
    }
}
