//! The folders that a command has on this host, one set for all of its processes here:
//!
//! ```text
//! runs/ID/saved          copied to the store, and restored on every host (`saved_files.rs`)
//!    checkpoints         CLUSTER_CHECKPOINT_DIR
//!    output              CLUSTER_OUTPUT_DIR
//! runs/ID/source         where it runs, if its folder was sent along
//! runs/ID/metrics-0.jsonl   CLUSTER_METRICS_FILE of process 0: what it writes there are the command's metrics
//! runs/ID/image-0        what process 0 has changed in the files of its image, until it ends
//! runs/ID/algo-1         what process 0 sees as /opt/ml, with `--sagemaker`
//! runs/ID/model          CLUSTER_MODEL_DIR: becomes a version of the model when process 0 has succeeded
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use api::protocol::events::ModelFact;
use api::protocol::session::ExitCause;
use api::spec::command::SourceId;
use api::{Generation, Name, TaskId};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest, Sha256};
use store::{
    EXIT_MESSAGE, Entry, SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT, Store, StoreError,
    StoredFile, Tree, keys, restore_source,
};
use tokio::sync::Mutex as AsyncMutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use crate::exec::{HostCache, delete_changes, requirements};
use crate::host::procfs::{OpenFiles, Stat, processes, variable};
use crate::tasks::program::Program;
use crate::tasks::saved_files::{Ends, SavedFiles};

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

/// The variable with the folder for the model.
pub(crate) const MODEL_FOLDER: &str = "CLUSTER_MODEL_DIR";
/// The folder in a model with the requirements of the program that has made it.
pub(crate) const ENVIRONMENT: &str = ".environment";
/// The variable with the path of the metrics. It is different for each process.
pub(crate) const METRICS_FILE: &str = "CLUSTER_METRICS_FILE";
/// How often to look for processes that are left, and the pause after each look.
const KILL_ROUNDS: u32 = 100;
const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// The folders of all commands on this host.
pub(crate) struct RunFolders {
    root: PathBuf,
    store: Store,
    worker: Name,
    runs: Mutex<BTreeMap<(Name, Generation), Counted>>,
}

/// One generation of a command on this host.
struct Counted {
    run: Arc<HostRun>,
    /// Number of its processes that have not ended.
    processes: u32,
    /// When the last one ended. Another one may start yet.
    ended: Instant,
}

#[derive(Default)]
struct HostRun {
    /// Set when the folders are ready.
    files: AsyncMutex<Option<SavedFiles>>,
    /// Stops the task that saves them while processes run.
    saving: Mutex<Option<DropGuard>>,
    ends: Mutex<Ends>,
}

/// One process that uses the folders.
pub(crate) struct FolderUse {
    folders: Arc<RunFolders>,
    task: TaskId,
    run: Arc<HostRun>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RunFolders {
    pub(crate) fn new(root: PathBuf, store: Store, worker: Name) -> Self {
        Self { root, store, worker, runs: Mutex::default() }
    }

    /// The variables that tell a program where its results go.
    pub(crate) fn environment(&self, task: &TaskId) -> [(String, String); 4] {
        let command = &task.workload;
        let folders = [
            ("CLUSTER_CHECKPOINT_DIR", self.saved(command).join(SAVED_CHECKPOINTS)),
            ("CLUSTER_OUTPUT_DIR", self.output(command)),
            (MODEL_FOLDER, self.model(command)),
            (METRICS_FILE, self.metrics(task)),
        ];
        folders.map(|(name, path)| (name.to_owned(), path.to_string_lossy().into_owned()))
    }

    /// The folder that a process sees as `/opt/ml`.
    pub(crate) fn opt_ml(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("algo-{}", task.rank.0 + 1))
    }

    /// What is linked there. `model`: where it leaves its model.
    pub(crate) fn links(
        &self,
        command: &Name,
        code: Option<&Path>,
        model: PathBuf,
    ) -> BTreeMap<String, PathBuf> {
        let saved = self.saved(command);
        let own = [
            ("model", model),
            ("checkpoints", saved.join(SAVED_CHECKPOINTS)),
            ("output/data", self.output(command)),
            ("output/message", saved.join(EXIT_MESSAGE)),
        ];
        let code = code.map(|path| ("code", path.to_owned()));
        own.into_iter().chain(code).map(|(name, path)| (name.to_owned(), path)).collect()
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

    /// Where a process may change the files of its image.
    pub(crate) fn image_changes(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("image-{}", task.rank.0))
    }

    /// Where the command runs if its folder was sent along.
    pub(crate) fn source(&self, command: &Name) -> PathBuf {
        self.path(command, "source")
    }

    /// Where a process may write its metrics.
    pub(crate) fn metrics(&self, task: &TaskId) -> PathBuf {
        self.path(&task.workload, &format!("metrics-{}.jsonl", task.rank.0))
    }

    fn path(&self, command: &Name, name: &str) -> PathBuf {
        self.folder(command).join(name)
    }

