//! Finds the event files that a program writes for TensorBoard, and names their scalars.
//!
//! A folder may also have the files of earlier runs, of other ranks and of other jobs. Writers put the time, the host and
//! mostly their process id into the name of a file, and the others keep the file open.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::now_ms;
use sha2::{Digest, Sha256};

use super::events::Position;
use super::file::open_regular;
use super::occupancy::Occupancy;
use super::recorder::{NAMES_MAX, Recorder, shown};
use crate::host::procfs::{OpenFiles, Stat};
use crate::tasks::run_folder::View;

/// What the name of every event file contains.
const MARK: &str = "tfevents";
/// Subfolders of a working folder that are searched completely.
const USUAL: [&str; 6] = ["runs", "lightning_logs", "logs", "tb_logs", "tensorboard", "outputs"];
const SKIPPED: [&str; 3] = ["site-packages", "node_modules", "__pycache__"];
/// Folders whose name is always a part of the names of their metrics.
const SPLITS: [&str; 8] =
    ["train", "training", "val", "valid", "validation", "eval", "evaluation", "test"];
/// Entries that a search looks at, in all and in one folder: where event files are expected, and elsewhere.
const THOROUGH: (usize, usize) = (100_000, 100_000);
const QUICK: (usize, usize) = (5_000, 500);
/// The pause after a search is 50 times its duration, within these bounds.
const SEARCH_PAUSE: (Duration, Duration) = (Duration::from_millis(1_500), Duration::from_secs(60));
const FILES_MAX: usize = 1_000;
const WORKING_MAX: usize = 8;
/// How long a process that has ended is remembered.
const REMEMBERED_SECONDS: u64 = 600;
/// In a shared folder, a file without a known writer must have been begun this shortly before the end of the task.
const UNSEEN_SECONDS: u64 = 30;
/// The first bytes of a file. They include the time at which it was begun.
const HEAD_BYTES: usize = 24;

/// Where a program may write event files.
#[derive(Default)]
pub(crate) struct EventFolders {
    /// No other process writes here.
    pub(crate) own: Vec<PathBuf>,
    /// Only the processes of its command on this host write here.
    pub(crate) of_command: Vec<PathBuf>,
    /// Where it is started, as the process sees it.
    pub(crate) working: Vec<PathBuf>,
    /// These are copies that only its command has.
    pub(crate) is_working_private: bool,
    /// Otherwise: where tasks note that they use them.
    pub(crate) locks: Option<PathBuf>,
    /// If the command has several processes on this host: a folder in which they mark the files that they read.
    pub(crate) claims: Option<PathBuf>,
    /// It reads the files of its command whose writer is unknown.
    pub(crate) is_first_on_host: bool,
    /// Scalars can be among the last values of the command.
    pub(crate) are_results: bool,
}

/// Who may have written a file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writers {
    Task,
    Command,
    Anybody,
}

struct EventFile {
    /// Where it was found first, which names its metrics.
    folder: PathBuf,
    head: Option<[u8; HEAD_BYTES]>,
    /// `None` for a copy of another file, and for one that another process reads.
    position: Option<Position>,
}

/// The event files of one task.
pub(super) struct TensorBoard {
    folders: EventFolders,
    occupancy: Option<Occupancy>,
    host: String,
    started_ms: u64,
    first_process: i32,
    /// In which second each of its processes was seen first and last.
    processes: BTreeMap<i32, (u64, u64)>,
    working: BTreeSet<PathBuf>,
    files: BTreeMap<PathBuf, EventFile>,
    /// Their devices and inodes. The view of the process and the host have different paths for the same file.
    inodes: BTreeMap<(u64, u64), PathBuf>,
    names: Names,
    next_search: Instant,
}

