//! Merges a finished run's changes into the user's folder.
//!
//! Data that the run appended is appended to the file's current version, so a log retains the lines
//! of all runs. Other files are replaced. If the run never saw the version that it replaces, that
//! version is backed up in the ledger, the workers' bookkeeping directory. A run's *mask* is the
//! overlay layer that hides other runs' files from it. A *whiteout* is an overlay's marker for a
//! deleted file, and an *opaque* folder hides the folder beneath it.

mod existing;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::appends::read_append_log;
use super::journal::{Journal, WriteRecord};
use super::synced::SyncState;
use super::tree::{change_time, create_dir_like, user_folder_alias_in};
use super::{
    FileSnapshot, MOVED_MARKER, StartSnapshot, UnixNanos, WorkingFolder, changes_path,
    is_sqlite_database, path_key, to_unix_nanos,
};
use crate::exec::namespace::{create_whiteout, is_opaque, is_whiteout};
use crate::exec::start::copy_over;
use crate::file_copy::{copy_file, move_file};
use crate::tasks::run_folder::notes::LogNotes;

/// The suffixes of the auxiliary files that SQLite creates next to a database.
pub(super) const SQLITE_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
/// The read, write and execute bits of a mode.
const ACCESS_BITS: u32 = 0o777;

struct Merger<'a> {
    working_folder: &'a WorkingFolder,
    user_folder: &'a Path,
    run_dir: &'a Path,
    changes_dir: PathBuf,
    backup_dir: PathBuf,
    /// The masks of the runs that are still in progress.
    other_masks: Vec<PathBuf>,
    /// Whether no other run is in progress, with or without a mask.
    is_last_run: bool,
    /// Whether this run is still in progress, in which case its files are copied instead of moved.
    is_still_running: bool,
    start: &'a StartSnapshot,
    journal: Journal,
    synced: SyncState,
    notes: &'a LogNotes,
    /// The files that the run opened for appending (if known), with the length of its own version
    /// at that time.
    appended_files: Option<BTreeMap<PathBuf, Option<u64>>>,
    /// The folders that this merge created in the user's folder.
    created_folders: BTreeSet<PathBuf>,
    /// This run's files that were not allowed to replace another writer's version.
    withheld_files: BTreeSet<String>,
}

/// Merges the run in `run_dir`. The ledger must be locked. A failure in one file does not block the
/// others.
pub(super) fn merge(
    working_folder: &WorkingFolder,
    run_dir: &Path,
    start: &StartSnapshot,
    notes: &LogNotes,
) -> io::Result<()> {
    Merger::new(working_folder, run_dir, start, notes).run().map(drop)
}

/// Copies the changes of a run in progress. Returns the files that must wait until it finishes,
/// because others are using their own versions.
pub(super) fn publish(
    working_folder: &WorkingFolder,
    start: &StartSnapshot,
    notes: &LogNotes,
) -> io::Result<Vec<String>> {
    Merger {
        is_still_running: true,
        ..Merger::new(working_folder, &working_folder.run_dir, start, notes)
    }
    .run()
}

impl<'a> Merger<'a> {
    fn new(
        working_folder: &'a WorkingFolder,
        run_dir: &'a Path,
        start: &'a StartSnapshot,
        notes: &'a LogNotes,
    ) -> Self {
        let other_masks = working_folder
            .unmerged_run_dirs()
            .into_iter()
            .filter(|run| run != run_dir)
            .map(|run| run.join("mask"));
        Self {
            working_folder,
            user_folder: &working_folder.user_folder,
            run_dir,
            changes_dir: changes_path(run_dir, &working_folder.user_folder, start),
            backup_dir: working_folder.ledger_dir.join("kept").join(&start.run.id),
            other_masks: other_masks.filter(|mask| mask.exists()).collect(),
            is_last_run: working_folder.unmerged_run_dirs().len() == 1,
            is_still_running: false,
            start,
            journal: Journal::read(&working_folder.ledger_dir),
            synced: SyncState::read(run_dir),
            notes,
            appended_files: read_append_log(run_dir),
            created_folders: BTreeSet::new(),
            withheld_files: BTreeSet::new(),
        }
    }

