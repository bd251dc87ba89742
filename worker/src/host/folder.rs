//! The worker's folder. Only one worker can use it at a time.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::TaskId;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use crate::error::WorkerError;

/// The worker's folder, locked.
pub(crate) struct Folder {
    root: PathBuf,
    /// The kernel releases it when this process ends. Ranks do not inherit it.
    _lock: Flock<File>,
}

impl Folder {
    /// Creates the folder and takes its lock.
    pub(crate) fn open(root: &Path) -> Result<Self, WorkerError> {
        let root = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
        let created = |folder: &Path, created: std::io::Result<()>| {
            created.map_err(|source| WorkerError::io("create folder", folder, source))
        };
        for folder in ["ranks", "logs", "scratch"].map(|name| root.join(name)) {
            created(&folder, fs::create_dir_all(&folder))?;
        }
        // Output and data may be secret.
        created(&root, fs::set_permissions(&root, Permissions::from_mode(0o700)))?;
        let path = root.join("lock");
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|source| WorkerError::io("open", &path, source))?;
        let lock =
            Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(
                |(_, errno)| match errno {
                    Errno::EWOULDBLOCK => WorkerError::Locked { folder: root.clone() },
                    other => WorkerError::io("lock", &path, other.into()),
                },
            )?;
        Ok(Self { root, _lock: lock })
    }

    /// A text that is different for each worker on this host, and the same after a restart.
    pub(crate) fn mark(&self) -> Result<String, WorkerError> {
        let told = fs::metadata(&self.root);
        let told = told.map_err(|source| WorkerError::io("read", &self.root, source))?;
        Ok(format!("{:x}.{:x}", told.dev(), told.ino()))
    }

    /// The file about a running rank.
    pub(crate) fn rank_record(&self, task: &TaskId) -> PathBuf {
        self.ranks().join(format!("{}.{}.{}.json", task.workload, task.generation, task.rank))
    }

    pub(crate) fn ranks(&self) -> PathBuf {
        self.root.join("ranks")
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }
}

/// The folder for the output of a task.
pub(crate) fn log_folder(logs: &Path, task: &TaskId) -> PathBuf {
    logs.join(task.workload.as_str()).join(task.generation.to_string()).join(task.rank.to_string())
}

/// Writes a file. After a crash it is complete or does not exist.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    match path.parent() {
        Some(folder) => File::open(folder)?.sync_all(),
        None => Ok(()),
    }
}
