//! Isolates runs that work in the same user folder concurrently: the trials of a hyperparameter
//! search, and the runs started by schedules and triggers.
//!
//! Each run writes to a private folder (`tree.rs`), and its changes are merged into the user's folder when it finishes
//! (`merge.rs`). A file is shared earlier only if its run starts a job that may read it
//! (`publish.rs`). If several trials write the same file, the best trial's version stays (`best.rs`).
//!
//! The workers share a bookkeeping directory, the *ledger*, for each user folder:
//!
//! ```text
//! working/HASH/lock           held while a run starts or finishes
//! working/HASH/journal.json   which run wrote which file (`journal.rs`)
//! working/HASH/kept/RUN       file versions that would otherwise be lost, retained for a week
//! working/HASH/kept/RUN.GEN.* the same for files in parent folders (`parents.rs`)
//! working/HASH/runs/RUN.GEN
//!    lock                     shared by the run's tasks
//!    start.json               a snapshot of the user's folder at the run's start
//!    appended                 the files that the run opened for appending (`appends.rs`)
//!    synced.json              the files that the run published, or got back from its jobs (`synced.rs`)
//!    requests, published      its clients' publish requests, and whether they made any
//!    upper                    the run's changes; without an overlay, `copy` holds everything that it sees
//!    host                     the host that has these changes, if `upper` links to a local disk (`local_changes.rs`)
//!    mask                     a link to a temporary folder: the entries that are hidden or shown as links
//!    folder, copies           links to the user's folder and to `kept/RUN`, for clients that the run starts
//!    shared/real              the user's folder itself, as the target of these links
//! ```

mod appends;
mod best;
mod compare;
mod journal;
mod local_changes;
mod merge;
mod moves;
mod parents;
mod publish;
mod reads;
mod synced;
mod tree;
mod view;
mod watcher;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use api::TaskId;
use api::protocol::environment::{PRIVATE_COPIES_LINK, PRIVATE_FOLDER_LINK};
use api::spec::command::FolderIsolation;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::LockFile;

use self::appends::AppendWatchGuard;
use self::best::Objective;
pub use self::best::{ContestedFile, keep_best_files};
use self::local_changes::MissingChanges;
use self::watcher::FolderWatcher;
use crate::exec::container::force_remove_dir;
use crate::exec::namespace;
use crate::tasks::run_folder::notes::LogNotes;

/// How long replaced versions of files are kept.
const VERSION_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
const START_FILE: &str = "start.json";
/// A file created just before the run first emulates a rename by copying (`moves.rs`). Files that
/// arrive after its timestamp may be missing from the copy, so the merge must not delete them.
const MOVED_MARKER: &str = "moved";

/// The working folder of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct WorkingFolder {
    /// The user's folder, with symlinks resolved.
    #[serde(rename = "folder")]
    user_folder: PathBuf,
    #[serde(rename = "ledger")]
    ledger_dir: PathBuf,
    /// The run's own directory in the ledger.
    #[serde(rename = "own")]
    run_dir: PathBuf,
    run: RunIdentity,
    /// The process's generation (restart number) and rank, such as `g1-r0`.
    #[serde(rename = "process")]
    process_label: String,
    /// Only a single-process run can use an overlay, because separately started processes cannot
    /// share the mount.
    #[serde(rename = "is_one_process")]
    is_single_process: bool,
    /// The cluster's own folders, which are never isolated, even if they are inside the user's
    /// folder.
    #[serde(rename = "passed")]
    passthrough_dirs: Vec<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RunIdentity {
    id: String,
    /// The search, schedule or trigger that started the run.
    parent: String,
    #[serde(rename = "apart")]
    isolation: FolderIsolation,
}

/// The state of the user's folder when a run started.
#[derive(Serialize, Deserialize)]
struct StartSnapshot {
    run: RunIdentity,
    time: UnixNanos,
    /// Whether the run uses an overlay mount rather than a copy of the user's folder.
    is_overlay: bool,
    /// Keyed by relative path. For a large folder, only the entries nearest its root are recorded.
    #[serde(rename = "found")]
    files: BTreeMap<String, FileSnapshot>,
    /// The metric by which a trial is ranked.
    #[serde(default)]
    objective: Option<Objective>,
}

