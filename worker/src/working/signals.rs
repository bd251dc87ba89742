//! Lets isolated runs signal to each other through files.
//!
//! A run that repeatedly looks up another run's file is waiting for it (`view.rs`), and receives a
//! copy. That file is often a *marker*, an empty file such as `ready`. A file *announces*
//! everything that its writer finished before it, so those files are delivered too.
//!
//! A run that checks only once, as a script does before resuming, is not waiting. It receives only
//! markers that announce no files with content.
//!
//! Files named like checkpoints are never passed between trials.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::spec::command::FolderIsolation;

use super::journal::Journal;
use super::synced::SyncState;
use super::tree::change_time;
use super::view::RunView;
use super::{
    FileSnapshot, StartSnapshot, WorkingFolder, changes_path, is_sqlite_database, path_key,
};
use crate::paths::{shallowest_files, summarize_paths};
use crate::tasks::run_folder::notes::LogNotes;

/// A run counts as polling for a file once this many scans have seen it look the file up.
const MIN_POLL_COUNT: u32 = 3;
/// A file with content may be the other run's result, so it must be polled for at least this long.
const MIN_CONTENT_POLL_TIME: Duration = Duration::from_secs(10);
/// A run that created more empty files than this is using them as data.
const MAX_UNREQUESTED_MARKERS: usize = 100;
/// The log mentions new files up to this size that the run cannot see.
const MAX_MENTIONED_FILE_BYTES: u64 = 256;

const CHECKPOINT_WORDS: &str = "best checkpoint checkpoints chkpt ckpt ckpts epoch last latest model models optimizer \
    snapshot state step weights";
const TENSOR_EXTENSIONS: &str =
    "bin cbm distcp h5 joblib keras msgpack npz onnx pickle pkl pt pth safetensors ubj zip";
const DATA_WORDS: &str =
    "cache data dataset datasets features prepared test tokens train val valid validation vocab";

/// A file written by someone else, which this run may not see.
struct ForeignFile {
    path: PathBuf,
    /// The path from which the worker can read the file.
    source: PathBuf,
    metadata: Metadata,
    /// The ID of the run that wrote the file, or `None` for the user or another program.
    writer: Option<String>,
    /// Whether the writer has been active since this run started.
    is_concurrent: bool,
}

impl ForeignFile {
    fn is_marker(&self) -> bool {
        self.metadata.len() == 0
    }

    /// Returns whether the same writer had finished `other` by the time it wrote this file.
    fn announces(&self, other: &Self) -> bool {
        self.writer.is_some()
            && self.writer == other.writer
            && self.path != other.path
            && FileSnapshot::from_metadata(&other.metadata).modified
                <= FileSnapshot::from_metadata(&self.metadata).modified
    }
}

/// Delivers other writers' files to one run.
pub(super) struct SignalReceiver<'a> {
    working_folder: &'a WorkingFolder,
    start: StartSnapshot,
    notes: &'a LogNotes,
    started_at: Instant,
    /// The start snapshots of the other runs, keyed by run directory.
    peers: BTreeMap<PathBuf, StartSnapshot>,
    /// For each missing file, when the run first looked for it, and in how many scans.
    polls: BTreeMap<PathBuf, (Instant, u32)>,
    /// The markers delivered to the run so far.
    received_markers: BTreeSet<PathBuf>,
    has_logged_hidden_files: bool,
}

impl<'a> SignalReceiver<'a> {
    pub(super) fn new(
        working_folder: &'a WorkingFolder,
        start: StartSnapshot,
        notes: &'a LogNotes,
    ) -> Self {
        Self {
            working_folder,
            start,
            notes,
            started_at: Instant::now(),
            peers: BTreeMap::new(),
            polls: BTreeMap::new(),
            received_markers: BTreeSet::new(),
            has_logged_hidden_files: false,
        }
    }

