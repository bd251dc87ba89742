//! When several trials write one file, the user's folder gets the best trial's version. The others are kept in the ledger.
//!
//! A merge sets the former version aside, and records who has written the new one. Then a ranking of the trials decides
//! whether two versions change places.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use api::protocol::environment::{MAXIMIZE_VARIABLE, MINIMIZE_VARIABLE};
use api::spec::command::Apart;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use super::journal::{Journal, KeptVersion, Score, Versions, Written};
use super::tree::{copy_file, has_room_for, move_file};
use super::{Found, Run, Working, is_database, key, ledger, lock_ledger};
use crate::paths::first_names;
use crate::tasks::run_folder::notes::Notes;

/// A disk is nearly full if it has no room for so many more versions of a file.
const SPARE_VERSIONS: u64 = 10;

/// The metric by which a search ranks its trials.
#[derive(Serialize, Deserialize)]
pub(super) struct Objective {
    metric: String,
    is_maximized: bool,
}

impl Objective {
    /// Reads the variables of the trial's process.
    pub(super) fn of_process() -> Option<Self> {
        let read = |name: &str, is_maximized| {
            Some(Self { metric: std::env::var(name).ok()?, is_maximized })
        };
        read(MINIMIZE_VARIABLE, false).or_else(|| read(MAXIMIZE_VARIABLE, true))
    }

    pub(super) fn score(
        &self,
        metrics: &BTreeMap<String, f64>,
        is_completed: bool,
    ) -> Option<Score> {
        let value = *metrics.get(&self.metric).filter(|value| value.is_finite())?;
        let loss = if self.is_maximized { -value } else { value };
        Some(Score { is_incomplete: !is_completed, loss })
    }
}

/// A file that several trials have written. It displays as a warning for the user.
#[derive(Debug)]
pub struct ContestedFile {
    /// Relative to the user's folder.
    pub path: String,
    /// The trial whose version is in the folder, if it is that of a single one.
    owner: Option<String>,
    /// Whether a trial has read another one's version and rewritten it.
    is_updated: bool,
    /// Where the other versions are.
    kept: Vec<PathBuf>,
}

impl fmt::Display for ContestedFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "several trials have replaced `{}`", self.path)?;
        match &self.owner {
            Some(owner) => write!(out, ": it now has the version of `{owner}`")?,
            None => write!(out, " or begun it anew, so it need not be that of the best one")?,
        }
        if self.is_updated && self.owner.is_some() {
            write!(
                out,
                ", which need not be the best trial, because trials have read the file before rewriting it"
            )?;
        }
        if let Some(names) = first_names(&self.kept) {
            write!(out, "; the others are kept for a week as {names}")?;
        }
        write!(
            out,
            "; write each trial's results to $CLUSTER_OUTPUT_DIR, or use --shared-folder if they build one file together"
        )
    }
}

/// Puts the best trial's version of each file into `folder`, and lists the files that several trials of `search` have
/// written. `ranking`: the ids of the trials, the best first. `cluster`: the folder of a cluster on this machine.
pub fn keep_best_files(
    cluster: &Path,
    folder: &Path,
    search: &str,
    ranking: &[String],
) -> io::Result<Vec<ContestedFile>> {
    let ledger = &ledger(cluster, folder);
    if Journal::read(ledger).replaced_by_several(search).is_empty() {
        return Ok(Vec::new());
    }

    let _alone = lock_ledger(ledger)?;
    let files = SearchFiles { ledger, folder, search };
    let mut journal = Journal::read(ledger);
    let promoted = files.promote(&mut journal, ranking);
    let contested = journal.replaced_by_several(search);
    let contested = contested.into_iter().map(|path| files.describe(&journal, path)).collect();
    promoted.and(journal.write(ledger))?;
    Ok(contested)
}

/// The files that one search has written to one folder.
struct SearchFiles<'a> {
    ledger: &'a Path,
    folder: &'a Path,
    search: &'a str,
}

