//! A channel is a named data input of a job, such as `train` or `validation`. This module resolves
//! its local path, settings and files.

use std::path::{Path, PathBuf};

use api_job::JobSpec;

use crate::error::DataError;
use crate::files::source::DataSource;
use crate::files::splits;
use crate::files::walk::walk_files;
use crate::findings::ChannelFindings;

/// Maps each channel name to its local path. Remote channels have already been downloaded.
pub type LocalChannels = std::collections::BTreeMap<String, PathBuf>;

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
}

impl<'a> Channel<'a> {
    /// Creates a channel with default settings.
    pub fn new(name: &'a str, path: &'a Path) -> Self {
        Self { name, path, content_type: None, allow_skipped: false }
    }

    /// Returns the job's channel called `name`, if there is one.
    pub fn find(spec: &'a JobSpec, local_paths: &'a LocalChannels, name: &'a str) -> Option<Self> {
        let path = local_paths.get(name)?;
        let content_type = spec.channels.get(name).and_then(|c| c.content_type.as_deref());
        Some(Self { name, path, content_type, allow_skipped: spec.allow_skipped })
    }

    /// Returns the job's channel called `name`.
    ///
    /// # Errors
    /// Fails if the job has no such channel.
    pub fn require(
        spec: &'a JobSpec,
        local_paths: &'a LocalChannels,
        name: &'a str,
    ) -> Result<Self, DataError> {
        Self::find(spec, local_paths, name).ok_or_else(|| {
            DataError::Mismatch(format!("channel `{name}` is missing: add it to the job"))
        })
    }

    /// Returns the channel's path, labelled with its name for error messages.
    pub fn source(&self) -> DataSource<'a> {
        DataSource::channel(self.name, self.path)
    }

    /// Lists the channel's data files in name order, and records skipped files in `findings`.
    ///
    /// # Errors
    /// Fails if there are no data files.
    pub fn list_files(&self, findings: &mut ChannelFindings) -> Result<Vec<PathBuf>, DataError> {
        let source = self.source();
        if !source.is_folder()? {
            return Ok(vec![self.path.to_owned()]);
        }

        let mut files = walk_files(&source, findings)?;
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
        splits::select_split(&source, files, findings)
    }
}
