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
use api::protocol::events::ModelFact;
use api::protocol::session::ExitCause;
use api::spec::command::{CommandSpec, SourceId};
use api::{Generation, Name, Rank, TaskId};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest, Sha256};
use store::{Entry, Locate, Store, StoreError, Tree, keys, restore_source};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

pub(crate) use self::deleted::free_deleted;
use self::layout::Part;
pub(crate) use self::layout::{Layout, Owner};
pub(crate) use self::listing::{Listing, Places};
pub(crate) use self::notes::Notes;
pub(crate) use self::view::{METRICS_FILE, View};
use crate::exec::container::delete_changes;
use crate::exec::{HostCache, OPT_ML, StoredData, keep_requirements};
use crate::host::procfs::{OpenFiles, Stat, processes, variable};
use crate::tasks::saved_files::{Ends, SavedFiles};
use crate::tenant::acting::Acting;

/// How often new files are looked for.
const INTERVAL: Duration = Duration::from_secs(2);
/// Pause before the next attempt while the store is down.
const RETRY: Duration = Duration::from_secs(2);
/// Attempts to save what a process left. Each is repeated for as long as the store's patience lasts.
const LAST_ATTEMPTS: u32 = 2;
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

impl FolderUse {
    /// What the log of the process should say about its files.
    pub(crate) fn notes(&self) -> Notes {
        self.run.notes.clone()
    }

    /// Prepares the folders. The first process of a generation restores what earlier ones have saved, and the others
    /// wait for it. While the store is down, all wait.
    pub(crate) async fn prepare(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        let folders = Arc::clone(&self.folders);
        // It cannot fail.
        let _ = tokio::task::spawn_blocking(move || folders.remove_old()).await;
        let (own, source, checkpoints) = (self.clone(), source.cloned(), checkpoints.cloned());
        self.acting.run(async move { own.fill(source.as_ref(), checkpoints.as_ref()).await }).await
    }

