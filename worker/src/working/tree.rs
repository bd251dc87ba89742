//! What a run sees as its working folder.
//!
//! With an overlay, it is at the path of the user's folder, and nothing is copied before the run writes to it. Without one, it
//! is a folder with copies of the small files and links to the large ones.
//!
//! Runs that use a database of SQLite must also have the same journal beside it. So databases are links, which SQLite
//! follows before it names its journal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use api::random::random_hex;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access, getgid, getuid};

use super::best::Objective;
use super::journal::Journal;
use super::{Found, START, Start, Time, Working, is_database, key, time_of};
use crate::exec::namespace::{self, bind, hide};
use crate::paths::{descriptor, first_names};

/// So many entries of the user's folder are looked at, the nearest first.
const ENTRIES_MAX: usize = 50_000;
/// A folder with more entries holds data, and is not looked into.
const FOLDER_ENTRIES_MAX: usize = 5_000;
/// Nor are these folders.
pub(super) const SKIPPED: [&str; 3] = [".git", "site-packages", "node_modules"];
/// Without an overlay, files are copied up to these sizes: each, and all together.
const COPIED_BYTES_MAX: (u64, u64) = (64 << 20, 256 << 20);
/// A larger version is kept only while a fifth of the disk is free.
const ALWAYS_KEPT_BYTES_MAX: u64 = 16 << 20;

/// An entry of the user's folder.
struct Entry {
    /// Relative to that folder.
    path: PathBuf,
    file: Metadata,
    /// Whether it is a folder whose entries follow.
    is_open: bool,
    is_shared: bool,
}

impl Working {
    /// Makes this process run in the folder of its run.
    pub(crate) fn enter(&self) -> io::Result<()> {
        let _alone = self.lock()?;
        let is_overlay = !self.own.join(START).exists() && self.prepare()?;
        std::env::set_current_dir(if is_overlay { self.folder.clone() } else { self.copy() })
    }

    /// Returns whether there is an overlay. The ledger must be locked.
    pub(super) fn prepare(&self) -> io::Result<bool> {
        let time = time_of(SystemTime::now());
        let hidden = Journal::read(&self.ledger).hidden_from(&self.run);
        let passed = self.passed.iter().filter_map(|path| {
            Some(path.canonicalize().ok()?.strip_prefix(&self.folder).ok()?.to_owned())
        });
        let passed: BTreeSet<PathBuf> = passed.filter(|it| it.file_name().is_some()).collect();
        let mut entries = self.entries(&hidden, &passed);
        let mounted = match self.obstacle(&entries) {
            Some(why) => Err(why),
            None => self.mount(&entries, &hidden, &passed).map_err(|error| {
                format!("this host allows no overlay of the working folder ({error})")
            }),
        };
        let mut copies = BTreeMap::new();
        if let Err(why) = &mounted {
            copies = self.fill_copy(&mut entries)?;
            eprintln!(
                "cluster: {why}, so it runs in the copy `{}`; it shares with other runs what it reaches by absolute paths, \
                 and the large files and folders, which are links there",
                self.copy().display()
            );
        }
        let is_link =
            |it: &&Entry| it.is_shared && !passed.iter().any(|own| it.path.starts_with(own));
        if let Some(names) = first_names(entries.iter().filter(is_link).map(|it| &it.path)) {
            eprintln!(
                "cluster: this run sees links to what all runs share: {names}; an archive gets only the link, so use \
                 `tar -h` or --shared-folder"
            );
        }
        let found = entries.iter().map(|Entry { path, file, is_shared, .. }| {
            let copy = copies.get(path).copied();
            (key(path), Found { is_shared: *is_shared, copy, ..Found::of(file) })
        });
        let (run, is_overlay) = (self.run.clone(), mounted.is_ok());
        let start = Start {
            run,
            time,
            is_overlay,
            found: found.collect(),
            objective: Objective::of_process(),
        };
        fs::write(self.own.join(START), serde_json::to_vec(&start)?).map(|()| is_overlay)
    }