    fn run(mut self) -> io::Result<Vec<String>> {
        let mut entries = Vec::new();
        self.list_entries(Path::new(""), &mut entries)?;
        self.apply_deletions(&entries);

        let mut result = Ok(());
        for (path, run_metadata) in &entries {
            let add_path = |error| io::Error::other(format!("`{}`: {error}", path.display()));
            result = result.and(self.merge_entry(path, run_metadata).map_err(add_path));
        }

        if self.is_still_running {
            result = result.and(self.synced.write(self.run_dir));
        } else {
            // Children come first, because a folder may become read-only.
            for (path, run_metadata) in entries.iter().rev() {
                self.merge_permissions(path, run_metadata);
            }
        }
        result.and(self.journal.write(&self.working_folder.ledger_dir))?;
        Ok(Vec::from_iter(self.withheld_files))
    }

    /// Lists the run's entries in path order. If the run copied or renamed a link to a shared file,
    /// the link becomes a copy of that file.
    fn list_entries(
        &self,
        folder: &Path,
        entries: &mut Vec<(PathBuf, Metadata)>,
    ) -> io::Result<()> {
        let children = store::nfs::read_dir(&self.changes_dir.join(folder))?;
        let children = children.map(|entry| Ok(folder.join(entry?.file_name())));
        for path in children.collect::<io::Result<BTreeSet<_>>>()? {
            let run_path = self.changes_dir.join(&path);
            if let Ok(target) = fs::read_link(&run_path)
                && let Ok(original) = target.strip_prefix(user_folder_alias_in(self.run_dir))
            {
                if original == path || self.is_still_running {
                    continue;
                }
                self.notes.add(format!(
                    "warning: this run has copied or moved only a link from `{0}` to `{1}`, so \
                     writing to `{1}` has changed `{0}`; copy with `cp -L`, or use --shared-folder",
                    original.display(),
                    path.display()
                ));
                let original = self.user_folder.join(original);
                fs::remove_file(&run_path)?;
                if original.is_dir() {
                    copy_over(&original, &run_path)
                } else {
                    copy_file(&original, &run_path)
                }?;
            }

            let run_metadata = match run_path.symlink_metadata() {
                Err(error) if self.is_still_running && error.kind() == ErrorKind::NotFound => {
                    continue;
                }
                result => result?,
            };
            entries.push((path.clone(), run_metadata.clone()));
            if run_metadata.is_dir() {
                // Files cannot be moved out of a read-only folder.
                fs::set_permissions(
                    &run_path,
                    fs::Permissions::from_mode(run_metadata.mode() | 0o700),
                )?;
                self.list_entries(&path, entries)?;
            }
        }
        Ok(())
    }

    fn snapshot_at_start(&self, path: &Path) -> Option<&FileSnapshot> {
        self.start.files.get(&path_key(path))
    }

    /// Returns whether the user's entry at `path` was invisible to the run.
    fn is_hidden_from_run(&self, path: &Path) -> bool {
        if self.synced.mirrored_snapshot(path).is_some() {
            return false;
        }

        let mask = self.run_dir.join("mask");
        // A host reboot deletes the mask.
        if !self.start.is_overlay || !mask.exists() {
            return self.snapshot_at_start(path).is_none();
        }
        path.ancestors().any(|it| mask.join(it).symlink_metadata().is_ok_and(|it| is_whiteout(&it)))
    }

    /// Returns whether a file in the user's folder is unchanged since the run started or last
    /// synced it.
    fn is_unchanged_since_start(&self, path: &Path, user_metadata: &Metadata) -> bool {
        match self.synced.mirrored_snapshot(path).or(self.snapshot_at_start(path)) {
            Some(snapshot) => snapshot.is_unchanged(user_metadata),
            None => change_time(user_metadata) < self.start.time,
        }
    }

