//! The folders that a command has on this host:
//!
//! ```text
//! runs/ID/saved          copied to the store, and restored on every host (`saved_files.rs`)
//!    checkpoints         CLUSTER_CHECKPOINT_DIR
//!    output              CLUSTER_OUTPUT_DIR
//! runs/ID/model          CLUSTER_MODEL_DIR: becomes a version of the model when all processes have succeeded
//! runs/ID/algo-1         with `--sagemaker`, the /opt/ml of process 0, which contains its own three folders (`layout.rs`)
//! runs/ID/source         where it runs, if its folder was sent along
//! runs/ID/metrics-g1-r0.jsonl   CLUSTER_METRICS_FILE of process 0
//! runs/ID/events/g1/r0/tensorboard   its CLUSTER_TENSORBOARD_DIR
//! runs/ID/changes/g1-r0  what process 0 has changed in its image and its data, until it has ended
//! ```

mod backlog;
mod deleted;
mod entering;
pub(crate) mod finished;
mod folder_use;
mod layout;
mod listing;
pub(crate) mod notes;
pub(crate) mod pending;
mod unclaimed;
mod unsaved;
mod uploader;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::path::PathBuf;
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

use self::backlog::Backlog;
pub(crate) use self::deleted::free_deleted;
pub(crate) use self::entering::Role;
pub(crate) use self::layout::{Layout, Owner};
pub(crate) use self::listing::{Listing, Places};
pub(crate) use self::notes::Notes;
use self::pending::PendingUploads;
pub(crate) use self::uploader::{queue_inherited, upload_queued};
pub(crate) use self::view::{METRICS_FILE, View};
use crate::exec::HostCache;
use crate::exec::container::delete_changes;
use crate::host::procfs::OpenFiles;
use crate::stores::Stores;
use crate::tasks::descendants::Descendants;
use crate::tasks::saved_files::{Ends, SavedFiles};
use crate::tenant::acting::Acting;

/// Folders of ended commands that stay on this host, so that a restart need not fetch everything.
const FOLDERS_MAX: usize = 8;

/// The folder in a model with the requirements of the program that has made it.
pub(crate) const ENVIRONMENT: &str = ".environment";
/// The folder among the changes of a process with those to data that others read, too.
pub(crate) const STORED: &str = "stored";

/// The folders of all commands on this host.
pub(crate) struct RunFolders {
    root: PathBuf,
    pub(crate) stores: Stores,
    worker: Name,
    runs: Mutex<BTreeMap<Key, Counted>>,
    pending: PendingUploads,
}

/// The rank is given for a process that has its own folders.
type Key = (Name, Generation, Option<Rank>);

/// One generation of a command on this host with the processes that join it later, or one of its instances.
struct Counted {
    run: Arc<HostRun>,
    /// Its processes that have not ended, and whether each is a spare.
    processes: BTreeMap<TaskId, Arc<AtomicBool>>,
    /// When the last one ended. Another one may start yet.
    ended: Instant,
}

struct HostRun {
    layout: Layout,
    /// The generation under which its files are stored.
    generation: Generation,
    backlog: Backlog,
    /// Set when the source folder is there. The instances of a generation share it.
    source: Arc<OnceCell<()>>,
    /// Set when the folders are ready.
    is_ready: OnceCell<()>,
    /// Locked during a save.
    files: AsyncMutex<Option<SavedFiles>>,
    /// Changes when a new checkpoint is saved.
    progress: watch::Sender<()>,
    /// The worst end of a process in the newest generation. Earlier ones were replaced.
    outcome: Mutex<Option<(Generation, Outcome)>>,
    /// The last generation in which others have killed a process.
    lost_in: Mutex<Option<Generation>>,
    /// Stops the task that saves them while processes run.
    saving: Mutex<Option<DropGuard>>,
    ends: Mutex<Ends>,
    /// Of the processes that have used the folders since they were last saved whole. Links are followed in the first.
    views: Mutex<BTreeMap<TaskId, Option<Arc<View>>>>,
    notes: Notes,
}

impl HostRun {
    fn view(&self) -> Option<Arc<View>> {
        lock(&self.views).values().flatten().next().cloned()
    }
}

/// What the end of a process means for its command, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Succeeded,
    /// It was a rank, and has ended in good order before its training did.
    Stopped,
    /// SIGTERM has ended it.
    Terminated,
    Failed,
}

/// How a process that was no spare has ended.
#[derive(Clone, Copy)]
pub(crate) struct Ending {
    /// The one that it was in.
    pub(crate) generation: Generation,
    pub(crate) outcome: Outcome,
    /// Whether the others may go on for long without it.
    pub(crate) is_replaceable: bool,
}

