//! The folders that a command has on this host:
//!
//! ```text
//! runs/ID/saved          copied to the store, and restored on every host (`saved_files.rs`)
//!    checkpoints         CLUSTER_CHECKPOINT_DIR
//!    output              CLUSTER_OUTPUT_DIR
//! runs/ID/model          CLUSTER_MODEL_DIR: becomes a version of the model when all processes have succeeded
//! runs/ID/algo-1         with `--sagemaker`, the /opt/ml of process 0, which contains its own three folders (`layout.rs`)
//! runs/ID/source         where it runs, if its folder was sent along
//! runs/ID/metrics-0.jsonl   CLUSTER_METRICS_FILE of process 0
//! runs/ID/events/g1/r0/tensorboard   its CLUSTER_TENSORBOARD_DIR
//! runs/ID/changes/g1-r0  what process 0 has changed in its image and its data, until it has ended
//! ```

mod deleted;
mod folder_use;
mod layout;
mod listing;
pub(crate) mod notes;
mod unsaved;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::lock;
use api::spec::command::CommandSpec;
use api::{Generation, Name, Rank, TaskId};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use store::Store;
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

pub(crate) use self::deleted::free_deleted;
pub(crate) use self::layout::{Layout, Owner};
pub(crate) use self::listing::{Listing, Places};
pub(crate) use self::notes::Notes;
pub(crate) use self::view::{METRICS_FILE, View};
use crate::exec::HostCache;
use crate::exec::container::delete_changes;
use crate::host::procfs::{OpenFiles, Stat, processes, variable};
use crate::tasks::saved_files::{Ends, SavedFiles};
use crate::tenant::acting::Acting;

/// How much later than another process of its generation a process may start.
const LATE_START_MAX: Duration = Duration::from_secs(60);
/// Folders of ended commands that stay on this host, so that a restart need not fetch everything.
const FOLDERS_MAX: usize = 8;

/// The folder in a model with the requirements of the program that has made it.
pub(crate) const ENVIRONMENT: &str = ".environment";
/// The folder among the changes of a process with those to data that others read, too.
pub(crate) const STORED: &str = "stored";
/// How often to look for processes that are left, and the pause after each look.
const KILL_ROUNDS: u32 = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// The folders of all commands on this host.
pub(crate) struct RunFolders {
    root: PathBuf,
    store: Store,
    worker: Name,
    runs: Mutex<BTreeMap<Key, Counted>>,
}

/// The rank is given for a process that has its own folders.
type Key = (Name, Generation, Option<Rank>);

/// One generation of a command on this host, or one of its instances.
struct Counted {
    run: Arc<HostRun>,
    /// Number of its processes that have not ended.
    processes: u32,
    /// When the last one ended. Another one may start yet.
    ended: Instant,
}

struct HostRun {
    layout: Layout,
    /// Set when the source folder is there. The instances of a generation share it.
    source: Arc<OnceCell<()>>,
    /// Set when the folders are ready.
    files: AsyncMutex<Option<SavedFiles>>,
    /// Stops the task that saves them while processes run.
    saving: Mutex<Option<DropGuard>>,
    ends: Mutex<Ends>,
    /// Of the processes that have used the folders since they were last saved whole. Links are followed in the first.
    views: Mutex<BTreeMap<Rank, Option<Arc<View>>>>,
    notes: Notes,
}

impl HostRun {
    fn view(&self) -> Option<Arc<View>> {
        lock(&self.views).values().flatten().next().cloned()
    }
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
    /// Whether the last save waits for as long as the store is down. Nobody can compute a notebook's files again.
    pub(crate) is_patient: bool,
    /// Whether `cluster exec` has copied the packages with which its model is served.
    pub(crate) is_kept: bool,
    /// Waits for the view of the process.
    _viewing: Option<Arc<AbortOnDropHandle<()>>>,
}

