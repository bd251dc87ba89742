//! Trials, and the runs of schedules and triggers, work in the user's folder at the same time. So each writes to a folder of
//! its own (`tree.rs`), and its changes reach the user's folder when it ends (`merge.rs`). A file crosses earlier if a run
//! waits for it (`signals.rs`), or starts a job that may read it (`publish.rs`). Of several trials' versions, the best one stays
//! in the folder (`best.rs`).
//!
//! The workers of a cluster share a *ledger* for each user's folder:
//!
//! ```text
//! working/HASH/lock           held while a run starts or ends
//! working/HASH/journal.json   which run has written which file (`journal.rs`)
//! working/HASH/kept/RUN       versions of files that would otherwise be lost, for a week
//! working/HASH/runs/RUN.GEN
//!    lock                     shared by the tasks of the run
//!    start.json               what the user's folder had when the run started
//!    appended                 the files that it has opened for appending (`appends.rs`)
//!    synced.json              the files that it has published or received (`synced.rs`)
//!    requests, published      how its clients ask for that, and whether they have
//!    upper                    what the run has written; without an overlay, `copy` has all that it sees
//!    mask                     what it does not see of the user's folder, or sees as a link; it links to a temporary folder
//!    folder, copies           links for the clients that the run starts, to the user's folder and to `kept/RUN`
//!    shared/real              the user's folder itself, for these links
//! ```

mod appends;
mod best;
mod compare;
mod journal;
mod merge;
mod moves;
mod publish;
mod reads;
mod signals;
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
use api::protocol::environment::{APART_COPIES, APART_FOLDER};
use api::spec::command::Apart;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::appends::Watching;
use self::best::Objective;
pub use self::best::{ContestedFile, keep_best_files};
use self::watcher::Watcher;
use crate::exec::container::delete_changes;
use crate::exec::namespace;
use crate::tasks::run_folder::notes::Notes;

/// How long replaced versions of files are kept.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
const START: &str = "start.json";
/// Created before the first copy that stands for a rename. What has arrived since may not be in that copy.
const MOVED: &str = "moved";

/// The working folder of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Working {
    /// The user's folder, without links.
    folder: PathBuf,
    ledger: PathBuf,
    own: PathBuf,
    run: Run,
    /// Its process, such as `g1-r0`.
    process: String,
    /// Processes that are started separately cannot share an overlay.
    is_one_process: bool,
    /// Folders of the cluster. They stay as they are, also if they are in the user's folder.
    passed: Vec<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Run {
    id: String,
    /// Its search, schedule or trigger.
    parent: String,
    apart: Apart,
}

/// What a run has found at its start.
#[derive(Serialize, Deserialize)]
struct Start {
    run: Run,
    time: Time,
    /// Otherwise it runs in a copy of the user's folder.
    is_overlay: bool,
    /// By relative paths. Of a large folder, only those nearest to its top.
    found: BTreeMap<String, Found>,
    /// What a trial is ranked by.
    #[serde(default)]
    objective: Option<Objective>,
}

impl Start {
    /// `own`: the run's folder in the ledger. `None`: its process has not come so far.
    fn read(own: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(own.join(START)).ok()?).ok()
    }
}

/// Nanoseconds since 1970.
type Time = i64;

/// A file, folder or link in the user's folder.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Found {
    inode: u64,
    bytes: u64,
    modified: Time,
    /// The run sees a link to it, so that all runs use the same one.
    is_shared: bool,
    /// The inode and the time of its copy or link, if there is no overlay.
    copy: Option<(u64, Time)>,
}

impl Found {
    fn of(file: &Metadata) -> Self {
        let modified = time(file.mtime(), file.mtime_nsec());
        Self { inode: file.ino(), bytes: file.len(), modified, is_shared: false, copy: None }
    }

    /// Whether a file has the size and the time of this one.
    fn is_like(&self, file: &Metadata) -> bool {
        (self.bytes, self.modified) == (file.len(), Self::of(file).modified)
    }

