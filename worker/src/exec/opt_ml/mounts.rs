//! Creates the mounts in `/opt/ml`. They are set up in the process's folder, which is then
//! bind-mounted recursively at `/opt/ml`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::stat::{Mode, SFlag, mknod};

use super::{OPT_ML, OptMlSpec, data};
use crate::exec::namespace::{self, bind_mount, to_errno};
use crate::paths::fd_path;

/// A copy-on-write view of a shared folder.
pub(super) struct OverlayMount {
    pub(super) source: PathBuf,
    /// An empty folder.
    pub(super) destination: PathBuf,
    pub(super) changes_dir: PathBuf,
    /// Relative paths that the process must not see.
    pub(super) hidden_paths: BTreeSet<PathBuf>,
    /// The files that the process gets. Set only if others are hidden.
    pub(super) visible_files: Option<Vec<PathBuf>>,
    /// Symlinks to replace, with their new targets.
    pub(super) retargeted_links: Vec<(PathBuf, PathBuf)>,
}

impl OverlayMount {
    pub(super) fn new(source: &Path, destination: PathBuf, changes_dir: PathBuf) -> Self {
        let source = source.to_owned();
        Self {
            source,
            destination,
            changes_dir,
            hidden_paths: BTreeSet::new(),
            visible_files: None,
            retargeted_links: Vec::new(),
        }
    }

    /// Mounts the overlay. If the host does not allow that, falls back to a copy, a read-only mount
    /// or a symlink.
    pub(super) fn mount_or_fall_back(&self, spec: &OptMlSpec, can_mount: bool) -> io::Result<()> {
        let overlay_result = can_mount.then(|| self.mount_overlay(spec));
        match (overlay_result, &self.visible_files) {
            (Some(Ok(())), _) => Ok(()),
            (_, Some(visible_files)) => {
                data::copy_entries(&self.source, visible_files, &self.destination)
            }
            (Some(Err(error)), None) => {
                let path = Path::new(OPT_ML)
                    .join(self.destination.strip_prefix(&spec.folder).unwrap_or(&self.destination));
                eprintln!(
                    "cluster: {} is read-only: overlay mounts are unavailable ({error})",
                    path.display()
                );
                // In a bind mount, links that leave the folder would dangle.
                if !self.retargeted_links.is_empty() {
                    return self.link_to_source();
                }
                bind_mount(&self.source, &self.destination)?;
                Ok(namespace::make_read_only(&self.destination)?)
            }
            (None, None) => self.link_to_source(),
        }
    }

    fn link_to_source(&self) -> io::Result<()> {
        fs::remove_dir(&self.destination)?;
        symlink(&self.source, &self.destination)
    }

    fn mount_overlay(&self, spec: &OptMlSpec) -> io::Result<()> {
        let prepare_upper_path = |path: &Path| {
            let path = namespace::upper_dir(&self.changes_dir).join(path);
            fs::create_dir_all(path.parent().unwrap_or(&path)).map(|()| path)
        };

        // The user's folder may contain the cluster's data folder, and thus this very mount. Hide
        // the cluster's folder, or a directory walk would reach the mount again.
        let source = self.source.canonicalize()?;
        let folder = spec.folder.canonicalize()?;
        let cluster_dir =
            folder.parent().and_then(|cluster_dir| cluster_dir.strip_prefix(source).ok());
        // Hide all of `.cohort`, which holds the store and the keys.
        let is_cohort_dir = |path: &&Path| path.file_name().is_some_and(|name| name == ".cohort");
        let cluster_dir =
            cluster_dir.map(|path| path.ancestors().find(is_cohort_dir).unwrap_or(path));

        for path in self.hidden_paths.iter().map(PathBuf::as_path).chain(cluster_dir) {
            // A whiteout: overlayfs marks deleted files with a 0/0 character device.
            mknod(&prepare_upper_path(path)?, SFlag::S_IFCHR, Mode::empty(), 0)?;
        }
        for (path, target) in &self.retargeted_links {
            if !cluster_dir.is_some_and(|cluster_dir| path.starts_with(cluster_dir)) {
                symlink(target, prepare_upper_path(path)?)?;
            }
        }

        Ok(namespace::overlay(&self.source, &self.changes_dir, &self.destination)?)
    }
}

/// Why a process has no `/opt/ml`.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    /// The process still sees the host's files.
    #[error(transparent)]
    Refused(#[from] Errno),
    /// The attempt could not be undone, so the program must not start.
    #[error("{0}, and part of /opt would stay hidden; create the folder {OPT_ML} on this host")]
    IncompleteOpt(Errno),
}

/// Mounts a folder at `/opt/ml` for this process and its children only.
pub(super) fn mount_opt_ml(folder: &Path, is_in_container: bool) -> Result<(), MountError> {
    if !is_in_container && !Path::new(OPT_ML).is_dir() {
        create_opt_ml()?;
    }
    Ok(bind_mount(folder, Path::new(OPT_ML))?)
}

/// Bind-mounts the entries of `source` that `destination` lacks, recursively. Adds nothing to
/// `excluded_dirs`.
pub(super) fn merge_missing_entries(
    source: &Path,
    destination: &Path,
    excluded_dirs: &[PathBuf],
) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let source = entry.path();
        let destination = destination.join(entry.file_name());
        let file_type = entry.file_type()?;
        if let Ok(existing) = destination.symlink_metadata() {
            if existing.is_dir() && file_type.is_dir() && !excluded_dirs.contains(&destination) {
                merge_missing_entries(&source, &destination, excluded_dirs)?;
            }
        } else if file_type.is_symlink() {
            symlink(fs::read_link(source)?, destination)?;
        } else {
            match file_type.is_dir() {
                true => fs::create_dir(&destination)?,
                false => drop(File::create(&destination)?),
            }
            bind_mount(&source, &destination)?;
        }
    }
    Ok(())
}

/// Creates an empty `/opt/ml` without writing to disk, by mounting a tmpfs over `/opt` and binding
/// the original entries into it.
fn create_opt_ml() -> Result<(), MountError> {
    let opt = Path::new("/opt");
    let original_opt = File::open(opt).map_err(to_errno)?;
    namespace::mount_tmpfs(opt, 0o755)?;

    let original_path = fd_path(&original_opt);
    let merge_result =
        fs::create_dir(OPT_ML).and_then(|()| merge_missing_entries(&original_path, opt, &[]));
    // Undo the mount rather than leave `/opt` incomplete. The mount helper cannot do that.
    merge_result.map_err(to_errno).map_err(|error| match umount2(opt, MntFlags::MNT_DETACH) {
        Ok(()) => MountError::Refused(error),
        Err(_) => MountError::IncompleteOpt(error),
    })
}
