//! Handles paths such as `../results` for a run that works in a copy of the user's folder.
//!
//! The copy has its own parent folders, the *mirrors*, which hold links to the entries of the real
//! ones. Writes through these links reach the real files at once. An entry that the run creates next
//! to the links exists only in the mirror, so it is moved to the real folder when the run ends.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use super::appends::read_append_log;
use super::compare::{CommonPrefix, has_multiple_lines, repeated_header_len};
use super::merge::SQLITE_SUFFIXES;
use super::tree::{MAX_FOLDER_ENTRIES, change_time, create_dir_like};
use super::{StartSnapshot, WorkingFolder, copy_path, is_sqlite_database, path_key};
use crate::exec::start::copy_over;
use crate::file_copy::{copy_file, move_file};
use crate::tasks::run_folder::notes::LogNotes;

impl WorkingFolder {
    /// Fills the mirrors with links to the real entries.
    pub(super) fn link_parent_folders(&self) {
        for parent in self.user_folder.ancestors().skip(1) {
            let mirror = copy_path(&self.run_dir, parent);
            let entries = fs::read_dir(parent).into_iter().flatten().flatten();
            for name in entries.take(MAX_FOLDER_ENTRIES).map(|entry| entry.file_name()) {
                // This fails for the folder that leads to the copy, which already exists.
                let _ = symlink(parent.join(".").join(&name), mirror.join(&name));
            }
        }
    }

    /// Moves a finished run's entries from the mirrors to the real folders. The ledger must be
    /// locked. A failure in one entry does not block the others.
    pub(super) fn merge_parent_folders(
        &self,
        run_dir: &Path,
        start: &StartSnapshot,
        notes: &LogNotes,
    ) -> io::Result<()> {
        let run_name = run_dir.file_name().unwrap_or_default().display();
        let merger = ParentMerger {
            run_dir,
            start,
            notes,
            backup_dir: self.ledger_dir.join(format!("kept/{run_name}.parents")),
            appended_files: read_append_log(run_dir),
        };

        // Links are resolved first, while their targets are still the versions that the run saw.
        let mut entries = Vec::new();
        for child in self.user_folder.ancestors() {
            let Some(parent) = child.parent() else { break };
            for path in merger.list_mirror(parent)?.into_iter().filter(|path| path != child) {
                merger.collect(path, &mut entries)?;
            }
        }

        // This too is decided first, because a new database takes its auxiliary files along.
        let (withheld, entries): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .partition(|(path, metadata)| metadata.is_file() && is_part_of_database(path));

        let mut result = withheld.iter().try_for_each(|(path, _)| merger.withhold(path));
        for (path, metadata) in &entries {
            let add_path = |error| io::Error::other(format!("`{}`: {error}", path.display()));
            result = result.and(merger.merge_entry(path, metadata).map_err(add_path));
        }
        result
    }
}

/// All paths that its methods take are real paths, not those in the mirrors.
struct ParentMerger<'a> {
    run_dir: &'a Path,
    start: &'a StartSnapshot,
    notes: &'a LogNotes,
    backup_dir: PathBuf,
    /// The files that the run opened for appending, if known. See [`read_append_log`].
    appended_files: Option<BTreeMap<PathBuf, Option<u64>>>,
}

