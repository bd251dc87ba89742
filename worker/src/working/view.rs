//! Gives the worker access to a working folder as its run sees it.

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
    AtFlags, Mode, OFlags, RenameFlags, ResolveFlags, linkat, mkdirat, openat, openat2,
    renameat_with,
};

use super::tree::SKIPPED_FOLDERS;
use super::{StartSnapshot, WorkingFolder, copy_path};
use crate::paths::fd_path;

/// `FSPICK_CLOEXEC | FSPICK_EMPTY_PATH` of `linux/mount.h`.
const FSPICK_FLAGS: c_long = 0x1 | 0x8;
const FSCONFIG_CMD_RECONFIGURE: c_long = 7;
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

pub(super) struct RunView {
    root: File,
    /// Used to clear the overlay's lookup cache. `None` if there is no overlay, or if the host
    /// forbids clearing it.
    overlay_control: Option<OwnedFd>,
}

/// Opens the configuration of the overlay at `folder`. Only a process in its mount namespace can do that.
pub(super) fn open_overlay_control(folder: &Path) -> io::Result<OwnedFd> {
    let root = File::open(folder)?;
    if fstatfs(&root)?.filesystem_type() != OVERLAYFS_SUPER_MAGIC {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let fd = c_long::from(root.as_raw_fd());
    // SAFETY: the call reads only the empty C string.
    let control_fd =
        Errno::result(unsafe { libc::syscall(libc::SYS_fspick, fd, c"".as_ptr(), FSPICK_FLAGS) })?;
    // SAFETY: the call has returned a new descriptor, which nobody else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(control_fd as RawFd) })
}

impl RunView {
    /// Opens the view of `pid`, a process that has entered the run's folder. `overlay_control`
    /// comes from that process's [`open_overlay_control`].
    pub(super) fn open(
        working_folder: &WorkingFolder,
        start: &StartSnapshot,
        pid: u32,
        overlay_control: Option<OwnedFd>,
    ) -> io::Result<Self> {
        if !start.is_overlay {
            return Ok(Self {
                root: File::open(working_folder.copy_dir())?,
                overlay_control: None,
            });
        }

        let process_root = File::open(format!("/proc/{pid}/root"))?;
        let root = openat2(
            process_root,
            &working_folder.user_folder,
            PATH_ONLY,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?;
        Ok(Self { root: root.into(), overlay_control })
    }

    /// Returns the path through which the worker reaches one of the run's files.
    pub(super) fn path(&self, path: &Path) -> PathBuf {
        fd_path(&self.root).join(path)
    }

    /// Clears the overlay's lookup cache, which also holds failed lookups, with a no-op
    /// reconfiguration. The run then finds files that other programs have added to the user's folder.
    pub(super) fn clear_lookups(&self) {
        let Some(overlay_control) = &self.overlay_control else { return };
        let fd = c_long::from(overlay_control.as_raw_fd());
        let none = c_long::from(0);
        // SAFETY: this command takes no key and no value, so the call touches no memory.
        unsafe {
            libc::syscall(libc::SYS_fsconfig, fd, FSCONFIG_CMD_RECONFIGURE, none, none, none)
        };
    }

    /// Opens a path's parent folder, creating it if needed. Does not follow symlinks, which could
    /// escape the view.
    fn open_parent(&self, path: &Path) -> io::Result<File> {
        let mut folder = self.root.try_clone()?;
        for name in path.parent().into_iter().flatten() {
            // Any error other than `EEXIST` resurfaces in `openat` below.
            let _ = mkdirat(&folder, name, Mode::from_raw_mode(0o777));
            let flags = PATH_ONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW;
            folder = openat(&folder, name, flags, Mode::empty())?.into();
        }
        Ok(folder)
    }

    /// Atomically copies `source` into the run. Returns the copy's metadata, or `None` if the run
    /// wrote its own version meanwhile.
    pub(super) fn copy_file_in(&self, source: &Path, path: &Path) -> io::Result<Option<Metadata>> {
        let folder = self.open_parent(path)?;
        let name = path.file_name().unwrap_or_default();
        let fingerprint = || {
            let metadata = fd_path(&folder).join(name).symlink_metadata().ok()?;
            Some((metadata.ino(), metadata.len(), metadata.modified().ok()))
        };
        let initial_fingerprint = fingerprint();

        let temp_name = format!(".cohort-{}", random_hex::<8>().map_err(io::Error::other)?);
        let copy_and_rename = || -> io::Result<Option<Metadata>> {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let mut original = File::from(rustix::fs::open(source, flags, Mode::empty())?);
            let source_metadata = original.metadata()?;
            let mut copy = File::create_new(fd_path(&folder).join(&temp_name))?;
            io::copy(&mut original, &mut copy)?;
            copy.set_permissions(source_metadata.permissions())?;
            copy.set_modified(source_metadata.modified()?)?;
            let copy_metadata = copy.metadata()?;
            drop(copy);

            if fingerprint() != initial_fingerprint {
                return Ok(None);
            }
            let flags = if initial_fingerprint.is_some() {
                RenameFlags::empty()
            } else {
                RenameFlags::NOREPLACE
            };
            match renameat_with(&folder, &temp_name, &folder, name, flags) {
                // NFS has no rename flags. A hard link does not replace a file either.
                Err(rustix::io::Errno::INVAL) => {
                    linkat(&folder, &temp_name, &folder, name, AtFlags::empty())
                }
                result => result,
            }?;
            Ok(Some(copy_metadata))
        };

        let result = copy_and_rename();
        let _ = fs::remove_file(fd_path(&folder).join(&temp_name));
        result
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        let folder = self.open_parent(path)?;
        fs::remove_file(fd_path(&folder).join(path.file_name().unwrap_or_default()))
    }
}

impl WorkingFolder {
    /// Returns the relative paths of the files open for writing in the user's folder or in any
    /// run's view of it.
    pub(super) fn files_open_for_writing(&self) -> BTreeSet<PathBuf> {
        let mut roots = Vec::from_iter(
            self.unmerged_run_dirs().iter().map(|run| copy_path(run, &self.user_folder)),
        );
        roots.push(self.user_folder.clone());

        let list_folder = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
        let fd_links =
            list_folder("/proc".into()).flat_map(|process| list_folder(process.path().join("fd")));
        // The mode of a link in `/proc/PID/fd` shows how the file was opened.
        let writable_links =
            fd_links.filter(|link| link.metadata().is_ok_and(|it| it.mode() & 0o200 != 0));
        let files = writable_links.filter_map(|link| fs::read_link(link.path()).ok());
        files
            .filter_map(|file| {
                roots.iter().find_map(|root| Some(file.strip_prefix(root).ok()?.to_owned()))
            })
            .collect()
    }

    /// Lists the regular files under `root` by relative path, skipping packages and the cluster's
    /// own folders.
    pub(super) fn list_files(&self, root: &Path) -> Vec<(PathBuf, Metadata)> {
        let mut files = Vec::new();
        let mut folders = VecDeque::from([PathBuf::new()]);
        while let Some(folder) = folders.pop_front() {
            for entry in store::nfs::read_dir(&root.join(&folder)).into_iter().flatten().flatten() {
                let Ok(metadata) = entry.metadata() else { continue };
                let name = entry.file_name();
                let is_skipped =
                    name == "__pycache__" || SKIPPED_FOLDERS.iter().any(|it| name == *it);
                if metadata.is_file() {
                    files.push((folder.join(name), metadata));
                } else if metadata.is_dir()
                    && !is_skipped
                    && !self.passthrough_dirs.contains(&entry.path())
                {
                    folders.push_back(folder.join(name));
                }
            }
        }
        files
    }
}
