//! Finds and reads the data files of a streamed channel, and names them in errors.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::source::DataSource;
use super::streamed::{PendingRead, StreamedFile, StreamedFiles, finish_read};
use super::walk::is_hidden;
use crate::error::{ContentError, DataError};
use crate::findings::ChannelFindings;

/// The stems of files that often accompany shards.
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
/// A file with one of these extensions next to a shard is a shard too, even if it is damaged.
const SHARD_EXTENSIONS: [&str; 3] = ["pack", "bin", "idx"];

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

    /// Returns the files that should be shards, and records the others in `findings`.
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

    /// Fails if a numbered shard is empty, and `files` has others of its series. Spark's parts,
    /// which are often empty, have no `-of-` in their names.
    pub(crate) fn check_empty_shards(&self, files: &[usize]) -> Result<(), DataError> {
        let series_of = |file: usize| -> Option<(String, String)> {
            let path = self.stream.file_path(file).display().to_string();
            let name = NumberedName::parse(&path)?;
            Some((name.prefix.to_owned(), name.suffix.to_owned()))
        };
        let used_series: HashSet<_> = files.iter().filter_map(|file| series_of(*file)).collect();

        for file in (0..self.stream.file_count()).filter(|file| self.size(*file) == 0) {
            if series_of(file).is_some_and(|series| used_series.contains(&series)) {
                return Err(self.malformed(
                    file,
                    "this shard is empty: write it again, or rename the others to train without it",
                ));
            }
        }
        Ok(())
    }

    /// Checks names such as `part-00003-of-00010.pack`. A gap between two shards is an error. Other
    /// missing shards get a warning, because people often train on the first few.
    pub(crate) fn check_numbering(
        &self,
        files: &[usize],
        findings: &mut ChannelFindings,
    ) -> Result<(), DataError> {
        let shards = files.iter().filter(|file| !self.has_extension(**file, "idx"));
        let paths = shards.map(|file| self.stream.file_path(*file).display().to_string());
        let names = Vec::from_iter(paths.filter(|name| name.contains("-of-")));
        let mut numbered =
            Vec::from_iter(names.iter().filter_map(|name| NumberedName::parse(name)));
        numbered.sort();

        for series in numbered
            .chunk_by(|left, right| left.prefix == right.prefix && left.suffix == right.suffix)
        {
            let NumberedName { prefix, suffix, digits, total, .. } = series[0];
            if let Some(pair) = series.windows(2).find(|pair| pair[1].number - pair[0].number > 1) {
                let missing = format!("{prefix}{:0digits$}{suffix}", pair[0].number + 1);
                return Err(DataSource::channel(&self.channel, Path::new(&missing)).malformed(
                    "this shard is missing: add it, or rename the others to train without it",
                ));
            }
            if series.len() < total {
                findings
                    .warn(format!("found only {} of the shards `{prefix}*{suffix}`", series.len()));
            }
        }
        Ok(())
    }
}

/// A name such as `part-00003-of-00010.pack`. The names of one series sort next to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NumberedName<'a> {
    prefix: &'a str,
    /// Starts with `-of-`.
    suffix: &'a str,
    number: u64,
    digits: usize,
    total: usize,
}

impl<'a> NumberedName<'a> {
    fn parse(name: &'a str) -> Option<Self> {
        let (start, suffix) = name.split_at(name.rfind("-of-")?);
        let total =
            suffix["-of-".len()..].split(|it: char| !it.is_ascii_digit()).next()?.parse().ok()?;
        let prefix = start.trim_end_matches(|it: char| it.is_ascii_digit());
        let number = start[prefix.len()..].parse().ok()?;
        Some(Self { total, prefix, suffix, number, digits: start.len() - prefix.len() })
    }
}
