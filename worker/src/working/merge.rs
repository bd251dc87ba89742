//! Brings the changes of a run that has ended to the user's folder.
//!
//! What it has added to the end of a file is added to that file as it is now, so a log keeps the lines of all runs. Other
//! files are replaced. If the run has not seen the version that it replaces, that one is kept in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use api::spec::command::Apart;

use super::appends::appended;
use super::compare::{Common, ends_line, has_rows, repeated_header};
use super::journal::{Journal, Written};
use super::synced::Synced;
use super::tree::{changed, copy_file, has_room_for, make_like, move_file, real_in};
use super::{Found, MOVED, Start, Time, Working, is_database, key, time_of, upper_in};
use crate::exec::namespace::{hide, is_hidden, is_opaque};
use crate::exec::start::copy_over;
use crate::tasks::run_folder::notes::Notes;

/// What SQLite adds to the name of a database for its further files.
const JOURNALS: [&str; 3] = ["-wal", "-shm", "-journal"];

struct Merge<'a> {
    of: &'a Working,
    folder: &'a Path,
    own: &'a Path,
    upper: PathBuf,
    kept: PathBuf,
    /// The masks of the runs that go on.
    masks: Vec<PathBuf>,
    /// Whether no run goes on, with or without a mask.
    is_last: bool,
    /// The run goes on, so its files are copied instead of moved.
    is_early: bool,
    start: &'a Start,
    journal: Journal,
    synced: Synced,
    notes: &'a Notes,
    /// The files that the run has opened for appending, if that is known, and the length of its own version before that.
    appended: Option<BTreeMap<PathBuf, Option<u64>>>,
    /// The folders that are new in the user's folder.
    created: BTreeSet<PathBuf>,
    /// The files of this run that have not replaced those of others.
    refused: BTreeSet<String>,
}

/// `own`: the run's folder in the ledger, which must be locked. A file that fails does not keep back the others.
pub(super) fn merge(of: &Working, own: &Path, start: &Start, notes: &Notes) -> io::Result<()> {
    Merge::new(of, own, start, notes).run().map(drop)
}

/// Copies the changes of a run that goes on. Returns the files that must wait for its end, because others use theirs.
pub(super) fn publish(of: &Working, start: &Start, notes: &Notes) -> io::Result<Vec<String>> {
    Merge { is_early: true, ..Merge::new(of, &of.own, start, notes) }.run()
}

impl<'a> Merge<'a> {
    fn new(of: &'a Working, own: &'a Path, start: &'a Start, notes: &'a Notes) -> Self {
        let masks = of.runs().into_iter().filter(|run| run != own).map(|run| run.join("mask"));
        Self {
            of,
            folder: &of.folder,
            own,
            upper: upper_in(own, &of.folder, start),
            kept: of.ledger.join("kept").join(&start.run.id),
            masks: masks.filter(|mask| mask.exists()).collect(),
            is_last: of.runs().len() == 1,
            is_early: false,
            start,
            journal: Journal::read(&of.ledger),
            synced: Synced::read(own),
            notes,
            appended: appended(own),
            created: BTreeSet::new(),
            refused: BTreeSet::new(),
        }
    }

    fn run(mut self) -> io::Result<Vec<String>> {
        let mut entries = Vec::new();
        self.list(Path::new(""), &mut entries)?;
        self.delete_all(&entries);

        let mut result = Ok(());
        for (path, file) in &entries {
            let named = |error| io::Error::other(format!("`{}`: {error}", path.display()));
            result = result.and(self.bring(path, file).map_err(named));
        }

        if self.is_early {
            result = result.and(self.synced.write(self.own));
        }
        result.and(self.journal.write(&self.of.ledger))?;
        Ok(Vec::from_iter(self.refused))
    }

    /// What the run has, in order. A link to a shared file that it has copied or renamed becomes a copy of that file.
    fn list(&self, folder: &Path, entries: &mut Vec<(PathBuf, Metadata)>) -> io::Result<()> {
        let inside = fs::read_dir(self.upper.join(folder))?;
        let inside = inside.map(|entry| Ok(folder.join(entry?.file_name())));
        for path in inside.collect::<io::Result<BTreeSet<_>>>()? {
            let own = self.upper.join(&path);
            if let Ok(target) = fs::read_link(&own)
                && let Ok(former) = target.strip_prefix(real_in(self.own))
            {
                if former == path || self.is_early {
                    continue;
                }
                self.notes.add(format!(
                    "warning: this run has copied or moved only a link from `{0}` to `{1}`, so what it has written to \
                     `{1}` has changed `{0}`; copy with `cp -L`, or use --shared-folder",
                    former.display(),
                    path.display()
                ));
                let former = self.folder.join(former);
                fs::remove_file(&own)?;
                if former.is_dir() { copy_over(&former, &own) } else { copy_file(&former, &own) }?;
            }
            let file = match own.symlink_metadata() {
                Err(error) if self.is_early && error.kind() == ErrorKind::NotFound => continue,
                found => found?,
            };
            entries.push((path.clone(), file.clone()));
            if file.is_dir() {
                // Nothing could be moved out of a read-only folder.
                fs::set_permissions(&own, fs::Permissions::from_mode(file.mode() | 0o700))?;
                self.list(&path, entries)?;
            }
        }
        Ok(())
    }

