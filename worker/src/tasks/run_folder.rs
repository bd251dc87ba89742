//! Manages the folders of the commands (workloads that run users' programs) on this host. A
//! *generation* numbers each (re)start of a command, and a *spare* is a standby process. A *view*
//! gives access to files as a process sees them through its mounts.
//!
//! ```text
//! runs/ID/saved          copied to the store, and restored on every host (`saved_files.rs`)
//!    checkpoints         CLUSTER_CHECKPOINT_DIR
//!    output              CLUSTER_OUTPUT_DIR
//! runs/ID/model          CLUSTER_MODEL_DIR: becomes a version of the model when all processes have succeeded
//! runs/ID/algo-1         with `--sagemaker`, the /opt/ml of process 0, which contains its own three folders (`layout.rs`)
//! runs/ID/source         the working directory, if the source was uploaded
//! runs/ID/metrics-g1-r0.jsonl   CLUSTER_METRICS_FILE of process 0
//! runs/ID/events/g1/r0/tensorboard   CLUSTER_TENSORBOARD_DIR of process 0
//! runs/ID/changes/g1-r0  process 0's changes to its image and data, until it exits
//! ```
//!
//! If `runs` is on a file system such as NFS, the overlays' part of `changes` is on a local disk,
//! in a tree with the same layout (`host/overlay_disk.rs`).

mod acquire;
mod backlog;
mod deleted;
pub(crate) mod finished;
mod layout;
mod lease;
mod listing;
mod model;
pub(crate) mod notes;
pub(crate) mod pending;
mod unclaimed;
mod unsaved;
mod uploader;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::lock;
use api::spec::command::CommandSpec;
use api::{Generation, Name, Rank, TaskId};
use store::Store;
use tokio::sync::{Mutex as AsyncMutex, OnceCell, watch};
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

pub(crate) use self::acquire::FolderRole;
use self::backlog::SaveBacklog;
pub(crate) use self::deleted::clean_up_deleted;
pub(crate) use self::layout::{FolderLayout, LayoutOwner};
pub(crate) use self::listing::{FileLocations, FolderListing};
pub(crate) use self::notes::LogNotes;
use self::pending::PendingUploads;
pub(crate) use self::uploader::{queue_leftover_uploads, upload_queued};
pub(crate) use self::view::{METRICS_FILE_VARIABLE, MountServer, ProcessView};
use crate::exec::HostCache;
use crate::exec::container::force_remove_dir;
use crate::host::procfs::OpenFiles;
use crate::stores::TaskStores;
use crate::tasks::descendants::DescendantTracker;
use crate::tasks::saved_files::{ProcessExits, SavedFiles};
use crate::tenant::acting::FileIdentity;

/// How many folders of finished commands are retained, so that a restart need not fetch everything.
const MAX_IDLE_FOLDERS: usize = 8;

/// The folder inside a model that holds the requirements of the program that trained it.
pub(crate) const ENVIRONMENT_DIR: &str = ".environment";
/// The subfolder of a process's changes that holds its changes to shared data.
pub(crate) const STORED_DATA_DIR: &str = "stored";

/// The folders of all commands on this host.
pub(crate) struct RunFolders {
    root: PathBuf,
    /// Takes the place of `root` for overlays, if that cannot hold their changes.
    overlay_root: Option<PathBuf>,
    pub(crate) stores: TaskStores,
    worker: Name,
    runs: Mutex<BTreeMap<RunKey, RunEntry>>,
    pending: PendingUploads,
}

/// Identifies a run. The rank is set only for a process with its own folders.
type RunKey = (Name, Generation, Option<Rank>);

/// One generation of a command on this host, including processes that join later, or one SageMaker
/// instance.
struct RunEntry {
    run: Arc<HostRun>,
    /// The live processes, and whether each is a spare.
    processes: BTreeMap<TaskId, Arc<AtomicBool>>,
    /// When the last process exited. Another may still start.
    last_exit_at: Instant,
}

struct HostRun {
    layout: FolderLayout,
    /// The generation under which its files are stored.
    generation: Generation,
    backlog: SaveBacklog,
    /// Set once the source folder exists. Shared by the instances of a generation.
    source_ready: Arc<OnceCell<()>>,
    /// Set when the folders are ready.
    is_ready: OnceCell<()>,
    /// Locked during a save.
    files: AsyncMutex<Option<SavedFiles>>,
    /// Changes when a new checkpoint is saved.
    progress: watch::Sender<()>,
    /// The worst exit in the newest generation. Processes of earlier generations have been
    /// replaced.
    worst_outcome: Mutex<Option<(Generation, ExitOutcome)>>,
    /// The latest generation in which a process was killed externally.
    lost_generation: Mutex<Option<Generation>>,
    /// Dropping this stops the task that periodically saves the files.
    periodic_save: Mutex<Option<DropGuard>>,
    exits: Mutex<ProcessExits>,
    /// The views of the processes that used the folders since the last full save. The first
    /// available view is used to resolve symlinks.
    views: Mutex<BTreeMap<TaskId, Option<Arc<ProcessView>>>>,
    notes: LogNotes,
}

