//! File locks that also work on NFS. `clippy.toml` forbids taking them in any other way.
//!
//! NFS implements `flock` as a byte-range lock. A shared lock therefore needs a file that is open
//! for reading, and an exclusive lock needs one that is open for writing. A lock on a folder does
//! not reach other hosts.

#![expect(clippy::disallowed_methods, reason = "this is the wrapper that the rule points to")]

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

/// Shell scripts reuse the low descriptor numbers.
const FIRST_INHERITED_DESCRIPTOR: i32 = 200;

/// An open file that can be locked. Dropping it releases the lock, and so does the process's exit.
#[derive(Debug)]
pub struct LockFile {
    file: File,
    is_held_until_exit: bool,
}

impl LockFile {
    /// Opens a file without locking it, and creates it if needed.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(File::options().create(true).truncate(false), path)
    }

    /// Opens an existing file without locking it.
    pub fn open_existing(path: &Path) -> io::Result<Self> {
        Self::open_with(&mut File::options(), path)
    }

    /// Opens a file with `options`, plus the read and write access that locks need.
    pub fn open_with(options: &mut OpenOptions, path: &Path) -> io::Result<Self> {
        let file = options.read(true).write(true).open(path)?;
        Ok(Self { file, is_held_until_exit: false })
    }

    /// Wraps an open folder, which must be on a file system that no other host uses.
    pub fn for_local_folder(folder: File) -> Self {
        Self { file: folder, is_held_until_exit: false }
    }

    /// Returns whether a process holds an exclusive lock on `path`. Needs only read permission.
    pub fn is_locked_exclusively(path: &Path) -> io::Result<bool> {
        let probe = Self { file: File::open(path)?, is_held_until_exit: false };
        Ok(!was_acquired(probe.file.try_lock_shared())?)
    }

    /// Waits for the exclusive lock.
    pub fn lock(&self) -> io::Result<()> {
        self.file.lock().map_err(add_remedy)
    }

    /// Waits for a shared lock.
    pub fn lock_shared(&self) -> io::Result<()> {
        self.file.lock_shared().map_err(add_remedy)
    }

    /// Takes the exclusive lock. Returns false if the file is already locked.
    pub fn try_lock(&self) -> io::Result<bool> {
        was_acquired(self.file.try_lock())
    }

    /// Releases the lock, and leaves the file open.
    pub fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }

    /// Keeps the lock until this process exits, even across `exec`.
    pub fn hold_until_exit(mut self) -> io::Result<()> {
        fcntl(&self.file, FcntlArg::F_DUPFD(FIRST_INHERITED_DESCRIPTOR))?;
        self.is_held_until_exit = true;
        Ok(())
    }

    /// Returns whether this is still the file at `path`. A lock on a deleted file excludes nobody.
    pub fn is_at(&self, path: &Path) -> bool {
        let file_id = |file: &File| file.metadata().map(|it| (it.dev(), it.ino())).ok();
        // An NFS client may answer `stat` from its cache, but asks the server before an `open`.
        let current_id = File::open(path).ok().as_ref().and_then(file_id);
        current_id.is_some() && current_id == file_id(&self.file)
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        &self.file
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread has just forked shares the descriptor.
        if !self.is_held_until_exit {
            let _ = self.file.unlock();
        }
    }
}

fn was_acquired(result: Result<(), TryLockError>) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(add_remedy(error)),
    }
}

/// Explains the errors of a file system whose locks are switched off or unreachable.
fn add_remedy(error: io::Error) -> io::Error {
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::ENOLCK | Errno::ENOSYS | Errno::EOPNOTSUPP) => {
            let message = format!(
                "the file system does not provide locks: {error}; use a folder on a local disk, \
                 or enable locks (NFS 3 needs `rpc.statd`, and Lustre the mount option `flock`)"
            );
            io::Error::new(io::ErrorKind::Unsupported, message)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use nix::fcntl::OFlag;

    use super::*;

    #[test]
    fn every_lock_file_is_open_for_reading_and_writing() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("lock");
        let locks = [
            LockFile::open(&path),
            LockFile::open_existing(&path),
            LockFile::open_with(File::options().append(true), &path),
        ];

        for lock in locks {
            let flags = fcntl(lock.expect("opens").file(), FcntlArg::F_GETFL).expect("flags");
            assert_eq!(OFlag::from_bits_truncate(flags) & OFlag::O_ACCMODE, OFlag::O_RDWR);
        }
    }

    #[test]
    fn dropping_releases_the_lock_even_if_the_descriptor_is_shared() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("lock");
        let first = LockFile::open(&path).expect("opens");
        let second = LockFile::open(&path).expect("opens");
        let _inherited = first.file().try_clone().expect("duplicated");

        first.lock().expect("locked");
        assert!(LockFile::is_locked_exclusively(&path).expect("checked"));
        assert!(!second.try_lock().expect("tried"));

        drop(first);
        assert!(second.try_lock().expect("tried"));
    }

    #[test]
    fn a_lock_held_until_exit_outlives_its_value() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("lock");
        let lock = LockFile::open(&path).expect("opens");
        lock.lock().expect("locked");

        lock.hold_until_exit().expect("held");
        assert!(LockFile::is_locked_exclusively(&path).expect("checked"));
    }

    #[test]
    fn a_replaced_file_is_detected() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("lock");
        let old_lock = LockFile::open(&path).expect("opens");
        std::fs::remove_file(&path).expect("removed");
        assert!(!old_lock.is_at(&path));

        let new_lock = LockFile::open(&path).expect("opens");
        assert!(new_lock.is_at(&path) && !old_lock.is_at(&path));
    }

    #[test]
    fn missing_lock_support_is_an_error_with_a_remedy() {
        let result = was_acquired(Err(TryLockError::Error(Errno::ENOLCK.into())));
        assert!(result.expect_err("not a conflict").to_string().contains("rpc.statd"));
    }
}
