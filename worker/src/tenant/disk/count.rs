//! Measures each project's usage of the worker's disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::Name;
use nix::sys::statvfs::statvfs;

use crate::paths::fd_path;
use crate::tenant::private::open_folder;

/// The recursion limit, needed because each level keeps two files open. A deeper tree cannot be
/// measured, so it counts as filling the whole disk.
const MAX_DEPTH: u32 = 200;

/// A file system's size and free space. A file system without free inodes is also full, so inodes
/// are converted to bytes at `bytes_per_inode`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskSpace {
    pub(super) size: u64,
    pub(super) free: u64,
    bytes_per_inode: u64,
}

impl DiskSpace {
    pub(super) fn for_folder(folder: &Path) -> io::Result<Self> {
        let stats = statvfs(folder)?;
        let size = stats.blocks().saturating_mul(stats.fragment_size());
        let free = stats.blocks_available().saturating_mul(stats.fragment_size());

        // Some file systems report no inode count.
        let bytes_per_inode = size.checked_div(stats.files()).unwrap_or(0);
        let free_by_inodes =
            (bytes_per_inode > 0).then(|| stats.files_available().saturating_mul(bytes_per_inode));
        Ok(Self { size, free: free.min(free_by_inodes.unwrap_or(free)), bytes_per_inode })
    }

    /// Returns the bytes used under a folder that belongs to `uid`. Does not follow symlinks.
    pub(super) fn measure_folder(&self, folder: &Path, uid: u32) -> u64 {
        let mut counter = UsageCounter { uid, ..UsageCounter::default() };
        match counter.add_folder(folder, 0) {
            true => counter.bytes.max(counter.files.saturating_mul(self.bytes_per_inode)),
            false => self.size,
        }
    }
}

/// A project's disk usage.
#[derive(Clone, Debug, Default)]
pub(super) struct ProjectUsage {
    pub(super) uid: u32,
    /// The size of the project's home and models, plus deleted files that its processes hold open.
    pub(super) home_bytes: u64,
    /// The folder size of each command and endpoint.
    pub(super) run_bytes: BTreeMap<Name, u64>,
}

impl ProjectUsage {
    pub(super) fn total(&self) -> u64 {
        self.home_bytes + self.run_bytes.values().sum::<u64>()
    }
}

/// Returns each project's usage, keyed by project folder. `runs_dir` contains all commands'
/// folders, and `overlay_root` their parts on a local disk.
pub(super) fn count_usage(
    runs_dir: &Path,
    overlay_root: Option<&Path>,
    space: &DiskSpace,
) -> BTreeMap<PathBuf, ProjectUsage> {
    let projects = runs_dir.with_file_name("projects");
    let owner = |path: &Path| path.symlink_metadata().ok().map(|it| it.uid());
    let measure_project = |folder: PathBuf| {
        let uid = owner(&folder.join("home")).filter(|uid| *uid != 0)?;
        let home_bytes = space.measure_folder(&folder, uid) + deleted_open_bytes(uid, &folder);
        let measure_run = |run: PathBuf| {
            let name: Name = run.file_name()?.to_str()?.parse().ok()?;
            if owner(&run) != Some(uid) {
                return None;
            }

            let local_folder = overlay_root.map(|root| root.join(name.as_str()));
            let local_bytes = local_folder.map_or(0, |folder| space.measure_folder(&folder, uid));
            Some((name, space.measure_folder(&run, uid) + local_bytes))
        };
        Some((
            folder,
            ProjectUsage {
                uid,
                home_bytes,
                run_bytes: list_folder(runs_dir).filter_map(measure_run).collect(),
            },
        ))
    };

    list_folder(&projects).filter_map(measure_project).collect()
}

fn list_folder(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Returns the size of the deleted files that a user's processes hold open on the disk containing
/// `folder`.
fn deleted_open_bytes(uid: u32, folder: &Path) -> u64 {
    let device = folder.metadata().map(|it| it.dev()).ok();
    let processes =
        list_folder(Path::new("/proc")).filter(|it| it.metadata().is_ok_and(|it| it.uid() == uid));

    // Check the link text first, because a `stat` on another file system could hang.
    let is_deleted = |fd_path: &PathBuf| {
        fs::read_link(fd_path).is_ok_and(|it| it.as_os_str().as_bytes().ends_with(b" (deleted)"))
    };
    let files = processes.flat_map(|process| list_folder(&process.join("fd"))).filter(is_deleted);
    let files = files.filter_map(|fd_path| fd_path.metadata().ok());
    let unlinked_files =
        files.filter(|it| it.nlink() == 0 && it.uid() == uid && Some(it.dev()) == device);
    BTreeMap::from_iter(unlinked_files.map(|it| (it.ino(), it.blocks() * 512))).into_values().sum()
}

#[derive(Default)]
struct UsageCounter {
    uid: u32,
    bytes: u64,
    files: u64,
    /// The hard-linked files counted so far.
    seen_inodes: BTreeSet<u64>,
}

impl UsageCounter {
    /// Counts a folder recursively. Returns false if the tree is too deep.
    fn add_folder(&mut self, path: &Path, depth: u32) -> bool {
        // The folder may just have been deleted.
        let Ok(folder) = open_folder(path) else {
            return true;
        };

        for entry in fs::read_dir(fd_path(&folder)).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            self.add(&metadata);
            if metadata.is_dir()
                && (depth == MAX_DEPTH || !self.add_folder(&entry.path(), depth + 1))
            {
                return false;
            }
        }
        true
    }

    fn add(&mut self, metadata: &Metadata) {
        let is_hard_linked = !metadata.is_dir() && metadata.nlink() > 1;
        // A hard link to the worker's copy of a file takes no extra space.
        if !is_hard_linked
            || (metadata.uid() == self.uid && self.seen_inodes.insert(metadata.ino()))
        {
            self.bytes += metadata.blocks() * 512;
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
        let inside = folder.path().join("in");
        let uid = nix::unistd::geteuid().as_raw();
        fs::create_dir(&inside).expect("a folder");
        fs::write(inside.join("file"), vec![1; 1 << 20]).expect("written");
        fs::write(folder.path().join("outside"), vec![1; 1 << 20]).expect("written");
        fs::hard_link(inside.join("file"), inside.join("same")).expect("a link");
        std::os::unix::fs::symlink(folder.path(), inside.join("up")).expect("a link");

        let space = DiskSpace { size: 1 << 40, ..DiskSpace::default() };
        assert_eq!(space.measure_folder(&inside, uid) >> 20, 1);
        assert_eq!(
            DiskSpace { bytes_per_inode: 1 << 30, ..space }.measure_folder(&inside, uid),
            2 << 30
        );

        fs::create_dir_all(inside.join("a/".repeat(MAX_DEPTH as usize + 1))).expect("folders");
        assert_eq!(space.measure_folder(&inside, uid), space.size);
    }
}
