//! A temporary folder in which a model's files are prepared before they are uploaded to the store.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use store::keys::MODEL_WEIGHTS;

const PREFIX: &str = ".importing-";

/// A locked temporary folder, which is removed on drop.
pub(in crate::commands) struct StagingDir {
    folder: tempfile::TempDir,
    _lock: File,
}

impl StagingDir {
    /// Creates an empty folder in `parent_dir`. Also removes the folders left by interrupted
    /// commands, which can hold many gigabytes.
    pub(super) fn new(parent_dir: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(parent_dir)?.flatten() {
            // Skip folders without weights, which may be new and not yet locked.
            let has_weights = entry.file_name().to_string_lossy().starts_with(PREFIX)
                && entry.path().join(MODEL_WEIGHTS).exists();
            // If the lock can be taken, the process that created the folder has exited.
            if has_weights && File::open(entry.path()).is_ok_and(|it| it.try_lock().is_ok()) {
                fs::remove_dir_all(entry.path()).ok();
            }
        }

        let folder = tempfile::Builder::new().prefix(PREFIX).tempdir_in(parent_dir)?;
        let lock = File::open(folder.path())?;
        // Ignore a file system without locks. The cleanup above cannot take a lock there either, so
        // it removes nothing.
        lock.try_lock().ok();
        Ok(Self { folder, _lock: lock })
    }

    pub(in crate::commands) fn path(&self) -> &Path {
        self.folder.path()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_folder_of_an_interrupted_command_is_removed() {
        let parent_dir = tempfile::tempdir().expect("a folder");
        let active = StagingDir::new(parent_dir.path()).expect("created");
        let [abandoned, unrelated] =
            [".importing-x", "model"].map(|name| parent_dir.path().join(name));
        let folders = [active.path(), &abandoned, &unrelated];
        for folder in folders {
            fs::create_dir_all(folder).expect("created");
            fs::write(folder.join(MODEL_WEIGHTS), "").expect("written");
        }

        StagingDir::new(parent_dir.path()).expect("created");
        assert_eq!(folders.map(Path::exists), [true, false, true]);
    }
}
