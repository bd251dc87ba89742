//! When several trials of a hyperparameter search write the same file, the user's folder gets the
//! best trial's version. The other versions are backed up in the ledger, the workers' bookkeeping
//! directory for that folder.
//!
//! A merge backs up the previous version and records which trial wrote the new one. The trial
//! ranking then decides whether to swap the two.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use api::protocol::environment::{MAXIMIZE_VARIABLE, MINIMIZE_VARIABLE};
use api::spec::command::FolderIsolation;
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use super::journal::{BackupVersion, FileVersions, Journal, Score, WriteRecord};
use super::tree::has_space_for_backup;
use super::{
    FileSnapshot, RunIdentity, WorkingFolder, is_sqlite_database, ledger_path, lock_ledger,
    path_key,
};
use crate::file_copy::{copy_file, move_file};
use crate::paths::summarize_paths;
use crate::tasks::run_folder::notes::LogNotes;

/// The disk counts as nearly full if it cannot hold this many more versions of a file.
const MIN_FREE_VERSIONS: u64 = 10;

/// The metric by which a search ranks its trials.
#[derive(Serialize, Deserialize)]
pub(super) struct Objective {
    metric: String,
    is_maximized: bool,
}

impl Objective {
    /// Reads the objective from the trial process's environment.
    pub(super) fn from_environment() -> Option<Self> {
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

/// A file written by several trials. `Display` formats it as a warning for the user.
#[derive(Debug)]
pub struct ContestedFile {
    /// Relative to the user's folder.
    pub path: String,
    /// The trial whose version is in the folder, if that version comes from a single trial.
    owner: Option<String>,
    /// Whether a trial has read another one's version and rewritten it.
    was_read_before_rewrite: bool,
    /// The paths of the backed-up versions.
    other_versions: Vec<PathBuf>,
}

impl fmt::Display for ContestedFile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "several trials have replaced `{}`", self.path)?;
        match &self.owner {
            Some(owner) => write!(formatter, ": it now has the version from `{owner}`")?,
            None => write!(formatter, " or recreated it, so it may not be from the best trial")?,
        }

        if self.was_read_before_rewrite && self.owner.is_some() {
            write!(
                formatter,
                ", which may not be the best trial, because trials have read the file before rewriting it"
            )?;
        }
        if let Some(names) = summarize_paths(&self.other_versions) {
            write!(formatter, "; the others are kept for a week as {names}")?;
        }

        write!(
            formatter,
            "; write each trial's results to $CLUSTER_OUTPUT_DIR, or use --shared-folder if they build one file together"
        )
    }
}

/// Puts the best trial's version of each file into `folder`, and returns the files written by
/// several trials of `search`. `ranking` lists trial IDs, best first. `cluster_dir` is the folder
/// of a cluster on this machine.
pub fn keep_best_files(
    cluster_dir: &Path,
    folder: &Path,
    search: &str,
    ranking: &[String],
) -> io::Result<Vec<ContestedFile>> {
    let ledger_dir = &ledger_path(cluster_dir, folder);
    if Journal::read(ledger_dir).contested_files(search).is_empty() {
        return Ok(Vec::new());
    }

    let _ledger_lock = lock_ledger(ledger_dir)?;
    let files = SearchFiles { ledger: ledger_dir, folder, search };
    let mut journal = Journal::read(ledger_dir);
    let promoted_files = files.promote(&mut journal, ranking);
    let contested_files = journal.contested_files(search);
    let contested_files =
        contested_files.into_iter().map(|path| files.describe(&journal, path)).collect();
    promoted_files.and(journal.write(ledger_dir))?;
    Ok(contested_files)
}

/// The files that one search has written to one folder.
struct SearchFiles<'a> {
    ledger: &'a Path,
    folder: &'a Path,
    search: &'a str,
}