impl StartSnapshot {
    /// Reads the snapshot from a run's ledger directory. Returns `None` if its process has not
    /// written one yet.
    fn read(run_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(run_dir.join(START_FILE)).ok()?).ok()
    }
}

/// Nanoseconds since 1970.
type UnixNanos = i64;

/// The metadata of a file, folder or symlink in the user's folder.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct FileSnapshot {
    inode: u64,
    bytes: u64,
    modified: UnixNanos,
    /// Whether the run sees a link to the file, so that all runs use the same one.
    is_shared: bool,
    /// The inode and timestamp of the run's copy or link, if there is no overlay.
    copy: Option<(u64, UnixNanos)>,
    /// The type and permissions that the run's version had at the start, if they were recorded.
    #[serde(default)]
    run_mode: Option<u32>,
}

impl FileSnapshot {
    fn from_metadata(metadata: &Metadata) -> Self {
        let modified = unix_nanos(metadata.mtime(), metadata.mtime_nsec());
        Self {
            inode: metadata.ino(),
            bytes: metadata.len(),
            modified,
            is_shared: false,
            copy: None,
            run_mode: None,
        }
    }

    fn has_same_size_and_mtime(&self, metadata: &Metadata) -> bool {
        (self.bytes, self.modified) == (metadata.len(), Self::from_metadata(metadata).modified)
    }

    /// Returns whether `metadata` describes the same file, unmodified.
    fn is_unchanged(&self, metadata: &Metadata) -> bool {
        self.inode == metadata.ino() && self.has_same_size_and_mtime(metadata)
    }
}

/// Held by a task while it uses the working folder.
pub(crate) struct WorkingFolderLease {
    working_folder: WorkingFolder,
    lock: LockFile,
    _local_changes_lock: Option<LockFile>,
    _append_watch: Option<AppendWatchGuard>,
    watcher: FolderWatcher,
    /// The last values reported by the task's process.
    metrics: BTreeMap<String, f64>,
    is_completed: bool,
}

impl WorkingFolder {
    /// Describes a run's working folder. `cluster_dir` contains the workers' folders, and
    /// `passthrough_dirs` lists the cluster's other folders.
    pub(crate) fn new(
        user_folder: &Path,
        cluster_dir: &Path,
        task: &TaskId,
        parent: Option<&str>,
        isolation: FolderIsolation,
        is_single_process: bool,
        mut passthrough_dirs: Vec<PathBuf>,
    ) -> Self {
        let user_folder = user_folder.canonicalize().unwrap_or_else(|_| user_folder.to_owned());
        let ledger_dir = ledger_path(cluster_dir, &user_folder);
        let id = task.workload.to_string();
        let run_dir = ledger_dir.join(format!("runs/{id}.{}", task.generation));
        passthrough_dirs.extend([cluster_dir.to_owned(), cluster_dir.join("working")]);

        let run = RunIdentity { parent: parent.unwrap_or(&id).to_owned(), id, isolation };
        let process_label = format!("{}-{}", task.generation, task.rank);
        Self {
            user_folder,
            ledger_dir,
            run_dir,
            run,
            process_label,
            is_single_process,
            passthrough_dirs,
        }
    }

    /// Adapts the folder for a process that joins a run in progress. If the run works in a copy of
    /// the user's folder, the process shares that copy. Otherwise it gets its own run directory.
    pub(crate) fn for_joining_process(self) -> Self {
        let is_shared = |run_dir: &PathBuf| {
            run_dir.file_stem().is_some_and(|id| *id == *self.run.id)
                && StartSnapshot::read(run_dir).is_some_and(|start| !start.is_overlay)
        };
        let shared_run_dir = self.unmerged_run_dirs().into_iter().find(is_shared);
        Self {
            run_dir: shared_run_dir
                .unwrap_or_else(|| self.run_dir.with_extension(&self.process_label)),
            ..self
        }
    }