    fn found(&self, path: &Path) -> Option<&Found> {
        self.start.found.get(&key(path))
    }

    /// Whether the run could not see what the user's folder has at a path.
    fn is_unseen(&self, path: &Path) -> bool {
        if self.synced.mirrored(path).is_some() {
            return false;
        }
        let mask = self.own.join("mask");
        // A restart of the host deletes the mask.
        if !self.start.is_overlay || !mask.exists() {
            return self.found(path).is_none();
        }
        path.ancestors().any(|it| mask.join(it).symlink_metadata().is_ok_and(|it| is_hidden(&it)))
    }

    /// Whether a file of the user's folder is still the one that was there at the start.
    fn is_as_found(&self, path: &Path, real: &Metadata) -> bool {
        match self.synced.mirrored(path).or(self.found(path)) {
            Some(found) => found.is_same(real),
            None => changed(real) < self.start.time,
        }
    }

    fn delete_all(&mut self, entries: &[(PathBuf, Metadata)]) {
        let start = self.start;
        // The overlay need not have a mark for a file that the run has published, and then deleted.
        for path in self.synced.published() {
            if self.upper.join(&path).symlink_metadata().ok().is_none_or(|own| is_hidden(&own)) {
                self.delete(&path, start.time);
                self.synced.forget(&path);
            }
        }

        let moved = self.own.join(MOVED).metadata().and_then(|it| it.modified()).map(time_of).ok();
        for (path, file) in entries.iter().filter(|_| start.is_overlay) {
            if is_hidden(file) {
                // All marks are one inode, which each deletion changes. It was created at the first one.
                let first = file.created().map_or(start.time, time_of);
                self.delete(path, moved.map_or(first, |moved| moved.min(first)));
            } else if file.is_dir() && is_opaque(&self.upper.join(path)) {
                // The kernel marks every new folder so, not only one that replaces another.
                self.delete(path, start.time);
            }
        }
        for path in start.found.keys().map(Path::new).filter(|_| !start.is_overlay) {
            // A name that is not UTF-8 is not found in either folder.
            if self.upper.join(path).symlink_metadata().is_err() {
                self.delete(path, start.time);
            }
        }
    }

    /// Deletes what the run has seen at a path, unless that has changed after `when`.
    fn delete(&mut self, path: &Path, when: Time) {
        let at = self.folder.join(path);
        let Ok(real) = at.symlink_metadata() else { return };
        let is_still_there = self
            .upper
            .join(path)
            .symlink_metadata()
            .is_ok_and(|own| own.is_file() || own.is_symlink());
        if is_still_there && self.synced.contains(path) {
            return;
        }
        // A database that stays needs its journal.
        let name = key(path);
        let database = JOURNALS.iter().find_map(|suffix| name.strip_suffix(suffix));
        if self.is_unseen(path) || database.is_some_and(|it| self.is_only_linked(Path::new(it))) {
            return;
        }
        let is_shared = self.found(path).is_some_and(|found| found.is_shared);
        let is_linked = self.is_only_linked(path);
        // If the run has moved it, `moves.rs` has made a copy.
        let may_go = self.start.is_overlay && self.appended.is_some() && real.is_file();
        let deleted = if is_linked && may_go && !self.is_last {
            Err(io::Error::other(
                "other runs may be using it; delete it yourself, or use --shared-folder",
            ))
        } else if is_linked && !may_go || real.is_dir() && is_shared {
            Err(io::Error::other(
                "this run had only a link to it, which leads nowhere if it was moved out of the folder; \
                 delete it yourself, or use --shared-folder",
            ))
        } else if real.is_dir() {
            for entry in fs::read_dir(&at).into_iter().flatten().flatten() {
                self.delete(&path.join(entry.file_name()), when);
            }
            // It stays if others have written to it, or the run has made it again.
            if !self.upper.join(path).is_dir() {
                let _ = fs::remove_dir(&at);
            }
            return;
        } else if changed(&real) >= when && !self.is_as_found(path, &real) {
            Err(io::Error::other("it has changed meanwhile, and this run may not have seen that"))
        } else if is_linked {
            self.keep_database(path)
        } else if is_shared {
            // The run has put something else in the place of the link.
            self.keep(&at, path).map(drop)
        } else {
            fs::remove_file(&at)
        };
        match deleted {
            Ok(()) => self.journal.deleted(path),
            Err(error) => self.notes.add(format!("`{}` is not deleted: {error}", at.display())),
        }
    }

