//! What a task does not share with other projects while roles are strict: the temporary folders and the list of processes.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use crate::exec::container::delete_changes;
use crate::exec::namespace::{bind, mounts_in};
use crate::paths::descriptor;

pub(super) const MEMORY: &str = "/dev/shm";

/// The temporary folders of a task. They belong to root, so that the user cannot replace what is mounted in them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Temporary {
    /// Contains those on the disk.
    pub(super) folder: PathBuf,
    /// That in memory. NCCL and MPI need one for all processes of a job on the host.
    pub(super) memory: PathBuf,
}

impl Temporary {
    /// Each folder, and where the task sees it.
    fn places(&self) -> [(PathBuf, &'static str); 3] {
        [
            (self.folder.join("tmp"), "/tmp"),
            (self.folder.join("var-tmp"), "/var/tmp"),
            (self.memory.clone(), MEMORY),
        ]
    }

    pub(super) fn prepare(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let places = self.places().into_iter().filter(|(_, seen)| Path::new(seen).is_dir());
        for (path, _) in places {
            make(&path, 0o1777)?;
        }
        Ok(())
    }

    /// The open folders, and the paths without links at which they are to be mounted.
    pub(super) fn open(&self) -> io::Result<Vec<(File, PathBuf)>> {
        let mut opened: Vec<(File, PathBuf)> = Vec::new();
        for (path, seen) in self.places() {
            let Ok(seen) = Path::new(seen).canonicalize() else { continue };
            if !opened.iter().any(|(_, known)| seen.starts_with(known)) {
                opened.push((open_of_root(&path)?, seen));
            }
        }
        Ok(opened)
    }
}

/// Opens a folder, unless it is a link.
pub(super) fn open_folder(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW).open(path)
}

pub(super) fn open_of_root(path: &Path) -> io::Result<File> {
    let folder = open_folder(path)?;
    match folder.metadata()?.uid() {
        0 => Ok(folder),
        _ => Err(replaced(path)),
    }
}

/// The error for something of a user in the place of a folder that the worker needs.
pub(super) fn replaced(path: &Path) -> io::Error {
    io::Error::other(format!(
        "`{}` was replaced, expected one that belongs to root",
        path.display()
    ))
}

/// Makes a folder of root, in place of anything else.
pub(super) fn make(path: &Path, mode: u32) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if !found.is_dir() => fs::remove_file(path)?,
        Ok(found) if found.uid() != 0 => delete_changes(path)?,
        _ => {}
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => open_of_root(path)?.set_permissions(Permissions::from_mode(mode)),
    }
}

/// From now on, this mount namespace shows a user only the processes that it could trace. Their ids stay those of the
/// host, which warm restarts and the worker's signals need.
pub(crate) fn hide_processes() -> io::Result<()> {
    // Containers have files of their own there, such as those of the GPUs' driver.
    let inside =
        mounts_in(Path::new("/proc")).into_iter().filter(|it| !it.starts_with("/proc/sys"));
    let open = |path: &Path| File::options().read(true).custom_flags(libc::O_PATH).open(path);
    let inside = Vec::from_iter(inside.filter_map(|path| Some((open(&path).ok()?, path))));
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    // Before Linux 5.8, a number would change the host's `/proc`. That refuses this word.
    mount(Some("proc"), "/proc", Some("proc"), flags, Some("hidepid=invisible")).map_err(
        |error| io::Error::other(format!("cannot hide the processes of other projects: {error}")),
    )?;
    for (opened, path) in inside {
        // Without it, the task sees the kernel's own file.
        let _ = bind(&descriptor(&opened), &path);
    }
    Ok(())
}