impl TensorBoard {
    /// `reserved`: names of other metrics. `process` was started after `started_ms`.
    pub(super) fn new(
        folders: EventFolders,
        reserved: BTreeSet<String>,
        process: i32,
        started_ms: u64,
    ) -> Self {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let shared = folders.locks.as_ref().zip(folders.working.first());
        Self {
            occupancy: shared.and_then(|(locks, folder)| Occupancy::enter(locks, folder).ok()),
            working: folders.working.iter().cloned().collect(),
            folders,
            host: host.trim().to_owned(),
            started_ms,
            first_process: process,
            processes: BTreeMap::new(),
            files: BTreeMap::new(),
            inodes: BTreeMap::new(),
            names: Names { given: BTreeMap::new(), taken: reserved },
            next_search: Instant::now(),
        }
    }

    /// Records the new scalars. `processes`: those that the task has now. Returns false if time ran out.
    pub(super) fn read(
        &mut self,
        recorder: &Recorder,
        processes: &[(i32, Stat)],
        view: Option<&View>,
        until: Instant,
        is_last: bool,
    ) -> bool {
        let now = now_ms() / 1000;
        self.processes.retain(|_, (_, last)| now <= *last + REMEMBERED_SECONDS);
        for (pid, _) in processes {
            self.processes.entry(*pid).or_insert((now, now)).1 = now;
        }
        let locate = |path: &Path| view.map_or_else(|| path.to_owned(), |view| view.locate(path));
        for path in processes.iter().flat_map(|(pid, _)| written_by(*pid)) {
            self.consider(recorder, locate(&path), Writers::Task, is_last);
        }
        let begun = Instant::now();
        if is_last || begun >= self.next_search {
            for (path, writers) in self.search(processes, locate) {
                self.consider(recorder, path, writers, is_last);
            }
            let pause = (begun.elapsed() * 50).clamp(SEARCH_PAUSE.0, SEARCH_PAUSE.1);
            self.next_search = Instant::now() + pause;
        }
        let until = until + begun.elapsed();
        // The oldest first, so that names do not depend on when files were found.
        let mut paths: Vec<PathBuf> = self.files.keys().cloned().collect();
        paths.sort_by_cached_key(|path| file_name(path).to_owned());
        paths.iter().all(|path| self.read_file(recorder, path, until, is_last))
    }

    /// `locate`: where the worker finds a path of the task's processes.
    fn search(
        &mut self,
        processes: &[(i32, Stat)],
        locate: impl Fn(&Path) -> PathBuf,
    ) -> Vec<(PathBuf, Writers)> {
        let mut found = Vec::new();
        let mut add = |paths: Vec<PathBuf>, writers| {
            found.extend(paths.into_iter().map(|path| (path, writers)));
        };
        self.folders.own.iter().for_each(|folder| add(find(folder, THOROUGH), Writers::Task));
        for folder in &self.folders.of_command {
            add(find(folder, THOROUGH), Writers::Command);
        }
        for (pid, _) in processes {
            let folder = fs::read_link(format!("/proc/{pid}/cwd"));
            self.working.extend(folder.ok().filter(|_| self.working.len() < WORKING_MAX));
        }
        for folder in self.working.iter().filter(|folder| folder.parent().is_some()) {
            let is_private = self.folders.is_working_private
                && self.folders.working.iter().any(|start| folder.starts_with(start));
            let writers = if is_private { Writers::Command } else { Writers::Anybody };
            let folder = locate(folder);
            for usual in USUAL.map(|name| folder.join(name)) {
                let writers = if usual.is_symlink() { Writers::Anybody } else { writers };
                add(find(&usual, THOROUGH), writers);
            }
            add(find(&folder, QUICK), writers);
        }
        found
    }

