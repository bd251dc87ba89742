//! A channel is a named data input of a job, such as `train` or `validation`. This module resolves
//! its local path, settings and files.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_job::JobSpec;

use crate::error::DataError;
use crate::files::shard_reader::ShardReader;
use crate::files::source::DataSource;
use crate::files::splits;
use crate::files::streamed::StreamedFiles;
use crate::files::walk::{is_hidden, walk_files};
use crate::findings::ChannelFindings;

/// A job's channels, as this process can read them.
#[derive(Clone, Debug, Default)]
pub struct LocalChannels {
    /// Each channel's local path. For a streamed channel, this is only its name in messages.
    pub paths: BTreeMap<String, PathBuf>,
    /// The channels that are read while training.
    pub streams: BTreeMap<String, Arc<dyn StreamedFiles>>,
}

impl<const N: usize> From<[(String, PathBuf); N]> for LocalChannels {
    fn from(paths: [(String, PathBuf); N]) -> Self {
        Self { paths: paths.into(), streams: BTreeMap::new() }
    }
}

/// A channel to read.
#[derive(Clone, Copy, Debug)]
pub struct Channel<'a> {
    /// The channel's name. If a folder holds both a training and a held-out split, the `train`
    /// channel reads the former and every other channel the latter.
    pub name: &'a str,
    /// The file or folder.
    pub path: &'a Path,
    /// The data format, such as `text/csv`. If `None`, it is detected from file names and content.
    pub content_type: Option<&'a str>,
    /// Whether to train without the files and samples that cannot be read.
    pub allow_skipped: bool,
    /// If set, the data are read from these files instead of from `path`.
    pub stream: Option<&'a Arc<dyn StreamedFiles>>,
}

impl<'a> Channel<'a> {
    /// Creates a channel with default settings.
    pub fn new(name: &'a str, path: &'a Path) -> Self {
        Self { name, path, content_type: None, allow_skipped: false, stream: None }
    }

    /// Returns the job's channel called `name`, if there is one.
    pub fn find(spec: &'a JobSpec, channels: &'a LocalChannels, name: &'a str) -> Option<Self> {
        let path = channels.paths.get(name)?;
        let stream = channels.streams.get(name);
        let content_type = spec.channels.get(name).and_then(|c| c.content_type.as_deref());
        Some(Self { name, path, content_type, allow_skipped: spec.allow_skipped, stream })
    }

    /// Returns the job's channel called `name`.
    ///
    /// # Errors
    /// Fails if the job has no such channel.
    pub fn require(
        spec: &'a JobSpec,
        channels: &'a LocalChannels,
        name: &'a str,
    ) -> Result<Self, DataError> {
        Self::find(spec, channels, name).ok_or_else(|| {
            DataError::Mismatch(format!("channel `{name}` is missing: add it to the job"))
        })
    }

    /// Returns the channel's path, labelled with its name for error messages.
    pub fn source(&self) -> DataSource<'a> {
        DataSource::channel(self.name, self.path)
    }

    /// Lists the channel's data files in name order, and records skipped files in `findings`. The
    /// paths of a stream's files are appended to `path`.
    ///
    /// # Errors
    /// Fails if there are no data files, or if a numbered shard of a stream is missing or empty.
    pub fn list_files(&self, findings: &mut ChannelFindings) -> Result<Vec<PathBuf>, DataError> {
        let source = self.source();
        let mut files = Vec::new();
        match self.stream {
            Some(stream) => {
                for file in (0..stream.file_count()).map(|file| stream.file(file)) {
                    let path = self.path.join(&file.path);
                    if file.path.ancestors().any(is_hidden) {
                        findings.record_skipped_file("hidden", source.relative_name(&path));
                    } else if file.bytes == 0 {
                        findings.record_skipped_file("empty", source.relative_name(&path));
                    } else {
                        files.push(path);
                    }
                }
            }
            None if source.is_folder()? => files = walk_files(&source, findings)?,
            None => return Ok(vec![self.path.to_owned()]),
        }

        files.retain(|path| {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
            let is_metadata_file = ["readme", "license", "licence", "_success", "_metadata"]
                .contains(&name.replace("_common", "").as_str());
            let is_empty = path.metadata().is_ok_and(|file| file.len() == 0);
            if is_metadata_file || is_empty {
                let reason = if is_metadata_file { "not data" } else { "empty" };
                findings.record_skipped_file(reason, source.relative_name(path));
            }
            !is_metadata_file && !is_empty
        });

        if files.is_empty() {
            return Err(source.malformed(format!("contains no data{}", findings.format_skipped())));
        }

        let files = splits::select_split(&source, files, findings)?;
        self.check_streamed_shards(&files, findings)?;
        Ok(files)
    }

    /// Checks that the series of numbered shards among `paths` are intact.
    fn check_streamed_shards(
        &self,
        paths: &[PathBuf],
        findings: &mut ChannelFindings,
    ) -> Result<(), DataError> {
        let Some(stream) = self.stream else { return Ok(()) };
        let paths: HashSet<&Path> = paths.iter().map(PathBuf::as_path).collect();
        let is_listed =
            |file: &usize| paths.contains(self.path.join(stream.file_path(*file)).as_path());
        let files = Vec::from_iter((0..stream.file_count()).filter(is_listed));

        let shards = ShardReader::new(self.name, stream);
        shards.check_empty_shards(&files)?;
        shards.check_numbering(&files, findings)
    }
}
