//! Emulates the system calls that would work in the user's folder but misbehave in a run's overlay
//! of it.
//!
//! An overlay cannot rename a folder that it did not create, or move anything across its boundary.
//! In addition, a run sees *shared* files, such as SQLite databases, as symlinks. Copying such a
//! link would yield another link instead of a copy.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use api::random::random_hex;
use nix::errno::Errno;
use nix::unistd::geteuid;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use super::tree::shared_link_target;
use super::{MOVED_MARKER, WorkingFolder};
use crate::exec::container::force_remove_dir;
use crate::exec::namespace::to_errno;
use crate::file_copy::copy_file;
use crate::paths::fd_path;
use crate::tasks::run_folder::notes::LogNotes;

/// The result of an emulated call, or `None` to let the kernel execute it.
pub(super) type SyscallOutcome = Option<Result<(), Errno>>;

/// A path resolved in another process's mount namespace.
struct ProcessPath {
    folder: File,
    name: OsString,
}

impl ProcessPath {
    fn resolve(pid: u32, path: &Path) -> Option<Self> {
        let proc_dir = PathBuf::from(format!("/proc/{pid}"));
        // The worker must not lend its permissions to a program that has switched users.
        proc_dir.metadata().ok().filter(|it| it.uid() == geteuid().as_raw())?;

        let root = File::open(proc_dir.join("root")).ok()?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let folder = openat2(root, path.parent()?, flags, Mode::empty(), ResolveFlags::IN_ROOT);
        Some(Self { folder: folder.ok()?.into(), name: path.file_name()?.to_owned() })
    }

    /// Returns the path through which the worker reaches the entry.
    fn worker_path(&self) -> PathBuf {
        fd_path(&self.folder).join(&self.name)
    }

    /// Returns the path as the process sees it, with symlinks resolved.
    fn process_path(&self) -> PathBuf {
        fs::read_link(fd_path(&self.folder)).unwrap_or_default().join(&self.name)
    }

    fn device(&self) -> Option<u64> {
        self.folder.metadata().ok().map(|it| it.dev())
    }

    /// Runs `create` on a temporary path and renames the result into place, so that no partial
    /// state is visible.
    fn create_atomically(&self, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let name = format!(".cohort-{}", random_hex::<8>().map_err(io::Error::other)?);
        let temp_path = fd_path(&self.folder).join(name);
        let result = create(&temp_path).and_then(|()| fs::rename(&temp_path, self.worker_path()));
        result.inspect_err(|_| drop(remove(&temp_path)))
    }
}

impl WorkingFolder {
    /// Handles `symlink`. A process that copies a link to a shared file, as `cp -r` does, gets a
    /// copy of the file instead.
    pub(super) fn handle_symlink(
        &self,
        pid: u32,
        target: &Path,
        link_path: &Path,
    ) -> SyscallOutcome {
        let shared_path = self.shared_file(target)?;
        let link_path = ProcessPath::resolve(pid, link_path)
            .filter(|link_path| link_path.worker_path().symlink_metadata().is_err())?;
        Some(
            link_path
                .create_atomically(|temp_path| copy_file(&shared_path, temp_path))
                .map_err(to_errno),
        )
    }