impl SearchFiles<'_> {
    /// Whether the user's folder still has the version that a trial of this search has left.
    fn is_current(&self, path: &Path, versions: &Versions) -> bool {
        versions.search == self.search
            && self
                .folder
                .join(path)
                .symlink_metadata()
                .is_ok_and(|it| versions.current.is_same(&it))
    }

    /// Saves the folder's version in the ledger. Returns where it is.
    fn set_aside(
        &self,
        path: &Path,
        versions: &mut Versions,
        is_superseded: bool,
    ) -> io::Result<PathBuf> {
        let owner = versions.owners.first().map_or(self.search, String::as_str);
        let mut file = Path::new("kept").join(owner).join(path);
        let mut number = 1;
        while self.ledger.join(&file).symlink_metadata().is_ok() {
            number += 1;
            file = Path::new("kept").join(format!("{owner}~{number}")).join(path);
        }

        let place = self.ledger.join(&file);
        fs::create_dir_all(place.parent().unwrap_or(&place))?;
        // Readers find the file in the folder until its successor is renamed over it.
        let current = self.folder.join(path);
        match fs::read_link(&current) {
            Ok(target) => symlink(target, &place)?,
            Err(_) => fs::hard_link(&current, &place).or_else(|_| copy_file(&current, &place))?,
        }
        let owners = std::mem::take(&mut versions.owners);
        versions.kept.push(KeptVersion { owners, file, is_superseded });
        Ok(place)
    }

    /// Gives each file the version of the first trial in `ranking` that has one. Returns the files that have changed.
    fn promote(&self, journal: &mut Journal, ranking: &[String]) -> io::Result<Vec<String>> {
        let places = BTreeMap::from_iter(ranking.iter().zip(0_usize..));
        let place_of = |owner: &String| places.get(owner).copied().unwrap_or(usize::MAX);
        let best_place =
            |owners: &[String]| owners.iter().map(place_of).min().unwrap_or(usize::MAX);

        let mut promoted = Vec::new();
        for name in journal.replaced_by_several(self.search) {
            let path = Path::new(&name);
            let Some(versions) = journal.versions.get_mut(&name) else { continue };
            let candidates = versions.kept.iter().enumerate().filter(|(_, kept)| {
                !kept.is_superseded
                    && best_place(&kept.owners) < best_place(&versions.owners)
                    && self.ledger.join(&kept.file).symlink_metadata().is_ok()
            });
            let best = candidates.min_by_key(|(_, kept)| best_place(&kept.owners));
            let Some((at, _)) = best.filter(|_| self.is_current(path, versions)) else { continue };

            self.set_aside(path, versions, false)?;
            move_file(&self.ledger.join(&versions.kept[at].file), &self.folder.join(path))?;
            versions.owners = versions.kept.remove(at).owners;
            versions.owners.sort_by_key(place_of);
            versions.current = Found::of(&self.folder.join(path).symlink_metadata()?);

            let run = versions.owners.first().cloned().unwrap_or_default();
            if let Some(former) = journal.writer(path).cloned() {
                journal.wrote(path, Written { run, ..former });
            }
            promoted.push(name);
        }
        Ok(promoted)
    }

    fn describe(&self, journal: &Journal, path: String) -> ContestedFile {
        let versions = journal.versions.get(&path).filter(|it| it.search == self.search);
        let current = versions.filter(|it| self.is_current(Path::new(&path), it));
        let kept = versions.iter().flat_map(|it| &it.kept).map(|it| self.ledger.join(&it.file));
        ContestedFile {
            owner: current.and_then(|it| it.owners.first().cloned()),
            is_updated: versions.is_some_and(|it| it.kept.iter().any(|kept| kept.is_superseded)),
            kept: kept.filter(|file| file.symlink_metadata().is_ok()).collect(),
            path,
        }
    }

    /// Deletes large versions while the disk is nearly full. A search that overwrites one checkpoint must not fill it.
    fn make_room(&self, journal: &Journal, running: &[String], notes: &Notes) {
        let own = journal.versions.values().filter(|it| it.search == self.search);
        // While a running trial's version is in the folder, the best one may be among the kept ones.
        let own = own.filter(|it| !it.owners.iter().any(|owner| running.contains(owner)));
        // A trial without a final score may be the best one, or start again.
        let has_lost =
            |owner: &String| journal.scores.get(owner).is_some_and(|it| !it.is_incomplete);
        let losers = own.flat_map(|it| &it.kept).filter(|kept| kept.owners.iter().all(has_lost));
        let lacks_room = |bytes: u64| {
            let free =
                statvfs(self.ledger).map(|disk| disk.blocks_available() * disk.fragment_size());
            !has_room_for(self.ledger, bytes)
                && free.is_ok_and(|free| free / SPARE_VERSIONS < bytes)
        };
        for file in losers.map(|kept| self.ledger.join(&kept.file)) {
            if file.symlink_metadata().is_ok_and(|it| lacks_room(it.len()))
                && fs::remove_file(&file).is_ok()
            {
                notes.add(format!(
                    "warning: the replaced version `{}` is deleted, because the disk is nearly full",
                    file.display()
                ));
            }
        }
    }
}