    async fn fill(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<(), StoreError> {
        let mut files = self.run.files.lock().await;
        if files.is_none() {
            *files = Some(self.restore(source, checkpoints).await?);
        }
        drop(files);
        // An earlier process may have left one.
        let _ = fs::remove_file(self.folders.metrics(&self.task));
        let mut saving = lock(&self.run.saving);
        if saving.is_none() {
            let (run, stop) = (Arc::clone(&self.run), CancellationToken::new());
            *saving = Some(stop.clone().drop_guard());
            let acting = self.acting.clone();
            tokio::spawn(async move {
                // Its threads must stay when this process ends before the others.
                let _acting = acting;
                while tokio::time::timeout(INTERVAL, stop.cancelled()).await.is_err() {
                    if let Some(files) = &mut *run.files.lock().await
                        && !stop.is_cancelled()
                        && let Err(error) = files.save(run.view(), None).await
                    {
                        warn!(%error, "cannot save the files of a command: the next attempt follows");
                        run.notes.add(cannot_save(&error));
                    }
                }
            });
        }
        Ok(())
    }

    /// The name under which the files are stored.
    fn writer(&self) -> Name {
        let own = self.key.2.and_then(|_| instance(&self.task).parse().ok());
        own.unwrap_or_else(|| self.folders.worker.clone())
    }

    async fn restore(
        &self,
        source: Option<&SourceId>,
        checkpoints: Option<&SourceId>,
    ) -> Result<SavedFiles, StoreError> {
        let (task, HostRun { layout, notes, .. }) = (&self.task, &*self.run);
        let has_model = fs::read_dir(layout.model()).is_ok_and(|mut all| all.next().is_some());
        if has_model && layout.of_model().is_some() {
            notes.add(
                "CLUSTER_MODEL_DIR is emptied for this start; what must survive a restart belongs \
                 in CLUSTER_CHECKPOINT_DIR"
                    .into(),
            );
        }
        let own = layout.clone();
        let cleared = blocking(move || own.clear());
        cleared.await.map_err(|error| StoreError::host(&layout.root, &error))?;
        let store = &self.store;
        let fetch = || async {
            let Some(source) = source else { return Ok(()) };
            let folder = self.folders.source(&task.workload);
            let mut patience = Patience::new("fetch the folder of a command", u32::MAX);
            while let Err(error) = restore_source(store, source, &folder).await {
                patience.wait(error).await?;
            }
            Ok::<_, StoreError>(())
        };
        self.run.source.get_or_try_init(fetch).await?;
        let writer = self.writer();
        let mut patience = Patience::new("restore the files of a command", u32::MAX);
        while unsaved::marker(&layout.root).exists()
            && let Err(error) = unsaved::set_aside(store, task, layout).await
        {
            patience.wait(error).await?;
        }
        let files = loop {
            match SavedFiles::restore(store, task, &writer, layout, checkpoints, notes).await {
                Ok(files) => break files,
                Err(error) => patience.wait(error).await?,
            }
        };
        for folder in [layout.checkpoints(), layout.output(), layout.model()] {
            if !folder.is_dir() {
                // It may be a link to what only another host has.
                let _ = fs::remove_file(&folder);
                fs::create_dir_all(&folder).map_err(|error| StoreError::host(&folder, &error))?;
            }
        }
        if self.is_patient && layout.owner == Owner::Host {
            unsaved::begin(task, layout, notes)?;
        }
        Ok(files)
    }

    /// The process has ended. If it was the last one to use the folders, returns when everything that they left is in the
    /// store: what they have saved, and the model if all have succeeded or a library was stopped.
    pub(crate) async fn leave(
        self,
        cause: &ExitCause,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let (acting, cause) = (self.acting.clone(), cause.clone());
        let requirements = requirements.map(Path::to_owned);
        acting.run(async move { self.finish(&cause, requirements.as_deref()).await }).await
    }

    async fn finish(
        self,
        cause: &ExitCause,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let Self { folders, task, key, run, .. } = &self;
        lock(&run.ends).has_failed |= *cause != ExitCause::Completed;
        if let Some(counted) = lock(&folders.runs).get_mut(key) {
            (counted.processes, counted.ended) = (counted.processes - 1, Instant::now());
            if counted.processes > 0 {
                return Ok(None);
            }
            drop(lock(&run.saving).take());
        }
        // Waits for the end of a save that is under way.
        let mut files = run.files.lock().await;
        let views = match lock(&folders.runs).get(key) {
            // Another process has started meanwhile, and does the rest.
            Some(counted) if counted.processes > 0 => return Ok(None),
            _ => std::mem::take(&mut *lock(&run.views)),
        };
        let ends = std::mem::take(&mut *lock(&run.ends));
        // Remains for a process that starts later.
        lock(&run.ends).has_failed = ends.has_failed;
        let view = views.values().flatten().next().cloned();
        let is_stopped = matches!(
            cause,
            ExitCause::Signal { signal: 15, .. } | ExitCause::Code { code: 143, .. }
        );
        let has_model = !ends.has_failed || is_stopped && run.layout.owner == Owner::Library;
        let saved = match &mut *files {
            Some(files) => self.save(files, view, &ends, has_model, requirements).await,
            None => Ok(None),
        };
        if let Err(error) = &saved {
            run.notes.add(format!("the last files are not saved: {error}"));
        }
        let is_done = files.is_some() && saved.is_ok() && has_model;
        if is_done {
            // Only apps have one.
            let _ = fs::remove_file(unsaved::marker(&run.layout.root));
        }
        let (layout, host) = (run.layout.clone(), folders.of_host(task));
        let changes =
            views.keys().map(|rank| folders.changes(&TaskId { rank: *rank, ..task.clone() }));
        let changes: Vec<PathBuf> = changes.collect();
        if changes.iter().any(|folder| StoredData::was_changed(&folder.join(STORED))) {
            run.notes.add(
                "the changes to its data are dropped, because other runs read them, too: results belong in \
                 CLUSTER_OUTPUT_DIR"
                    .into(),
            );
        }
        let cleaned = blocking(move || {
            // This ends the mounts of the processes.
            drop(views);
            changes.iter().try_for_each(|folder| delete_changes(folder))?;
            match layout.owner {
                Owner::Host => Ok(()),
                Owner::Instance | Owner::Library if is_done => {
                    layout.hand_over(&host).and_then(|()| layout.clear())
                }
                _ => layout.clear(),
            }
        });
        if let Err(error) = cleaned.await {
            warn!(%task, %error, "cannot tidy the folders of a command");
        }
        saved
    }

    async fn save(
        &self,
        files: &mut SavedFiles,
        view: Option<Arc<View>>,
        ends: &Ends,
        has_model: bool,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let attempts = if self.is_patient { u32::MAX } else { LAST_ATTEMPTS };
        let mut patience = Patience::new("save the files of a command", attempts);
        while let Err(error) = files.save(view.clone(), Some(ends)).await {
            patience.wait(error).await?;
        }
        for path in self.run.layout.misplaced() {
            let path = Path::new(OPT_ML).join(path);
            let text =
                format!("`{}` is not saved: write it to {OPT_ML}/output/data", path.display());
            self.run.notes.add(text);
        }
        let Some(model) = self.run.layout.of_model().filter(|_| has_model) else {
            return Ok(None);
        };
        let mut patience = Patience::new("save a model", LAST_ATTEMPTS);
        loop {
            match self.save_model(&model, view.clone(), requirements).await {
                Ok(model) => return Ok(model),
                Err(error) => patience.wait(error).await?,
            }
        }
    }

    /// Saves what these folders add to the model. `None`: nothing. `requirements`: the packages with which it is served.
    async fn save_model(
        &self,
        layout: &Layout,
        view: Option<Arc<View>>,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let (task, store, notes) = (&self.task, &self.store, &self.run.notes);
        let mut listing = Listing::of(layout, view.clone(), notes).await?;
        let is_empty = listing.tree.bytes() == 0;
        if is_empty && listing.tree.entries.values().any(|entry| *entry != Entry::Folder) {
            notes.add("empty files and links to nothing make no model, and CLUSTER_MODEL_DIR has nothing else".into());
        }
        if listing.tree.files().next().is_none() {
            return Ok(None);
        }
        if let Some(requirements) = requirements.map(Path::to_owned) {
            // The folder of the model may be a link.
            let to = self.folders.changes(task).join(ENVIRONMENT);
            if !self.is_kept {
                let (folder, cache) = (to.clone(), self.folders.cache("environments"));
                let kept = blocking(move || keep_requirements(&requirements, &folder, &cache));
                kept.await.map_err(|error| StoreError::host(&to, &error))?;
            }
            let mut layout = layout.clone();
            layout.parts.push(Part::new(ENVIRONMENT, to));
            listing = Listing::of(&layout, view, notes).await?;
        }
        let Listing { mut tree, places, .. } = listing;
        let key = keys::model(&task.workload, task.generation);
        tree.identify(&places, &key).await?;
        let changed = tree.upload(store, &places, |_| false, &mut |_| ()).await?;
        if let Some(path) = changed.first() {
            let problem = "a process still writes to it".to_owned();
            return Err(StoreError::Host {
                path: places.locate(path).display().to_string(),
                problem,
            });
        }
        tree.write(store, &keys::model_files(&key, &self.writer())).await?;
        let of = |writer: &Name| keys::model_files(&key, writer);
        notes.add_conflicts(store, &key, &of, &self.writer(), &Tree::default(), &tree).await;
        // `cluster run --local` names this folder as the model, so its links must not lead to what ends with the process.
        if store.folder().is_some()
            && !layout.model().is_symlink()
            && let Err(error) = tree.restore(store, &layout.model(), true).await
        {
            warn!(%task, %error, "cannot complete this host's copy of a model");
        }
        // Its files still belong to a model that another host saves.
        if is_empty {
            return Ok(None);
        }
        let mut hash = Sha256::new();
        for (path, file) in tree.files() {
            hash.update(format!("{} {path}\n", file.hash()));
        }
        let sha256 = api::hex(hash.finalize());
        Ok(Some(ModelFact { key, sha256, bytes: tree.bytes(), ..ModelFact::default() }))
    }
}

/// What the log of a process says about a save that has failed. An outage gets one line, whatever the files are.
fn cannot_save(error: &StoreError) -> String {
    let why = if error.is_retryable() { "the store is down".into() } else { error.to_string() };
    format!("the newest files are not saved yet: {why}")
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

/// Attempts at something that fails while the store is down.
struct Patience {
    what: &'static str,
    left: u32,
}

impl Patience {
    fn new(what: &'static str, attempts: u32) -> Self {
        Self { what, left: attempts }
    }

    /// Waits before the next attempt. Returns the error if another one is of no use.
    async fn wait(&mut self, error: StoreError) -> Result<(), StoreError> {
        self.left -= 1;
        if self.left == 0 || !error.is_retryable() {
            return Err(error);
        }
        warn!(%error, "cannot {} yet", self.what);
        tokio::time::sleep(RETRY).await;
        Ok(())
    }
}