impl RunFolders {
    pub(crate) fn new(root: PathBuf, store: Store, worker: Name) -> Self {
        Self { root, store, worker, runs: Mutex::default() }
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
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
    pub(crate) fn of_instance(&self, task: &TaskId, spec: &CommandSpec) -> Layout {
        Layout::of_instance(self.path(&task.workload, &instance(task)), spec)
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
        self.path(&task.workload, &format!("metrics-{}.jsonl", task.rank.0))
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
        lock(&self.run(task)?.views).get(&task.rank)?.clone()
    }

    fn path(&self, command: &Name, name: &str) -> PathBuf {
        self.folder(command).join(name)
    }

    /// Begins to use the folders of a command. Every use must end with [`FolderUse::leave`].
    pub(crate) fn enter(
        self: &Arc<Self>,
        task: &TaskId,
        is_replica: bool,
        own: Option<&Layout>,
        acting: Acting,
    ) -> FolderUse {
        let alone = (is_replica || own.is_some()).then_some(task.rank);
        let key = (task.workload.clone(), task.generation, alone);
        let mut runs = lock(&self.runs);
        runs.retain(|known, counted| {
            *known == key || counted.is_used() || counted.ended.elapsed() < LATE_START_MAX
        });
        let sibling = runs.iter().find(|(known, _)| (&known.0, known.1) == (&key.0, key.1));
        let source =
            sibling.map(|(_, counted)| Arc::clone(&counted.run.source)).unwrap_or_default();
        let counted = runs.entry(key.clone()).or_insert_with(|| {
            let run = Arc::new(HostRun {
                layout: own.cloned().unwrap_or_else(|| self.of_host(task)),
                source,
                files: AsyncMutex::default(),
                saving: Mutex::default(),
                ends: Mutex::default(),
                views: Mutex::default(),
                notes: Notes::default(),
            });
            Counted { run, processes: 0, ended: Instant::now() }
        });
        counted.processes += 1;
        let run = Arc::clone(&counted.run);
        lock(&run.views).insert(task.rank, None);
        let expected = (!is_replica)
            .then(|| View::expect(&self.metrics(task), task.generation, acting.user()));
        let _viewing = expected.map(|expected| {
            let (run, task) = (Arc::clone(&run), task.clone());
            AbortOnDropHandle::new(tokio::spawn(async move {
                match async { expected?.await }.await {
                    Ok((view, _waiting)) => {
                        drop(lock(&run.views).insert(task.rank, Some(Arc::new(view))))
                    }
                    Err(error) => warn!(%task, %error, "cannot see the files of a process"),
                }
            }))
        });
        let (folders, task) = (Arc::clone(self), task.clone());
        let (store, _viewing) = (acting.store(&self.store), _viewing.map(Arc::new));
        FolderUse {
            folders,
            acting,
            store,
            task,
            key,
            run,
            is_patient: false,
            is_kept: false,
            _viewing,
        }
    }

    fn run(&self, task: &TaskId) -> Option<Arc<HostRun>> {
        let runs = lock(&self.runs);
        let find = |rank| runs.get(&(task.workload.clone(), task.generation, rank));
        find(Some(task.rank)).or_else(|| find(None)).map(|counted| Arc::clone(&counted.run))
    }

    /// What the log of a process should say about its files.
    pub(crate) fn notes(&self, task: &TaskId) -> Option<Notes> {
        self.run(task).map(|run| run.notes.clone())
    }

    /// Whether a process or its parents were started for a task.
    fn is_of(&self, task: &TaskId, pid: i32) -> bool {
        let own = self.metrics(task);
        variable(pid, METRICS_FILE).is_some_and(|file| Path::new(&file) == own)
    }

    /// Call this before a process is told to end or killed: it may end at once, and only now it can be seen which of its
    /// files are incomplete.
    pub(crate) fn before_signal(&self, task: &TaskId, is_kill: bool) {
        let Some(run) = self.run(task) else { return };
        let open = OpenFiles::of(|pid| self.is_of(task, pid));
        lock(&run.ends).signalled(task.rank, open, is_kill);
    }

    /// A process has failed just now. `signal`: whether it was SIGKILL, if a signal has ended it.
    pub(crate) fn after_failure(&self, task: &TaskId, signal: Option<bool>) {
        if let Some(run) = self.run(task) {
            lock(&run.ends).died(task.rank, signal);
        }
    }

    /// Kills what a process has left behind. The program may have moved its children to other process groups.
    pub(crate) fn kill_detached(&self, task: &TaskId) {
        // A process that ends loses its environment before its files, and with them the GPUs.
        let mut killed = BTreeMap::new();
        // They may start further ones meanwhile.
        for _ in 0..KILL_ROUNDS {
            let left = processes().filter(|(pid, _)| self.is_of(task, *pid));
            let left: Vec<_> = left.map(|(pid, stat)| (pid, stat.start_ticks)).collect();
            let is_there = |(pid, start): (&i32, &u64)| {
                Stat::of(*pid).is_some_and(|stat| stat.start_ticks == *start && stat.is_alive())
            };
            if left.is_empty() && !killed.iter().any(is_there) {
                return;
            }
            for (pid, start) in left {
                // Fails if it has just ended.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
                killed.insert(pid, start);
            }
            std::thread::sleep(KILL_INTERVAL);
        }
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

    /// Deletes what this host has of a command that was deleted.
    fn forget(&self, command: &Name) {
        self.remove(command);
        // Its output may have been removed already.
        let _ = fs::remove_dir_all(self.root.with_file_name("logs").join(command.as_str()));
    }

    /// Removes folders of commands that no longer run here, except those that were used last.
    fn remove_old(&self) {
        let mut unused = self.unused();
        unused.retain(|(name, _)| !lock(&self.runs).keys().any(|key| key.0 == *name));
        unused.retain(|(name, _)| !unsaved::marker(&self.folder(name)).exists());
        unused.sort_by_key(|(_, age)| *age);
        unused.iter().skip(FOLDERS_MAX).for_each(|(name, _)| self.remove(name));
    }
}

impl Counted {
    /// Whether a process runs, or its files are being saved.
    fn is_used(&self) -> bool {
        self.processes > 0 || Arc::strong_count(&self.run) > 1
    }
}

/// The name that a process has on SageMaker.
fn instance(task: &TaskId) -> String {
    format!("algo-{}", task.rank.0 + 1)
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}