    /// A folder comes before its entries.
    fn entries(&self, hidden: &BTreeSet<PathBuf>, passed: &BTreeSet<PathBuf>) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut folders = VecDeque::from([(None, PathBuf::new())]);
        while let Some((at, folder)) = folders.pop_front() {
            let Ok(inside) = fs::read_dir(self.folder.join(&folder)) else { continue };
            let most = at.map_or(usize::MAX, |_: usize| FOLDER_ENTRIES_MAX);
            let inside: Vec<_> = inside.flatten().take(most).collect();
            if let Some(at) = at {
                if inside.len() == most {
                    continue;
                }
                entries[at].is_open = true;
            }
            for entry in inside {
                let (name, Ok(file)) = (entry.file_name(), entry.metadata()) else { continue };
                let path = folder.join(&name);
                if hidden.contains(&path) {
                    continue;
                }
                if file.is_dir() && !passed.contains(&path) && !SKIPPED.iter().any(|it| name == *it)
                {
                    folders.push_back((Some(entries.len()), path.clone()));
                }
                // A socket or a pipe in an overlay would be another one.
                let is_special = !(file.is_dir() || file.is_file() || file.is_symlink());
                let is_shared = is_special || is_database(&entry.path(), &file);
                entries.push(Entry { path, file, is_open: false, is_shared });
            }
            if entries.len() > ENTRIES_MAX {
                break;
            }
        }
        entries
    }

    /// Why an overlay would not do, even if the host has them.
    fn obstacle(&self, entries: &[Entry]) -> Option<String> {
        if !self.is_one_process {
            return Some("the processes of this run share a working folder".into());
        }
        // An ordinary user's overlay knows only one user and one group, and cannot change the files of others.
        let own = (getuid().as_raw(), getgid().as_raw());
        let foreign = entries.iter().filter(|_| own.0 != 0).find(|Entry { path, file, .. }| {
            (file.uid(), file.gid()) != own
                && file.is_file()
                && access(&self.folder.join(path), AccessFlags::W_OK).is_ok()
        });
        foreign.map(|it| format!("`{}` belongs to another user or group", it.path.display()))
    }

    fn mount(
        &self,
        entries: &[Entry],
        hidden: &BTreeSet<PathBuf>,
        passed: &BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        // An overlay hides what is mounted in its folder.
        let mut passed: BTreeSet<PathBuf> = passed.iter().map(|it| self.folder.join(it)).collect();
        passed.extend(namespace::mounts_in(&self.folder));
        namespace::ensure()?;
        let (mask, real) = (self.make_mask()?, self.real());
        fs::create_dir_all(&real)?;
        // Otherwise a program that walks its folder could find all files again, below the folder of the cluster.
        fs::set_permissions(self.own.join("shared"), Permissions::from_mode(0o311))?;
        for Entry { path, file, is_shared, .. } in entries {
            if *is_shared {
                symlink(link_to(&self.own, path), mask.join(path))?;
            } else if file.is_dir() {
                // Now, because the kernel remembers which layers have a folder, and other runs hide their files here.
                make_like(&mask.join(path), file)?;
            }
        }
        hidden.iter().for_each(|path| drop(hide(&mask.join(path))));
        if entries.iter().any(|entry| entry.is_shared) {
            bind(&self.folder, &real)?;
        }
        let opened = passed.iter().filter_map(|path| Some((File::open(path).ok()?, path)));
        let opened: Vec<_> = opened.collect();
        make_like(&namespace::upper(&self.own), &self.folder.metadata()?)?;
        namespace::plain_overlay(&[&mask, &self.folder], &self.own, &self.folder)?;
        let shown = opened.iter().try_for_each(|(file, path)| bind(&descriptor(file), path));
        Ok(shown.inspect_err(|_| namespace::unmount(&self.folder))?)
    }

    /// The kernel refuses a layer inside of another one, and the ledger is often in the user's folder.
    fn make_mask(&self) -> io::Result<PathBuf> {
        let places = [self.own.clone(), std::env::temp_dir(), "/dev/shm".into()];
        let mut places = places.into_iter().filter_map(|place| place.canonicalize().ok());
        let place = places.find(|place| !place.starts_with(&self.folder));
        let name = format!("cohort-mask-{}", random_hex::<8>().map_err(io::Error::other)?);
        let mask = place.ok_or(io::ErrorKind::Unsupported)?.join(name);
        DirBuilder::new().mode(0o700).create(&mask)?;
        symlink(&mask, self.own.join("mask")).map(|()| mask)
    }

    /// Where links find the user's folder itself.
    fn real(&self) -> PathBuf {
        real_in(&self.own)
    }

    /// Returns the inodes and times of the copies and links.
    fn fill_copy(&self, entries: &mut [Entry]) -> io::Result<BTreeMap<PathBuf, (u64, Time)>> {
        let (copy, real) = (self.copy(), self.real());
        // An attempt to mount may have left these.
        namespace::unmount(&real);
        let _ = fs::remove_dir(&real);
        fs::create_dir_all(self.own.join("shared"))?;
        symlink(&self.folder, &real)?;
        fs::create_dir_all(&copy)?;
        for (above, own) in self.folder.ancestors().zip(copy.ancestors()).skip(1) {
            for entry in
                fs::read_dir(above).into_iter().flatten().flatten().take(FOLDER_ENTRIES_MAX)
            {
                // Fails for the folder on the way to the copy.
                let _ = symlink(entry.path(), own.join(entry.file_name()));
            }
        }
        let (mut inodes, mut room) = (BTreeMap::new(), COPIED_BYTES_MAX.1);
        for Entry { path, file, is_open, is_shared } in entries {
            let (from, to) = (self.folder.join(&*path), copy.join(&*path));
            let fits = file.is_file() && file.len() <= room.min(COPIED_BYTES_MAX.0);
            if *is_open {
                make_like(&to, file)?;
            } else if let Ok(target) = fs::read_link(&from) {
                symlink(target, &to)?;
            } else if fits && !*is_shared && copy_file(&from, &to).is_ok() {
                room -= file.len();
            } else {
                let _ = fs::remove_file(&to);
                symlink(link_to(&self.own, path), &to)?;
                *is_shared = true;
            }
            let made = Found::of(&to.symlink_metadata()?);
            inodes.insert(path.clone(), (made.inode, made.modified));
        }
        Ok(inodes)
    }
}