    /// Returns the host folders that a containerized program needs.
    pub(crate) fn container_mounts(&self) -> [PathBuf; 2] {
        [self.user_folder.clone(), self.run_dir.clone()]
    }

    /// Returns the folder on a local disk that holds the run's changes, if they are not in the
    /// ledger.
    pub(crate) fn local_changes_dir(&self) -> Option<PathBuf> {
        local_changes::find(&self.run_dir)
    }

    /// Returns the run's directory in the ledger.
    pub(crate) fn run_dir(&self) -> &Path {
        &self.run_dir
    }

    /// Returns the directory in which the program runs if there is no overlay.
    pub(crate) fn copy_dir(&self) -> PathBuf {
        copy_path(&self.run_dir, &self.user_folder)
    }

    /// Sets up the run's directory before its process starts. Blocks.
    pub(crate) fn acquire(self, notes: &LogNotes) -> io::Result<WorkingFolderLease> {
        let _ledger_lock = self.lock()?;
        // Merge runs left behind by a worker that exited. Their errors must not fail this run.
        let _ = self.merge_finished_runs(notes);
        self.restore_own_versions()?;

        fs::create_dir_all(&self.run_dir)?;
        let lock = LockFile::open(&self.run_dir.join("lock"))?;
        lock.lock_shared()?;

        let local_changes_lock = match self.is_single_process {
            true => local_changes::create_if_needed(&self.run_dir, &self.user_folder)?,
            false => None,
        };

        let backup_dir = self.ledger_dir.join("kept").join(&self.run.id);
        for (name, target) in
            [(PRIVATE_FOLDER_LINK, &self.user_folder), (PRIVATE_COPIES_LINK, &backup_dir)]
        {
            // Another process of the run may have created the link already.
            let _ = symlink(target, self.run_dir.join(name));
        }

        let (event_sender, event_receiver) = mpsc::channel();
        let append_watch = self.watch_appends(event_sender.clone(), notes.clone());
        let watcher =
            FolderWatcher::start(self.clone(), event_sender, event_receiver, notes.clone())?;
        Ok(WorkingFolderLease {
            working_folder: self,
            lock,
            _local_changes_lock: local_changes_lock,
            _append_watch: append_watch.ok(),
            watcher,
            metrics: BTreeMap::new(),
            is_completed: false,
        })
    }

    fn lock(&self) -> io::Result<LockFile> {
        lock_ledger(&self.ledger_dir)
    }

