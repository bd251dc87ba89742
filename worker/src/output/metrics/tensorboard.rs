//! Finds the TensorBoard event files that a task writes, and maps their scalars to metric names.
//!
//! A folder may also hold files from earlier runs, other ranks and other jobs. Writers put the
//! time, the host and usually their PID in the file name. Writers that omit the PID are recognized
//! by the file they hold open.
//!
//! A *command* is a workload that runs the user's program, and a *task* is one of its processes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::now_ms;
use sha2::{Digest, Sha256};

use super::events::EventCursor;
use super::file::open_regular;
use super::occupancy::FolderOccupancy;
use super::recorder::{MAX_METRIC_NAMES, MetricsRecorder, quote_excerpt};
use crate::host::procfs::{OpenFiles, ProcessStat};
use crate::tasks::run_folder::ProcessView;

/// Every event file's name contains this.
const EVENT_FILE_MARKER: &str = "tfevents";
/// Subfolders of a working folder that are searched completely.
const COMMON_LOG_DIRS: [&str; 6] =
    ["runs", "lightning_logs", "logs", "tb_logs", "tensorboard", "outputs"];
const SKIPPED_DIRS: [&str; 3] = ["site-packages", "node_modules", "__pycache__"];
/// Dataset split folders. Their name always prefixes the metric name, as in `train/loss`.
const SPLIT_DIRS: [&str; 8] =
    ["train", "training", "val", "valid", "validation", "eval", "evaluation", "test"];
/// The thorough search applies where event files are expected.
const THOROUGH_SEARCH_LIMITS: SearchLimits = SearchLimits { total: 100_000, per_folder: 100_000 };
const QUICK_SEARCH_LIMITS: SearchLimits = SearchLimits { total: 5_000, per_folder: 500 };
/// The pause after a search is 50 times its duration, within these bounds.
const SEARCH_INTERVAL_RANGE: (Duration, Duration) =
    (Duration::from_millis(1_500), Duration::from_secs(60));
const MAX_FILES: usize = 1_000;
const MAX_WORKING_DIRS: usize = 8;
/// How long an exited process is remembered.
const PROCESS_RETENTION_SECONDS: u64 = 600;
/// In a shared folder, a file with an unknown writer is read only if it is at most this old when
/// the task exits.
const MAX_ANONYMOUS_AGE_SECONDS: u64 = 30;
/// How many leading bytes identify a file. They contain the first event's timestamp.
const HEAD_BYTES: usize = 24;

/// Limits on the directory entries that a search visits.
struct SearchLimits {
    total: usize,
    per_folder: usize,
}

/// Where a program may write event files.
#[derive(Default)]
pub(crate) struct EventFolders {
    /// No other process writes here.
    pub(crate) task_dirs: Vec<PathBuf>,
    /// Only the command's processes on this host write here.
    pub(crate) command_dirs: Vec<PathBuf>,
    /// The initial working directories, as the process sees them.
    pub(crate) working_dirs: Vec<PathBuf>,
    /// Whether `working_dirs` are copies private to the command.
    pub(crate) has_private_working_dirs: bool,
    /// For shared working directories, where tasks register that they use them.
    pub(crate) locks_dir: Option<PathBuf>,
    /// The folder in which tasks claim event files, so that each is read only once. Set if the
    /// command has several processes on this host.
    pub(crate) claims_dir: Option<PathBuf>,
    /// The first process also reads the command's files whose writer is unknown.
    pub(crate) is_first_on_host: bool,
    /// Whether scalars can become the command's last values.
    pub(crate) reports_last_values: bool,
}

/// Who may have written a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PossibleWriters {
    Task,
    Command,
    Anybody,
}

struct EventFile {
    /// The folder where the file was first found, which determines its metric names.
    folder: PathBuf,
    head: Option<[u8; HEAD_BYTES]>,
    /// `None` for a copy of another file, and for one that another process reads.
    position: Option<EventCursor>,
}

/// The event files of one task.
pub(super) struct TensorBoardReader {
    folders: EventFolders,
    occupancy: Option<FolderOccupancy>,
    host: String,
    started_ms: u64,
    root_pid: i32,
    /// When each of the task's processes was first and last seen, in Unix seconds.
    process_lifetimes: BTreeMap<i32, (u64, u64)>,
    working_dirs: BTreeSet<PathBuf>,
    files: BTreeMap<PathBuf, EventFile>,
    /// The tracked files by device and inode, since the process and the host can have different
    /// paths for one file.
    inodes: BTreeMap<(u64, u64), PathBuf>,
    names: MetricNamer,
    next_search: Instant,
}

