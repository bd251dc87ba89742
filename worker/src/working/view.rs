//! The worker's access to a working folder as its run sees it.
//!
//! Each overlay has its own cache of path lookups, which also holds the failed ones. So the worker can tell that a run has
//! looked for a missing file, at no cost to the run. If the entry returns after the cache is cleared, the run is polling.

#![allow(unsafe_code, reason = "fspick and fsconfig have no safe form in our libraries")]

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::random::random_hex;
use libc::c_long;
use nix::errno::Errno;
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use rustix::fs::{
    Mode, OFlags, RenameFlags, ResolveFlags, mkdirat, openat, openat2, renameat_with,
};

use super::tree::SKIPPED;
use super::{Start, Working, copy_in};
use crate::paths::descriptor;

/// `FSPICK_CLOEXEC | FSPICK_EMPTY_PATH` of `linux/mount.h`.
const FSPICK_FLAGS: c_long = 0x1 | 0x8;
const FSCONFIG_CMD_RECONFIGURE: c_long = 7;
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

pub(super) struct View {
    root: File,
    /// Clears the overlay's lookup cache. `None`: there is no overlay, or the host forbids it.
    control: Option<OwnedFd>,
}

/// Opens the configuration of the overlay at `folder`. Only a process in its mount namespace can do that.
pub(super) fn open_overlay_control(folder: &Path) -> io::Result<OwnedFd> {
    let root = File::open(folder)?;
    if fstatfs(&root)?.filesystem_type() != OVERLAYFS_SUPER_MAGIC {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let number = c_long::from(root.as_raw_fd());
    // SAFETY: the call reads only the empty C string.
    let opened = Errno::result(unsafe {
        libc::syscall(libc::SYS_fspick, number, c"".as_ptr(), FSPICK_FLAGS)
    })?;
    // SAFETY: the call has returned a new descriptor, which nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(opened as RawFd) })
}

impl View {
    /// `process`: one of the run, which has entered its folder. `control`: its [`open_overlay_control`].
    pub(super) fn open(
        of: &Working,
        start: &Start,
        process: u32,
        control: Option<OwnedFd>,
    ) -> io::Result<Self> {
        if !start.is_overlay {
            return Ok(Self { root: File::open(of.copy())?, control: None });
        }
        let mounts = File::open(format!("/proc/{process}/root"))?;
        let root = openat2(mounts, &of.folder, PATH_ONLY, Mode::empty(), ResolveFlags::IN_ROOT)?;
        let mut view = Self { root: root.into(), control };
        // Linux has cached lookups since 5.12.
        if !view.clear_lookups()
            || view.cached_lookup(Path::new(".")) == Some(rustix::io::Errno::INVAL)
        {
            view.control = None;
        }
        Ok(view)
    }

    /// Where the worker finds a path of the run.
    pub(super) fn path(&self, path: &Path) -> PathBuf {
        descriptor(&self.root).join(path)
    }

    pub(super) fn shows_lookups(&self) -> bool {
        self.control.is_some()
    }

    /// Whether the run has looked in vain for a path, or a folder above it, since the last [`Self::clear_lookups`].
    pub(super) fn has_looked_for(&self, path: &Path) -> bool {
        self.shows_lookups() && self.cached_lookup(path) == Some(rustix::io::Errno::NOENT)
    }

    fn cached_lookup(&self, path: &Path) -> Option<rustix::io::Errno> {
        let resolve = ResolveFlags::CACHED | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        openat2(&self.root, path, PATH_ONLY, Mode::empty(), resolve).err()
    }

    /// Clears the lookup cache, by reconfiguring the overlay without a change. The run then also finds the files that
    /// other programs have added to the user's folder. Returns whether it has worked.
    pub(super) fn clear_lookups(&self) -> bool {
        self.control.as_ref().is_some_and(|control| {
            let number = c_long::from(control.as_raw_fd());
            let none = c_long::from(0);
            // SAFETY: this command takes no key and no value, so the call touches no memory.
            unsafe {
                libc::syscall(
                    libc::SYS_fsconfig,
                    number,
                    FSCONFIG_CMD_RECONFIGURE,
                    none,
                    none,
                    none,
                ) == 0
            }
        })
    }

    /// Opens the folder of a path, and creates it if necessary. Follows no link, which could lead out of the view.
    fn parent_of(&self, path: &Path) -> io::Result<File> {
        let mut folder = self.root.try_clone()?;
        for name in path.parent().into_iter().flatten() {
            // Any error but "it exists" shows in the next line.
            let _ = mkdirat(&folder, name, Mode::from_raw_mode(0o777));
            let flags = PATH_ONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW;
            folder = openat(&folder, name, flags, Mode::empty())?.into();
        }
        Ok(folder)
    }

    /// Gives the run a copy of `source`, all at once. Returns the copy, or `None` if the run has meanwhile written its own.
    pub(super) fn put(&self, source: &Path, path: &Path) -> io::Result<Option<Metadata>> {
        let folder = self.parent_of(path)?;
        let name = path.file_name().unwrap_or_default();
        let stamp = || {
            let file = descriptor(&folder).join(name).symlink_metadata().ok()?;
            Some((file.ino(), file.len(), file.modified().ok()))
        };
        let former = stamp();

        let draft = format!(".cohort-{}", random_hex::<8>().map_err(io::Error::other)?);
        let copy_and_rename = || -> io::Result<Option<Metadata>> {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let mut original = File::from(rustix::fs::open(source, flags, Mode::empty())?);
            let found = original.metadata()?;
            let mut copy = File::create_new(descriptor(&folder).join(&draft))?;
            io::copy(&mut original, &mut copy)?;
            copy.set_permissions(found.permissions())?;
            copy.set_modified(found.modified()?)?;
            let copied = copy.metadata()?;
            drop(copy);

            if stamp() != former {
                return Ok(None);
            }
            let flags =
                if former.is_some() { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
            renameat_with(&folder, &draft, &folder, name, flags)?;
            Ok(Some(copied))
        };
        let copied = copy_and_rename();
        let _ = fs::remove_file(descriptor(&folder).join(&draft));
        copied
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        let folder = self.parent_of(path)?;
        fs::remove_file(descriptor(&folder).join(path.file_name().unwrap_or_default()))
    }
}

impl Working {
    /// The files that a process has open for writing in the user's folder or in any run's view of it, by relative paths.
    pub(super) fn open_for_writing(&self) -> BTreeSet<PathBuf> {
        let mut roots = Vec::from_iter(self.runs().iter().map(|run| copy_in(run, &self.folder)));
        roots.push(self.folder.clone());

        let inside = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
        let open = inside("/proc".into()).flat_map(|process| inside(process.path().join("fd")));
        // The mode of such a link says how the file was opened.
        let written = open.filter(|link| link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0));
        let files = written.filter_map(|link| fs::read_link(link.path()).ok());
        files
            .filter_map(|file| {
                roots.iter().find_map(|root| Some(file.strip_prefix(root).ok()?.to_owned()))
            })
            .collect()
    }

    /// The regular files below `root`, by relative paths, without packages and the cluster's own folders.
    pub(super) fn files_below(&self, root: &Path) -> Vec<(PathBuf, Metadata)> {
        let mut files = Vec::new();
        let mut folders = VecDeque::from([PathBuf::new()]);
        while let Some(folder) = folders.pop_front() {
            for entry in fs::read_dir(root.join(&folder)).into_iter().flatten().flatten() {
                let Ok(file) = entry.metadata() else { continue };
                let name = entry.file_name();
                let is_skipped = name == "__pycache__" || SKIPPED.iter().any(|it| name == *it);
                if file.is_file() {
                    files.push((folder.join(name), file));
                } else if file.is_dir() && !is_skipped && !self.passed.contains(&entry.path()) {
                    folders.push_back(folder.join(name));
                }
            }
        }
        files
    }
}