    /// Returns the directories of the runs that have started but are not merged yet.
    fn unmerged_run_dirs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.ledger_dir.join("runs")).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// Returns the IDs of the unmerged runs.
    fn running_ids(&self) -> Vec<String> {
        self.unmerged_run_dirs()
            .iter()
            .filter_map(|run_dir| Some(run_dir.file_stem()?.to_str()?.to_owned()))
            .collect()
    }

    /// Merges every run that no task is using. Fails only if this run's own changes are not fully
    /// merged.
    fn merge_finished_runs(&self, notes: &LogNotes) -> io::Result<()> {
        let mut result = Ok(());
        for run_dir in self.unmerged_run_dirs() {
            if is_in_use(&run_dir) {
                continue;
            }

            let mut report = |message: String| {
                notes.add(message.clone());
                if run_dir == self.run_dir {
                    result = Err(io::Error::other(message));
                }
            };

            let start = StartSnapshot::read(&run_dir);
            let parents_result = match &start {
                Some(start) if !start.is_overlay => {
                    self.merge_parent_folders(&run_dir, start, notes)
                }
                _ => Ok(()),
            };

            let run_with_overlay = start.as_ref().filter(|it| it.is_overlay).map(|it| &it.run.id);
            if let Some(id) = run_with_overlay
                && let Some(missing_changes) = local_changes::find_missing(&run_dir)
            {
                report(missing_changes_message(id, &run_dir, &missing_changes));
                if !matches!(missing_changes, MissingChanges::Deleted { .. }) {
                    continue;
                }
            } else if let Some(start) = start
                && let Err(error) = merge::merge(self, &run_dir, &start, notes)
            {
                let backup_dir =
                    self.ledger_dir.join("kept").join(run_dir.file_name().unwrap_or_default());
                let move_result = fs::create_dir_all(self.ledger_dir.join("kept"))
                    .and_then(|()| force_remove_dir(&backup_dir))
                    .and_then(|()| {
                        fs::rename(changes_path(&run_dir, &self.user_folder, &start), &backup_dir)
                    });
                // The retention counts from now, however long ago the run started.
                let _ = touch_without_following(&backup_dir);

                let location = if move_result.is_ok() { &backup_dir } else { &run_dir };
                report(format!(
                    "not all files of `{}` were copied to `{}`: {error}; copy the others from `{}`",
                    start.run.id,
                    self.user_folder.display(),
                    location.display()
                ));
                if move_result.is_err() {
                    continue;
                }
            }

            if let Err(error) = parents_result {
                let kept_copy = self.keep_copy(&run_dir);
                report(format!(
                    "not all files that `{}` wrote to parent folders are in place: {error}; copy \
                     the others from `{}` within a week",
                    run_dir.file_stem().unwrap_or_default().display(),
                    kept_copy.as_deref().unwrap_or(&run_dir).display()
                ));
                if kept_copy.is_err() {
                    continue;
                }
            }

            self.remove_run_dir(&run_dir);
        }

        for backup_dir in fs::read_dir(self.ledger_dir.join("kept")).into_iter().flatten().flatten()
        {
            let age = backup_dir.metadata().and_then(|it| it.modified()).map(|time| time.elapsed());
            if matches!(age, Ok(Ok(age)) if age > VERSION_RETENTION) {
                local_changes::remove_linked(&backup_dir.path());
                let _ = force_remove_dir(&backup_dir.path());
            }
        }
        result
    }

    /// Moves what is left of a run's copy and its parent folders to the backups.
    fn keep_copy(&self, run_dir: &Path) -> io::Result<PathBuf> {
        let run_name = run_dir.file_name().unwrap_or_default().display();
        let backup_dir = self.ledger_dir.join(format!("kept/{run_name}.copy"));
        fs::create_dir_all(self.ledger_dir.join("kept"))?;
        force_remove_dir(&backup_dir)?;
        fs::rename(copy_path(run_dir, Path::new("/")), &backup_dir)?;

        // The retention counts from now.
        let _ = touch_without_following(&backup_dir);
        Ok(backup_dir)
    }

    /// Deletes the directory of a merged run.
    fn remove_run_dir(&self, run_dir: &Path) {
        // Remove the snapshot first, so that leftovers are never merged twice.
        let _ = fs::remove_file(run_dir.join(START_FILE));
        let _ = fs::read_link(run_dir.join("mask")).and_then(|mask| force_remove_dir(&mask));
        local_changes::remove_linked(&namespace::upper_dir(run_dir));
        let _ = force_remove_dir(run_dir);

        // On NFS, open files keep the directory alive. It must not count as an unmerged run.
        let trash_dir = self.ledger_dir.join("trash");
        let _ = force_remove_dir(&trash_dir);
        if run_dir.exists() && fs::create_dir_all(&trash_dir).is_ok() {
            let _ = fs::rename(run_dir, trash_dir.join(run_dir.file_name().unwrap_or_default()));
        }
    }
}

impl WorkingFolderLease {
    /// Sets the result by which a trial is ranked. Call this before [`Self::release`].
    pub(crate) fn set_result(&mut self, metrics: BTreeMap<String, f64>, is_completed: bool) {
        self.metrics = metrics;
        self.is_completed = is_completed;
    }

