//! Brings the changes of a run that has ended to the user's folder.
//!
//! What it has added to the end of a file is added to that file as it is now, so a log keeps the lines of all runs. Other
//! files are replaced. If the run has not seen the version that it replaces, that one is kept in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io::{self, BufRead, BufReader, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::sys::statvfs::statvfs;

use super::appends::appended;
use super::journal::{Journal, Written};
use super::tree::{copy_file, make_like, real_in};
use super::{Found, MOVED, Start, Time, Working, is_database, key, time, time_of, upper_in};
use crate::exec::namespace::{hide, is_hidden, is_opaque};
use crate::exec::start::copy_over;
use crate::tasks::run_folder::notes::Notes;

/// A larger version is kept only while a fifth of the disk is free.
const ALWAYS_KEPT_BYTES_MAX: u64 = 16 << 20;
/// What SQLite adds to the name of a database for its further files.
const JOURNALS: [&str; 3] = ["-wal", "-shm", "-journal"];

struct Merge<'a> {
    folder: &'a Path,
    own: &'a Path,
    upper: PathBuf,
    kept: PathBuf,
    /// The masks of the runs that go on.
    masks: Vec<PathBuf>,
    /// Whether no run goes on, with or without a mask.
    is_last: bool,
    start: &'a Start,
    journal: Journal,
    notes: &'a Notes,
    /// The files that the run has opened for appending, if that is known, and the length of its own version before that.
    appended: Option<BTreeMap<PathBuf, Option<u64>>>,
    /// The folders that are new in the user's folder.
    created: BTreeSet<PathBuf>,
    /// The databases of this run that have not replaced those of others.
    refused: BTreeSet<String>,
}

/// `own`: the run's folder in the ledger, which must be locked. A file that fails does not keep back the others.
pub(super) fn merge(of: &Working, own: &Path, start: &Start, notes: &Notes) -> io::Result<()> {
    let masks = of.runs().into_iter().filter(|run| run != own).map(|run| run.join("mask"));
    let mut merge = Merge {
        folder: &of.folder,
        own,
        upper: upper_in(own, &of.folder, start),
        kept: of.ledger.join("kept").join(&start.run.id),
        masks: masks.filter(|mask| mask.exists()).collect(),
        is_last: of.runs().len() == 1,
        start,
        journal: Journal::read(&of.ledger),
        notes,
        appended: appended(own),
        created: BTreeSet::new(),
        refused: BTreeSet::new(),
    };
    let mut entries = Vec::new();
    merge.list(Path::new(""), &mut entries)?;
    merge.delete_all(&entries);
    let mut result = Ok(());
    for (path, file) in &entries {
        let named = |error| io::Error::other(format!("`{}`: {error}", path.display()));
        result = result.and(merge.bring(path, file).map_err(named));
    }
    result.and(merge.journal.write(&of.ledger))
}