impl TensorBoardReader {
    /// Creates a reader for process `pid`, which started after `started_ms`. `reserved_names`
    /// belong to other metrics.
    pub(super) fn new(
        folders: EventFolders,
        reserved_names: BTreeSet<String>,
        pid: i32,
        started_ms: u64,
    ) -> Self {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let shared_dir = folders.locks_dir.as_ref().zip(folders.working_dirs.first());
        Self {
            occupancy: shared_dir
                .and_then(|(locks_dir, folder)| FolderOccupancy::enter(locks_dir, folder).ok()),
            working_dirs: folders.working_dirs.iter().cloned().collect(),
            folders,
            host: host.trim().to_owned(),
            started_ms,
            root_pid: pid,
            process_lifetimes: BTreeMap::new(),
            files: BTreeMap::new(),
            inodes: BTreeMap::new(),
            names: MetricNamer { assigned_names: BTreeMap::new(), used_names: reserved_names },
            next_search: Instant::now(),
        }
    }

    /// Records the new scalars, given the task's current `processes`. Returns false if the deadline
    /// passed.
    pub(super) fn read(
        &mut self,
        recorder: &MetricsRecorder,
        processes: &[(i32, ProcessStat)],
        view: Option<&ProcessView>,
        deadline: Instant,
        is_final: bool,
    ) -> bool {
        let now = now_ms() / 1000;
        self.process_lifetimes
            .retain(|_, (_, last_seen)| now <= *last_seen + PROCESS_RETENTION_SECONDS);
        for (pid, _) in processes {
            self.process_lifetimes.entry(*pid).or_insert((now, now)).1 = now;
        }

        let locate = |path: &Path| view.map_or_else(|| path.to_owned(), |view| view.locate(path));
        for path in processes.iter().flat_map(|(pid, _)| open_event_files(*pid)) {
            self.track_if_ours(recorder, locate(&path), PossibleWriters::Task, is_final);
        }

        let search_started = Instant::now();
        if is_final || search_started >= self.next_search {
            for (path, writers) in self.search(processes, locate) {
                self.track_if_ours(recorder, path, writers, is_final);
            }
            let pause = (search_started.elapsed() * 50)
                .clamp(SEARCH_INTERVAL_RANGE.0, SEARCH_INTERVAL_RANGE.1);
            self.next_search = Instant::now() + pause;
        }

        let deadline = deadline + search_started.elapsed();
        // The oldest first, so that names do not depend on when files were found.
        let mut paths: Vec<PathBuf> = self.files.keys().cloned().collect();
        paths.sort_by_cached_key(|path| file_name(path).to_owned());
        paths.iter().all(|path| self.read_file(recorder, path, deadline, is_final))
    }

    /// Searches for event files. `locate` maps a path in the task's view to the worker's.
    fn search(
        &mut self,
        processes: &[(i32, ProcessStat)],
        locate: impl Fn(&Path) -> PathBuf,
    ) -> Vec<(PathBuf, PossibleWriters)> {
        let mut event_files = Vec::new();
        let mut add = |paths: Vec<PathBuf>, writers| {
            event_files.extend(paths.into_iter().map(|path| (path, writers)));
        };
        self.folders.task_dirs.iter().for_each(|folder| {
            add(find_event_files(folder, THOROUGH_SEARCH_LIMITS), PossibleWriters::Task)
        });
        for folder in &self.folders.command_dirs {
            add(find_event_files(folder, THOROUGH_SEARCH_LIMITS), PossibleWriters::Command);
        }

        for (pid, _) in processes {
            let folder = fs::read_link(format!("/proc/{pid}/cwd"));
            self.working_dirs
                .extend(folder.ok().filter(|_| self.working_dirs.len() < MAX_WORKING_DIRS));
        }

        for folder in self.working_dirs.iter().filter(|folder| folder.parent().is_some()) {
            let is_private = self.folders.has_private_working_dirs
                && self.folders.working_dirs.iter().any(|start| folder.starts_with(start));
            let writers =
                if is_private { PossibleWriters::Command } else { PossibleWriters::Anybody };
            let folder = locate(folder);
            for log_dir in COMMON_LOG_DIRS.map(|name| folder.join(name)) {
                let writers = if log_dir.is_symlink() { PossibleWriters::Anybody } else { writers };
                add(find_event_files(&log_dir, THOROUGH_SEARCH_LIMITS), writers);
            }
            add(find_event_files(&folder, QUICK_SEARCH_LIMITS), writers);
        }
        event_files
    }

