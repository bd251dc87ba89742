//! A channel is a named data input of a job, such as `train` or `validation`. This module resolves
//! its local path, settings and files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_job::JobSpec;

use crate::error::DataError;
use crate::files::dataset_files::{Content, is_metadata, remove_unreadable_tables, select_split};
use crate::files::earlier_rules::{remove_new_compressions, was_metadata};
use crate::files::numbering::record_missing_shards;
use crate::files::source::DataSource;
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
    /// See [`Channel::is_resumed`].
    pub is_resumed: bool,
    /// See [`Channel::uses_earlier_rules`].
    pub uses_earlier_rules: bool,
}

impl<const N: usize> From<[(String, PathBuf); N]> for LocalChannels {
    fn from(paths: [(String, PathBuf); N]) -> Self {
        Self { paths: paths.into(), ..Self::default() }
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
    /// Whether the job continues from a checkpoint. It must then keep the data that it began with,
    /// so missing shards and copies of training files are not refused.
    pub is_resumed: bool,
    /// Whether to choose the files of tables and images as earlier releases did, to resume a job
    /// that one of them started.
    pub uses_earlier_rules: bool,
    /// Whether a job file names the channel. Otherwise, errors advise command line options.
    pub has_job_file: bool,
    /// If set, the data are read from these files instead of from `path`.
    pub stream: Option<&'a Arc<dyn StreamedFiles>>,
}

impl<'a> Channel<'a> {
    /// Creates a channel with default settings.
    pub fn new(name: &'a str, path: &'a Path) -> Self {
        Self {
            name,
            path,
            content_type: None,
            allow_skipped: false,
            is_resumed: false,
            uses_earlier_rules: false,
            has_job_file: true,
            stream: None,
        }
    }

    /// Returns the job's channel called `name`, if there is one.
    pub fn find(spec: &'a JobSpec, channels: &'a LocalChannels, name: &'a str) -> Option<Self> {
        let path = channels.paths.get(name)?;
        let stream = channels.streams.get(name);
        let content_type = spec.channels.get(name).and_then(|c| c.content_type.as_deref());
        let (allow_skipped, is_resumed) = (spec.allow_skipped, channels.is_resumed);
        let uses_earlier_rules = channels.uses_earlier_rules;
        Some(Self {
            name,
            path,
            content_type,
            allow_skipped,
            is_resumed,
            uses_earlier_rules,
            has_job_file: true,
            stream,
        })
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
        let source = DataSource::channel(self.name, self.path).with_content_type(self.content_type);
        DataSource {
            uses_earlier_rules: self.uses_earlier_rules,
            has_job_file: self.has_job_file,
            ..source
        }
    }

    /// Lists the channel's data files in name order, and records skipped files in `findings`. The
    /// paths of a stream's files are appended to `path`.
    ///
    /// # Errors
    /// Fails if there are no data files, or if a numbered shard is missing or empty.
    pub fn list_files(&self, findings: &mut ChannelFindings) -> Result<Vec<PathBuf>, DataError> {
        let source = self.source();
        let mut files = Vec::new();
        let mut empty_files = Vec::new();
        match self.stream {
            Some(stream) => {
                for file in (0..stream.file_count()).map(|file| stream.file(file)) {
                    let path = self.path.join(&file.path);
                    if file.path.ancestors().any(is_hidden) {
                        findings.record_skipped_file("hidden", source.relative_name(&path));
                    } else if file.bytes == 0 {
                        empty_files.push(path);
                    } else {
                        files.push(path);
                    }
                }
            }
            None if source.is_folder()? => {
                let is_empty = |path: &PathBuf| path.metadata().is_ok_and(|file| file.len() == 0);
                (empty_files, files) =
                    walk_files(&source, findings)?.into_iter().partition(is_empty);
            }
            None => return Ok(vec![self.path.to_owned()]),
        }

        for paths in [&mut files, &mut empty_files] {
            for path in paths.extract_if(.., |path| self.is_metadata(path)) {
                findings.record_skipped_file("not data", source.relative_name(&path));
            }
        }
        for path in &empty_files {
            findings.record_skipped_file("empty", source.relative_name(path));
        }
        if files.is_empty() {
            return Err(source.malformed(format!("contains no data{}", findings.format_skipped())));
        }

        if !self.is_resumed
            && !self.uses_earlier_rules
            && let Some(log) = files.iter().find(|path| is_table_log(self.relative_path(path)))
        {
            let reason = "it is the log of a Delta or Iceberg table, whose plain files can hold \
                          deleted rows: export the table with a flow, and use its output";
            findings.record_unusable_file(reason, source.relative_name(log));
        }

        let mut files = select_split(self, Content::Rows, files, findings)?;
        if self.uses_earlier_rules {
            remove_new_compressions(&mut files);
        } else {
            remove_unreadable_tables(&source, &mut files, findings);
        }
        if !self.is_resumed && !self.streams_single_file() {
            let empty_files = Vec::from_iter(empty_files.iter().map(|it| self.relative_path(it)));
            let shards = files.iter().map(|path| self.relative_path(path));
            record_missing_shards(shards, &empty_files, findings);
            findings.check_skipped(&source, 0, self.allow_skipped)?;
        }
        Ok(files)
    }

    /// Returns whether the channel streams a file that the user named, rather than a folder.
    pub(crate) fn streams_single_file(&self) -> bool {
        let is_named = |stream: &Arc<dyn StreamedFiles>| {
            stream.file_count() == 1 && self.path.ends_with(stream.file_path(0))
        };
        self.stream.is_some_and(is_named)
    }

    fn is_metadata(&self, path: &Path) -> bool {
        match self.uses_earlier_rules {
            true => was_metadata(path),
            false => is_metadata(self.relative_path(path)),
        }
    }

    pub(crate) fn relative_path<'p>(&self, path: &'p Path) -> &'p Path {
        path.strip_prefix(self.path).unwrap_or(path)
    }
}

/// Returns whether a file lists the current data files of a Delta or Iceberg table.
fn is_table_log(path: &Path) -> bool {
    let is_in = |folder: &str| path.parent().is_some_and(|parent| parent.ends_with(folder));
    is_in("_delta_log") || (is_in("metadata") && path.to_string_lossy().contains(".metadata.json"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestFolder;

    #[test]
    fn a_delta_or_iceberg_table_is_not_read_as_plain_files() {
        for log in ["_delta_log/0.json", "orders/metadata/v1.metadata.json"] {
            let folder = TestFolder::with_files(&[("a.parquet", b"1"), (log, b"1")]);
            let path = folder.path("");
            let channel = Channel::new("train", &path);
            let error = channel.list_files(&mut ChannelFindings::default()).unwrap_err();
            assert!(error.to_string().contains("Delta or Iceberg table"), "{error}");

            let resumed = Channel { is_resumed: true, ..channel };
            resumed.list_files(&mut ChannelFindings::default()).unwrap();
        }
    }
}