    /// Where a job of SageMaker leaves its model. It is saved while the job runs, and is no version in the registry.
    pub(crate) fn saved_model(&self, command: &Name) -> PathBuf {
        self.saved(command).join(SAVED_MODEL)
    }

    /// Where a command leaves its output.
    pub(crate) fn output(&self, command: &Name) -> PathBuf {
        self.saved(command).join(SAVED_OUTPUT)
    }

    fn saved(&self, command: &Name) -> PathBuf {
        self.path(command, "saved")
    }

    pub(crate) fn model(&self, command: &Name) -> PathBuf {
        self.path(command, "model")
    }

    /// Begins to use the folders of a command. Every use must end with [`FolderUse::leave`].
    pub(crate) fn enter(self: &Arc<Self>, task: &TaskId) -> FolderUse {
        let key = (task.workload.clone(), task.generation);
        let mut runs = lock(&self.runs);
        runs.retain(|known, counted| {
            *known == key || counted.processes > 0 || counted.ended.elapsed() < LATE_START_MAX
        });
        let new = || Counted { run: Arc::default(), processes: 0, ended: Instant::now() };
        let counted = runs.entry(key).or_insert_with(new);
        counted.processes += 1;
        FolderUse { folders: Arc::clone(self), task: task.clone(), run: Arc::clone(&counted.run) }
    }