/// One process that uses the folders.
#[derive(Clone)]
pub(crate) struct FolderUse {
    folders: Arc<RunFolders>,
    /// Who reads and writes its files, and the store for that.
    acting: Acting,
    store: Store,
    task: TaskId,
    key: Key,
    run: Arc<HostRun>,
    is_joining: bool,
    /// Whether it is an app, whose last save also waits for as long as the store is full. Nobody can compute a notebook's files again.
    pub(crate) is_app: bool,
    /// Whether `cluster exec` has copied the packages with which its model is served.
    pub(crate) is_kept: bool,
    /// Set when its task is stopped or killed.
    pub(crate) stop_requested: Arc<AtomicBool>,
    /// Waits for the view of the process.
    _viewing: Option<Arc<AbortOnDropHandle<()>>>,
}

impl RunFolders {
    pub(crate) fn new(root: PathBuf, stores: impl Into<Stores>, worker: Name) -> Self {
        let pending = PendingUploads::new(root.with_file_name("pending"));
        Self { root, stores: stores.into(), worker, runs: Mutex::default(), pending }
    }

    pub(crate) fn worker(&self) -> &Name {
        &self.worker
    }

    /// The folder that contains those of all commands.
    pub(crate) fn root(&self) -> PathBuf {
        self.root.clone()
    }

    /// The variables that tell a program where its results go. `own`: its folders, unless it shares them.
    pub(crate) fn environment(&self, task: &TaskId, own: Option<&Layout>) -> [(String, String); 5] {
        let shared = self.of_host(task);
        let layout = own.unwrap_or(&shared);
        let folders = [
            ("CLUSTER_CHECKPOINT_DIR", layout.checkpoints()),
            ("CLUSTER_OUTPUT_DIR", layout.output()),
            ("CLUSTER_MODEL_DIR", layout.model()),
            ("CLUSTER_TENSORBOARD_DIR", self.tensorboard(task)),
            (METRICS_FILE, self.metrics(task)),
        ];
        folders.map(|(name, path)| (name.to_owned(), path.to_string_lossy().into_owned()))
    }

    pub(crate) fn of_host(&self, task: &TaskId) -> Layout {
        Layout::of_host(self.folder(&task.workload))
    }

    /// The folders of a process that is an instance of SageMaker.
    pub(crate) fn of_instance(
        &self,
        task: &TaskId,
        spec: &CommandSpec,
        is_joining: bool,
    ) -> Layout {
        Layout::of_instance(self.path(&task.workload, &instance(task, is_joining)), spec)
    }

    /// The cache for `kind`, which all clusters of a user share.
    pub(crate) fn cache(&self, kind: &str) -> HostCache {
        let variable =
            |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
        HostCache(match cache.filter(|cache| cache.is_absolute()) {
            Some(cache) => cache.join("cohort").join(kind),
            None => self.root.with_file_name(kind),
        })
    }

    /// The folder that contains all others of a command.
    pub(crate) fn folder(&self, command: &Name) -> PathBuf {
        self.root.join(command.as_str())
    }