    /// Handles `rename`. `may_replace` allows overwriting an existing entry at `to`.
    pub(super) fn handle_rename(
        &self,
        pid: u32,
        from: &Path,
        to: &Path,
        may_replace: bool,
        notes: &LogNotes,
    ) -> SyscallOutcome {
        let from = ProcessPath::resolve(pid, from)?;
        let to = ProcessPath::resolve(pid, to)?;
        let path = from.worker_path();
        let process_paths = [from.process_path(), to.process_path()];
        let is_in_working_folder = process_paths
            .iter()
            .any(|it| it.starts_with(&self.user_folder) || it.starts_with(self.copy_dir()));
        let is_shared_link = fs::read_link(&path).is_ok_and(|it| self.shared_file(&it).is_some());
        let crosses_devices = from.device() != to.device();
        if !is_in_working_folder
            || process_paths[1].starts_with(&process_paths[0])
            || !(is_shared_link || crosses_devices || path.symlink_metadata().ok()?.is_dir())
            || !may_replace && to.worker_path().symlink_metadata().is_ok()
        {
            return None;
        }

        match (!is_shared_link).then(|| fs::rename(&path, to.worker_path())) {
            Some(Ok(())) => return Some(Ok(())),
            Some(Err(error)) if error.kind() != ErrorKind::CrossesDevices => return None,
            _ => {}
        }

        let _ = File::create_new(self.run_dir.join(MOVED_MARKER));
        let move_result = match find_move_obstacle(pid, &process_paths[0], crosses_devices) {
            Some(reason) => Err(io::Error::new(ErrorKind::CrossesDevices, reason)),
            None => {
                to.create_atomically(|temp_path| self.copy_tree(&path, temp_path, from.device()))
            }
        };
        Some(move_result.and_then(|()| remove(&path)).map_err(|error| {
            if error.kind() != ErrorKind::CrossesDevices {
                return to_errno(error);
            }
            notes.add(format!(
                "this run has its own working folder, so it cannot rename `{}` to `{}`: {error}; use --shared-folder",
                process_paths[0].display(),
                process_paths[1].display()
            ));
            Errno::EXDEV
        }))
    }

    /// If `target` is where one of the run's shared-file links points, returns that file's path in
    /// the user's folder.
    fn shared_file(&self, target: &Path) -> Option<PathBuf> {
        let link_prefix = shared_link_target(&self.run_dir, Path::new(""));
        let has_prefix =
            target.as_os_str().as_bytes().starts_with(link_prefix.as_os_str().as_bytes());
        let file =
            self.user_folder.join(target.strip_prefix(link_prefix).ok().filter(|_| has_prefix)?);
        // A containerized program must not reach other host files.
        file.canonicalize().ok().filter(|real_path| *real_path == file && real_path.is_file())
    }

    /// Recreates the tree at `from` under `to`. `device` is the device of `from`'s parent folder.
    fn copy_tree(&self, from: &Path, to: &Path, device: Option<u64>) -> io::Result<()> {
        let metadata = from.symlink_metadata()?;
        let reject = |reason: &str| Err(io::Error::new(ErrorKind::CrossesDevices, reason));
        if let Ok(target) = fs::read_link(from) {
            return match self.shared_file(&target) {
                Some(shared_path) => copy_file(&shared_path, to),
                None => symlink(target, to),
            };
        } else if metadata.is_file() {
            // Prefer a hard link, so that processes with the file open keep writing to it.
            return fs::hard_link(from, to).or_else(|_| copy_file(from, to));
        } else if !metadata.is_dir() {
            return reject("it contains a socket or a pipe");
        } else if Some(metadata.dev()) != device {
            return reject("it contains a mounted disk or a cluster folder");
        }

        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            self.copy_tree(&from.join(&name), &to.join(&name), device)?;
        }
        File::open(to)?.set_modified(metadata.modified()?)?;
        fs::set_permissions(to, metadata.permissions())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { force_remove_dir(path) } else { fs::remove_file(path) }
}

/// Returns why renaming `path` cannot be emulated by a copy and a delete, which is the case if a
/// process in `pid`'s mount namespace would notice.
fn find_move_obstacle(pid: u32, path: &Path, crosses_devices: bool) -> Option<&'static str> {
    let list_folder = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let mount_namespace = |proc_dir: &Path| fs::read_link(proc_dir.join("ns/mnt")).ok();
    let process_namespace = mount_namespace(Path::new(&format!("/proc/{pid}")));
    let points_into_path = |link: PathBuf| fs::read_link(link).is_ok_and(|it| it.starts_with(path));
    // The mode of a link in `/proc/PID/fd` shows how the file was opened.
    let is_open_for_writing = |file: fs::DirEntry| {
        file.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) && points_into_path(file.path())
    };

    let mut processes = list_folder("/proc".into())
        .map(|it| it.path())
        .filter(|it| mount_namespace(it) == process_namespace);
    processes.find_map(|proc_dir| {
        if points_into_path(proc_dir.join("cwd")) {
            return Some("it is the current folder of a process");
        }
        (crosses_devices && list_folder(proc_dir.join("fd")).any(is_open_for_writing))
            .then_some("it is open for writing")
    })
}