impl SearchFiles<'_> {
    /// Returns whether the user's folder still holds the version written by a trial of this search.
    fn is_current(&self, path: &Path, versions: &FileVersions) -> bool {
        versions.search == self.search
            && self
                .folder
                .join(path)
                .symlink_metadata()
                .is_ok_and(|it| versions.current.is_unchanged(&it))
    }

    /// Backs up the folder's current version in the ledger, and returns the backup's path.
    fn back_up_current(
        &self,
        path: &Path,
        versions: &mut FileVersions,
        is_superseded: bool,
    ) -> io::Result<PathBuf> {
        let owner = versions.owners.first().map_or(self.search, String::as_str);
        let mut file = Path::new("kept").join(owner).join(path);
        let mut number = 1;
        while self.ledger.join(&file).symlink_metadata().is_ok() {
            number += 1;
            file = Path::new("kept").join(format!("{owner}~{number}")).join(path);
        }

        let backup_path = self.ledger.join(&file);
        fs::create_dir_all(backup_path.parent().unwrap_or(&backup_path))?;
        // Link or copy instead of moving, so that readers find the file until its successor is
        // renamed over it.
        let current = self.folder.join(path);
        match fs::read_link(&current) {
            Ok(target) => symlink(target, &backup_path)?,
            Err(_) => fs::hard_link(&current, &backup_path)
                .or_else(|_| copy_file(&current, &backup_path))?,
        }

        let owners = std::mem::take(&mut versions.owners);
        versions.backups.push(BackupVersion { owners, file, is_superseded });
        Ok(backup_path)
    }

    /// Gives each file the version of the first trial in `ranking` that has one. Returns the files that have changed.
    fn promote(&self, journal: &mut Journal, ranking: &[String]) -> io::Result<Vec<String>> {
        let ranks = BTreeMap::from_iter(ranking.iter().zip(0_usize..));
        let rank_of = |owner: &String| ranks.get(owner).copied().unwrap_or(usize::MAX);
        let best_rank = |owners: &[String]| owners.iter().map(rank_of).min().unwrap_or(usize::MAX);

        let mut promoted_files = Vec::new();
        for name in journal.contested_files(self.search) {
            let path = Path::new(&name);
            let Some(versions) = journal.versions.get_mut(&name) else { continue };
            let candidates = versions.backups.iter().enumerate().filter(|(_, backup)| {
                !backup.is_superseded
                    && best_rank(&backup.owners) < best_rank(&versions.owners)
                    && self.ledger.join(&backup.file).symlink_metadata().is_ok()
            });
            let best = candidates.min_by_key(|(_, backup)| best_rank(&backup.owners));
            let Some((index, _)) = best.filter(|_| self.is_current(path, versions)) else {
                continue;
            };

            self.back_up_current(path, versions, false)?;
            move_file(&self.ledger.join(&versions.backups[index].file), &self.folder.join(path))?;
            versions.owners = versions.backups.remove(index).owners;
            versions.owners.sort_by_key(rank_of);
            versions.current =
                FileSnapshot::from_metadata(&self.folder.join(path).symlink_metadata()?);

            let run = versions.owners.first().cloned().unwrap_or_default();
            if let Some(previous) = journal.last_write(path).cloned() {
                journal.record_write(path, WriteRecord { run, ..previous });
            }
            promoted_files.push(name);
        }
        Ok(promoted_files)
    }

    fn describe(&self, journal: &Journal, path: String) -> ContestedFile {
        let versions = journal.versions.get(&path).filter(|it| it.search == self.search);
        let current = versions.filter(|it| self.is_current(Path::new(&path), it));
        let backup_paths =
            versions.iter().flat_map(|it| &it.backups).map(|it| self.ledger.join(&it.file));
        ContestedFile {
            owner: current.and_then(|it| it.owners.first().cloned()),
            was_read_before_rewrite: versions
                .is_some_and(|it| it.backups.iter().any(|backup| backup.is_superseded)),
            other_versions: backup_paths.filter(|file| file.symlink_metadata().is_ok()).collect(),
            path,
        }
    }

    /// Deletes large backups while the disk is nearly full. Otherwise a search whose trials all
    /// overwrite one checkpoint could fill the disk.
    fn free_disk_space(&self, journal: &Journal, running_trials: &[String], notes: &LogNotes) {
        let search_versions = journal.versions.values().filter(|it| it.search == self.search);
        // Keep a file's backups while a running trial's version is in the folder, because the best
        // version may be among them.
        let search_versions = search_versions
            .filter(|it| !it.owners.iter().any(|owner| running_trials.contains(owner)));
        // A trial without a final score may still turn out best, or restart.
        let has_final_score =
            |owner: &String| journal.scores.get(owner).is_some_and(|it| !it.is_incomplete);
        let losing_versions = search_versions
            .flat_map(|it| &it.backups)
            .filter(|backup| backup.owners.iter().all(has_final_score));

        let lacks_space = |bytes: u64| {
            let free =
                statvfs(self.ledger).map(|disk| disk.blocks_available() * disk.fragment_size());
            !has_space_for_backup(self.ledger, bytes)
                && free.is_ok_and(|free| free / MIN_FREE_VERSIONS < bytes)
        };

        for file in losing_versions.map(|backup| self.ledger.join(&backup.file)) {
            if file.symlink_metadata().is_ok_and(|it| lacks_space(it.len()))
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

/// These methods require the ledger lock.
impl WorkingFolder {
    fn search_files<'a>(&'a self, run: &'a RunIdentity) -> SearchFiles<'a> {
        SearchFiles { ledger: &self.ledger_dir, folder: &self.user_folder, search: &run.parent }
    }

    /// Returns the other trials in `run`'s search that wrote the folder's current version of
    /// `path`.
    pub(super) fn version_owners(
        &self,
        journal: &Journal,
        run: &RunIdentity,
        path: &Path,
    ) -> Vec<String> {
        let versions = journal.versions.get(&path_key(path));
        let current = versions.filter(|it| self.search_files(run).is_current(path, it));
        current.iter().flat_map(|it| &it.owners).filter(|it| **it != run.id).cloned().collect()
    }

    /// Backs up another trial's version before `run` replaces it, and returns the backup's path.
    pub(super) fn back_up_version(
        &self,
        journal: &mut Journal,
        run: &RunIdentity,
        path: &Path,
        is_superseded: bool,
    ) -> io::Result<Option<PathBuf>> {
        let owners = self.version_owners(journal, run, path);
        let Some(versions) =
            journal.versions.get_mut(&path_key(path)).filter(|_| !owners.is_empty())
        else {
            return Ok(None);
        };

        versions.owners = owners;
        // If the trial built on the current version, the older backups are superseded too, since
        // they had already lost to that version.
        versions.backups.iter_mut().for_each(|backup| backup.is_superseded |= is_superseded);
        self.search_files(run).back_up_current(path, versions, is_superseded).map(Some)
    }

    /// Records that the folder holds `run`'s version. `owners` lists the other trials that wrote
    /// identical content.
    pub(super) fn record_version(
        &self,
        journal: &mut Journal,
        run: &RunIdentity,
        path: &Path,
        mut owners: Vec<String>,
    ) -> io::Result<()> {
        let previous =
            journal.versions.remove(&path_key(path)).filter(|it| it.search == run.parent);
        if run.isolation != FolderIsolation::Trial {
            return Ok(());
        }
        let metadata = self.user_folder.join(path).symlink_metadata()?;
        if is_sqlite_database(&self.user_folder.join(path), &metadata) {
            return Ok(());
        }

        let mut backups = previous.map(|it| it.backups).unwrap_or_default();
        // Only a trial's last version counts.
        backups.iter_mut().for_each(|it| it.owners.retain(|owner| *owner != run.id));
        owners.push(run.id.clone());
        let versions = FileVersions {
            search: run.parent.clone(),
            owners,
            current: FileSnapshot::from_metadata(&metadata),
            backups,
        };
        journal.versions.insert(path_key(path), versions);
        Ok(())
    }

    /// Restores a restarted trial's own files, such as its checkpoint.
    pub(super) fn restore_own_versions(&self) -> io::Result<()> {
        if self.run.isolation != FolderIsolation::Trial || self.running_ids().contains(&self.run.id)
        {
            return Ok(());
        }

        let mut journal = Journal::read(&self.ledger_dir);
        let mut ranking = self.running_ids();
        ranking.push(self.run.id.clone());
        let had_score = journal.scores.remove(&self.run.id).is_some();
        match self.search_files(&self.run).promote(&mut journal, &ranking) {
            Ok(promoted_files) if promoted_files.is_empty() && !had_score => Ok(()),
            promoted_files => promoted_files.and(journal.write(&self.ledger_dir)),
        }
    }

    /// Records a finished trial's score, and moves the best versions so far into the user's folder.
    pub(super) fn promote_best(&self, score: Option<Score>, notes: &LogNotes) -> io::Result<()> {
        if self.run.isolation != FolderIsolation::Trial {
            return Ok(());
        }
        let mut journal = Journal::read(&self.ledger_dir);
        journal.scores.extend(score.map(|score| (self.run.id.clone(), score)));

        // Running trials rank first, because they may still read their versions from the folder.
        let mut ranking = self.running_ids();
        let mut finished_trials =
            Vec::from_iter(journal.scores.iter().filter(|(id, _)| !ranking.contains(id)));
        finished_trials.sort_by(|a, b| a.1.partial_cmp(b.1).unwrap_or(std::cmp::Ordering::Equal));
        ranking.extend(finished_trials.into_iter().map(|(id, _)| id.clone()));

        let files = self.search_files(&self.run);
        let promoted_files = files.promote(&mut journal, &ranking);
        if promoted_files.is_ok() {
            files.free_disk_space(&journal, &self.running_ids(), notes);
        }
        for path in promoted_files.iter().flatten() {
            notes.add(format!("warning: {}", files.describe(&journal, path.clone())));
        }
        promoted_files.and(journal.write(&self.ledger_dir))
    }
}