    /// For what a process needs only until it has ended, such as its changes to the files of its image.
    pub(crate) fn changes(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("changes/{}-{}", task.generation, task.rank))
    }

    /// Where the command runs if its folder was sent along.
    pub(crate) fn source(&self, command: &Name) -> PathBuf {
        self.path(command, "source")
    }

    /// Where a process may write its metrics.
    pub(crate) fn metrics(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("metrics-{}-{}.jsonl", task.generation, task.rank))
    }

    /// For what the processes of a generation need to write and read TensorBoard's event files.
    pub(crate) fn events(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("events/{}", task.generation))
    }

    /// Where a process may write such files.
    pub(crate) fn tensorboard(&self, task: &TaskId) -> PathBuf {
        self.events(task).join(format!("{}/tensorboard", task.rank))
    }

    /// The files as a process sees them, once it has mounted everything.
    pub(crate) fn view(&self, task: &TaskId) -> Option<Arc<View>> {
        lock(&self.run(task)?.views).get(task)?.clone()
    }

    fn path(&self, command: &Name, name: &str) -> PathBuf {
        self.folder(command).join(name)
    }

    fn run(&self, task: &TaskId) -> Option<Arc<HostRun>> {
        let runs = lock(&self.runs);
        let found = runs.values().find(|counted| counted.processes.contains_key(task));
        found.map(|counted| Arc::clone(&counted.run))
    }

    /// What the log of a process should say about its files.
    pub(crate) fn notes(&self, task: &TaskId) -> Option<Notes> {
        self.run(task).map(|run| run.notes.clone())
    }

    /// Call this before a process is told to end or killed: it may end at once, and only now it can be seen which of its
    /// files are incomplete.
    pub(crate) fn before_signal(&self, task: &TaskId, descendants: &Descendants, is_kill: bool) {
        let Some(run) = self.run(task) else { return };
        let open = OpenFiles::of(|pid, stat| descendants.contains(pid, stat));
        lock(&run.ends).signalled(task.rank, open, is_kill);
    }

    /// A process has failed just now. `signal`: whether it was SIGKILL, if a signal has ended it. `lost_in`: its
    /// generation, if others have killed it.
    pub(crate) fn after_failure(
        &self,
        task: &TaskId,
        signal: Option<bool>,
        lost_in: Option<Generation>,
    ) {
        if let Some(run) = self.run(task) {
            lock(&run.ends).died(task.rank, signal);
            let mut last = lock(&run.lost_in);
            *last = lost_in.max(*last);
        }
    }

    /// Whether others have killed a process of this generation here. Then another generation follows.
    pub(crate) fn has_lost(&self, command: &Name, generation: Generation) -> bool {
        let runs = lock(&self.runs);
        runs.iter().any(|(key, it)| key.0 == *command && *lock(&it.run.lost_in) == Some(generation))
    }

    /// Whether results of a command wait on this host for the store.
    pub(crate) fn has_pending_upload(&self, command: &Name) -> bool {
        self.pending.has_record(command)
    }

    /// Whether the folder of a command has files that the store lacks.
    fn has_unsaved(&self, command: &Name) -> bool {
        self.pending.has_record(command) || unsaved::marker(&self.folder(command)).exists()
    }

    /// The commands that have a folder here and no process, with the time since the folder was changed.
    fn unused(&self) -> Vec<(Name, Duration)> {
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let found = entries.filter_map(|entry| {
            let changed = entry.metadata().and_then(|found| found.modified()).ok()?;
            let name: Name = entry.file_name().to_str()?.parse().ok()?;
            Some((name, changed.elapsed().unwrap_or_default()))
        });
        let mut found: Vec<_> = found.collect();
        let runs = lock(&self.runs);
        found.retain(|(name, _)| !runs.iter().any(|(key, run)| key.0 == *name && run.is_used()));
        found
    }

    /// Deletes the folder of a command, unless it is used.
    fn remove(&self, command: &Name) {
        // No command has such a name.
        let renamed = self.folder(command).with_extension("old");
        let cleared = delete_changes(&renamed);
        // While this is locked, no process begins to use the folder.
        let mut runs = lock(&self.runs);
        if runs.iter().any(|(key, run)| key.0 == *command && run.is_used()) {
            return;
        }
        runs.retain(|key, _| key.0 != *command);
        let moved = cleared.and_then(|()| fs::rename(self.folder(command), &renamed));
        drop(runs);
        // It may have run on other hosts, or its folder was removed before.
        if let Err(error) = moved.and_then(|()| delete_changes(&renamed))
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(%command, %error, "cannot remove the folder of an ended command");
        }
    }

    /// Deletes the folder of a command, unless it is used or has files that the store lacks. Returns whether it is gone.
    pub(crate) fn remove_saved(&self, command: &Name) -> bool {
        if !self.has_unsaved(command) {
            self.remove(command);
        }
        !self.folder(command).exists()
    }

    /// Deletes what this host has of a command that was deleted.
    fn forget(&self, command: &Name) {
        // The uploader decides first: the command may belong to a cluster that was lost.
        if self.pending.is_queued(command) {
            return;
        }
        self.remove(command);
        // Its output may have been removed already.
        let _ = fs::remove_dir_all(self.root.with_file_name("logs").join(command.as_str()));
    }

    /// Removes folders of commands that no longer run here, except those that were used last.
    fn remove_old(&self) {
        let mut unused = self.unused();
        unused.retain(|(name, _)| !lock(&self.runs).keys().any(|key| key.0 == *name));
        unused.retain(|(name, _)| !self.has_unsaved(name));
        unused.sort_by_key(|(_, age)| *age);
        unused.iter().skip(FOLDERS_MAX).for_each(|(name, _)| self.remove(name));
    }
}

impl Counted {
    /// Whether a process runs, or its files are being saved.
    fn is_used(&self) -> bool {
        !self.processes.is_empty() || Arc::strong_count(&self.run) > 1
    }

    /// Whether a process runs that is no spare.
    fn is_working(&self) -> bool {
        self.processes.values().any(|is_spare| !is_spare.load(Ordering::Relaxed))
    }
}

/// The name that a process has on SageMaker. If it joins others, one of them may have begun with the same rank.
fn instance(task: &TaskId, is_joining: bool) -> String {
    let later = if is_joining { format!("-{}", task.generation) } else { String::new() };
    format!("algo-{}{later}", task.rank.0 + 1)
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