/// The ledger must be locked for all of these.
impl Working {
    fn files_of<'a>(&'a self, run: &'a Run) -> SearchFiles<'a> {
        SearchFiles { ledger: &self.ledger, folder: &self.folder, search: &run.parent }
    }

    /// The other trials of `run`'s search that have written what the folder has at a path.
    pub(super) fn version_owners(&self, journal: &Journal, run: &Run, path: &Path) -> Vec<String> {
        let versions = journal.versions.get(&key(path));
        let current = versions.filter(|it| self.files_of(run).is_current(path, it));
        current.iter().flat_map(|it| &it.owners).filter(|it| **it != run.id).cloned().collect()
    }

    /// Saves another trial's version in the ledger, before `run` replaces it. Returns where it is.
    pub(super) fn set_version_aside(
        &self,
        journal: &mut Journal,
        run: &Run,
        path: &Path,
        is_superseded: bool,
    ) -> io::Result<Option<PathBuf>> {
        let owners = self.version_owners(journal, run, path);
        let Some(versions) = journal.versions.get_mut(&key(path)).filter(|_| !owners.is_empty())
        else {
            return Ok(None);
        };
        versions.owners = owners;
        // The version that the trial has read had won against these.
        versions.kept.iter_mut().for_each(|kept| kept.is_superseded |= is_superseded);
        self.files_of(run).set_aside(path, versions, is_superseded).map(Some)
    }

    /// Records that the folder has a trial's version. `owners`: the others that have written the same content.
    pub(super) fn record_version(
        &self,
        journal: &mut Journal,
        run: &Run,
        path: &Path,
        mut owners: Vec<String>,
    ) -> io::Result<()> {
        let former = journal.versions.remove(&key(path)).filter(|it| it.search == run.parent);
        if run.apart != Apart::Trial {
            return Ok(());
        }
        let file = self.folder.join(path).symlink_metadata()?;
        if is_database(&self.folder.join(path), &file) {
            return Ok(());
        }

        let mut kept = former.map(|it| it.kept).unwrap_or_default();
        // Only a trial's last version counts.
        kept.iter_mut().for_each(|it| it.owners.retain(|owner| *owner != run.id));
        owners.push(run.id.clone());
        let versions =
            Versions { search: run.parent.clone(), owners, current: Found::of(&file), kept };
        journal.versions.insert(key(path), versions);
        Ok(())
    }

    /// Gives a trial that starts again its own files, such as its checkpoint.
    pub(super) fn restore_own_versions(&self) -> io::Result<()> {
        if self.run.apart != Apart::Trial || self.running_ids().contains(&self.run.id) {
            return Ok(());
        }
        let mut journal = Journal::read(&self.ledger);
        let mut ranking = self.running_ids();
        ranking.push(self.run.id.clone());
        let had_score = journal.scores.remove(&self.run.id).is_some();
        match self.files_of(&self.run).promote(&mut journal, &ranking) {
            Ok(promoted) if promoted.is_empty() && !had_score => Ok(()),
            promoted => promoted.and(journal.write(&self.ledger)),
        }
    }

    /// Records the score of a trial that has ended, and gives the folder the best versions so far.
    pub(super) fn promote_best(&self, score: Option<Score>, notes: &Notes) -> io::Result<()> {
        if self.run.apart != Apart::Trial {
            return Ok(());
        }
        let mut journal = Journal::read(&self.ledger);
        journal.scores.extend(score.map(|score| (self.run.id.clone(), score)));

        // A trial that goes on may still read its version from the folder.
        let mut ranking = self.running_ids();
        let mut ended =
            Vec::from_iter(journal.scores.iter().filter(|(id, _)| !ranking.contains(id)));
        ended.sort_by(|a, b| a.1.partial_cmp(b.1).unwrap_or(std::cmp::Ordering::Equal));
        ranking.extend(ended.into_iter().map(|(id, _)| id.clone()));

        let files = self.files_of(&self.run);
        let promoted = files.promote(&mut journal, &ranking);
        if promoted.is_ok() {
            files.make_room(&journal, &self.running_ids(), notes);
        }
        for path in promoted.iter().flatten() {
            notes.add(format!("warning: {}", files.describe(&journal, path.clone())));
        }
        promoted.and(journal.write(&self.ledger))
    }
}