impl HostRun {
    fn view(&self) -> Option<Arc<ProcessView>> {
        lock(&self.views).values().flatten().next().cloned()
    }
}

/// How a process exited, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExitOutcome {
    Succeeded,
    /// A rank exited cleanly before training was complete.
    Stopped,
    /// The process exited because of SIGTERM.
    Terminated,
    Failed,
}

/// The exit of a process that was not a spare.
#[derive(Clone, Copy)]
pub(crate) struct ProcessExit {
    /// The generation that the process was in.
    pub(crate) generation: Generation,
    pub(crate) outcome: ExitOutcome,
    /// Whether the other processes can keep running without it.
    pub(crate) is_replaceable: bool,
}

/// One process's use of its command's folders.
#[derive(Clone)]
pub(crate) struct RunFolderLease {
    folders: Arc<RunFolders>,
    /// The identity under which the files are read and written.
    run_as: FileIdentity,
    store: Store,
    task: TaskId,
    key: RunKey,
    run: Arc<HostRun>,
    is_joining: bool,
    /// Whether this is an interactive app such as a notebook. Its files cannot be recomputed, so
    /// its final save keeps retrying even if the store is full.
    pub(crate) is_app: bool,
    /// Whether `cluster exec` has already bundled the model's serving requirements.
    pub(crate) is_bundled_by_exec: bool,
    /// Whether the model may name its own server. That of an image is served by the image.
    pub(crate) chooses_model_server: bool,
    /// Whether the process is a rerun whose changes to its working folder are saved as output.
    pub(crate) saves_rerun_changes: bool,
    /// Set when the task is stopped or killed.
    pub(crate) stop_requested: Arc<AtomicBool>,
    /// Waits for the view of the process.
    _view_task: Option<Arc<AbortOnDropHandle<()>>>,
}

impl RunFolders {
    pub(crate) fn new(root: PathBuf, stores: impl Into<TaskStores>, worker: Name) -> Self {
        let pending = PendingUploads::new(root.with_file_name("pending"));
        Self {
            root,
            overlay_root: None,
            stores: stores.into(),
            worker,
            runs: Mutex::default(),
            pending,
        }
    }

    /// Keeps the overlays' changes under `overlay_root`, if that is set.
    pub(crate) fn with_overlay_root(self, overlay_root: Option<PathBuf>) -> Self {
        Self { overlay_root, ..self }
    }

    /// Returns the parent of the commands' folders on the local disk, if they have any.
    pub(crate) fn overlay_root(&self) -> Option<&Path> {
        self.overlay_root.as_deref()
    }

    pub(crate) fn worker(&self) -> &Name {
        &self.worker
    }

    /// Returns the parent of all command folders.
    pub(crate) fn root(&self) -> PathBuf {
        self.root.clone()
    }

    /// Returns the variables that tell a program where to write its results. `instance_layout` is
    /// set if it has its own folders.
    pub(crate) fn environment(
        &self,
        task: &TaskId,
        instance_layout: Option<&FolderLayout>,
    ) -> [(String, String); 5] {
        let host_layout = self.host_layout_for(task);
        let layout = instance_layout.unwrap_or(&host_layout);
        let folders = [
            ("CLUSTER_CHECKPOINT_DIR", layout.checkpoints()),
            ("CLUSTER_OUTPUT_DIR", layout.output()),
            ("CLUSTER_MODEL_DIR", layout.model()),
            ("CLUSTER_TENSORBOARD_DIR", self.tensorboard_dir(task)),
            (METRICS_FILE_VARIABLE, self.metrics_file(task)),
        ];
        folders.map(|(name, path)| (name.to_owned(), path.to_string_lossy().into_owned()))
    }

    pub(crate) fn host_layout_for(&self, task: &TaskId) -> FolderLayout {
        FolderLayout::for_host(self.folder(&task.workload))
    }

    /// Returns the folders of a process that acts as a SageMaker instance.
    pub(crate) fn instance_layout_for(
        &self,
        task: &TaskId,
        spec: &CommandSpec,
        is_joining: bool,
    ) -> FolderLayout {
        FolderLayout::for_instance(
            self.path(&task.workload, &instance_name(task, is_joining)),
            spec,
        )
    }