    fn apply_deletions(&mut self, entries: &[(PathBuf, Metadata)]) {
        let start = self.start;
        // The overlay may have no whiteout for a file that the run published and then deleted.
        for path in self.synced.published_paths() {
            if self
                .changes_dir
                .join(&path)
                .symlink_metadata()
                .ok()
                .is_none_or(|run_entry| is_whiteout(&run_entry))
            {
                self.delete(&path, start.time);
                self.synced.forget(&path);
            }
        }

        let first_move_at = self
            .run_dir
            .join(MOVED_MARKER)
            .metadata()
            .and_then(|it| it.modified())
            .map(to_unix_nanos)
            .ok();
        for (path, run_metadata) in entries.iter().filter(|_| start.is_overlay) {
            if is_whiteout(run_metadata) {
                // All whiteouts are hard links to one inode, so their timestamps do not tell when
                // each file was deleted. Use the inode's creation time, which is that of the run's
                // first deletion.
                let first_deletion_at = run_metadata.created().map_or(start.time, to_unix_nanos);
                self.delete(
                    path,
                    first_move_at.map_or(first_deletion_at, |first_move_at| {
                        first_move_at.min(first_deletion_at)
                    }),
                );
            } else if run_metadata.is_dir() && is_opaque(&self.changes_dir.join(path)) {
                // An opaque folder may have replaced another, but the kernel also marks brand-new
                // folders as opaque. Delete only what predates the run.
                self.delete(path, start.time);
            }
        }

        for path in start.files.keys().map(Path::new).filter(|_| !start.is_overlay) {
            // Non-UTF-8 names were recorded lossily, so they match nothing in either folder and are
            // never deleted.
            if self.changes_dir.join(path).symlink_metadata().is_err() {
                self.delete(path, start.time);
            }
        }
    }