    /// Begins to read a file if this task has written it.
    fn consider(&mut self, recorder: &Recorder, path: PathBuf, writers: Writers, is_last: bool) {
        // events.out.tfevents.TIME.HOST.PROCESS.NUMBER
        let (_, rest) = file_name(&path).split_once(MARK).unwrap_or_default();
        let (begun, host) = rest.trim_start_matches('.').split_once('.').unwrap_or_default();
        let begun = begun.parse::<u64>().ok();
        if self.files.contains_key(&path) || begun.is_some_and(|it| it < self.started_ms / 1000) {
            return;
        }
        let Ok(file) = fs::metadata(&path) else { return };
        let inode = (file.dev(), file.ino());
        let is_same =
            |other: &PathBuf| fs::metadata(other).is_ok_and(|it| (it.dev(), it.ino()) == inode);
        let after_host = host.strip_prefix(&self.host);
        let process =
            after_host.and_then(|rest| rest.strip_prefix('.')?.split('.').next()?.parse().ok());
        let is_ours = process.zip(begun).is_some_and(|(pid, begun): (i32, u64)| {
            let seen = self.processes.get(&pid);
            pid == self.first_process
                || seen.is_some_and(|it| it.0 <= begun + 2 && begun <= it.1 + 2)
        });
        // Otherwise it was restored or copied for the start.
        let changed_ms = file.mtime() * 1000 + file.mtime_nsec() / 1_000_000;
        let is_new = changed_ms > self.started_ms.cast_signed();
        if !is_ours && !is_new || self.inodes.get(&inode).is_some_and(is_same) {
            return;
        }
        let is_closed = || {
            let open = OpenFiles::of(|_, _| true);
            !open.appended.contains(&inode) && !open.rewritten.contains(&inode)
        };
        let is_anonymous = after_host.is_some() && process.is_none();
        let is_ours = is_ours
            || match writers {
                Writers::Task => true,
                Writers::Command if self.folders.claims.is_none() => true,
                Writers::Command => {
                    self.folders.is_first_on_host && process.is_none() && is_last && is_closed()
                }
                // Such as that of a short script.
                Writers::Anybody => {
                    is_last
                        && is_anonymous
                        && begun.is_some_and(|begun| {
                            now_ms() / 1000 <= begun.saturating_add(UNSEEN_SECONDS)
                        })
                        && self.occupancy.as_ref().is_some_and(Occupancy::was_alone)
                        && is_closed()
                }
            };
        if is_ours && self.files.len() >= FILES_MAX {
            recorder.warn("files", || {
                format!("only {FILES_MAX} event files of TensorBoard are read; use fewer writers")
            });
        } else if is_ours {
            let folder = path.parent().unwrap_or(&path).to_owned();
            self.inodes.insert(inode, path.clone());
            self.files.insert(path, EventFile { folder, head: None, position: None });
        } else if is_last && writers == Writers::Anybody && is_anonymous {
            recorder.note("writer", || {
                format!(
                    "the event file {} is not read, because another job may have written it; use $CLUSTER_TENSORBOARD_DIR",
                    shown(file_name(&path))
                )
            });
        }
    }

    fn read_file(
        &mut self,
        recorder: &Recorder,
        path: &Path,
        until: Instant,
        is_last: bool,
    ) -> bool {
        let mut head = [0; HEAD_BYTES];
        let file = open_regular(path).filter(|file| file.read_exact_at(&mut head, 0).is_ok());
        let Some(file) = file else { return true };
        if self.files.get(path).is_some_and(|known| known.head != Some(head)) {
            self.identify(path, head);
        }
        let Some(EventFile { folder, position: Some(position), .. }) = self.files.get_mut(path)
        else {
            return true;
        };
        let is_read = file.metadata().and_then(|found| {
            position.read((file, found.len()), until, is_last, |tag, point| {
                let name = self.names.of(recorder, folder, tag);
                recorder.record_scalar(&name, point, self.folders.are_results);
            })
        });
        if let Some(offset) = position.damage {
            recorder.note("damage", || {
                let name = shown(file_name(path));
                format!("the event file {name} is damaged or cut off at byte {offset}; its intact records are read")
            });
        }
        // After an error, the next call continues.
        is_read.unwrap_or(true)
    }