    /// Starts tracking a file if this task wrote it.
    fn track_if_ours(
        &mut self,
        recorder: &MetricsRecorder,
        path: PathBuf,
        writers: PossibleWriters,
        is_final: bool,
    ) {
        // events.out.tfevents.TIME.HOST.PROCESS.NUMBER
        let (_, rest) = file_name(&path).split_once(EVENT_FILE_MARKER).unwrap_or_default();
        let (created_at, host) = rest.trim_start_matches('.').split_once('.').unwrap_or_default();
        let created_at = created_at.parse::<u64>().ok();
        if self.files.contains_key(&path)
            || created_at.is_some_and(|it| it < self.started_ms / 1000)
        {
            return;
        }

        let Ok(file) = fs::metadata(&path) else { return };
        let inode = (file.dev(), file.ino());
        let is_same =
            |other: &PathBuf| fs::metadata(other).is_ok_and(|it| (it.dev(), it.ino()) == inode);

        let after_host = host.strip_prefix(&self.host);
        let writer_pid =
            after_host.and_then(|rest| rest.strip_prefix('.')?.split('.').next()?.parse().ok());
        // PIDs are reused, so the file must date from the process's lifetime, give or take 2
        // seconds.
        let has_our_pid =
            writer_pid.zip(created_at).is_some_and(|(pid, created_at): (i32, u64)| {
                let lifetime = self.process_lifetimes.get(&pid);
                pid == self.root_pid
                    || lifetime.is_some_and(|&(first_seen, last_seen)| {
                        first_seen <= created_at + 2 && created_at <= last_seen + 2
                    })
            });

        // An older file was restored or copied before the task started.
        let modified_ms = file.mtime() * 1000 + file.mtime_nsec() / 1_000_000;
        let is_new = modified_ms > self.started_ms.cast_signed();
        if !has_our_pid && !is_new || self.inodes.get(&inode).is_some_and(is_same) {
            return;
        }

        let is_closed = || {
            let open_files = OpenFiles::collect(|_, _| true);
            !open_files.appended.contains(&inode) && !open_files.rewritten.contains(&inode)
        };
        let is_anonymous = after_host.is_some() && writer_pid.is_none();
        let is_ours = has_our_pid
            || match writers {
                PossibleWriters::Task => true,
                PossibleWriters::Command if self.folders.claims_dir.is_none() => true,
                PossibleWriters::Command => {
                    self.folders.is_first_on_host && writer_pid.is_none() && is_final && is_closed()
                }
                // A short script may close its file before any poll sees it open.
                PossibleWriters::Anybody => {
                    is_final
                        && is_anonymous
                        && created_at.is_some_and(|created_at| {
                            now_ms() / 1000 <= created_at.saturating_add(MAX_ANONYMOUS_AGE_SECONDS)
                        })
                        && self.occupancy.as_ref().is_some_and(FolderOccupancy::was_alone)
                        && is_closed()
                }
            };

        if is_ours && self.files.len() >= MAX_FILES {
            recorder.warn_once("files", || {
                format!("only {MAX_FILES} TensorBoard event files are read; use fewer writers")
            });
        } else if is_ours {
            let folder = path.parent().unwrap_or(&path).to_owned();
            self.inodes.insert(inode, path.clone());
            self.files.insert(path, EventFile { folder, head: None, position: None });
        } else if is_final && writers == PossibleWriters::Anybody && is_anonymous {
            recorder.note_once("writer", || {
                format!(
                    "the event file {} is not read, because another job may have written it; use $CLUSTER_TENSORBOARD_DIR",
                    quote_excerpt(file_name(&path))
                )
            });
        }
    }

    fn read_file(
        &mut self,
        recorder: &MetricsRecorder,
        path: &Path,
        deadline: Instant,
        is_final: bool,
    ) -> bool {
        let mut head = [0; HEAD_BYTES];
        let file = open_regular(path).filter(|file| file.read_exact_at(&mut head, 0).is_ok());
        let Some(file) = file else { return true };

        if self.files.get(path).is_some_and(|tracked| tracked.head != Some(head)) {
            self.match_moved_or_copied(path, head);
        }
        let Some(EventFile { folder, position: Some(cursor), .. }) = self.files.get_mut(path)
        else {
            return true;
        };

        let read_result = file.metadata().and_then(|metadata| {
            cursor.read((file, metadata.len()), deadline, is_final, |tag, point| {
                let name = self.names.name_for(recorder, folder, tag);
                recorder.record_scalar(&name, point, self.folders.reports_last_values);
            })
        });

        if let Some(offset) = cursor.first_corrupt_offset {
            recorder.note_once("damage", || {
                let name = quote_excerpt(file_name(path));
                format!("the event file {name} is damaged or truncated at byte {offset}; its intact records are read")
            });
        }
        // Ignore read errors, since the next call resumes from the cursor.
        read_result.unwrap_or(true)
    }

