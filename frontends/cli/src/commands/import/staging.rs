//! A temporary folder in which a model's files are prepared before they are uploaded to the store.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use api::config::StoreSection;
use store::keys::MODEL_WEIGHTS;
use store::model_files::check_free_space;
use store::{Store, StoreError};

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

/// Checks that a model of `bytes` fits in `staging_dir`, and that its copy fits in the store.
pub(in crate::commands) fn check_staging_space(
    staging_dir: &Path,
    store_config: Option<&StoreSection>,
    bytes: u64,
) -> Result<(), StoreError> {
    let store = store_config.map(|config| Store::open(config, &config.uri)).transpose()?;
    if let Some(store_dir) = store.as_ref().and_then(Store::folder) {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        if device(store_dir) == device(staging_dir) {
            let purpose = "the model with its temporary copy";
            return check_free_space(store_dir, bytes.saturating_mul(2), purpose);
        }
        check_free_space(store_dir, bytes, "the model")?;
    }

    let parent_dir = staging_dir.parent().unwrap_or(staging_dir);
    check_free_space(parent_dir, bytes, "the converted model")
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
