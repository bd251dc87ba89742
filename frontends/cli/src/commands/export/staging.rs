//! Writes an output under a hidden name and then renames it, so that it is complete or absent.

use std::fs;
use std::path::{Path, PathBuf};

use crate::args::GlobalArgs;
use crate::error::{ErrorContext, Result};
use crate::output;
use crate::staging::StagingFolder;

/// A file or folder that is removed on drop unless it has been published.
pub(super) struct StagedOutput<'a> {
    pub(super) path: PathBuf,
    destination: &'a Path,
    _folder: StagingFolder,
}

impl<'a> StagedOutput<'a> {
    pub(super) fn next_to(destination: &'a Path) -> Result<Self> {
        let folder = StagingFolder::create(parent_or_current(destination), "export");
        let folder = folder.or_internal(write_error_message(destination))?;
        Ok(Self { path: folder.output_path().to_owned(), destination, _folder: folder })
    }

    /// Fails unless the destination's disk has room for `bytes`.
    pub(super) fn check_free_space(&self, bytes: u64) -> Result<()> {
        Ok(store::model_files::check_free_space(self.destination, bytes, "the export")?)
    }

    /// Renames the output to its destination, and prints the result.
    pub(super) fn publish(self, global: &GlobalArgs, bytes: u64) -> Result<()> {
        fs::rename(&self.path, self.destination)
            .or_internal(write_error_message(self.destination))?;

        let document = serde_json::json!({ "output": self.destination, "bytes": bytes });
        let size = output::format_bytes(bytes);
        let message = format!("wrote `{}` ({size})", self.destination.display());
        output::print_result(global, &document, &message);
        Ok(())
    }
}

pub(super) fn write_error_message(destination: &Path) -> String {
    format!("cannot write `{}`", destination.display())
}

pub(super) fn parent_or_current(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
