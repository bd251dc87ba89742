//! A job's channel as a reader gets it: its name, its path, and the job's settings for it.

use std::path::{Path, PathBuf};

use api_job::JobSpec;

use crate::error::DataError;
use crate::files::parts;
use crate::files::source::Source;
use crate::files::walk::walk;
use crate::findings::Findings;

/// The local path of each channel of a job. Remote channels have been downloaded before.
pub type LocalChannels = std::collections::BTreeMap<String, PathBuf>;

/// A channel to read.
#[derive(Clone, Copy, Debug)]
pub struct Channel<'a> {
    /// Its name. If a folder holds a training part and a held-out part of a data set, the channel
    /// `train` reads the first and every other channel the second.
    pub name: &'a str,
    /// The file or folder.
    pub path: &'a Path,
    /// The format of the data, such as `text/csv`; absent: found from file names and content.
    pub content_type: Option<&'a str>,
    /// Whether to train without the files and samples that cannot be read.
    pub allow_skipped: bool,
}

impl<'a> Channel<'a> {
    /// A channel without settings.
    pub fn new(name: &'a str, path: &'a Path) -> Self {
        Self { name, path, content_type: None, allow_skipped: false }
    }

    /// The job's channel of this name, if it has one.
    pub fn find(spec: &'a JobSpec, local: &'a LocalChannels, name: &'a str) -> Option<Self> {
        let path = local.get(name)?;
        let content_type = spec.channels.get(name).and_then(|c| c.content_type.as_deref());
        Some(Self { name, path, content_type, allow_skipped: spec.allow_skipped })
    }

    /// The job's channel of this name, which it must have.
    ///
    /// # Errors
    /// When the job has no such channel.
    pub fn require(
        spec: &'a JobSpec,
        local: &'a LocalChannels,
        name: &'a str,
    ) -> Result<Self, DataError> {
        Self::find(spec, local, name).ok_or_else(|| {
            DataError::Mismatch(format!("channel `{name}` is missing: add it to the job"))
        })
    }

    /// The path to read.
    pub fn source(&self) -> Source<'a> {
        Source::channel(self.name, self.path)
    }

    /// The file, or the files of the folder in the order of their names. The findings list those
    /// that are left out.
    ///
    /// # Errors
    /// When there is none.
    pub fn files(&self, findings: &mut Findings) -> Result<Vec<PathBuf>, DataError> {
        let source = self.source();
        if !source.is_folder()? {
            return Ok(vec![self.path.to_owned()]);
        }
        let mut files = walk(&source, findings)?;
        files.retain(|path| {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().to_lowercase();
            let is_note = ["readme", "license", "licence", "_success", "_metadata"]
                .contains(&name.replace("_common", "").as_str());
            let is_empty = path.metadata().is_ok_and(|file| file.len() == 0);
            if is_note || is_empty {
                let reason = if is_note { "not data" } else { "empty" };
                findings.not_data(reason, source.name_of(path));
            }
            !is_note && !is_empty
        });
        if files.is_empty() {
            return Err(source.malformed(format!("holds no data{}", findings.describe_left_out())));
        }
        parts::choose(&source, files, findings)
    }
}
