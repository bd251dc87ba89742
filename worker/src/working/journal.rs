//! Records which run wrote each file in the user's folder. The journal is stored in the ledger, the
//! workers' bookkeeping directory for that folder. A run's *parent* is the search, schedule or
//! trigger that started it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::spec::command::FolderIsolation;
use serde::{Deserialize, Serialize};

use super::{FileSnapshot, RunIdentity, UnixNanos, path_key};

const JOURNAL_FILE: &str = "journal.json";
/// Above this many files, the least recently written ones are dropped.
const MAX_FILES: usize = 100_000;
/// Above this many appends to one file, the oldest ones are dropped.
const MAX_APPENDS: usize = 1_000;
/// Above this many scores, those of trials without files are dropped.
const MAX_SCORES: usize = 10_000;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Journal {
    #[serde(rename = "written")]
    writes: BTreeMap<String, WriteRecord>,
    /// For each file, the time of each append and the file's length before it.
    #[serde(rename = "appended")]
    appends: BTreeMap<String, Vec<(UnixNanos, u64)>>,
    /// For each file, the versions written by the trials of the latest search.
    #[serde(default)]
    pub(super) versions: BTreeMap<String, FileVersions>,
    /// Keyed by trial ID.
    #[serde(default)]
    pub(super) scores: BTreeMap<String, Score>,
}

/// The versions that one search's trials wrote at one path.
#[derive(Serialize, Deserialize)]
pub(super) struct FileVersions {
    pub(super) search: String,
    /// The trials whose version is in the user's folder. Several can have written the same content.
    pub(super) owners: Vec<String>,
    /// The version in the user's folder. A mismatch means that someone has modified the file since.
    pub(super) current: FileSnapshot,
    #[serde(rename = "kept")]
    pub(super) backups: Vec<BackupVersion>,
}

/// A replaced version, backed up in the ledger.
#[derive(Serialize, Deserialize)]
pub(super) struct BackupVersion {
    pub(super) owners: Vec<String>,
    /// Relative to the ledger.
    pub(super) file: PathBuf,
    /// Whether a later trial read this version and wrote an update. If so, it is never restored.
    pub(super) is_superseded: bool,
}

/// A trial's result. Lower is better. Fields compare in order, so any completed trial beats an
/// incomplete one.
#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(super) struct Score {
    pub(super) is_incomplete: bool,
    pub(super) loss: f64,
}

/// The most recent creation or replacement of a file by a run.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct WriteRecord {
    pub(super) run: String,
    pub(super) parent: String,
    pub(super) time: UnixNanos,
    /// The topmost folder that this parent's runs created for the file, or the file itself if they
    /// created no folder. Other trials do not see this path. `None` if the file predates the runs
    /// or is a shared database.
    #[serde(rename = "top")]
    pub(super) created_root: Option<String>,
    /// Whether another run had written different content.
    pub(super) is_contested: bool,
}

impl Journal {
    pub(super) fn read(ledger_dir: &Path) -> Self {
        // The journal does not exist before the first run.
        serde_json::from_slice(&fs::read(ledger_dir.join(JOURNAL_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    pub(super) fn write(mut self, ledger_dir: &Path) -> io::Result<()> {
        let append_times = self.appends.values().filter_map(|entries| Some(entries.last()?.0));
        let mut times: Vec<UnixNanos> =
            self.writes.values().map(|it| it.time).chain(append_times).collect();
        times.sort_unstable();
        if let Some(&cutoff) = times.iter().rev().nth(MAX_FILES) {
            self.writes.retain(|_, record| record.time > cutoff);
            self.appends
                .retain(|_, entries| entries.last().is_some_and(|(time, _)| *time > cutoff));
        }

        self.versions.retain(|path, _| self.writes.contains_key(path));
        if self.scores.len() > MAX_SCORES {
            let owners = BTreeSet::from_iter(self.versions.values().flat_map(|versions| {
                versions.backups.iter().flat_map(|backup| &backup.owners).chain(&versions.owners)
            }));
            self.scores.retain(|trial, _| owners.contains(trial));
        }

        let temp_path = ledger_dir.join("journal.new");
        fs::write(&temp_path, serde_json::to_vec(&self)?)?;
        fs::rename(temp_path, ledger_dir.join(JOURNAL_FILE))
    }

    pub(super) fn last_write(&self, path: &Path) -> Option<&WriteRecord> {
        self.writes.get(&path_key(path))
    }

    pub(super) fn record_write(&mut self, path: &Path, record: WriteRecord) {
        self.appends.remove(&path_key(path));
        self.writes.insert(path_key(path), record);
    }

    /// Records a write that preserved the file's previous content, and thus its append history.
    pub(super) fn record_mixed_write(&mut self, path: &Path, record: WriteRecord) {
        self.writes.insert(path_key(path), record);
    }

    pub(super) fn record_deletion(&mut self, path: &Path) {
        self.appends.remove(&path_key(path));
        self.writes.remove(&path_key(path));
    }

    pub(super) fn record_append(&mut self, path: &Path, time: UnixNanos, length: u64) {
        let entries = self.appends.entry(path_key(path)).or_default();
        entries.push((time, length));
        entries.drain(..entries.len().saturating_sub(MAX_APPENDS));
    }

    /// Returns a file's length before the first append at or after `time`.
    pub(super) fn length_at(&self, path: &Path, time: UnixNanos) -> Option<u64> {
        let entries = self.appends.get(&path_key(path))?;
        entries.iter().find(|(appended_at, _)| *appended_at >= time).map(|(_, length)| *length)
    }

    /// Returns the paths created by the other trials in `run`'s search. A restarted trial still
    /// sees its own files.
    pub(super) fn paths_hidden_from(&self, run: &RunIdentity) -> BTreeSet<PathBuf> {
        let is_trial = run.isolation == FolderIsolation::Trial;
        let entries = self.writes.iter().filter(|(_, it)| is_trial && it.parent == run.parent);
        let (own_writes, other_writes): (Vec<_>, Vec<_>) =
            entries.partition(|(_, it)| it.run == run.id);
        let needed_paths: BTreeSet<&Path> =
            own_writes.iter().flat_map(|(path, _)| Path::new(*path).ancestors()).collect();

        let hidden_roots = other_writes.into_iter().filter_map(|(path, record)| {
            let created_root = record.created_root.as_ref()?;
            let ancestors = Path::new(path).ancestors();
            ancestors
                .take_while(|ancestor| {
                    ancestor.starts_with(created_root) && !needed_paths.contains(ancestor)
                })
                .last()
        });
        hidden_roots.map(Path::to_owned).collect()
    }

    pub(super) fn contested_files(&self, parent: &str) -> Vec<String> {
        let contested = self.writes.iter().filter(|(_, it)| it.is_contested && it.parent == parent);
        contested.map(|(path, _)| path.clone()).collect()
    }
}
