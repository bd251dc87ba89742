//! Records of results that the store lacks, in `pending/ID/WRITER.json` of the worker's folder. While a command has one, its
//! folder is not evicted, and a restarted worker uploads the results.

use std::path::PathBuf;
use std::sync::Mutex;
use std::{fs, io};

use api::{Generation, Name, TaskId, lock};
use serde::{Deserialize, Serialize};
use store::{StoreError, Tree};
use tracing::warn;

use super::layout::Layout;
use crate::host::folder::write_durably;
use crate::tenant::jail::Jail;

/// What the folders of a command contained at one moment.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    /// Its files have sizes and times, but no keys.
    pub(crate) tree: Tree,
    /// The files that a process may not have written to their end.
    pub(crate) incomplete: Vec<String>,
    /// Whether something could not be listed, such as the target of a link.
    pub(crate) has_omissions: bool,
}

/// All that is needed to upload the results of one host or instance without their task.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PendingUpload {
    pub(crate) task: TaskId,
    /// The generation and the name under which the files are stored.
    pub(crate) generation: Generation,
    pub(crate) writer: Name,
    pub(crate) layout: Layout,
    pub(crate) snapshot: Snapshot,
    /// The user who may read the files, unless that is the worker's own.
    pub(super) jail: Option<Jail>,
    /// These tell the command from a later one with the same id, in another cluster or in this one.
    pub(super) store_mark: Option<String>,
    pub(super) recorded_ms: u64,
    /// The error of the last attempt, unless that may pass by itself.
    #[serde(skip)]
    pub(super) refusal: Option<StoreError>,
}

/// The records of one worker. They are outside the folders that programs can write.
pub(super) struct PendingUploads {
    root: PathBuf,
    /// Those that no task takes care of.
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

    pub(super) fn refusal(&self, command: &Name) -> Option<StoreError> {
        let queue = lock(&self.queue);
        queue
            .iter()
            .filter(|upload| upload.task.workload == *command)
            .find_map(|upload| upload.refusal.clone())
    }

    pub(super) fn note_failure(&self, task: &TaskId, error: StoreError) {
        if let Some(upload) = lock(&self.queue).iter_mut().find(|upload| upload.task == *task) {
            upload.refusal = Some(error).filter(|error| !error.is_retryable());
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

    /// Reads the records of a former run of this worker, and deletes what it has left unfinished.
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
            // Fails unless it is empty.
            let _ = fs::remove_dir(folder.path());
        }
        uploads
    }
}