    /// Whether the run has had a link at a path, and has written nothing in its place.
    fn is_only_linked(&self, path: &Path) -> bool {
        let own = self.upper.join(path).symlink_metadata();
        self.found(path).is_some_and(|found| found.is_shared)
            && !own.is_ok_and(|own| own.is_file() || own.is_dir())
    }

    /// Deletes a database, of which an archive of the run would have only a link.
    fn keep_database(&self, path: &Path) -> io::Result<()> {
        let kept = self.keep(&self.folder.join(path), path)?;
        for journal in JOURNALS.map(|suffix| PathBuf::from(key(path) + suffix)) {
            let at = self.folder.join(&journal);
            if at.exists() {
                self.keep(&at, &journal)?;
            }
        }
        self.notes.add(format!(
            "this run has deleted or moved the database `{}`; it is kept for a week as `{}`",
            path.display(),
            kept.display()
        ));
        Ok(())
    }

    /// Moves a file to the ledger. Returns where it is.
    fn keep(&self, file: &Path, path: &Path) -> io::Result<PathBuf> {
        let to = self.kept.join(path);
        fs::create_dir_all(to.parent().unwrap_or(&to))?;
        move_file(file, &to).map(|()| to)
    }

    fn bring(&mut self, path: &Path, file: &Metadata) -> io::Result<()> {
        let (from, to) = (self.upper.join(path), self.folder.join(path));
        let is_untouched = self.synced.is_untouched(self.start, path, file);
        // Nobody listens at a socket or a pipe any more.
        if is_untouched || !(file.is_dir() || file.is_file() || file.is_symlink()) {
            return Ok(());
        }
        let name = key(path);
        let database = JOURNALS.iter().find_map(|suffix| name.strip_suffix(suffix));
        if database.is_some_and(|database| self.refused.contains(database)) {
            return if self.is_early { Ok(()) } else { self.keep(&from, path).map(drop) };
        }
        let mut real = to.symlink_metadata().ok();
        if real.as_ref().is_some_and(|real| real.is_dir() != file.is_dir()) {
            self.delete(path, self.start.time);
            // Something else may be there still. Then the run's own cannot take its place.
            real = match fs::remove_dir(&to) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => None,
            };
        }
        // Python writes the same files for all runs.
        let is_cache = path.iter().any(|part| part == "__pycache__");
        if real.is_none() && !is_cache {
            // Fails if a folder above it is hidden already.
            self.masks.iter().for_each(|mask| drop(hide(&mask.join(path))));
        }
        let brought = match real {
            Some(_) if file.is_dir() => Ok(()),
            None if file.is_dir() => {
                self.created.insert(path.to_owned());
                make_like(&to, file)
            }
            _ if is_cache => self.put(&from, &to, file),
            None => {
                self.record(path, file, false);
                self.put(&from, &to, file)?;
                self.of.record_version(&mut self.journal, &self.start.run, path, Vec::new())
            }
            Some(real) => self.replace(path, file, &real),
        };
        if brought.is_ok() && self.is_early && !file.is_dir() && !self.refused.contains(&name) {
            self.synced.record(path, &from, file, Some(&to.symlink_metadata()?))?;
        }
        brought
    }

    /// Copies a file of a run that goes on. What the run has appended since it was listed as `file` is left for later.
    fn snapshot(&self, from: &Path, file: &Metadata) -> io::Result<PathBuf> {
        let draft = self.own.join("snapshot");
        let _ = fs::remove_file(&draft);
        if let Ok(target) = fs::read_link(from) {
            return symlink(target, &draft).map(|()| draft);
        }
        let mut copy = File::create_new(&draft)?;
        io::copy(&mut File::open(from)?.take(file.len()), &mut copy)?;
        copy.set_permissions(file.permissions())?;
        copy.set_modified(file.modified()?)?;
        Ok(draft)
    }

    fn put(&self, from: &Path, to: &Path, file: &Metadata) -> io::Result<()> {
        let snapshot = self.is_early.then(|| self.snapshot(from, file)).transpose()?;
        let from = snapshot.as_deref().unwrap_or(from);
        // The copy of the folder ends with the run.
        if let Ok(target) = fs::read_link(from)
            && let Ok(inside) = target.strip_prefix(&self.upper)
        {
            fs::remove_file(from)?;
            symlink(self.folder.join(inside), from)?;
        }
        // Another run may have deleted it.
        fs::create_dir_all(to.parent().unwrap_or(to))?;
        move_file(from, to)
    }

    /// Call this before the file is moved.
    fn record(&mut self, path: &Path, file: &Metadata, is_contested: bool) {
        let written = self.written(path, file, is_contested);
        self.journal.wrote(path, written);
    }

    fn written(&self, path: &Path, file: &Metadata, is_contested: bool) -> Written {
        let run = &self.start.run;
        let former = self.journal.writer(path).filter(|former| former.parent == run.parent);
        let is_new = |above: &&Path| {
            self.created.contains(*above)
                || self.is_unseen(above)
                || self.folder.join(above).symlink_metadata().is_err()
        };
        let top = path.ancestors().filter(|it| it.file_name().is_some()).filter(is_new).last();
        let top = top.map(key).or_else(|| former.and_then(|former| former.top.clone()));
        Written {
            run: run.id.clone(),
            parent: run.parent.clone(),
            time: time_of(SystemTime::now()),
            // Later trials add to a database, such as that of MLflow.
            top: top.filter(|_| !is_database(&self.upper.join(path), file)),
            is_contested: is_contested || former.is_some_and(|former| former.is_contested),
        }
    }

    /// The run has a file or link, and the user's folder has one, too.
    fn replace(&mut self, path: &Path, file: &Metadata, real: &Metadata) -> io::Result<()> {
        let (from, to) = (self.upper.join(path), self.folder.join(path));
        let (is_unseen, is_as_found) = (self.is_unseen(path), self.is_as_found(path, real));
        let shown = to.display();
        if file.is_file() && real.is_file() {
            // It was opened for writing, and not changed.
            if !is_as_found && self.found(path).is_some_and(|found| found.is_like(file)) {
                return Ok(());
            }
            let is_appended = self.appended.as_ref().map(|all| all.contains_key(path));
            let begun = self.appended.as_ref().and_then(|all| *all.get(path)?);
            let is_log = is_appended.unwrap_or(path.extension().is_some_and(|it| it == "log"));
            if is_log && let Some(base) = self.synced.unchanged_prefix(path, &from)? {
                return self.append(path, base, file);
            }
            let common = Common::of(&from, &to, u64::MAX)?;
            let base = match is_unseen {
                // Those who share a log write at most its header first.
                true if has_rows(&from, begun.unwrap_or(0))? => None,
                true if is_log => Some(repeated_header(&from, file, &common)?),
                true => None,
                // Any file begins with an empty one.
                false
                    if is_appended == Some(false)
                        && self.found(path).is_some_and(|it| it.bytes == 0) =>
                {
                    None
                }
                false => self.base(path, file, real, &common, is_log)?,
            };
            if let Some(base) = base.filter(|base| *base < file.len()) {
                if begun.is_some_and(|length| is_unseen || base < length.min(real.len())) {
                    // Only the program knows whether it would have left the lines of others.
                    let written = self.written(path, file, true);
                    self.journal.mixed(path, written);
                    self.notes.add(format!(
                        "warning: this run has begun `{shown}` anew and then appended to it; others have written to it, too, \
                         so it has the lines of all; write each run's results to $CLUSTER_OUTPUT_DIR, or create a shared \
                         log before the runs start"
                    ));
                } else if base < real.len() && (is_unseen || is_appended != Some(true)) {
                    self.notes.add(format!(
                        "others have written to `{shown}`, too: the lines of this run are added to its end"
                    ));
                }
                return self.append(path, base, file);
            }
            if common.bytes == file.len() && common.bytes == real.len() {
                let run = &self.start.run;
                let owners = self.of.version_owners(&self.journal, run, path);
                if is_unseen || run.apart == Apart::Trial && owners.is_empty() {
                    self.record(path, file, false);
                }
                // It may have another time or mode. Only the owner can set them.
                let _ = File::open(&to).and_then(|it| it.set_modified(file.modified()?));
                let _ = fs::set_permissions(&to, file.permissions());
                return self.of.record_version(&mut self.journal, run, path, owners);
            }
            if base.is_some() {
                return Ok(());
            }
        } else if fs::read_link(&from).is_ok_and(|own| fs::read_link(&to).is_ok_and(|it| it == own))
        {
            return Ok(());
        }
        let run = &self.start.run;
        let is_news = is_unseen || !is_as_found;
        let other = self.journal.writer(path).filter(|it| {
            it.run != run.id && (it.parent == run.parent || it.time >= self.start.time)
        });
        let is_in_use = other.is_some_and(|other| self.of.running_ids().contains(&other.run));
        if self.is_early && (is_in_use || is_news && is_database(&to, real)) {
            self.refused.insert(key(path));
            return Ok(());
        }
        let other = other.map(|other| format!("`{}`", other.run));
        let is_contested = is_news || other.is_some();
        let who = other.unwrap_or_else(|| "another program".into());
        if is_news && is_database(&to, real) {
            // Others may have it open.
            let kept = self.keep(&from, path)?;
            self.refused.insert(key(path));
            if let Some(former) = self.journal.writer(path).cloned() {
                self.journal.wrote(path, Written { is_contested, ..former });
            }
            self.notes.add(format!(
                "warning: {who} has written the database `{shown}`, too, so that of this run is kept for a week as `{}`; \
                 runs share a database if it exists before they start",
                kept.display()
            ));
            return Ok(());
        }
        self.record(path, file, is_contested);

        let is_superseded = !is_news && !self.synced.overwritten.contains(&key(path));
        let mut kept = self.of.set_version_aside(&mut self.journal, run, path, is_superseded)?;
        if kept.is_none() && is_news && has_room_for(self.own, real.len()) {
            kept = Some(self.keep(&to, path)?);
        }
        if is_contested {
            let kept =
                kept.map(|it| format!(", whose version is kept for a week as `{}`", it.display()));
            self.notes.add(format!(
                "warning: this run has replaced `{shown}` of {who}{}; write each run's results to $CLUSTER_OUTPUT_DIR",
                kept.unwrap_or_default()
            ));
        }
        self.put(&from, &to, file)?;
        self.of.record_version(&mut self.journal, run, path, Vec::new())
    }

    /// The length that a file had when the run began to append to it. `None`: the run has rewritten it.
    fn base(
        &self,
        path: &Path,
        file: &Metadata,
        real: &Metadata,
        common: &Common,
        is_log: bool,
    ) -> io::Result<Option<u64>> {
        let (from, to) = (self.upper.join(path), self.folder.join(path));
        // The run has rewritten a file that it had published, and others have changed that since.
        if self.synced.contains(path) && !self.is_as_found(path, real) {
            return Ok(None);
        }
        // The overlay has copied it at the first write.
        let copied = file.created().map_or(self.start.time, time_of);
        if changed(real) < copied || self.is_as_found(path, real) {
            let is_longer = common.bytes == real.len() && file.len() > real.len();
            let is_added = is_longer && (is_log || real.len() > 0 || ends_line(&from, file));
            return Ok((is_added && !is_database(&to, real)).then_some(real.len()));
        }
        let at_start = self.found(path).filter(|it| it.inode == real.ino()).map(|it| it.bytes);
        let at_copy = self.journal.length_at(path, copied);
        // Another program may have created it since the start.
        let known = at_start.or(at_copy).or((is_log && self.found(path).is_none()).then_some(0));
        let Some(least) = known.filter(|least| *least <= common.bytes) else {
            return Ok(None);
        };
        // Two runs may have added the same line.
        let base = Common::of(&from, &to, at_copy.unwrap_or(u64::MAX))?.lines.max(least);
        // Additions need not be whole lines.
        let base = at_copy.filter(|length| *length <= common.bytes).unwrap_or(base);
        // Otherwise both may have written files that only begin alike.
        let is_text =
            ends_line(&from, file) || base > 0 && Common::of(&from, &to, base)?.lines == base;
        Ok(((is_log || is_text) && !is_database(&to, real)).then_some(base))
    }

    /// Adds what the run's file has after `base`.
    fn append(&mut self, path: &Path, base: u64, file: &Metadata) -> io::Result<()> {
        let from = self.upper.join(path);
        let (mut own, mut real) =
            (File::open(&from)?, File::options().append(true).open(self.folder.join(path))?);
        let length = real.metadata()?.len();
        own.seek(SeekFrom::Start(base))?;
        io::copy(&mut own.take(file.len().saturating_sub(base)), &mut real)?;
        self.journal.appended(path, changed(&real.metadata()?), length);
        if self.is_early {
            return Ok(());
        }
        // If this worker ends now, the next merge must neither add it again nor take it for deleted.
        fs::remove_file(&from)?;
        symlink(real_in(self.own).join(path), from)
    }
}
