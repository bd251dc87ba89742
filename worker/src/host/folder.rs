//! The worker's folder. Only one worker can use it at a time.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::TaskId;
use store::LockFile;

use crate::error::WorkerError;

/// The worker's folder, locked.
pub(crate) struct WorkerFolder {
    root: PathBuf,
    /// The kernel releases the lock when this process exits. Ranks (training processes) do not
    /// inherit it.
    _lock: LockFile,
}

impl WorkerFolder {
    /// Creates the folder and takes its lock.
    pub(crate) fn open(root: &Path) -> Result<Self, WorkerError> {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        let check_created = |folder: &Path, result: std::io::Result<()>| {
            result.map_err(|source| WorkerError::io("create folder", folder, source))
        };
        for folder in ["ranks", "logs", "scratch"].map(|name| root.join(name)) {
            check_created(&folder, fs::create_dir_all(&folder))?;
        }
        // Output and data may be secret.
        check_created(&root, fs::set_permissions(&root, Permissions::from_mode(0o700)))?;

        let path = root.join("lock");
        let lock =
            LockFile::open(&path).map_err(|source| WorkerError::io("open", &path, source))?;
        if !lock.try_lock().map_err(|source| WorkerError::io("lock", &path, source))? {
            return Err(WorkerError::Locked { folder: root });
        }

        Ok(Self { root, _lock: lock })
    }

    /// Returns a string that is unique per worker on this host and stable across restarts.
    pub(crate) fn unique_tag(&self) -> Result<String, WorkerError> {
        let metadata = fs::metadata(&self.root);
        let metadata = metadata.map_err(|source| WorkerError::io("read", &self.root, source))?;
        Ok(format!("{:x}.{:x}", metadata.dev(), metadata.ino()))
    }

    /// Returns the path of the file that records a running rank.
    pub(crate) fn rank_record_path(&self, task: &TaskId) -> PathBuf {
        self.ranks_dir().join(format!("{}.{}.{}.json", task.workload, task.generation, task.rank))
    }

    pub(crate) fn ranks_dir(&self) -> PathBuf {
        self.root.join("ranks")
    }

    pub(crate) fn logs_dir(&self) -> PathBuf {
        self.root.join("logs")
    }
}

/// Returns the folder for a task's output.
pub(crate) fn log_folder(logs_dir: &Path, task: &TaskId) -> PathBuf {
    logs_dir
        .join(task.workload.as_str())
        .join(task.generation.to_string())
        .join(task.rank.to_string())
}

/// Writes a file atomically, so that a crash never leaves it partly written.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let temp_path = path.with_extension("tmp");
    let mut file = File::create(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    fs::rename(&temp_path, path)?;
    match path.parent() {
        Some(folder) => File::open(folder)?.sync_all(),
        None => Ok(()),
    }
}