    fn run(&self, task: &TaskId) -> Option<Arc<HostRun>> {
        let key = (task.workload.clone(), task.generation);
        lock(&self.runs).get(&key).map(|counted| Arc::clone(&counted.run))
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

    /// Kills what a process has left behind, and deletes its changes to the files of an image.
    pub(crate) fn clean(&self, task: &TaskId) {
        self.kill_detached(task);
        let changes = self.image_changes(task);
        if let Err(error) = delete_changes(&changes) {
            warn!(folder = %changes.display(), %error, "cannot delete a folder of a command");
        }
    }

    /// The program may have moved its children to other process groups.
    fn kill_detached(&self, task: &TaskId) {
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

    async fn prepare(&self, task: &TaskId, program: &Program) -> Result<SavedFiles, StoreError> {
        self.remove_old(&task.workload);
        let (saved, model) = (self.saved(&task.workload), self.model(&task.workload));
        // An earlier generation may have left a part of a model.
        let _ = fs::remove_dir_all(&model);
        create_folder(&model)?;
        let (store, command, generation) = (&self.store, &task.workload, task.generation);
        let fetch = async |source: &Option<SourceId>, folder: PathBuf| {
            let Some(source) = source else { return Ok(()) };
            let mut patience = Patience::new("fetch the folder of a command", u32::MAX);
            while let Err(error) = restore_source(store, source, &folder).await {
                patience.wait(error).await?;
            }
            Ok::<_, StoreError>(())
        };
        fetch(&program.source, self.source(command)).await?;
        let mut patience = Patience::new("restore the files of a command", u32::MAX);
        let files = loop {
            match SavedFiles::restore(store, command, generation, &self.worker, &saved).await {
                Ok(files) => break files,
                Err(error) => patience.wait(error).await?,
            }
        };
        if files.is_first() {
            fetch(&program.checkpoints, saved.join(SAVED_CHECKPOINTS)).await?;
        }
        [SAVED_CHECKPOINTS, SAVED_OUTPUT]
            .iter()
            .try_for_each(|name| create_folder(&saved.join(name)))?;
        Ok(files)
    }

    /// Removes folders of commands that no longer run here, except those that were used last.
    fn remove_old(&self, command: &Name) {
        // While this is locked, no other command begins to use its folder.
        let runs = lock(&self.runs);
        let is_used = |name: &str| {
            name == command.as_str() || runs.keys().any(|(used, _)| used.as_str() == name)
        };
        let entries = fs::read_dir(&self.root).into_iter().flatten().flatten();
        let unused = entries.filter(|entry| !is_used(&entry.file_name().to_string_lossy()));
        let time = |entry: &fs::DirEntry| entry.metadata().and_then(|found| found.modified()).ok();
        let mut unused: Vec<_> = unused.map(|entry| (time(&entry), entry.path())).collect();
        unused.sort();
        let old = unused.iter().rev().skip(FOLDERS_MAX).map(|(_, path)| {
            // No command has such a name.
            let renamed = path.with_extension("old");
            fs::rename(path, &renamed).map(|()| renamed)
        });
        let old: Vec<_> = old.collect();
        drop(runs);
        for removed in old.into_iter().map(|renamed| renamed.and_then(fs::remove_dir_all)) {
            if let Err(error) = removed {
                warn!(%error, "cannot remove the folder of an ended command");
            }
        }
    }

    /// Saves what this host adds to the model. `None`: nothing. `requirements`: the packages with which it is served.
    async fn save_model(
        &self,
        task: &TaskId,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let folder = self.model(&task.workload);
        let mut tree = Tree::of_folder(&folder)?;
        if let Some(requirements) = requirements.filter(|_| !tree.entries.is_empty()) {
            let to = folder.join(ENVIRONMENT);
            copy_requirements(requirements, &to).map_err(|error| StoreError::host(&to, &error))?;
            tree = Tree::of_folder(&folder)?;
        }
        for (path, entry) in &mut tree.entries {
            let path = folder.join(path);
            // What is elsewhere on this host becomes a part of the model.
            if let Entry::Link { .. } = entry
                && let Ok(target) = path.canonicalize()
                && !target.starts_with(folder.canonicalize().unwrap_or_default())
            {
                let found = fs::metadata(&path).ok().filter(fs::Metadata::is_file);
                let problem = "it links to a folder elsewhere: copy that into the model".to_owned();
                let path = path.display().to_string();
                let found = found.ok_or(StoreError::Host { path, problem })?;
                *entry = Entry::File(StoredFile::of(&found));
            }
        }
        if tree.files().next().is_none() {
            return Ok(None);
        }
        let key = keys::model(&task.workload, task.generation);
        tree.identify(&folder, &key).await?;
        let changed = tree.upload(&self.store, &folder, |_| false, &mut |_| ()).await?;
        if let Some(path) = changed.first() {
            let problem = "a process still writes to it".to_owned();
            let path = folder.join(path).display().to_string();
            return Err(StoreError::Host { path, problem });
        }
        tree.write(&self.store, &keys::model_files(&key, &self.worker)).await?;
        let mut hash = Sha256::new();
        for (path, file) in tree.files() {
            hash.update(format!("{} {path}\n", file.key.rsplit('/').next().unwrap_or_default()));
        }
        let sha256 = api::hex(hash.finalize());
        Ok(Some(ModelFact { key, sha256, bytes: tree.bytes(), ..ModelFact::default() }))
    }
}

impl FolderUse {
    /// Prepares the folders. The first process of a generation restores what earlier ones have saved, and the others
    /// wait for it. While the store is down, all wait.
    pub(crate) async fn prepare(&self, program: &Program) -> Result<(), StoreError> {
        let mut files = self.run.files.lock().await;
        if files.is_none() {
            *files = Some(self.folders.prepare(&self.task, program).await?);
        }
        drop(files);
        // An earlier process may have left one.
        let _ = fs::remove_file(self.folders.metrics(&self.task));
        let mut saving = lock(&self.run.saving);
        if saving.is_none() {
            let (run, stop) = (Arc::clone(&self.run), CancellationToken::new());
            *saving = Some(stop.clone().drop_guard());
            tokio::spawn(async move {
                while tokio::time::timeout(INTERVAL, stop.cancelled()).await.is_err() {
                    if let Some(files) = &mut *run.files.lock().await
                        && let Err(error) = files.save(None).await
                    {
                        warn!(%error, "cannot save the files of a command: the next attempt follows");
                    }
                }
            });
        }
        Ok(())
    }

    /// The process has ended. If it was the last one on this host, returns when everything that they left is in the
    /// store: what they have saved, and the model if all have succeeded.
    pub(crate) async fn leave(
        self,
        cause: &ExitCause,
        requirements: Option<&Path>,
    ) -> Result<Option<ModelFact>, StoreError> {
        let Self { folders, task, run } = self;
        lock(&run.ends).has_failed |= *cause != ExitCause::Completed;
        let key = (task.workload.clone(), task.generation);
        if let Some(counted) = lock(&folders.runs).get_mut(&key) {
            (counted.processes, counted.ended) = (counted.processes - 1, Instant::now());
            if counted.processes > 0 {
                return Ok(None);
            }
            drop(lock(&run.saving).take());
        }
        // Waits for the end of a save that is under way.
        let mut files = run.files.lock().await;
        if lock(&folders.runs).get(&key).is_some_and(|counted| counted.processes > 0) {
            // Another process has started meanwhile, and does the rest.
            return Ok(None);
        }
        let ends = std::mem::take(&mut *lock(&run.ends));
        // Remains for a process that starts later.
        lock(&run.ends).has_failed = ends.has_failed;
        let Some(files) = &mut *files else { return Ok(None) };
        let mut patience = Patience::new("save the files of a command", LAST_ATTEMPTS);
        while let Err(error) = files.save(Some(&ends)).await {
            patience.wait(error).await?;
        }
        if ends.has_failed {
            return Ok(None);
        }
        let mut patience = Patience::new("save a model", LAST_ATTEMPTS);
        loop {
            match folders.save_model(&task, requirements).await {
                Ok(model) => return Ok(model),
                Err(error) => patience.wait(error).await?,
            }
        }
    }
}

/// Copies a file with requirements, and those that it includes from its folder.
fn copy_requirements(file: &Path, to: &Path) -> io::Result<()> {
    for (path, text) in requirements(file)? {
        let from = file.parent().unwrap_or(Path::new(""));
        if let Ok(relative) = path.strip_prefix(from) {
            let to = to.join(relative);
            fs::create_dir_all(to.parent().unwrap_or(&to))?;
            fs::write(to, text)?;
        }
    }
    Ok(())
}

fn create_folder(path: &Path) -> Result<(), StoreError> {
    fs::create_dir_all(path).map_err(|error| StoreError::host(path, &error))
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