    /// Delivers the files that the run is waiting for. Without a `view`, only mentions them in the
    /// log.
    pub(super) fn scan(&mut self, view: Option<&RunView>) -> io::Result<()> {
        // A merge would move files while they are listed.
        let _ledger_lock = self.working_folder.lock()?;
        let candidates = self.list_foreign_files();
        if let Some(view) = view {
            self.withdraw_markers(view, &candidates)?;
            let missing_files = Vec::from_iter(
                candidates.iter().filter(|it| self.run_file_metadata(&it.path).is_none()),
            );
            self.count_polls(view, &missing_files);

            let due_files = Vec::from_iter(
                missing_files.into_iter().filter(|it| self.should_deliver(it, &candidates, view)),
            );
            if !due_files.is_empty() {
                let open_files = self.working_folder.files_open_for_writing();
                let mut synced = SyncState::read(&self.working_folder.run_dir);
                let result = due_files.iter().try_for_each(|it| {
                    self.deliver(it, &candidates, &open_files, view, &mut synced)
                });
                result.and(synced.write(&self.working_folder.run_dir))?;
            }
        }

        self.log_hidden_files(&candidates, view.is_some_and(RunView::tracks_lookups));
        Ok(())
    }

    /// Returns the metadata of the run's own entry at `path`, which may be the whiteout of a
    /// deleted file.
    fn run_file_metadata(&self, path: &Path) -> Option<Metadata> {
        changes_path(&self.working_folder.run_dir, &self.working_folder.user_folder, &self.start)
            .join(path)
            .symlink_metadata()
            .ok()
    }

    fn list_foreign_files(&mut self) -> Vec<ForeignFile> {
        let journal = Journal::read(&self.working_folder.ledger_dir);
        let mut candidates = self.files_from_active_runs();
        candidates.extend(self.files_from_journal(&journal));

        let folder = &self.working_folder.user_folder;
        for (path, metadata) in shallowest_files(folder) {
            let source = folder.join(&path);
            let is_cluster_file = self
                .working_folder
                .passthrough_dirs
                .iter()
                .any(|it| !folder.starts_with(it) && source.starts_with(it));
            let is_new = change_time(&metadata) > self.start.time
                && !self.start.files.contains_key(&path_key(&path));
            if is_new && !is_cluster_file && !candidates.iter().any(|it| it.source == source) {
                candidates.push(ForeignFile {
                    path,
                    source,
                    metadata,
                    writer: None,
                    is_concurrent: true,
                });
            }
        }
        candidates
    }

    fn files_from_active_runs(&mut self) -> Vec<ForeignFile> {
        let runs = self.working_folder.unmerged_run_dirs();
        self.peers.retain(|run_dir, _| runs.contains(run_dir));
        for run_dir in runs.into_iter().filter(|run_dir| *run_dir != self.working_folder.run_dir) {
            if !self.peers.contains_key(&run_dir) {
                self.peers.extend(StartSnapshot::read(&run_dir).map(|start| (run_dir, start)));
            }
        }

        let mut candidates = Vec::new();
        for (run_dir, start) in &self.peers {
            let changes_dir = changes_path(run_dir, &self.working_folder.user_folder, start);
            let synced = SyncState::read(run_dir);
            for (path, metadata) in self.working_folder.list_files(&changes_dir) {
                if !synced.is_untouched(start, &path, &metadata) {
                    let writer = Some(start.run.id.clone());
                    candidates.push(ForeignFile {
                        source: changes_dir.join(&path),
                        path,
                        metadata,
                        writer,
                        is_concurrent: true,
                    });
                }
            }
        }
        candidates
    }

    /// Returns the files that other runs have merged or published and that this run cannot see.
    fn files_from_journal(&self, journal: &Journal) -> Vec<ForeignFile> {
        let run = &self.working_folder.run;
        let mut candidates = Vec::new();
        for (path, record) in journal.all_writes().filter(|(_, it)| it.run != run.id) {
            let is_concurrent = record.time >= self.start.time;
            let is_hidden = run.isolation == FolderIsolation::Trial
                && record.parent == run.parent
                && record.created_root.is_some();
            let source = self.working_folder.user_folder.join(path);
            if (is_concurrent || is_hidden)
                && let Some(metadata) = source.symlink_metadata().ok().filter(Metadata::is_file)
            {
                let writer = Some(record.run.clone());
                candidates.push(ForeignFile {
                    path: path.to_owned(),
                    source,
                    metadata,
                    writer,
                    is_concurrent,
                });
            }
        }
        candidates
    }

