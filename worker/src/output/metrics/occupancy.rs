//! Detects whether a task had a shared working folder to itself, across all workers of this user.

use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use store::LockFile;

/// Folders are hashed onto this many lock files. A collision can only make a task seem not to be
/// alone.
const LOCK_FILE_COUNT: u32 = 256;

/// Each task holds a shared lock on its folder's lock file, and appends a byte when it starts. The
/// lock reveals tasks that started earlier, and the file's length reveals those that start later.
pub(super) struct FolderOccupancy {
    lock: LockFile,
    /// The file's length after this task's byte, if no other task was running at that time.
    length_if_alone: Option<u64>,
}

impl FolderOccupancy {
    /// Registers a task in `folder`. `locks_dir` holds the lock files.
    pub(super) fn enter(locks_dir: &Path, folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(locks_dir)?;
        let name = (crc32c::crc32c(folder.as_os_str().as_bytes()) % LOCK_FILE_COUNT).to_string();
        let lock =
            LockFile::open_with(File::options().create(true).append(true), &locks_dir.join(name))?;
        let mut file = lock.file();

        let is_first = lock.try_lock()?;
        file.write_all(b".")?;
        let length_if_alone = is_first.then_some(file.stream_position()?);
        lock.lock_shared()?;
        Ok(Self { lock, length_if_alone })
    }

    pub(super) fn was_alone(&self) -> bool {
        self.lock.file().metadata().is_ok_and(|file| Some(file.len()) == self.length_if_alone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_overlap_are_not_alone() {
        let locks_dir = tempfile::tempdir().expect("a folder");
        let enter =
            |folder| FolderOccupancy::enter(locks_dir.path(), Path::new(folder)).expect("entered");
        let first = enter("/a");
        let elsewhere = enter("/b");
        assert!(first.was_alone() && elsewhere.was_alone());
        assert!(!enter("/a").was_alone());
        assert!(!first.was_alone(), "the other one has ended, but its files are there");
    }
}