    /// Returns the cache for `kind`, which all of a user's clusters share.
    pub(crate) fn cache(&self, kind: &str) -> HostCache {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        HostCache(match cache.filter(|cache| cache.is_absolute()) {
            Some(cache) => cache.join("cohort").join(kind),
            None => self.root.with_file_name(kind),
        })
    }

    /// Returns a command's top-level folder.
    pub(crate) fn folder(&self, command: &Name) -> PathBuf {
        self.root.join(command.as_str())
    }

    /// Returns a command's second folder, if overlays cannot use its [first](Self::folder).
    pub(crate) fn local_folder(&self, command: &Name) -> Option<PathBuf> {
        Some(self.overlay_root()?.join(command.as_str()))
    }

    /// Returns the folder of a command in which overlays can keep their changes.
    pub(crate) fn folder_for_overlays(&self, command: &Name) -> PathBuf {
        self.local_folder(command).unwrap_or_else(|| self.folder(command))
    }

    /// Returns the folder for files that last only until the process exits, such as its sockets.
    pub(crate) fn changes_dir(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &changes_path(task))
    }

    /// Returns the folder for a process's changes to its image and its data. On a local disk, this
    /// is its [`Self::changes_dir`].
    pub(crate) fn overlays_dir(&self, task: &TaskId) -> PathBuf {
        self.folder_for_overlays(&task.workload).join(changes_path(task))
    }

    /// Deletes the files that last only until a process exits. Blocks.
    fn remove_changes(&self, task: &TaskId) -> io::Result<()> {
        force_remove_dir(&self.overlays_dir(task))?;
        force_remove_dir(&self.changes_dir(task))
    }

    /// Returns the working directory of a command whose source was uploaded.
    pub(crate) fn source_dir(&self, command: &Name) -> PathBuf {
        self.path(command, "source")
    }

    /// Returns the file to which a process may write metrics.
    pub(crate) fn metrics_file(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("metrics-{}-{}.jsonl", task.generation, task.rank))
    }

    /// Returns a generation's folder for TensorBoard event files and their bookkeeping.
    pub(crate) fn events_dir(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("events/{}", task.generation))
    }

    /// Returns the folder to which a process may write event files.
    pub(crate) fn tensorboard_dir(&self, task: &TaskId) -> PathBuf {
        self.events_dir(task).join(format!("{}/tensorboard", task.rank))
    }

    /// Returns a process's view of the files, once its mounts are set up.
    pub(crate) fn view(&self, task: &TaskId) -> Option<Arc<ProcessView>> {
        lock(&self.find_run(task)?.views).get(task)?.clone()
    }

    fn path(&self, command: &Name, name: &str) -> PathBuf {
        self.folder(command).join(name)
    }

    fn find_run(&self, task: &TaskId) -> Option<Arc<HostRun>> {
        let runs = lock(&self.runs);
        let matching_entry = runs.values().find(|entry| entry.processes.contains_key(task));
        matching_entry.map(|entry| Arc::clone(&entry.run))
    }

    /// Returns the pending log messages about a process's files.
    pub(crate) fn notes(&self, task: &TaskId) -> Option<LogNotes> {
        self.find_run(task).map(|run| run.notes.clone())
    }

    /// Records which files a process has open. Must be called before signalling it, because it may
    /// exit immediately, after which incomplete files cannot be identified.
    pub(crate) fn record_open_files(
        &self,
        task: &TaskId,
        descendants: &DescendantTracker,
        is_kill: bool,
    ) {
        let Some(run) = self.find_run(task) else { return };
        let open_files = OpenFiles::collect(|pid, stat| descendants.contains(pid, stat));
        lock(&run.exits).record_signal(task.rank, open_files, is_kill);
    }

    /// Records a process failure. `was_sigkill` is `None` unless a signal ended the process.
    /// `lost_generation` is its generation if it was killed externally.
    pub(crate) fn record_failure(
        &self,
        task: &TaskId,
        was_sigkill: Option<bool>,
        lost_generation: Option<Generation>,
    ) {
        if let Some(run) = self.find_run(task) {
            lock(&run.exits).record_failure(task.rank, was_sigkill);
            let mut latest = lock(&run.lost_generation);
            *latest = lost_generation.max(*latest);
        }
    }

    /// Returns whether a process of this generation was killed externally here, in which case
    /// another generation follows.
    pub(crate) fn has_lost_process(&self, command: &Name, generation: Generation) -> bool {
        let runs = lock(&self.runs);
        runs.iter().any(|(key, it)| {
            key.0 == *command && *lock(&it.run.lost_generation) == Some(generation)
        })
    }

    /// Returns whether a command has results on this host that are waiting for the store.
    pub(crate) fn has_pending_upload(&self, command: &Name) -> bool {
        self.pending.has_record(command)
    }

    /// Returns whether a command's folder has files that the store lacks.
    fn has_unsaved(&self, command: &Name) -> bool {
        self.pending.has_record(command) || unsaved::marker_path(&self.folder(command)).exists()
    }

    /// Returns the commands that have a folder here but no process, with the time since each folder
    /// changed.
    fn unused_folders(&self) -> Vec<(Name, Duration)> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let idle_folders = entries.filter_map(|entry| {
            let modified_at = entry.metadata().and_then(|metadata| metadata.modified()).ok()?;
            let name: Name = entry.file_name().to_str()?.parse().ok()?;
            Some((name, modified_at.elapsed().unwrap_or_default()))
        });
        let mut idle_folders: Vec<_> = idle_folders.collect();

        let runs = lock(&self.runs);
        idle_folders
            .retain(|(name, _)| !runs.iter().any(|(key, run)| key.0 == *name && run.is_used()));
        idle_folders
    }

    /// Deletes the folder of a command, unless it is used.
    fn remove(&self, command: &Name) {
        // Command names contain no dot, so this cannot be another command's folder.
        let trash_dir = self.folder(command).with_extension("old");
        let clear_result = force_remove_dir(&trash_dir);

        // Holding the lock keeps any process from starting to use the folder.
        let mut runs = lock(&self.runs);
        if runs.iter().any(|(key, run)| key.0 == *command && run.is_used()) {
            return;
        }
        runs.retain(|key, _| key.0 != *command);
        let move_result = clear_result.and_then(|()| fs::rename(self.folder(command), &trash_dir));
        let local_trash_dir = self.local_folder(command).map(|folder| {
            let trash_dir = folder.with_extension("old");
            // A command without overlays has no such folder.
            let _ = fs::rename(folder, &trash_dir);
            trash_dir
        });
        drop(runs);

        // Anything left over is deleted when the worker stops.
        let _ = local_trash_dir.as_deref().map(force_remove_dir);

        // A missing folder is fine: the command may have run elsewhere, or the folder was already
        // removed.
        if let Err(error) = move_result.and_then(|()| force_remove_dir(&trash_dir))
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(%command, %error, "cannot remove the folder of a finished command");
        }
    }

    /// Deletes the folder of a command, unless it is used or has files that the store lacks. Returns whether it is gone.
    pub(crate) fn remove_if_saved(&self, command: &Name) -> bool {
        if !self.has_unsaved(command) {
            self.remove(command);
        }
        !self.folder(command).exists()
    }

    /// Removes the folder and logs of a deleted command.
    fn purge_deleted(&self, command: &Name) {
        // Leave folders with a queued upload to the uploader. The command may only seem deleted
        // because its cluster's state was lost.
        if self.pending.is_queued(command) {
            return;
        }

        self.remove(command);
        // The logs may have been removed already.
        let _ = fs::remove_dir_all(self.root.with_file_name("logs").join(command.as_str()));
    }

    /// Removes the folders of commands that no longer run here, except the most recently used.
    fn remove_old(&self) {
        let mut idle_folders = self.unused_folders();
        idle_folders.retain(|(name, _)| !lock(&self.runs).keys().any(|key| key.0 == *name));
        idle_folders.retain(|(name, _)| !self.has_unsaved(name));
        idle_folders.sort_by_key(|(_, age)| *age);
        idle_folders.iter().skip(MAX_IDLE_FOLDERS).for_each(|(name, _)| self.remove(name));
    }
}

impl RunEntry {
    /// Returns whether a process is running or the files are being saved.
    fn is_used(&self) -> bool {
        !self.processes.is_empty() || Arc::strong_count(&self.run) > 1
    }

    /// Returns whether any process other than a spare is running.
    fn has_active_process(&self) -> bool {
        self.processes.values().any(|is_spare| !is_spare.load(Ordering::Relaxed))
    }
}

fn changes_path(task: &TaskId) -> String {
    format!("changes/{}-{}", task.generation, task.rank)
}

/// Returns a process's SageMaker host name. A joining process gets a suffix, since another may have
/// started with the same rank.
fn instance_name(task: &TaskId, is_joining: bool) -> String {
    let generation_suffix =
        if is_joining { format!("-{}", task.generation) } else { String::new() };
    format!("algo-{}{generation_suffix}", task.rank.0 + 1)
}

pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
