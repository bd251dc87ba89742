//! Which run has written which file of the user's folder.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::spec::command::Apart;
use serde::{Deserialize, Serialize};

use super::{Found, Run, Time, key};

const FILE: &str = "journal.json";
/// The files that were written longest ago are forgotten.
const FILES_MAX: usize = 100_000;
/// The same for the additions to one file.
const APPENDS_MAX: usize = 1_000;
/// Above this number, the scores of trials without files are forgotten.
const SCORES_MAX: usize = 10_000;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Journal {
    written: BTreeMap<String, Written>,
    /// When runs have added to a file, and its length before that.
    appended: BTreeMap<String, Vec<(Time, u64)>>,
    /// The versions of each file that the trials of its last search have written.
    #[serde(default)]
    pub(super) versions: BTreeMap<String, Versions>,
    /// The results of the trials.
    #[serde(default)]
    pub(super) scores: BTreeMap<String, Score>,
}

/// What the trials of one search have written at one path.
#[derive(Serialize, Deserialize)]
pub(super) struct Versions {
    pub(super) search: String,
    /// The trials whose version is in the user's folder. Several can have written the same content.
    pub(super) owners: Vec<String>,
    /// That version. If the folder has anything else, somebody has changed it since.
    pub(super) current: Found,
    pub(super) kept: Vec<KeptVersion>,
}

/// A version in the ledger.
#[derive(Serialize, Deserialize)]
pub(super) struct KeptVersion {
    pub(super) owners: Vec<String>,
    /// Relative to the ledger.
    pub(super) file: PathBuf,
    /// A later trial has read it and written an update, so it never returns to the folder.
    pub(super) is_superseded: bool,
}

/// The result of a trial. The better one is less.
#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(super) struct Score {
    pub(super) is_incomplete: bool,
    pub(super) loss: f64,
}

/// The last time that a run has created or replaced a file.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Written {
    pub(super) run: String,
    pub(super) parent: String,
    pub(super) time: Time,
    /// The highest folder that the runs of this parent have created for it, or the file itself. Absent: it was there
    /// before them, or they share it.
    pub(super) top: Option<String>,
    /// Whether another run had written other content.
    pub(super) is_contested: bool,
}

impl Journal {
    pub(super) fn read(ledger: &Path) -> Self {
        // The first run finds none.
        serde_json::from_slice(&fs::read(ledger.join(FILE)).unwrap_or_default()).unwrap_or_default()
    }

    pub(super) fn write(mut self, ledger: &Path) -> io::Result<()> {
        let appends = self.appended.values().filter_map(|all| Some(all.last()?.0));
        let mut times: Vec<Time> = self.written.values().map(|it| it.time).chain(appends).collect();
        times.sort_unstable();
        if let Some(&oldest) = times.iter().rev().nth(FILES_MAX) {
            self.written.retain(|_, written| written.time > oldest);
            self.appended.retain(|_, all| all.last().is_some_and(|(time, _)| *time > oldest));
        }
        self.versions.retain(|path, _| self.written.contains_key(path));
        if self.scores.len() > SCORES_MAX {
            let owners = BTreeSet::from_iter(self.versions.values().flat_map(|versions| {
                versions.kept.iter().flat_map(|kept| &kept.owners).chain(&versions.owners)
            }));
            self.scores.retain(|trial, _| owners.contains(trial));
        }

        let draft = ledger.join("journal.new");
        fs::write(&draft, serde_json::to_vec(&self)?)?;
        fs::rename(draft, ledger.join(FILE))
    }

    pub(super) fn writer(&self, path: &Path) -> Option<&Written> {
        self.written.get(&key(path))
    }

    pub(super) fn all_written(&self) -> impl Iterator<Item = (&Path, &Written)> {
        self.written.iter().map(|(path, written)| (Path::new(path), written))
    }

    pub(super) fn wrote(&mut self, path: &Path, written: Written) {
        self.appended.remove(&key(path));
        self.written.insert(key(path), written);
    }

    /// The same for a file that keeps what it had.
    pub(super) fn mixed(&mut self, path: &Path, written: Written) {
        self.written.insert(key(path), written);
    }

    pub(super) fn deleted(&mut self, path: &Path) {
        self.appended.remove(&key(path));
        self.written.remove(&key(path));
    }

    pub(super) fn appended(&mut self, path: &Path, time: Time, length: u64) {
        let all = self.appended.entry(key(path)).or_default();
        all.push((time, length));
        all.drain(..all.len().saturating_sub(APPENDS_MAX));
    }

    /// The length of a file before the first addition that a run has made since `time`.
    pub(super) fn length_at(&self, path: &Path, time: Time) -> Option<u64> {
        let all = self.appended.get(&key(path))?;
        all.iter().find(|(when, _)| *when >= time).map(|(_, length)| *length)
    }

    /// What the other trials of a search have created. A trial that starts again finds its own files.
    pub(super) fn hidden_from(&self, run: &Run) -> BTreeSet<PathBuf> {
        let is_trial = run.apart == Apart::Trial;
        let all = self.written.iter().filter(|(_, it)| is_trial && it.parent == run.parent);
        let (own, others): (Vec<_>, Vec<_>) = all.partition(|(_, it)| it.run == run.id);
        let needed: BTreeSet<&Path> =
            own.iter().flat_map(|(path, _)| Path::new(*path).ancestors()).collect();
        let highest = others.into_iter().filter_map(|(path, written)| {
            let top = written.top.as_ref()?;
            let above = Path::new(path).ancestors();
            above.take_while(|above| above.starts_with(top) && !needed.contains(above)).last()
        });
        highest.map(Path::to_owned).collect()
    }

    pub(super) fn replaced_by_several(&self, parent: &str) -> Vec<String> {
        let contested =
            self.written.iter().filter(|(_, it)| it.is_contested && it.parent == parent);
        contested.map(|(path, _)| path.clone()).collect()
    }
}