    /// Whether a file is this one, and has not changed.
    fn is_same(&self, file: &Metadata) -> bool {
        self.inode == file.ino() && self.is_like(file)
    }
}

/// A task that uses the folder.
pub(crate) struct WorkingUse {
    of: Working,
    lock: File,
    _watching: Option<Watching>,
    watcher: Watcher,
    /// The last values that its process has reported.
    metrics: BTreeMap<String, f64>,
    is_completed: bool,
}

impl Working {
    /// `cluster`: the folder with those of the workers. `passed`: further folders of the cluster.
    pub(crate) fn new(
        folder: &Path,
        cluster: &Path,
        (task, parent, apart): (&TaskId, Option<&str>, Apart),
        is_one_process: bool,
        mut passed: Vec<PathBuf>,
    ) -> Self {
        let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
        let (ledger, id) = (ledger(cluster, &folder), task.workload.to_string());
        let own = ledger.join(format!("runs/{id}.{}", task.generation));
        passed.extend([cluster.to_owned(), cluster.join("working")]);
        let run = Run { parent: parent.unwrap_or(&id).to_owned(), id, apart };
        let process = format!("{}-{}", task.generation, task.rank);
        Self { folder, ledger, own, run, process, is_one_process, passed }
    }

    /// For a process that starts beside others of its run: it works in their copy, or else in a new one.
    pub(crate) fn joining(self) -> Self {
        let is_shared = |own: &PathBuf| {
            own.file_stem().is_some_and(|id| *id == *self.run.id)
                && Start::read(own).is_some_and(|start| !start.is_overlay)
        };
        let shared = self.runs().into_iter().find(is_shared);
        Self { own: shared.unwrap_or_else(|| self.own.with_extension(&self.process)), ..self }
    }

    /// What a program in an image must see of the host.
    pub(crate) fn folders(&self) -> [PathBuf; 2] {
        [self.folder.clone(), self.own.clone()]
    }

    /// The folder of the run in the ledger.
    pub(crate) fn own(&self) -> &Path {
        &self.own
    }

    /// Where the program runs if there is no overlay.
    pub(crate) fn copy(&self) -> PathBuf {
        copy_in(&self.own, &self.folder)
    }

    /// The worker calls this before the process starts. It blocks.
    pub(crate) fn begin(self, notes: &Notes) -> io::Result<WorkingUse> {
        let _alone = self.lock()?;
        // A worker may have ended before its runs. That is no fault of this one.
        let _ = self.merge_ended(notes);
        self.restore_own_versions()?;
        fs::create_dir_all(&self.own)?;
        let lock = File::create(self.own.join("lock"))?;
        lock.lock_shared()?;
        let kept = self.ledger.join("kept").join(&self.run.id);
        for (name, target) in [(APART_FOLDER, &self.folder), (APART_COPIES, &kept)] {
            // Another process of the run may have made it.
            let _ = symlink(target, self.own.join(name));
        }

        let (events, received) = mpsc::channel();
        let watching = self.watch_appends(events.clone(), notes.clone());
        let watcher = Watcher::start(self.clone(), events, received, notes.clone())?;
        Ok(WorkingUse {
            of: self,
            lock,
            _watching: watching.ok(),
            watcher,
            metrics: BTreeMap::new(),
            is_completed: false,
        })
    }

    fn lock(&self) -> io::Result<File> {
        lock_ledger(&self.ledger)
    }

