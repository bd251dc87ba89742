//! The mounts in `/opt/ml`. They are made in the folder of the process, which is then shown at `/opt/ml` with all of them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, mknod};

use super::{OPT_ML, OptMl, data};
use crate::exec::namespace::{self, bind, errno};
use crate::paths::descriptor;

/// A folder of others that a process can change without changing it for them.
pub(super) struct Layer {
    pub(super) from: PathBuf,
    /// An empty folder.
    pub(super) to: PathBuf,
    pub(super) changes: PathBuf,
    /// What the process does not get, by relative paths.
    pub(super) hidden: BTreeSet<PathBuf>,
    /// If something is hidden, the files that it gets.
    pub(super) files: Option<Vec<PathBuf>>,
    /// Links that get other targets.
    pub(super) links: Vec<(PathBuf, PathBuf)>,
}

impl Layer {
    pub(super) fn new(from: &Path, to: PathBuf, changes: PathBuf) -> Self {
        let from = from.to_owned();
        Self { from, to, changes, hidden: BTreeSet::new(), files: None, links: Vec::new() }
    }

    /// Mounts it, or comes as close to that as the host allows.
    pub(super) fn show(&self, of: &OptMl, can_mount: bool) -> io::Result<()> {
        let overlay = can_mount.then(|| self.overlay(of));
        match (overlay, &self.files) {
            (Some(Ok(())), _) => Ok(()),
            (_, Some(files)) => data::copy(&self.from, files, &self.to),
            (Some(Err(error)), None) => {
                let path =
                    Path::new(OPT_ML).join(self.to.strip_prefix(&of.folder).unwrap_or(&self.to));
                eprintln!("cluster: {} is read-only: no overlay here ({error})", path.display());
                bind(&self.from, &self.to)?;
                Ok(namespace::protect(&self.to)?)
            }
            (None, None) => fs::remove_dir(&self.to).and_then(|()| symlink(&self.from, &self.to)),
        }
    }

    fn overlay(&self, of: &OptMl) -> io::Result<()> {
        let upper = |path: &Path| {
            let path = namespace::upper(&self.changes).join(path);
            fs::create_dir_all(path.parent().unwrap_or(&path)).map(|()| path)
        };
        // The user's folder may contain that of the cluster. Whoever walks it would find this mount again.
        let (from, folder) = (self.from.canonicalize()?, of.folder.canonicalize()?);
        let command = folder.parent().and_then(|command| command.strip_prefix(from).ok());
        // All of `.cohort`, which has the store and the keys.
        let is_hidden = |path: &&Path| path.file_name().is_some_and(|name| name == ".cohort");
        let command = command.map(|path| path.ancestors().find(is_hidden).unwrap_or(path));
        for path in self.hidden.iter().map(PathBuf::as_path).chain(command) {
            // This is how an overlay marks what is deleted.
            mknod(&upper(path)?, SFlag::S_IFCHR, Mode::empty(), 0)?;
        }
        for (path, target) in &self.links {
            if !command.is_some_and(|command| path.starts_with(command)) {
                symlink(target, upper(path)?)?;
            }
        }
        Ok(namespace::overlay(&self.from, &self.changes, &self.to)?)
    }
}

/// Shows a folder as `/opt/ml`, to this process and its children only.
pub(super) fn show(folder: &Path, is_in_container: bool) -> Result<(), Errno> {
    if !is_in_container && !Path::new(OPT_ML).is_dir() {
        make_opt_ml()?;
    }
    bind(folder, Path::new(OPT_ML))
}

/// Makes what is in `from` appear in `to`, too, unless that has its own. Nothing is added to the folders `closed`.
pub(super) fn add(from: &Path, to: &Path, closed: &[PathBuf]) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to, kind) = (entry.path(), to.join(entry.file_name()), entry.file_type()?);
        if let Ok(own) = to.symlink_metadata() {
            if own.is_dir() && kind.is_dir() && !closed.contains(&to) {
                add(&from, &to, closed)?;
            }
        } else if kind.is_symlink() {
            symlink(fs::read_link(from)?, to)?;
        } else {
            match kind.is_dir() {
                true => fs::create_dir(&to)?,
                false => drop(File::create(&to)?),
            }
            bind(&from, &to)?;
        }
    }
    Ok(())
}

/// Adds an empty `/opt/ml` without writing to the disk: `/opt` is covered with a folder in memory, in which everything
/// appears that it contained.
fn make_opt_ml() -> Result<(), Errno> {
    let opt = Path::new("/opt");
    let former = File::open(opt).map_err(errno)?;
    mount(Some("tmpfs"), opt, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    let covered = descriptor(&former);
    let filled = fs::create_dir(OPT_ML).and_then(|()| add(&covered, opt, &[]));
    // Better none than an incomplete one.
    filled.map_err(errno).inspect_err(|_| {
        let _ = umount2(opt, MntFlags::MNT_DETACH);
    })
}
