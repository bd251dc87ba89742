//! Records results that are not yet in the store, in `pending/ID/WRITER.json` under the worker's
//! folder. While a command has a record, its folder is not evicted, and a restarted worker uploads
//! the results.

use std::path::PathBuf;
use std::sync::Mutex;
use std::{fs, io};

use api::{Generation, Name, TaskId, lock};
use serde::{Deserialize, Serialize};
use store::{FileTree, StoreError};
use tracing::warn;

use super::layout::FolderLayout;
use crate::host::folder::write_durably;
use crate::tenant::jail::Jail;

/// The contents of a command's folders at one moment.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FolderSnapshot {
    /// The files, with sizes and times but no object keys.
    pub(crate) tree: FileTree,
    /// The files that may be only partly written.
    pub(crate) incomplete: Vec<String>,
    /// Whether something could not be listed, such as the target of a link.
    pub(crate) has_omissions: bool,
}

/// Everything needed to upload a host's or instance's results after their task is gone.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PendingUpload {
    pub(crate) task: TaskId,
    /// The (re)start of the command under which the files are stored.
    pub(crate) generation: Generation,
    /// The name of the worker or instance that wrote the files.
    pub(crate) writer: Name,
    pub(crate) layout: FolderLayout,
    pub(crate) snapshot: FolderSnapshot,
    /// The project sandbox whose user must read the files. `None` if the worker reads them as
    /// itself.
    pub(super) jail: Option<Jail>,
    /// The key that identifies the cluster's store. Together with `recorded_ms`, it distinguishes
    /// the command from a later command with the same ID, in this cluster or another.
    pub(super) store_mark: Option<String>,
    pub(super) recorded_ms: u64,
    /// The last attempt's error, if it is not retryable.
    #[serde(skip)]
    pub(super) permanent_error: Option<StoreError>,
}

/// A worker's records, stored outside the folders that programs can write to.
pub(super) struct PendingUploads {
    root: PathBuf,
    /// The uploads that no task is responsible for.
    pub(super) queue: Mutex<Vec<PendingUpload>>,
}

impl PendingUploads {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { root, queue: Mutex::default() }
    }

    fn folder(&self, command: &Name) -> PathBuf {
        self.root.join(command.as_str())
    }

    fn path(&self, upload: &PendingUpload) -> PathBuf {
        self.folder(&upload.task.workload).join(format!("{}.json", upload.writer))
    }

    pub(super) fn has_record(&self, command: &Name) -> bool {
        self.is_queued(command) || self.folder(command).exists()
    }

    pub(super) fn is_queued(&self, command: &Name) -> bool {
        lock(&self.queue).iter().any(|upload| upload.task.workload == *command)
    }

    pub(super) fn permanent_error(&self, command: &Name) -> Option<StoreError> {
        let queue = lock(&self.queue);
        queue
            .iter()
            .filter(|upload| upload.task.workload == *command)
            .find_map(|upload| upload.permanent_error.clone())
    }

    pub(super) fn record_failure(&self, task: &TaskId, error: StoreError) {
        if let Some(upload) = lock(&self.queue).iter_mut().find(|upload| upload.task == *task) {
            upload.permanent_error = Some(error).filter(|error| !error.is_retryable());
        }
    }

    pub(super) fn write(&self, upload: &PendingUpload) -> io::Result<()> {
        fs::create_dir_all(self.folder(&upload.task.workload))?;
        write_durably(&self.path(upload), &serde_json::to_vec(upload)?)
    }

    pub(super) fn remove(&self, upload: &PendingUpload) {
        // The record may never have been written, and other instances may have theirs in the folder.
        let _ = fs::remove_file(self.path(upload));
        let _ = fs::remove_dir(self.folder(&upload.task.workload));
        lock(&self.queue).retain(|queued| queued.task != upload.task);
    }

    /// Reads the records left by this worker's previous run, and deletes half-written ones.
    pub(super) fn read_all(&self) -> Vec<PendingUpload> {
        let mut uploads = Vec::new();
        for folder in fs::read_dir(&self.root).into_iter().flatten().flatten() {
            for file in fs::read_dir(folder.path()).into_iter().flatten().flatten() {
                let path = file.path();
                if path.extension().is_some_and(|extension| extension == "tmp") {
                    let _ = fs::remove_file(path);
                    continue;
                }
                match fs::read(&path)
                    .and_then(|json| Ok(serde_json::from_slice::<PendingUpload>(&json)?))
                {
                    Ok(upload) => uploads.push(upload),
                    Err(error) => {
                        warn!(file = %path.display(), %error, "cannot read the record of unsaved results")
                    }
                }
            }
            // Removes the folder only if it is empty.
            let _ = fs::remove_dir(folder.path());
        }
        uploads
    }
}