    fn count_polls(&mut self, view: &RunView, missing_files: &[&ForeignFile]) {
        let paths = missing_files.iter().map(|candidate| &candidate.path);
        let polled_paths = BTreeSet::from_iter(paths.filter(|path| view.has_looked_for(path)));
        if polled_paths.is_empty() || !view.clear_lookups() {
            return;
        }

        for path in polled_paths {
            self.polls.entry(path.clone()).or_insert((Instant::now(), 0)).1 += 1;
        }
    }

    fn should_deliver(
        &self,
        candidate: &ForeignFile,
        candidates: &[ForeignFile],
        view: &RunView,
    ) -> bool {
        // The overlay already shows files written by other programs.
        if candidate.writer.is_none() && view.tracks_lookups() {
            return false;
        }

        if let Some((first_polled_at, poll_count)) = self.polls.get(&candidate.path)
            && *poll_count >= MIN_POLL_COUNT
        {
            return candidate.is_marker() || first_polled_at.elapsed() >= MIN_CONTENT_POLL_TIME;
        }

        if !candidate.is_marker()
            || !candidate.is_concurrent
            || self.received_markers.contains(&candidate.path)
        {
            return false;
        }
        // This is not a marker: another run merely truncated one of the user's files.
        if self.start.files.contains_key(&path_key(&candidate.path)) {
            return false;
        }
        if !view.tracks_lookups() {
            return true;
        }

        // A run may wait by listing a folder, which cannot be detected. Deliver a marker
        // unrequested if that is harmless, meaning that it announces only other markers.
        let folder = candidate.path.parent().filter(|it| it.file_name().is_some());
        self.working_folder.run.isolation == FolderIsolation::Trial
            && folder.is_none_or(|it| {
                self.start.files.contains_key(&path_key(it)) || self.run_file_metadata(it).is_some()
            })
            && candidates
                .iter()
                .filter(|other| candidate.announces(other))
                .enumerate()
                .all(|(count, other)| other.is_marker() && count < MAX_UNREQUESTED_MARKERS)
    }

