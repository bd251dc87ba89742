//! The calls of a run that would work in the user's folder, and go wrong in its view of it. The worker makes them instead.
//!
//! An overlay cannot rename a folder that it has not made, nor anything into or out of itself. And a copy of a link to a
//! shared file would still be that file.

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

use super::tree::{copy_file, link_to};
use super::{MOVED, Working};
use crate::exec::container::delete_changes;
use crate::exec::namespace::errno;
use crate::paths::descriptor;
use crate::tasks::run_folder::notes::Notes;

/// The result of a call. `None`: the kernel makes it.
pub(super) type Answer = Option<Result<(), Errno>>;

/// A path among the mounts of a process.
struct Place {
    folder: File,
    name: OsString,
}

impl Place {
    fn of(process: u32, path: &Path) -> Option<Self> {
        let process = PathBuf::from(format!("/proc/{process}"));
        // The worker must not lend its rights to a program that has changed its user.
        process.metadata().ok().filter(|it| it.uid() == geteuid().as_raw())?;
        let (root, flags) =
            (File::open(process.join("root")).ok()?, OFlags::PATH | OFlags::CLOEXEC);
        let folder = openat2(root, path.parent()?, flags, Mode::empty(), ResolveFlags::IN_ROOT);
        Some(Self { folder: folder.ok()?.into(), name: path.file_name()?.to_owned() })
    }

    /// Where the worker finds it.
    fn path(&self) -> PathBuf {
        descriptor(&self.folder).join(&self.name)
    }

    /// Where the process finds it, without links.
    fn seen(&self) -> PathBuf {
        fs::read_link(descriptor(&self.folder)).unwrap_or_default().join(&self.name)
    }

    fn disk(&self) -> Option<u64> {
        self.folder.metadata().ok().map(|it| it.dev())
    }

    /// Puts there what `make` creates at another path, so that nobody sees a part of it.
    fn put(&self, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let name = format!(".cohort-{}", random_hex::<8>().map_err(io::Error::other)?);
        let draft = descriptor(&self.folder).join(name);
        let made = make(&draft).and_then(|()| fs::rename(&draft, self.path()));
        made.inspect_err(|_| drop(remove(&draft)))
    }
}

impl Working {
    /// A process creates a link. If it copies one to a shared file, as `cp -r` does, it gets a copy of that file.
    pub(super) fn link(&self, process: u32, target: &Path, at: &Path) -> Answer {
        let shared = self.shared_file(target)?;
        let at = Place::of(process, at).filter(|at| at.path().symlink_metadata().is_err())?;
        Some(at.put(|draft| copy_file(&shared, draft)).map_err(errno))
    }

    /// A process renames something. `may_replace`: also if there is something at `to`.
    pub(super) fn rename(
        &self,
        process: u32,
        (from, to): (&Path, &Path),
        may_replace: bool,
        notes: &Notes,
    ) -> Answer {
        let (from, to) = (Place::of(process, from)?, Place::of(process, to)?);
        let (path, seen) = (from.path(), [from.seen(), to.seen()]);
        let is_ours =
            seen.iter().any(|it| it.starts_with(&self.folder) || it.starts_with(self.copy()));
        let is_link = fs::read_link(&path).is_ok_and(|it| self.shared_file(&it).is_some());
        let crosses = from.disk() != to.disk();
        if !is_ours
            || seen[1].starts_with(&seen[0])
            || !(is_link || crosses || path.symlink_metadata().ok()?.is_dir())
            || !may_replace && to.path().symlink_metadata().is_ok()
        {
            return None;
        }
        match (!is_link).then(|| fs::rename(&path, to.path())) {
            Some(Ok(())) => return Some(Ok(())),
            Some(Err(error)) if error.kind() != ErrorKind::CrossesDevices => return None,
            _ => {}
        }
        let _ = File::create_new(self.own.join(MOVED));
        let moved = match hindrance(process, &seen[0], crosses) {
            Some(why) => Err(io::Error::new(ErrorKind::CrossesDevices, why)),
            None => to.put(|draft| self.duplicate(&path, draft, from.disk())),
        };
        Some(moved.and_then(|()| remove(&path)).map_err(|error| {
            if error.kind() != ErrorKind::CrossesDevices {
                return errno(error);
            }
            notes.add(format!(
                "this run has a working folder of its own, so it cannot rename `{}` to `{}`: {error}; use --shared-folder",
                seen[0].display(),
                seen[1].display()
            ));
            Errno::EXDEV
        }))
    }

    /// The file in the user's folder, if this is the target of a link that the run has got for one.
    fn shared_file(&self, target: &Path) -> Option<PathBuf> {
        let start = link_to(&self.own, Path::new(""));
        let is_ours = target.as_os_str().as_bytes().starts_with(start.as_os_str().as_bytes());
        let file = self.folder.join(target.strip_prefix(start).ok().filter(|_| is_ours)?);
        // A program in an image must not get other files of the host.
        file.canonicalize().ok().filter(|real| *real == file && real.is_file())
    }

    /// Makes what is at `from` appear at `to`, too. `disk`: that of the folder above.
    fn duplicate(&self, from: &Path, to: &Path, disk: Option<u64>) -> io::Result<()> {
        let found = from.symlink_metadata()?;
        let refusal = |why: &str| Err(io::Error::new(ErrorKind::CrossesDevices, why));
        if let Ok(target) = fs::read_link(from) {
            return match self.shared_file(&target) {
                Some(shared) => copy_file(&shared, to),
                None => symlink(target, to),
            };
        } else if found.is_file() {
            // Those who have it open go on writing to the same file.
            return fs::hard_link(from, to).or_else(|_| copy_file(from, to));
        } else if !found.is_dir() {
            return refusal("it has a socket or a pipe");
        } else if Some(found.dev()) != disk {
            return refusal("it has a mounted disk or a folder of the cluster");
        }
        fs::create_dir(to)?;
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            self.duplicate(&from.join(&name), &to.join(&name), disk)?;
        }
        File::open(to)?.set_modified(found.modified()?)?;
        fs::set_permissions(to, found.permissions())
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { delete_changes(path) } else { fs::remove_file(path) }
}

/// Why a process with the same mounts as this one would notice that a path is copied and deleted.
fn hindrance(process: u32, path: &Path, crosses: bool) -> Option<&'static str> {
    let inside = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
    let mounts = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let own = mounts(Path::new(&format!("/proc/{process}")));
    let leads_there = |link: PathBuf| fs::read_link(link).is_ok_and(|it| it.starts_with(path));
    // The mode of such a link says how the file was opened.
    let is_written = |file: fs::DirEntry| {
        file.metadata().is_ok_and(|link| link.mode() & 0o200 != 0) && leads_there(file.path())
    };
    let mut processes = inside("/proc".into()).map(|it| it.path()).filter(|it| mounts(it) == own);
    processes.find_map(|it| {
        if leads_there(it.join("cwd")) {
            return Some("it is the current folder of a process");
        }
        (crosses && inside(it.join("fd")).any(is_written)).then_some("it is open for writing")
    })
}