impl ParentMerger<'_> {
    fn list_mirror(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = store::nfs::read_dir(&copy_path(self.run_dir, folder))?;
        entries.map(|entry| Ok(folder.join(entry?.file_name()))).collect()
    }

    /// Lists the run's entries at and below `path`, each folder before its children.
    fn collect(&self, path: PathBuf, entries: &mut Vec<(PathBuf, Metadata)>) -> io::Result<()> {
        let mirrored = copy_path(self.run_dir, &path);
        if let Ok(target) = fs::read_link(&mirrored) {
            if target == path {
                return Ok(());
            }
            self.resolve_link(&mirrored, &target)?;
        }

        let metadata = mirrored.symlink_metadata()?;
        entries.push((path.clone(), metadata.clone()));
        if metadata.is_dir() {
            // Files cannot be moved out of a read-only folder.
            fs::set_permissions(&mirrored, Permissions::from_mode(metadata.mode() | 0o700))?;
            for child in self.list_mirror(&path)? {
                self.collect(child, entries)?;
            }
        }
        Ok(())
    }

    /// Replaces a link that would mean something else in the real folder.
    fn resolve_link(&self, link: &Path, target: &Path) -> io::Result<()> {
        // The run's copy is about to be deleted.
        if let Ok(relative_target) = target.strip_prefix(copy_path(self.run_dir, Path::new("/"))) {
            fs::remove_file(link)?;
            return symlink(Path::new("/").join(relative_target), link);
        }

        // The `.` component marks a link that stands for a file, which the run has moved or copied.
        let has_marker = target.as_os_str().as_bytes().windows(3).any(|part| part == b"/./");
        if !has_marker || !target.is_absolute() || !target.exists() {
            return Ok(());
        }

        self.notes.add(format!(
            "warning: `{}` has moved or copied only a link to `{}`, so the original stays in place",
            self.start.run.id,
            target.canonicalize()?.display()
        ));
        fs::remove_file(link)?;
        if target.is_dir() { copy_over(target, link) } else { copy_file(target, link) }
    }

    fn merge_entry(&self, path: &Path, metadata: &Metadata) -> io::Result<()> {
        let mirrored = copy_path(self.run_dir, path);
        if metadata.is_dir() {
            // If this fails, the folder's files report it. An empty folder is no loss.
            let _ = create_dir_like(path, metadata);
            return Ok(());
        }
        // Sockets and pipes no longer have a listener.
        if !metadata.is_file() && !metadata.is_symlink() {
            return Ok(());
        }

        let Ok(existing) = path.symlink_metadata() else { return move_file(&mirrored, path) };
        if existing.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }

        if existing.is_file() && metadata.is_file() {
            let common_prefix = CommonPrefix::of_files(&mirrored, path, u64::MAX)?;
            if self.is_shared_log(path, &existing)? {
                let header_len = repeated_header_len(&mirrored, metadata, &common_prefix)?;
                return append_and_remove(&mirrored, header_len, path);
            }
            if common_prefix.bytes == metadata.len() && common_prefix.bytes == existing.len() {
                return Ok(());
            }
        }
        self.replace(path, &mirrored)
    }

    /// Returns whether the run only appended to a file that somebody else has created meanwhile.
    fn is_shared_log(&self, path: &Path, existing: &Metadata) -> io::Result<bool> {
        if change_time(existing) < self.start.time {
            return Ok(false);
        }

        let Some(appended_files) = &self.appended_files else {
            return Ok(path.extension().is_some_and(|it| it == "log"));
        };
        let Some(length_before_append) = appended_files.get(path) else { return Ok(false) };
        // A run that shares a log writes at most a header before it appends.
        let mirrored = copy_path(self.run_dir, path);
        Ok(!has_multiple_lines(&mirrored, length_before_append.unwrap_or(0))?)
    }

    /// Keeps the run's version of a database out of the way of one that others may have open.
    fn withhold(&self, path: &Path) -> io::Result<()> {
        let backup = self.create_backup_path(path)?;
        move_file(&copy_path(self.run_dir, path), &backup)?;

        self.notes.add(format!(
            "warning: `{}` belongs to a database that others may be using, so the version from `{}` \
             is kept for a week as `{}`; create a shared database before the runs start",
            path.display(),
            self.start.run.id,
            backup.display()
        ));
        Ok(())
    }

    fn replace(&self, path: &Path, mirrored: &Path) -> io::Result<()> {
        // Link or copy, so that readers find the file until its successor is renamed over it.
        let backup = self.create_backup_path(path)?;
        match fs::read_link(path) {
            Ok(target) => symlink(target, &backup)?,
            Err(_) => fs::hard_link(path, &backup).or_else(|_| copy_file(path, &backup))?,
        }

        move_file(mirrored, path)?;
        self.notes.add(format!(
            "warning: `{}` has replaced `{}`; the old file is kept for a week as `{}`",
            self.start.run.id,
            path.display(),
            backup.display()
        ));
        Ok(())
    }

    fn create_backup_path(&self, path: &Path) -> io::Result<PathBuf> {
        let backup = self.backup_dir.join(path.strip_prefix("/").unwrap_or(path));
        fs::create_dir_all(backup.parent().unwrap_or(&backup))?;
        // An interrupted merge may have left one.
        let _ = fs::remove_file(&backup);
        Ok(backup)
    }
}

/// Returns whether `path` is an existing SQLite database, or names one of its auxiliary files.
fn is_part_of_database(path: &Path) -> bool {
    let name = path_key(path);
    let database = SQLITE_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(suffix));
    let database = database.map_or(path, Path::new);
    database.metadata().is_ok_and(|metadata| is_sqlite_database(database, &metadata))
}

fn append_and_remove(from: &Path, offset: u64, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    source.seek(SeekFrom::Start(offset))?;

    let mut destination = File::options().append(true).open(to)?;
    io::copy(&mut source, &mut destination)?;
    nix::unistd::close(destination)?;
    fs::remove_file(from)
}