    /// The folders of the runs that have started, and are not merged.
    fn runs(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.ledger.join("runs")).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).collect()
    }

    /// The ids of these runs.
    fn running_ids(&self) -> Vec<String> {
        self.runs().iter().filter_map(|own| Some(own.file_stem()?.to_str()?.to_owned())).collect()
    }

    /// Merges the runs that no task uses. Fails if the changes of this one are among them, and do not all arrive.
    fn merge_ended(&self, notes: &Notes) -> io::Result<()> {
        let mut result = Ok(());
        for own in self.runs() {
            if File::open(own.join("lock")).is_ok_and(|lock| lock.try_lock().is_err()) {
                continue;
            }
            if let Some(start) = Start::read(&own)
                && let Err(error) = merge::merge(self, &own, &start, notes)
            {
                let kept = self.ledger.join("kept").join(own.file_name().unwrap_or_default());
                let moved = fs::create_dir_all(self.ledger.join("kept"))
                    .and_then(|()| delete_changes(&kept))
                    .and_then(|()| fs::rename(upper_in(&own, &self.folder, &start), &kept));
                let place = if moved.is_ok() { &kept } else { &own };
                let text = format!(
                    "not all files of `{}` have reached `{}`: {error}; copy the others from `{}`",
                    start.run.id,
                    self.folder.display(),
                    place.display()
                );
                notes.add(text.clone());
                if own == self.own {
                    result = Err(io::Error::other(text));
                }
                if moved.is_err() {
                    continue;
                }
            }
            // Whatever stays is not merged again.
            let _ = fs::remove_file(own.join(START));
            let _ = fs::read_link(own.join("mask")).and_then(|mask| delete_changes(&mask));
            let _ = delete_changes(&own);
        }
        for kept in fs::read_dir(self.ledger.join("kept")).into_iter().flatten().flatten() {
            let age = kept.metadata().and_then(|it| it.modified()).map(|time| time.elapsed());
            if matches!(age, Ok(Ok(age)) if age > KEPT_FOR) {
                let _ = delete_changes(&kept.path());
            }
        }
        result
    }
}

impl WorkingUse {
    /// Sets the result by which a trial is ranked. Call this before [`Self::end`].
    pub(crate) fn set_result(&mut self, metrics: BTreeMap<String, f64>, is_completed: bool) {
        self.metrics = metrics;
        self.is_completed = is_completed;
    }

    /// The process has ended. If it was the last one of its run, the changes reach the user's folder. It blocks.
    pub(crate) fn end(self, notes: &Notes) -> io::Result<()> {
        // The watcher takes the ledger's lock, too.
        self.watcher.stop();
        let _alone = self.of.lock()?;
        // A child that another thread has just forked has the descriptor, too.
        self.lock.unlock()?;

        let objective = Start::read(&self.of.own).and_then(|start| start.objective);
        let score = objective.and_then(|it| it.score(&self.metrics, self.is_completed));
        let merged = self.of.merge_ended(notes);
        merged.and(self.of.promote_best(score, notes))
    }
}

fn lock_ledger(ledger: &Path) -> io::Result<File> {
    fs::create_dir_all(ledger)?;
    let file = File::create(ledger.join("lock"))?;
    file.lock().map(|()| file)
}

fn ledger(cluster: &Path, folder: &Path) -> PathBuf {
    let hash = Sha256::digest(folder.as_os_str().as_bytes());
    cluster.join("working").join(api::hex(&hash[..8]))
}

/// The copy has all the folders above it, too, so that `../data` is found.
fn copy_in(own: &Path, folder: &Path) -> PathBuf {
    own.join("copy").join(folder.strip_prefix("/").unwrap_or(folder))
}

/// The folder with what a run has written.
fn upper_in(own: &Path, folder: &Path, start: &Start) -> PathBuf {
    if start.is_overlay { namespace::upper(own) } else { copy_in(own, folder) }
}

/// A relative path as the ledger has it.
fn key(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn time(seconds: i64, nanoseconds: i64) -> Time {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}

fn time_of(when: SystemTime) -> Time {
    when.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as Time)
}

/// Whether a file is a database of SQLite, or is named like one and still empty.
fn is_database(path: &Path, file: &Metadata) -> bool {
    let is_named =
        |suffix: &std::ffi::OsStr| ["db", "sqlite", "sqlite3"].iter().any(|it| suffix == *it);
    let mut head = [0; 16];
    match file.len() {
        _ if !file.is_file() => false,
        0 => path.extension().is_some_and(is_named),
        // It consists of pages.
        bytes => {
            bytes % 512 == 0
                && File::open(path).and_then(|mut file| file.read_exact(&mut head)).is_ok()
                && head == *b"SQLite format 3\0"
        }
    }
}

#[cfg(test)]
mod tests;