impl Merge<'_> {
    /// What the run has, in order. A link to a shared file that it has copied or renamed becomes a copy of that file.
    fn list(&self, folder: &Path, entries: &mut Vec<(PathBuf, Metadata)>) -> io::Result<()> {
        let inside = fs::read_dir(self.upper.join(folder))?;
        let inside = inside.map(|entry| Ok(folder.join(entry?.file_name())));
        for path in inside.collect::<io::Result<BTreeSet<_>>>()? {
            let own = self.upper.join(&path);
            if let Ok(target) = fs::read_link(&own)
                && let Ok(former) = target.strip_prefix(real_in(self.own))
            {
                if former == path {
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
            let file = own.symlink_metadata()?;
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
        let mask = self.own.join("mask");
        // A restart of the host deletes the mask.
        if !self.start.is_overlay || !mask.exists() {
            return self.found(path).is_none();
        }
        path.ancestors().any(|it| mask.join(it).symlink_metadata().is_ok_and(|it| is_hidden(&it)))
    }

    /// Whether a file of the user's folder is still the one that was there at the start.
    fn is_as_found(&self, path: &Path, real: &Metadata) -> bool {
        match self.found(path) {
            Some(found) => found.inode == real.ino() && found.is_like(real),
            None => changed(real) < self.start.time,
        }
    }

    fn delete_all(&mut self, entries: &[(PathBuf, Metadata)]) {
        let start = self.start;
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
        let is_untouched = self.found(path).is_some_and(|found| {
            let is_same =
                |modified| modified == Found::of(file).modified && found.bytes == file.len();
            found.copy.is_some_and(|(inode, time)| {
                inode == file.ino() && (file.is_dir() || is_same(time))
            })
        });
        // Nobody listens at a socket or a pipe any more.
        if is_untouched || !(file.is_dir() || file.is_file() || file.is_symlink()) {
            return Ok(());
        }
        let name = key(path);
        let database = JOURNALS.iter().find_map(|suffix| name.strip_suffix(suffix));
        if database.is_some_and(|database| self.refused.contains(database)) {
            return self.keep(&from, path).map(drop);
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
        match real {
            Some(_) if file.is_dir() => Ok(()),
            None if file.is_dir() => {
                self.created.insert(path.to_owned());
                make_like(&to, file)
            }
            _ if is_cache => self.put(&from, &to),
            None => {
                self.record(path, file, false);
                self.put(&from, &to)
            }
            Some(real) => self.replace(path, file, &real),
        }
    }

    fn put(&self, from: &Path, to: &Path) -> io::Result<()> {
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
                return self.append(path, base);
            }
            if common.bytes == file.len() && common.bytes == real.len() {
                if is_unseen {
                    self.record(path, file, false);
                }
                // It may have another time or mode. Only the owner can set them.
                let _ = File::open(&to).and_then(|it| it.set_modified(file.modified()?));
                let _ = fs::set_permissions(&to, file.permissions());
                return Ok(());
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
        if is_contested {
            let has_room = || {
                let disk = statvfs(self.own);
                disk.is_ok_and(|disk| disk.blocks_available() > disk.blocks() / 5)
            };
            let kept = match is_news && (real.len() <= ALWAYS_KEPT_BYTES_MAX || has_room()) {
                true => format!(
                    ", whose version is kept for a week as `{}`",
                    self.keep(&to, path)?.display()
                ),
                false => String::new(),
            };
            self.notes.add(format!(
                "warning: this run has replaced `{shown}` of {who}{kept}; write each run's results to $CLUSTER_OUTPUT_DIR"
            ));
        }
        self.put(&from, &to)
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
    fn append(&mut self, path: &Path, base: u64) -> io::Result<()> {
        let from = self.upper.join(path);
        let (mut own, mut real) =
            (File::open(&from)?, File::options().append(true).open(self.folder.join(path))?);
        let length = real.metadata()?.len();
        own.seek(SeekFrom::Start(base))?;
        io::copy(&mut own, &mut real)?;
        self.journal.appended(path, changed(&real.metadata()?), length);
        // If this worker ends now, the next merge must neither add it again nor take it for deleted.
        fs::remove_file(&from)?;
        symlink(real_in(self.own).join(path), from)
    }
}

/// How far two files are the same.
struct Common {
    bytes: u64,
    /// The bytes up to the end of the last whole line among them.
    lines: u64,
}

impl Common {
    fn of(one: &Path, other: &Path, limit: u64) -> io::Result<Self> {
        let open = |path| {
            File::open(path).map(|it| BufReader::with_capacity(1 << 16, io::Read::take(it, limit)))
        };
        let (mut one, mut other, mut common) =
            (open(one)?, open(other)?, Self { bytes: 0, lines: 0 });
        loop {
            let (left, right) = (one.fill_buf()?, other.fill_buf()?);
            let most = left.len().min(right.len());
            let same = match left[..most] == right[..most] {
                true => most,
                false => left.iter().zip(right).take_while(|(left, right)| left == right).count(),
            };
            if let Some(end) = left[..same].iter().rposition(|byte| *byte == b'\n') {
                common.lines = common.bytes + end as u64 + 1;
            }
            common.bytes += same as u64;
            if same == 0 || same < most {
                return Ok(common);
            }
            one.consume(same);
            other.consume(same);
        }
    }
}

/// The length of the first line of a run's table, if that has names and is in the other table already.
fn repeated_header(path: &Path, file: &Metadata, common: &Common) -> io::Result<u64> {
    let mut line = Vec::new();
    BufReader::new(io::Read::take(File::open(path)?, common.lines)).read_until(b'\n', &mut line)?;
    let is_table = path.extension().is_some_and(|suffix| suffix == "csv" || suffix == "tsv");
    let is_number = |cell: &str| cell.trim().parse::<f64>().is_ok();
    let has_names = !String::from_utf8_lossy(&line).split([',', ';', '\t']).any(is_number);
    let length = line.len() as u64;
    Ok(if is_table && has_names && length < file.len() { length } else { 0 })
}

/// Whether the first `length` bytes of a file are more than one line.
fn has_rows(path: &Path, length: u64) -> io::Result<bool> {
    let mut begun = BufReader::new(io::Read::take(File::open(path)?, length));
    begun.skip_until(b'\n')?;
    Ok(!begun.fill_buf()?.is_empty())
}

fn ends_line(path: &Path, file: &Metadata) -> bool {
    let (mut last, at) = ([0], file.len().saturating_sub(1));
    File::open(path).and_then(|file| file.read_exact_at(&mut last, at)).is_ok() && last == *b"\n"
}

/// When a file, its name or its mode was last changed.
fn changed(file: &Metadata) -> Time {
    time(file.ctime(), file.ctime_nsec())
}

/// Readers never see a part of the file.
fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            let draft = to.with_file_name(format!(".cohort-{}", std::process::id()));
            let copied = match fs::read_link(from) {
                Ok(target) => symlink(target, &draft),
                Err(_) => copy_file(from, &draft),
            };
            let moved = copied.and_then(|()| fs::rename(&draft, to));
            moved.inspect_err(|_| drop(fs::remove_file(&draft)))?;
            fs::remove_file(from)
        }
        renamed => renamed,
    }
}