    /// Finds out whether a file with new content is a known one that was moved or copied.
    fn identify(&mut self, path: &Path, head: [u8; HEAD_BYTES]) {
        let is_same = |(other, known): &(&PathBuf, &mut EventFile)| {
            known.head == Some(head)
                && known.position.is_some()
                && file_name(other) == file_name(path)
        };
        let (folder, position) = match self.files.iter_mut().find(is_same) {
            Some((other, _)) if other.exists() => (None, None),
            Some((_, moved)) => (Some(moved.folder.clone()), moved.position.take()),
            None => (None, self.claim(path, head).then(Position::default)),
        };
        if let Some(known) = self.files.get_mut(path) {
            let folder = folder.unwrap_or_else(|| known.folder.clone());
            *known = EventFile { folder, head: Some(head), position };
        }
    }

    /// Whether no other process of the command reads a file.
    fn claim(&self, path: &Path, head: [u8; HEAD_BYTES]) -> bool {
        let Some(claims) = &self.folders.claims else { return true };
        let mark =
            api::hex(Sha256::new().chain_update(file_name(path)).chain_update(head).finalize());
        let made = fs::create_dir_all(claims).and_then(|()| File::create_new(claims.join(mark)));
        !made.is_err_and(|error| error.kind() == ErrorKind::AlreadyExists)
    }
}

/// The names of the metrics. Tags of different folders never get the same one.
struct Names {
    /// By tag and folder.
    given: BTreeMap<String, Vec<(PathBuf, String)>>,
    taken: BTreeSet<String>,
}

impl Names {
    fn of(&mut self, recorder: &Recorder, folder: &Path, tag: &str) -> String {
        let mut given = self.given.get(tag).into_iter().flatten();
        if let Some((_, name)) = given.find(|(known, _)| known.as_os_str() == folder.as_os_str()) {
            return name.clone();
        }
        let last = file_name(folder);
        // `add_scalars` writes each of its curves to a folder that is named after the tag.
        let is_curve = last.starts_with(&format!("{}_", tag.replace('/', "_")))
            || folder.parent().is_some_and(|parent| parent.ends_with(tag));
        let needs_folder = is_curve || SPLITS.iter().any(|split| last.eq_ignore_ascii_case(split));
        let mut name = tag.to_owned();
        for (depth, part) in folder.iter().rev().enumerate() {
            if (depth > 0 || !needs_folder) && !self.taken.contains(&name) && !recorder.knows(&name)
            {
                break;
            }
            name = format!("{}/{name}", part.to_string_lossy());
        }
        // The recorder refuses those beyond its limits.
        if self.taken.len() < 2 * NAMES_MAX && tag.len() <= history::metrics::NAME_BYTES_MAX {
            self.taken.insert(name.clone());
            self.given.entry(tag.to_owned()).or_default().push((folder.to_owned(), name.clone()));
        }
        name
    }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The event files below a folder, the nearest first. Links below it are not followed.
fn find(root: &Path, (mut left, per_folder): (usize, usize)) -> Vec<PathBuf> {
    let (mut found, mut folders) = (Vec::new(), VecDeque::from([root.to_owned()]));
    while let Some(folder) = folders.pop_front().filter(|_| left > 0) {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten().take(per_folder.min(left))
        {
            left -= 1;
            let (name, Ok(kind)) = (entry.file_name(), entry.file_type()) else { continue };
            let name = name.to_string_lossy();
            if kind.is_file() && name.contains(MARK) && !name.starts_with('.') {
                found.push(entry.path());
            } else if kind.is_dir() && !name.starts_with('.') && !SKIPPED.contains(&&*name) {
                folders.push_back(entry.path());
            }
        }
    }
    found
}

/// The event files that a process has open for writing.
fn written_by(pid: i32) -> Vec<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let written = |descriptor: fs::DirEntry| {
        let path = fs::read_link(descriptor.path()).ok()?;
        // The link has the access mode of the descriptor.
        let is_written = || descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0);
        (file_name(&path).contains(MARK) && is_written()).then_some(path)
    };
    descriptors.filter_map(written).collect()
}