    /// Deletes the entry that the run saw at `path`, unless it changed after `cutoff`.
    fn delete(&mut self, path: &Path, cutoff: UnixNanos) {
        let user_path = self.user_folder.join(path);
        let Ok(user_metadata) = user_path.symlink_metadata() else { return };
        let is_still_there = self
            .changes_dir
            .join(path)
            .symlink_metadata()
            .is_ok_and(|run_entry| run_entry.is_file() || run_entry.is_symlink());
        if is_still_there && self.synced.contains(path) {
            return;
        }

        // A database that is not deleted needs its auxiliary files.
        let name = path_key(path);
        let database = SQLITE_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix));
        if self.is_hidden_from_run(path)
            || database.is_some_and(|it| self.is_only_linked(Path::new(it)))
        {
            return;
        }

        let is_shared = self.snapshot_at_start(path).is_some_and(|snapshot| snapshot.is_shared);
        let is_linked = self.is_only_linked(path);
        // A linked file may be deleted only if the run's system calls were intercepted. If the run
        // moved it, `moves.rs` has then made a real copy.
        let may_delete =
            self.start.is_overlay && self.appended_files.is_some() && user_metadata.is_file();
        let result = if is_linked && may_delete && !self.is_last_run {
            Err(io::Error::other(
                "other runs may be using it; delete it yourself, or use --shared-folder",
            ))
        } else if is_linked && !may_delete || user_metadata.is_dir() && is_shared {
            Err(io::Error::other(
                "this run had only a link to it, which is broken if it was moved out of the \
                 folder; delete it yourself, or use --shared-folder",
            ))
        } else if user_metadata.is_dir() {
            for entry in store::nfs::read_dir(&user_path).into_iter().flatten().flatten() {
                self.delete(&path.join(entry.file_name()), cutoff);
            }
            // The folder stays if others wrote to it, or if the run recreated it.
            if !self.changes_dir.join(path).is_dir() {
                let _ = fs::remove_dir(&user_path);
            }
            return;
        } else if change_time(&user_metadata) >= cutoff
            && !self.is_unchanged_since_start(path, &user_metadata)
        {
            Err(io::Error::other(
                "it has changed in the meantime, and this run may not have seen the change",
            ))
        } else if is_linked {
            self.back_up_database(path)
        } else if is_shared {
            // The run replaced the link with something else.
            self.move_to_backup(&user_path, path).map(drop)
        } else {
            fs::remove_file(&user_path)
        };

        match result {
            Ok(()) => self.journal.record_deletion(path),
            Err(error) => {
                self.notes.add(format!("`{}` is not deleted: {error}", user_path.display()))
            }
        }
    }

    /// Returns whether the run had a link at `path` and wrote nothing in its place.
    fn is_only_linked(&self, path: &Path) -> bool {
        let run_entry = self.changes_dir.join(path).symlink_metadata();
        self.snapshot_at_start(path).is_some_and(|snapshot| snapshot.is_shared)
            && !run_entry.is_ok_and(|run_entry| run_entry.is_file() || run_entry.is_dir())
    }

    /// Moves a deleted database to the backups. The run may have archived it before deleting it,
    /// but such an archive would contain only a link.
    fn back_up_database(&self, path: &Path) -> io::Result<()> {
        let backup = self.move_to_backup(&self.user_folder.join(path), path)?;
        for auxiliary_path in SQLITE_SUFFIXES.map(|suffix| PathBuf::from(path_key(path) + suffix)) {
            let user_path = self.user_folder.join(&auxiliary_path);
            if user_path.exists() {
                self.move_to_backup(&user_path, &auxiliary_path)?;
            }
        }

        self.notes.add(format!(
            "this run has deleted or moved the database `{}`; it is kept for a week as `{}`",
            path.display(),
            backup.display()
        ));
        Ok(())
    }

    /// Moves a file to the ledger's backups, and returns its new path.
    fn move_to_backup(&self, source: &Path, path: &Path) -> io::Result<PathBuf> {
        let to = self.backup_dir.join(path);
        fs::create_dir_all(to.parent().unwrap_or(&to))?;
        move_file(source, &to).map(|()| to)
    }

    fn merge_entry(&mut self, path: &Path, run_metadata: &Metadata) -> io::Result<()> {
        let from = self.changes_dir.join(path);
        let to = self.user_folder.join(path);
        let is_untouched = self.synced.is_untouched(self.start, path, run_metadata);
        // Skip sockets and pipes, which no longer have a listener.
        if is_untouched
            || !(run_metadata.is_dir() || run_metadata.is_file() || run_metadata.is_symlink())
        {
            return Ok(());
        }

        let name = path_key(path);
        let database = SQLITE_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix));
        if database.is_some_and(|database| self.withheld_files.contains(database)) {
            return if self.is_still_running {
                Ok(())
            } else {
                self.move_to_backup(&from, path).map(drop)
            };
        }

        let mut user_metadata = to.symlink_metadata().ok();
        if user_metadata
            .as_ref()
            .is_some_and(|user_metadata| user_metadata.is_dir() != run_metadata.is_dir())
        {
            self.delete(path, self.start.time);
            // If something is still at this path, the run's entry cannot replace it.
            user_metadata = match fs::remove_dir(&to) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => None,
            };
        }

        // Bytecode is identical for all runs, so it is neither hidden nor tracked.
        let is_pycache = path.iter().any(|part| part == "__pycache__");
        if user_metadata.is_none() && !is_pycache {
            // Hide the new entry from the other runs. This fails harmlessly if a parent folder is
            // already hidden.
            self.other_masks.iter().for_each(|mask| drop(create_whiteout(&mask.join(path))));
        }

        let result = match user_metadata {
            Some(_) if run_metadata.is_dir() => Ok(()),
            None if run_metadata.is_dir() => {
                self.created_folders.insert(path.to_owned());
                create_dir_like(&to, run_metadata)
            }
            _ if is_pycache => self.install_file(&from, &to, run_metadata),
            None => {
                self.record_write(path, run_metadata, false);
                self.install_file(&from, &to, run_metadata)?;
                self.working_folder.record_version(
                    &mut self.journal,
                    &self.start.run,
                    path,
                    Vec::new(),
                )
            }
            Some(user_metadata) => self.merge_existing_file(path, run_metadata, &user_metadata),
        };

        if result.is_ok()
            && self.is_still_running
            && !run_metadata.is_dir()
            && !self.withheld_files.contains(&name)
        {
            self.synced.record(path, &from, run_metadata, &to.symlink_metadata()?)?;
        }
        result
    }

    /// Repeats a run's `chmod` of an existing file or folder, which changes no size or timestamp.
    fn merge_permissions(&self, path: &Path, run_metadata: &Metadata) {
        let initial_mode = self.snapshot_at_start(path).and_then(|snapshot| snapshot.run_mode);
        let Some(initial_mode) = initial_mode else { return };
        let changed_bits = (run_metadata.mode() ^ initial_mode) & ACCESS_BITS;
        if changed_bits == 0 || self.withheld_files.contains(&path_key(path)) {
            return;
        }

        let user_path = self.user_folder.join(path);
        let Ok(user_metadata) = user_path.symlink_metadata() else { return };
        let user_mode = user_metadata.mode();
        let has_run_type = |mode: u32| (mode ^ run_metadata.mode()) & libc::S_IFMT == 0;
        if !has_run_type(initial_mode) || !has_run_type(user_mode) || run_metadata.is_symlink() {
            return;
        }

        let new_mode = (user_mode & !changed_bits) | (run_metadata.mode() & changed_bits);
        if let Err(error) = fs::set_permissions(&user_path, fs::Permissions::from_mode(new_mode)) {
            self.notes.add(format!(
                "warning: cannot change the permissions of `{}`: {error}",
                user_path.display()
            ));
        }
    }

    /// Copies a file of a run in progress, up to the length in `run_metadata`. Later appends are
    /// left for the next merge.
    fn copy_live_file(&self, from: &Path, run_metadata: &Metadata) -> io::Result<PathBuf> {
        let temp_path = self.run_dir.join("snapshot");
        let _ = fs::remove_file(&temp_path);
        if let Ok(target) = fs::read_link(from) {
            return symlink(target, &temp_path).map(|()| temp_path);
        }

        let mut copy = File::create_new(&temp_path)?;
        io::copy(&mut File::open(from)?.take(run_metadata.len()), &mut copy)?;
        copy.set_permissions(run_metadata.permissions())?;
        copy.set_modified(run_metadata.modified()?)?;
        Ok(temp_path)
    }

    fn install_file(&self, from: &Path, to: &Path, run_metadata: &Metadata) -> io::Result<()> {
        let snapshot =
            self.is_still_running.then(|| self.copy_live_file(from, run_metadata)).transpose()?;
        let from = snapshot.as_deref().unwrap_or(from);
        // Retarget links into the run's copy of the folder, which is deleted when the run finishes.
        if let Ok(target) = fs::read_link(from)
            && let Ok(relative_target) = target.strip_prefix(&self.changes_dir)
        {
            fs::remove_file(from)?;
            symlink(self.user_folder.join(relative_target), from)?;
        }

        // Another run may have deleted the parent folder.
        fs::create_dir_all(to.parent().unwrap_or(to))?;
        move_file(from, to)
    }

    /// Records the write in the journal. Must be called before the file is moved.
    fn record_write(&mut self, path: &Path, run_metadata: &Metadata, is_contested: bool) {
        let write_record = self.build_write_record(path, run_metadata, is_contested);
        self.journal.record_write(path, write_record);
    }

    fn build_write_record(
        &self,
        path: &Path,
        run_metadata: &Metadata,
        is_contested: bool,
    ) -> WriteRecord {
        let run = &self.start.run;
        let previous =
            self.journal.last_write(path).filter(|previous| previous.parent == run.parent);
        let is_new = |ancestor: &&Path| {
            self.created_folders.contains(*ancestor)
                || self.is_hidden_from_run(ancestor)
                || self.user_folder.join(ancestor).symlink_metadata().is_err()
        };
        let created_root =
            path.ancestors().filter(|it| it.file_name().is_some()).filter(is_new).last();
        let created_root = created_root
            .map(path_key)
            .or_else(|| previous.and_then(|previous| previous.created_root.clone()));

        WriteRecord {
            run: run.id.clone(),
            parent: run.parent.clone(),
            time: to_unix_nanos(SystemTime::now()),
            // Never hide a database, such as MLflow's, because later trials add to it.
            created_root: created_root
                .filter(|_| !is_sqlite_database(&self.changes_dir.join(path), run_metadata)),
            is_contested: is_contested || previous.is_some_and(|previous| previous.is_contested),
        }
    }
}
