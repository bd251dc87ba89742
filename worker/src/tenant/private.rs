//! Gives a task private temporary folders and hides other projects' processes, under strict project
//! isolation (`--strict`).

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use crate::exec::container::force_remove_dir;
use crate::exec::namespace::{bind_mount, mounts_in};
use crate::paths::fd_path;

pub(super) const DEV_SHM: &str = "/dev/shm";

/// A task's temporary folders. Root owns them, so that the user cannot replace anything mounted
/// inside.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TempDirs {
    /// The parent of the on-disk temporary folders.
    #[serde(rename = "folder")]
    pub(super) disk_dir: PathBuf,
    /// The task's `/dev/shm`. NCCL and MPI require all of a job's processes on a host to share it.
    #[serde(rename = "memory")]
    pub(super) shm_dir: PathBuf,
}

impl TempDirs {
    /// Returns each folder with the path at which the task sees it.
    fn mounts(&self) -> [(PathBuf, &'static str); 3] {
        [
            (self.disk_dir.join("tmp"), "/tmp"),
            (self.disk_dir.join("var-tmp"), "/var/tmp"),
            (self.shm_dir.clone(), DEV_SHM),
        ]
    }

    pub(super) fn prepare(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.disk_dir)?;
        let mounts =
            self.mounts().into_iter().filter(|(_, mount_point)| Path::new(mount_point).is_dir());
        for (path, _) in mounts {
            create_root_owned_folder(&path, 0o1777)?;
        }
        Ok(())
    }

    /// Opens the folders, and returns each with its canonical mount point.
    pub(super) fn open(&self) -> io::Result<Vec<(File, PathBuf)>> {
        let mut open_dirs: Vec<(File, PathBuf)> = Vec::new();
        for (path, mount_point) in self.mounts() {
            let Ok(mount_point) = Path::new(mount_point).canonicalize() else { continue };
            if !open_dirs.iter().any(|(_, existing)| mount_point.starts_with(existing)) {
                open_dirs.push((open_root_owned_folder(&path)?, mount_point));
            }
        }
        Ok(open_dirs)
    }
}

/// Opens a folder. Fails if the path is a symlink.
pub(super) fn open_folder(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)
}

pub(super) fn open_root_owned_folder(path: &Path) -> io::Result<File> {
    let folder = open_folder(path)?;
    match folder.metadata()?.uid() {
        0 => Ok(folder),
        _ => Err(replaced_folder_error(path)),
    }
}

/// Returns the error for a root-owned folder that a user has replaced.
pub(super) fn replaced_folder_error(path: &Path) -> io::Error {
    io::Error::other(format!(
        "`{}` was replaced, expected one that belongs to root",
        path.display()
    ))
}

/// Creates a root-owned folder, replacing anything else at `path`.
pub(super) fn create_root_owned_folder(path: &Path, mode: u32) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(metadata) if !metadata.is_dir() => fs::remove_file(path)?,
        Ok(metadata) if metadata.uid() != 0 => force_remove_dir(path)?,
        _ => {}
    }

    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => open_root_owned_folder(path)?.set_permissions(Permissions::from_mode(mode)),
    }
}

/// Remounts `/proc` so that a user sees only the processes that it could trace. PIDs remain the
/// host's, which warm restarts and the worker's signals require.
pub(crate) fn hide_processes() -> io::Result<()> {
    // Containers mount their own files under `/proc`, such as the GPU driver's.
    let submounts =
        mounts_in(Path::new("/proc")).into_iter().filter(|it| !it.starts_with("/proc/sys"));
    let open = |path: &Path| File::options().read(true).custom_flags(libc::O_PATH).open(path);
    let submounts = Vec::from_iter(submounts.filter_map(|path| Some((open(&path).ok()?, path))));

    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // Use `invisible` rather than its number. Before Linux 5.8, a numeric `hidepid` would also
    // change the host's `/proc`, whereas `invisible` safely fails.
    mount(Some("proc"), "/proc", Some("proc"), flags, Some("hidepid=invisible")).map_err(
        |error| io::Error::other(format!("cannot hide the processes of other projects: {error}")),
    )?;

    for (file, path) in submounts {
        // If this fails, the task sees the kernel's own file.
        let _ = bind_mount(&fd_path(&file), &path);
    }
    Ok(())
}