/// The target of a run's link to a path in the user's folder. The dot tells a copy of such a link from one that the program
/// makes for a path that it has resolved.
pub(super) fn link_to(own: &Path, path: &Path) -> PathBuf {
    real_in(own).join(".").join(path)
}

/// Where the links of a run find the user's folder itself. `own`: its folder in the ledger.
pub(super) fn real_in(own: &Path) -> PathBuf {
    own.join("shared/real")
}

/// Makes a folder with the mode of another one. Its owner can always write to it.
pub(super) fn make_like(folder: &Path, other: &Metadata) -> io::Result<()> {
    fs::create_dir(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(other.mode() | 0o700))
}

/// Copies a file with its time.
pub(super) fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let modified = from.metadata()?.modified()?;
    fs::copy(from, to)?;
    File::open(to)?.set_modified(modified)
}

/// When a file, its name or its mode was last changed.
pub(super) fn changed(file: &Metadata) -> Time {
    super::time(file.ctime(), file.ctime_nsec())
}

/// Readers never see a part of the file.
pub(super) fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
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

/// Whether a replaced version of this size is kept in the ledger.
pub(super) fn has_room_for(ledger: &Path, bytes: u64) -> bool {
    bytes <= ALWAYS_KEPT_BYTES_MAX
        || statvfs(ledger).is_ok_and(|disk| disk.blocks_available() > disk.blocks() / 5)
}
