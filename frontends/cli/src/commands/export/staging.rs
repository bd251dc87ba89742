//! Writes an output under a hidden name and then renames it, so that it is complete or absent.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::args::GlobalArgs;
use crate::error::{ErrorContext, Result};
use crate::output;

const FOLDER_PREFIX: &str = ".export-";
const OUTPUT_NAME: &str = "export";
/// The file that the writer keeps locked. A lock on the folder would not reach other NFS clients.
const LOCK_NAME: &str = "cohort.lock";

/// A file or folder that is removed on drop unless it has been published.
pub(super) struct StagedOutput<'a> {
    pub(super) path: PathBuf,
    destination: &'a Path,
    _lock: File,
    _folder: tempfile::TempDir,
}

impl<'a> StagedOutput<'a> {
    pub(super) fn next_to(destination: &'a Path) -> Result<Self> {
        let parent_dir = parent_or_current(destination);
        remove_abandoned_outputs(parent_dir);

        let folder = tempfile::Builder::new().prefix(FOLDER_PREFIX).tempdir_in(parent_dir);
        let folder = folder.or_internal(write_error_message(destination))?;
        let lock = File::create(folder.path().join(LOCK_NAME));
        let lock = lock.or_internal(write_error_message(destination))?;
        // On a file system without locks, the cleanup cannot lock either, and removes nothing.
        lock.try_lock().ok();

        let path = folder.path().join(OUTPUT_NAME);
        Ok(Self { path, destination, _lock: lock, _folder: folder })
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

/// Removes the partial outputs of killed commands, which could leave no room for another attempt.
fn remove_abandoned_outputs(parent_dir: &Path) {
    let Ok(entries) = fs::read_dir(parent_dir) else { return };
    for entry in entries.flatten() {
        // A folder without an output may be new and not yet locked.
        let folder = entry.path();
        let is_staging = entry.file_name().to_string_lossy().starts_with(FOLDER_PREFIX);
        if !is_staging || !folder.join(OUTPUT_NAME).exists() {
            continue;
        }

        let lock = File::options().read(true).write(true).open(folder.join(LOCK_NAME));
        if lock.is_ok_and(|file| file.try_lock().is_ok()) {
            fs::remove_dir_all(folder).ok();
        }
    }
}

pub(super) fn write_error_message(destination: &Path) -> String {
    format!("cannot write `{}`", destination.display())
}

pub(super) fn parent_or_current(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_output_of_a_killed_command_is_removed() {
        let parent_dir = tempfile::tempdir().expect("a folder");
        let destination = parent_dir.path().join("model");
        let active = StagedOutput::next_to(&destination).expect("created");
        fs::create_dir(&active.path).expect("created");

        let abandoned = parent_dir.path().join(".export-killed");
        let unrelated = parent_dir.path().join(".export-notes");
        for folder in [&abandoned, &unrelated] {
            fs::create_dir_all(folder.join(OUTPUT_NAME)).expect("created");
        }
        fs::write(abandoned.join(LOCK_NAME), "").expect("written");

        StagedOutput::next_to(&destination).expect("created");
        assert!(active.path.exists() && unrelated.exists());
        assert!(!abandoned.exists());
    }
}