    /// Finds out whether a file with new content is a known one that was moved or copied.
    fn match_moved_or_copied(&mut self, path: &Path, head: [u8; HEAD_BYTES]) {
        let is_same = |(other, tracked): &(&PathBuf, &mut EventFile)| {
            tracked.head == Some(head)
                && tracked.position.is_some()
                && file_name(other) == file_name(path)
        };
        let (folder, cursor) = match self.files.iter_mut().find(is_same) {
            Some((other, _)) if other.exists() => (None, None),
            Some((_, moved)) => (Some(moved.folder.clone()), moved.position.take()),
            None => (None, self.claim(path, head).then(EventCursor::default)),
        };

        if let Some(tracked) = self.files.get_mut(path) {
            let folder = folder.unwrap_or_else(|| tracked.folder.clone());
            *tracked = EventFile { folder, head: Some(head), position: cursor };
        }
    }

    /// Claims a file. Returns false if another of the command's processes already has.
    fn claim(&self, path: &Path, head: [u8; HEAD_BYTES]) -> bool {
        let Some(claims_dir) = &self.folders.claims_dir else { return true };
        let claim_name =
            api::hex(Sha256::new().chain_update(file_name(path)).chain_update(head).finalize());
        let create_result = fs::create_dir_all(claims_dir)
            .and_then(|()| File::create_new(claims_dir.join(claim_name)));
        !create_result.is_err_and(|error| error.kind() == ErrorKind::AlreadyExists)
    }
}

/// Assigns metric names, keeping tags from different folders distinct.
struct MetricNamer {
    /// By tag and folder.
    assigned_names: BTreeMap<String, Vec<(PathBuf, String)>>,
    used_names: BTreeSet<String>,
}

impl MetricNamer {
    fn name_for(&mut self, recorder: &MetricsRecorder, folder: &Path, tag: &str) -> String {
        let mut assigned_names = self.assigned_names.get(tag).into_iter().flatten();
        if let Some((_, name)) =
            assigned_names.find(|(known_folder, _)| known_folder.as_os_str() == folder.as_os_str())
        {
            return name.clone();
        }

        let folder_name = file_name(folder);
        // `add_scalars` writes each of its curves to a folder that is named after the tag.
        let is_curve = folder_name.starts_with(&format!("{}_", tag.replace('/', "_")))
            || folder.parent().is_some_and(|parent| parent.ends_with(tag));
        let needs_folder =
            is_curve || SPLIT_DIRS.iter().any(|split| folder_name.eq_ignore_ascii_case(split));

        let mut name = tag.to_owned();
        for (depth, part) in folder.iter().rev().enumerate() {
            if (depth > 0 || !needs_folder)
                && !self.used_names.contains(&name)
                && !recorder.has_metric(&name)
            {
                break;
            }
            name = format!("{}/{name}", part.to_string_lossy());
        }

        // Bound the cache. The recorder rejects names beyond its limits anyway.
        if self.used_names.len() < 2 * MAX_METRIC_NAMES
            && tag.len() <= history::metrics::MAX_NAME_BYTES
        {
            self.used_names.insert(name.clone());
            self.assigned_names
                .entry(tag.to_owned())
                .or_default()
                .push((folder.to_owned(), name.clone()));
        }
        name
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the event files under `root`, breadth first, without following symlinks.
fn find_event_files(root: &Path, limits: SearchLimits) -> Vec<PathBuf> {
    let mut remaining = limits.total;
    let mut event_files = Vec::new();
    let mut folders = VecDeque::from([root.to_owned()]);
    while let Some(folder) = folders.pop_front().filter(|_| remaining > 0) {
        for entry in fs::read_dir(folder)
            .into_iter()
            .flatten()
            .flatten()
            .take(limits.per_folder.min(remaining))
        {
            remaining -= 1;
            let (name, Ok(file_type)) = (entry.file_name(), entry.file_type()) else { continue };
            let name = name.to_string_lossy();
            if file_type.is_file() && name.contains(EVENT_FILE_MARKER) && !name.starts_with('.') {
                event_files.push(entry.path());
            } else if file_type.is_dir()
                && !name.starts_with('.')
                && !SKIPPED_DIRS.contains(&&*name)
            {
                folders.push_back(entry.path());
            }
        }
    }
    event_files
}

/// Returns the event files that a process has open for writing.
fn open_event_files(pid: i32) -> Vec<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let writable_event_file = |descriptor: fs::DirEntry| {
        let path = fs::read_link(descriptor.path()).ok()?;
        // The link has the access mode of the descriptor.
        let is_writable = || descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0);
        (file_name(&path).contains(EVENT_FILE_MARKER) && is_writable()).then_some(path)
    };
    descriptors.filter_map(writable_event_file).collect()
}
