//! Hidden folders in which a command prepares a large output. A later command removes those that a
//! killed command left behind, which could leave no room for another attempt.

use std::path::{Path, PathBuf};
use std::{fs, io};

use store::LockFile;

/// The file that the writer keeps locked. A lock on the folder would not reach other NFS clients.
const LOCK_NAME: &str = "cohort.lock";

/// A locked temporary folder, which is removed on drop.
pub(crate) struct StagingFolder {
    output_path: PathBuf,
    /// Dropped before the folder, because NFS cannot delete a folder that has an open file.
    _lock: LockFile,
    _folder: tempfile::TempDir,
}

impl StagingFolder {
    /// Creates the folder `.KIND-RANDOM` in `parent_dir`, and removes abandoned ones of that kind.
    pub(crate) fn create(parent_dir: &Path, kind: &str) -> io::Result<Self> {
        let prefix = format!(".{kind}-");
        remove_abandoned(parent_dir, &prefix, kind);

        let folder = tempfile::Builder::new().prefix(&prefix).tempdir_in(parent_dir)?;
        let lock = LockFile::open(&folder.path().join(LOCK_NAME))?;
        // On a file system without locks, the cleanup cannot lock either, and removes nothing.
        let _ = lock.try_lock();

        Ok(Self { output_path: folder.path().join(kind), _lock: lock, _folder: folder })
    }

    /// Returns where the command should create its file or folder.
    pub(crate) fn output_path(&self) -> &Path {
        &self.output_path
    }

    /// Returns the `parent_dir` in which the folder with this output was created.
    pub(crate) fn parent_of(output_path: &Path) -> &Path {
        output_path.ancestors().nth(2).unwrap_or(output_path)
    }
}

fn remove_abandoned(parent_dir: &Path, prefix: &str, output_name: &str) {
    let Ok(entries) = fs::read_dir(parent_dir) else { return };
    for entry in entries.flatten() {
        // A folder without an output may be new and not yet locked.
        let folder = entry.path();
        let is_staging = entry.file_name().to_string_lossy().starts_with(prefix);
        if !is_staging || !folder.join(output_name).exists() {
            continue;
        }

        let is_abandoned =
            LockFile::open_existing(&folder.join(LOCK_NAME)).and_then(|lock| lock.try_lock());
        if is_abandoned.unwrap_or(false) {
            let _ = fs::remove_dir_all(folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_output_of_a_killed_command_is_removed() {
        let parent_dir = tempfile::tempdir().expect("a folder");
        let active = StagingFolder::create(parent_dir.path(), "export").expect("created");
        fs::create_dir(active.output_path()).expect("created");

        let abandoned = parent_dir.path().join(".export-killed");
        let unrelated = parent_dir.path().join(".export-notes");
        for folder in [&abandoned, &unrelated] {
            fs::create_dir_all(folder.join("export")).expect("created");
        }
        fs::write(abandoned.join(LOCK_NAME), "").expect("written");

        StagingFolder::create(parent_dir.path(), "export").expect("created");
        assert!(active.output_path().exists() && unrelated.exists());
        assert!(!abandoned.exists());
    }
}
