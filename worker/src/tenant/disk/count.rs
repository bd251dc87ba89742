//! Counts what each project has on the worker's disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::Name;
use nix::sys::statvfs::statvfs;

use crate::paths::descriptor;
use crate::tenant::private::open_folder;

/// Each level keeps two files open. A deeper tree could hide anything, so it counts as the whole disk.
const DEPTH_MAX: u32 = 200;

/// A file system. It is also full without inodes, so each stands for its share of the bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Space {
    pub(super) size: u64,
    pub(super) free: u64,
    per_inode: u64,
}

impl Space {
    pub(super) fn of(folder: &Path) -> io::Result<Self> {
        let found = statvfs(folder)?;
        let size = found.blocks().saturating_mul(found.fragment_size());
        let free = found.blocks_available().saturating_mul(found.fragment_size());
        // Some file systems have no number of inodes.
        let per_inode = size.checked_div(found.files()).unwrap_or(0);
        let by_inodes = (per_inode > 0).then(|| found.files_available().saturating_mul(per_inode));
        Ok(Self { size, free: free.min(by_inodes.unwrap_or(free)), per_inode })
    }

    /// The bytes below a folder of `user`. No link is followed.
    pub(super) fn used_in(&self, folder: &Path, user: u32) -> u64 {
        let mut tally = Tally { user, ..Tally::default() };
        match tally.add_folder(folder, 0) {
            true => tally.bytes.max(tally.files.saturating_mul(self.per_inode)),
            false => self.size,
        }
    }
}

/// The bytes of one project.
#[derive(Clone, Debug, Default)]
pub(super) struct Used {
    pub(super) user: u32,
    /// Its home and its models, and the deleted files that it keeps open.
    pub(super) own: u64,
    /// The folders of its commands and endpoints.
    pub(super) runs: BTreeMap<Name, u64>,
}

impl Used {
    pub(super) fn total(&self) -> u64 {
        self.own + self.runs.values().sum::<u64>()
    }
}

/// By the folder of each project. `runs`: the folder that contains those of all commands.
pub(super) fn count(runs: &Path, space: &Space) -> BTreeMap<PathBuf, Used> {
    let projects = runs.with_file_name("projects");
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    let of_project = |folder: PathBuf| {
        let user = owner(&folder.join("home")).filter(|user| *user != 0)?;
        let own = space.used_in(&folder, user) + deleted(user, &folder);
        let of_run = |run: PathBuf| {
            let name: Name = run.file_name()?.to_str()?.parse().ok()?;
            (owner(&run) == Some(user)).then(|| (name, space.used_in(&run, user)))
        };
        Some((folder, Used { user, own, runs: entries(runs).filter_map(of_run).collect() }))
    };
    entries(&projects).filter_map(of_project).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The bytes of the files without a name that the processes of a user have open on the disk of `folder`.
fn deleted(user: u32, folder: &Path) -> u64 {
    let device = folder.metadata().map(|it| it.dev()).ok();
    let processes =
        entries(Path::new("/proc")).filter(|it| it.metadata().is_ok_and(|it| it.uid() == user));
    // Asking another file system could hang.
    let is_deleted = |open: &PathBuf| {
        fs::read_link(open).is_ok_and(|it| it.as_os_str().as_bytes().ends_with(b" (deleted)"))
    };
    let files = processes.flat_map(|process| entries(&process.join("fd"))).filter(is_deleted);
    let files = files.filter_map(|open| open.metadata().ok());
    let here = files.filter(|it| it.nlink() == 0 && it.uid() == user && Some(it.dev()) == device);
    BTreeMap::from_iter(here.map(|it| (it.ino(), it.blocks() * 512))).into_values().sum()
}

#[derive(Default)]
struct Tally {
    user: u32,
    bytes: u64,
    files: u64,
    /// The files with several names.
    seen: BTreeSet<u64>,
}

impl Tally {
    /// False if it is too deep.
    fn add_folder(&mut self, path: &Path, depth: u32) -> bool {
        // It may just have been deleted.
        let Ok(folder) = open_folder(path) else {
            return true;
        };
        for entry in fs::read_dir(descriptor(&folder)).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            self.add(&found);
            if found.is_dir() && (depth == DEPTH_MAX || !self.add_folder(&entry.path(), depth + 1))
            {
                return false;
            }
        }
        true
    }

    fn add(&mut self, found: &Metadata) {
        let is_shared = !found.is_dir() && found.nlink() > 1;
        // A link to the worker's copy of some data takes no space.
        if !is_shared || (found.uid() == self.user && self.seen.insert(found.ino())) {
            self.bytes += found.blocks() * 512;
            self.files += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_once_and_no_link_is_followed() {
        let folder = tempfile::tempdir().expect("a folder");
        let (inside, user) = (folder.path().join("in"), nix::unistd::geteuid().as_raw());
        fs::create_dir(&inside).expect("a folder");
        fs::write(inside.join("file"), vec![1; 1 << 20]).expect("written");
        fs::write(folder.path().join("outside"), vec![1; 1 << 20]).expect("written");
        fs::hard_link(inside.join("file"), inside.join("same")).expect("a link");
        std::os::unix::fs::symlink(folder.path(), inside.join("up")).expect("a link");
        let space = Space { size: 1 << 40, ..Space::default() };
        assert_eq!(space.used_in(&inside, user) >> 20, 1);
        assert_eq!(Space { per_inode: 1 << 30, ..space }.used_in(&inside, user), 2 << 30);
        fs::create_dir_all(inside.join("a/".repeat(DEPTH_MAX as usize + 1))).expect("folders");
        assert_eq!(space.used_in(&inside, user), space.size);
    }
}