    /// Releases the folder after the process exits. The run's last process merges the changes into
    /// the user's folder. Blocks.
    pub(crate) fn release(self, notes: &LogNotes) -> io::Result<()> {
        // Stop the watcher first, because it also takes the ledger lock.
        self.watcher.stop();
        let _ledger_lock = self.working_folder.lock()?;
        drop(self.lock);

        let objective =
            StartSnapshot::read(&self.working_folder.run_dir).and_then(|start| start.objective);
        let score = objective.and_then(|it| it.score(&self.metrics, self.is_completed));
        let merge_result = self.working_folder.merge_finished_runs(notes);
        merge_result.and(self.working_folder.promote_best(score, notes))
    }
}

fn lock_ledger(ledger_dir: &Path) -> io::Result<LockFile> {
    fs::create_dir_all(ledger_dir)?;
    let lock = LockFile::open(&ledger_dir.join("lock"))?;
    lock.lock()?;
    Ok(lock)
}

/// Returns whether a task holds a run's lock. If that is unknown, the run is left alone.
fn is_in_use(run_dir: &Path) -> bool {
    match LockFile::open_existing(&run_dir.join("lock")).and_then(|lock| lock.try_lock()) {
        Ok(is_acquired) => !is_acquired,
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

fn touch_without_following(path: &Path) -> nix::Result<()> {
    let now = TimeSpec::UTIME_NOW;
    utimensat(AT_FDCWD, path, &now, &now, UtimensatFlags::NoFollowSymlink)
}

fn missing_changes_message(id: &str, run_dir: &Path, missing_changes: &MissingChanges) -> String {
    match missing_changes {
        MissingChanges::OnOtherHost { host, folder } => format!(
            "warning: the files that `{id}` wrote are still in `{}` on the host `{host}`; run the \
             cluster there to merge them, or copy them yourself and delete `{}`",
            folder.display(),
            run_dir.display()
        ),
        MissingChanges::Unreadable { folder, error } => format!(
            "warning: cannot merge the files that `{id}` wrote to `{}`: {error}; the next run \
             tries again, unless you delete `{}`",
            folder.display(),
            run_dir.display()
        ),
        MissingChanges::Deleted { folder } => format!(
            "warning: the files that `{id}` wrote are lost, because `{}` was deleted before they \
             were merged",
            folder.display()
        ),
    }
}

fn ledger_path(cluster_dir: &Path, user_folder: &Path) -> PathBuf {
    let hash = Sha256::digest(user_folder.as_os_str().as_bytes());
    cluster_dir.join("working").join(api::hex(&hash[..8]))
}

/// Returns the path of a run's copy. It mirrors all parent folders, so that paths like `../data`
/// resolve.
fn copy_path(run_dir: &Path, user_folder: &Path) -> PathBuf {
    run_dir.join("copy").join(user_folder.strip_prefix("/").unwrap_or(user_folder))
}

/// Returns the folder that holds a run's changes.
fn changes_path(run_dir: &Path, user_folder: &Path, start: &StartSnapshot) -> PathBuf {
    if start.is_overlay { namespace::upper_dir(run_dir) } else { copy_path(run_dir, user_folder) }
}

/// Converts a relative path to its key in the ledger.
fn path_key(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn unix_nanos(seconds: i64, nanoseconds: i64) -> UnixNanos {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}

fn to_unix_nanos(when: SystemTime) -> UnixNanos {
    when.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as UnixNanos)
}

/// Returns whether a file is a SQLite database, or is empty and has a SQLite extension.
fn is_sqlite_database(path: &Path, metadata: &Metadata) -> bool {
    let is_sqlite_extension =
        |suffix: &std::ffi::OsStr| ["db", "sqlite", "sqlite3"].iter().any(|it| suffix == *it);
    let mut header = [0; 16];
    match metadata.len() {
        _ if !metadata.is_file() => false,
        0 => path.extension().is_some_and(is_sqlite_extension),
        // A database consists of whole pages.
        bytes => {
            bytes % 512 == 0
                && File::open(path).and_then(|mut file| file.read_exact(&mut header)).is_ok()
                && header == *b"SQLite format 3\0"
        }
    }
}

#[cfg(test)]
mod tests;