    /// Copies `signal` to the run, after the files that it announces. Skips `open_files`, which are
    /// still being written.
    fn deliver(
        &mut self,
        signal: &ForeignFile,
        candidates: &[ForeignFile],
        open_files: &BTreeSet<PathBuf>,
        view: &RunView,
        synced: &mut SyncState,
    ) -> io::Result<()> {
        if open_files.contains(&signal.path) || self.run_file_metadata(&signal.path).is_some() {
            return Ok(());
        }

        let is_private = |candidate: &ForeignFile| {
            self.working_folder.run.isolation == FolderIsolation::Trial
                && !candidate.is_marker()
                && is_checkpoint(&candidate.path)
                || is_sqlite_database(&candidate.source, &candidate.metadata)
        };
        let announced = candidates
            .iter()
            .filter(|it| signal.announces(it) && !it.is_marker() && !is_private(signal));

        let mut copied = Vec::new();
        let mut withheld = Vec::new();
        for candidate in announced.chain([signal]) {
            let keeps_run_version =
                self.run_file_metadata(&candidate.path).is_some_and(|run_metadata| {
                    !synced.is_untouched(&self.start, &candidate.path, &run_metadata)
                        || synced.user_snapshot(&candidate.path).is_some()
                        || FileSnapshot::from_metadata(&candidate.metadata)
                            .has_same_size_and_mtime(&run_metadata)
                });
            if keeps_run_version {
                continue;
            }
            if is_private(candidate) || open_files.contains(&candidate.path) {
                withheld.push(candidate.path.clone());
                continue;
            }

            match view.copy_file_in(&candidate.source, &candidate.path) {
                Ok(Some(copy)) => synced.record(&candidate.path, &candidate.source, &copy, None)?,
                Ok(None) => continue,
                // The writer deleted or renamed the file. The next scan will see the new state.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            }
            copied.push(candidate.path.clone());
        }

        self.polls.remove(&signal.path);
        self.received_markers.extend(signal.is_marker().then(|| signal.path.clone()));

        let writer =
            signal.writer.as_ref().map_or("another program".into(), |id| format!("`{id}`"));
        if let Some(names) = summarize_paths(&copied) {
            self.notes.add(format!("warning: this run has received {names} from {writer}"));
        }
        if let Some(names) = summarize_paths(&withheld) {
            self.notes.add(format!(
                "warning: this run does not get {names} from {writer}: checkpoints, new databases and open files stay \
                 private; if it needs them, use --shared-folder"
            ));
        }
        Ok(())
    }

    /// Removes the markers that their writers have removed, such as locks.
    fn withdraw_markers(&mut self, view: &RunView, candidates: &[ForeignFile]) -> io::Result<()> {
        let is_gone = |path: &&PathBuf| {
            !candidates.iter().any(|candidate| candidate.path == **path)
                && !self.working_folder.user_folder.join(path).exists()
        };
        for path in Vec::from_iter(self.received_markers.iter().filter(is_gone).cloned()) {
            self.received_markers.remove(&path);
            let mut synced = SyncState::read(&self.working_folder.run_dir);
            if self
                .run_file_metadata(&path)
                .is_some_and(|run_metadata| synced.is_received(&path, &run_metadata))
            {
                view.remove(&path)?;
                synced.forget(&path);
                synced.write(&self.working_folder.run_dir)?;
            }
        }
        Ok(())
    }

    /// Logs, once, the small files that the run cannot see, because it may be waiting for them in
    /// an undetectable way.
    fn log_hidden_files(&mut self, candidates: &[ForeignFile], tracks_lookups: bool) {
        if self.has_logged_hidden_files
            || self.started_at.elapsed() < 2 * MIN_CONTENT_POLL_TIME && tracks_lookups
        {
            return;
        }

        let hidden_files = candidates.iter().filter(|candidate| {
            (candidate.is_concurrent || candidate.is_marker())
                && (candidate.writer.is_some() || !tracks_lookups)
                && candidate.metadata.len() <= MAX_MENTIONED_FILE_BYTES
                && !self.start.files.contains_key(&path_key(&candidate.path))
                && self.run_file_metadata(&candidate.path).is_none()
        });
        if let Some(names) =
            summarize_paths(BTreeSet::from_iter(hidden_files.map(|candidate| &candidate.path)))
        {
            self.has_logged_hidden_files = true;
            self.notes.add(format!(
                "others have created {names}, which this run does not see; if it is stuck waiting \
                 for such a file, use --shared-folder"
            ));
        }
    }
}

/// Returns whether a path is named like a training checkpoint.
fn is_checkpoint(path: &Path) -> bool {
    let name = path_key(path).to_lowercase();
    let list_contains = |word: &str, list: &str| list.split(' ').any(|it| it == word);
    let has_word =
        |list| name.split(|it: char| !it.is_alphabetic()).any(|word| list_contains(word, list));
    let has_tensors =
        name.rsplit_once('.').is_some_and(|(_, it)| list_contains(it, TENSOR_EXTENSIONS));
    has_word(CHECKPOINT_WORDS) || has_tensors && !has_word(DATA_WORDS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_are_distinguished_from_prepared_data() {
        for name in ["best", "net.pth", "out/checkpoint-500/config.json", "data/Model_3.pkl"] {
            assert!(is_checkpoint(Path::new(name)), "{name}");
        }
        for name in ["rows.csv", "data/x.pt", "train.bin", "estate.json"] {
            assert!(!is_checkpoint(Path::new(name)), "{name}");
        }
    }
}
