//! Gives a SageMaker job a private view of the host's files. On SageMaker each job has its own
//! machine, so scripts use fixed paths such as `/tmp/data` and assume that any files there are
//! theirs.
//!
//! The temporary folders, the home folder and installed software are therefore *isolated*: the job
//! reads the host's files, but its writes stay private. `persistent.rs` selects the folders that
//! stay shared. Each isolated folder gets a numbered directory:
//!
//! ```text
//! NUMBER/upper   the job's writes to the overlay
//! NUMBER/own     without an overlay: a private folder with each host entry mounted in it
//! NUMBER/root    where the private `/` is assembled
//! NUMBER/path    a symlink to the isolated folder; named `temporary` for a temporary folder
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, fstatfs};
use nix::unistd::{AccessFlags, access, getgid, getuid, pivot_root};
use serde_json::Value;

use super::{OPT_ML, persistent};
use crate::exec::container::force_remove_dir;
use crate::exec::namespace::{self, bind_mount};
use crate::paths::{fd_path, summarize_paths};

/// The file, next to the numbered directories, that lists the paths in the job's request.
pub(super) const REQUEST_PATHS_FILE: &str = "named.json";
const SHARED_MEMORY_DIR: &str = "/dev/shm";
const TEMP_DIRS: [&str; 3] = ["/tmp", "/var/tmp", SHARED_MEMORY_DIR];
const TEMP_DIR_VARIABLE: &str = "TMPDIR";
/// The environment variables that name the folders where libraries cache downloads.
const HOME_VARIABLES: [&str; 2] = ["HOME", "XDG_CACHE_HOME"];
/// The folders of the kernel and of the host's services.
const SYSTEM_DIRS: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// How many levels of other users' folders to search for writable subfolders.
const SEARCH_DEPTH: u32 = 3;
/// A folder with more entries is assumed to hold data, and is only partly searched.
const MAX_SEARCHED_ENTRIES: usize = 1_000;
/// Without an overlay, files up to this size are copied.
const MAX_COPIED_BYTES: u64 = 1 << 20;

struct FolderIsolator<'a> {
    changes_dir: &'a Path,
    /// The number of isolation attempts so far.
    attempt_count: usize,
    /// Canonical paths that are deliberately not isolated.
    passthrough_paths: BTreeSet<PathBuf>,
    /// The folders for which isolation was already attempted.
    visited_dirs: BTreeSet<PathBuf>,
    temp_dirs: BTreeSet<PathBuf>,
    /// The job's request and environment values as one string, searched for file paths.
    request_and_env: String,
    /// Paths that could not be isolated, so other jobs see this job's changes.
    shared_paths: BTreeSet<PathBuf>,
}

/// Isolates the host's folders for this process, except `passthrough_paths`. `can_mount` says
/// whether the process has a mount namespace.
///
/// Returns true if `needs_root` is set and the process got a private, writable `/`.
pub(super) fn isolate_host_folders(
    changes_dir: &Path,
    can_mount: bool,
    needs_root: bool,
    passthrough_paths: &[PathBuf],
    request: &Value,
    environment: &mut BTreeMap<String, OsString>,
) -> io::Result<bool> {
    let dir_from_variable = |name: &str| {
        let path = PathBuf::from(std::env::var_os(name)?).canonicalize().ok()?;
        Some(path)
            .filter(|path| path.is_dir() && path.parent().is_some() && !path.starts_with(OPT_ML))
    };

    force_remove_dir(changes_dir)?;
    let homes = Vec::from_iter(
        HOME_VARIABLES.iter().filter_map(|name| Some((*name, dir_from_variable(name)?))),
    );
    if !can_mount {
        // Without mounts, give the job new home folders filled with symlinks to the original
        // entries. Absolute paths, such as the cluster's folders, still resolve as before.
        for (name, home) in homes {
            let private_dir = changes_dir.join(name);
            fs::create_dir_all(&private_dir)?;
            for entry in read_entries(&home) {
                symlink(entry.path(), private_dir.join(entry.file_name()))?;
            }
            environment.insert(name.to_owned(), private_dir.into());
        }

        fs::create_dir_all(changes_dir.join("tmp"))?;
        environment.insert(TEMP_DIR_VARIABLE.to_owned(), changes_dir.join("tmp").into());
        eprintln!(
            "cluster: this host does not allow mounts, so later jobs will see what this job \
             writes to /tmp, to other absolute paths, and to existing paths in its home folder"
        );
        return Ok(false);
    }

    let standard_temp_dirs =
        TEMP_DIRS.iter().filter_map(|path| Path::new(path).canonicalize().ok());
    let temp_dirs: BTreeSet<PathBuf> =
        standard_temp_dirs.chain(dir_from_variable(TEMP_DIR_VARIABLE)).collect();
    let mut passthrough_paths = passthrough_paths.to_vec();
    passthrough_paths.extend(SYSTEM_DIRS.map(PathBuf::from));
    passthrough_paths.extend(find_sockets_and_pipes(&temp_dirs));
    passthrough_paths.extend(find_mkdtemp_dirs(&temp_dirs));

    fs::create_dir_all(changes_dir)?;
    fs::write(
        changes_dir.join(REQUEST_PATHS_FILE),
        serde_json::to_vec(&persistent::paths_in_request(request))?,
    )?;
    let mut private_dirs = temp_dirs.clone();
    private_dirs.extend(homes.into_iter().map(|(_, home)| home));
    let host_folders = persistent::host_folders(&private_dirs);
    let environments = persistent::python_environments(&host_folders, &passthrough_paths);
    let request_dirs = persistent::folders_in_request(request, &private_dirs);
    if let Some(names) = summarize_paths(&request_dirs) {
        eprintln!(
            "cluster: the request specifies {names}, so what this job writes there stays on the host, and later jobs will see it"
        );
    }
    passthrough_paths.extend(host_folders);
    passthrough_paths.extend(request_dirs);

    let variables = std::env::vars_os().map(|(_, value)| value.to_string_lossy().into_owned());
    let mut isolator = FolderIsolator {
        changes_dir,
        attempt_count: 0,
        passthrough_paths: passthrough_paths
            .iter()
            .filter_map(|path| path.canonicalize().ok())
            .collect(),
        visited_dirs: BTreeSet::new(),
        temp_dirs,
        request_and_env: Vec::from_iter(variables.chain([request.to_string()])).join(" "),
        shared_paths: BTreeSet::new(),
    };

    let root = PathBuf::from("/");
    let mut required_dirs = private_dirs;
    let mount_points = BTreeSet::from_iter(namespace::mounts_in(&root).into_iter().chain([root]));
    required_dirs.extend(environments);
    required_dirs.extend(needs_root.then(|| PathBuf::from("/")));
    // Isolate children before their parents, so that overlays are never stacked.
    required_dirs.iter().rev().for_each(|folder| isolator.isolate(folder, true));
    mount_points
        .iter()
        .for_each(|mount_point| isolator.isolate_writable(mount_point, SEARCH_DEPTH));

    if let Some(names) = summarize_paths(&isolator.shared_paths) {
        eprintln!(
            "cluster: this host does not allow an overlay of {names}, so later jobs will see what this job writes there"
        );
    }
    Ok(needs_root && !isolator.shared_paths.contains(Path::new("/")))
}

impl FolderIsolator<'_> {
    /// Isolates `folder` if the job can write to it, and otherwise its writable subfolders.
    fn isolate_writable(&mut self, folder: &Path, depth: u32) {
        let mut ancestors =
            folder.ancestors().take_while(|ancestor| !self.visited_dirs.contains(*ancestor));
        if self.visited_dirs.contains(folder)
            || ancestors.any(|ancestor| self.passthrough_paths.contains(ancestor))
        {
            return;
        }

        let Ok(handle) = open_path_handle(folder) else { return };
        // Skip autofs: listing it would trigger the automount, and an overlay would block it.
        if fstatfs(&handle)
            .is_ok_and(|filesystem| filesystem.filesystem_type() == AUTOFS_SUPER_MAGIC)
        {
            self.shared_paths.insert(folder.to_owned());
            return;
        }

        match access(folder, AccessFlags::W_OK) {
            Ok(()) if folder.is_dir() => self.isolate(folder, false),
            Err(Errno::EACCES) if depth > 0 => {
                subfolders(folder)
                    .iter()
                    .for_each(|subfolder| self.isolate_writable(subfolder, depth - 1));
            }
            _ => {}
        }
    }

    /// Isolates one folder. With `is_required`, a failed overlay always falls back to isolating
    /// just the top level.
    fn isolate(&mut self, folder: &Path, is_required: bool) {
        self.visited_dirs.insert(folder.to_owned());
        self.attempt_count += 1;
        let changes_dir = self.changes_dir.join(self.attempt_count.to_string());
        let target =
            folder.parent().map_or_else(|| changes_dir.join("root"), |_| folder.to_owned());

        // The symlink is only used for reporting, so errors are ignored.
        let link =
            changes_dir.join(if self.temp_dirs.contains(folder) { "temporary" } else { "path" });
        let _ = fs::create_dir_all(&changes_dir).and_then(|()| symlink(folder, link));

        if folder != Path::new(SHARED_MEMORY_DIR)
            && self.mount_overlay(folder, &changes_dir, &target).is_ok()
        {
            return;
        }

        // In a user namespace, a folder that contains host mounts cannot be overlaid.
        let should_rebuild = is_required || !namespace::mounts_in(folder).is_empty();
        match should_rebuild
            .then(|| self.rebuild_with_binds(folder, &changes_dir.join("own"), &target))
        {
            Some(Ok(child_dirs)) => child_dirs
                .iter()
                .for_each(|subfolder| self.isolate_writable(subfolder, SEARCH_DEPTH - 1)),
            _ => drop(self.shared_paths.insert(folder.to_owned())),
        }
    }

    fn mount_overlay(&self, folder: &Path, changes_dir: &Path, target: &Path) -> io::Result<()> {
        let upper = namespace::upper_dir(changes_dir);
        let metadata = folder.metadata()?;
        fs::create_dir_all(&upper)?;
        fs::create_dir_all(target)?;
        fs::set_permissions(&upper, Permissions::from_mode(metadata.mode() | 0o700))?;
        // Only root can change the owner.
        let _ = chown(&upper, Some(metadata.uid()), Some(metadata.gid()));
        if !namespace::is_real_root() {
            precreate_foreign_dirs(folder, &upper, SEARCH_DEPTH);
        }

        // An overlay hides nested mounts and disconnects sockets, so open them now and bind them
        // back afterwards.
        let passthrough_paths = self
            .passthrough_paths
            .iter()
            .filter(|it| it.starts_with(folder) && *it != folder)
            .cloned();
        let nested_paths =
            BTreeSet::from_iter(passthrough_paths.chain(namespace::mounts_in(folder)));
        let outermost_paths = nested_paths
            .iter()
            .filter(|path| !path.ancestors().skip(1).any(|parent| nested_paths.contains(parent)));
        let open_handles = Vec::from_iter(
            outermost_paths.filter_map(|path| Some((open_path_handle(path).ok()?, path))),
        );

        for entry in read_entries(folder).filter(|_| self.temp_dirs.contains(folder)) {
            if self.is_unrelated_file(folder, &entry) && !nested_paths.contains(&entry.path()) {
                namespace::create_whiteout(&upper.join(entry.file_name()))?;
            }
        }

        namespace::volatile_overlay(folder, changes_dir, target)?;
        let bind_result = open_handles.iter().try_for_each(|(file, path)| {
            match bind_mount(
                &fd_path(file),
                &target.join(path.strip_prefix(folder).unwrap_or(path)),
            ) {
                // Other processes may delete their files at any time.
                Err(Errno::ENOENT) => Ok(()),
                bind_result => bind_result,
            }
        });
        activate_mount(bind_result, folder, target)
    }

    /// Mounts `private_dir` at `target` and fills it with the entries of `folder`. Returns the
    /// subfolders, which are still shared with the host.
    fn rebuild_with_binds(
        &mut self,
        folder: &Path,
        private_dir: &Path,
        target: &Path,
    ) -> io::Result<Vec<PathBuf>> {
        let original_dir = File::open(folder)?;
        let mounts = namespace::mounts_in(folder);
        let host_entries = fs::read_dir(fd_path(&original_dir))?;
        fs::create_dir_all(private_dir)?;
        fs::set_permissions(
            private_dir,
            Permissions::from_mode(original_dir.metadata()?.mode() | 0o700),
        )?;
        match folder == Path::new(SHARED_MEMORY_DIR) {
            true => namespace::mount_tmpfs(target, 0o1777)?,
            false => bind_mount(private_dir, target)?,
        }

        let mut child_dirs = Vec::new();
        for entry in host_entries.flatten() {
            let source = entry.path();
            let path = folder.join(entry.file_name());
            let target = target.join(entry.file_name());
            let is_mounted = mounts.contains(&path);
            if self.temp_dirs.contains(folder)
                && self.is_unrelated_file(folder, &entry)
                && !is_mounted
            {
                continue;
            }

            let mut expose_entry = || -> io::Result<()> {
                let metadata = entry.metadata()?;
                if metadata.is_symlink() {
                    return symlink(fs::read_link(&source)?, &target);
                } else if metadata.is_dir() {
                    child_dirs.push(path.clone());
                    fs::create_dir(&target)?;
                } else if metadata.is_file() && access(&source, AccessFlags::W_OK).is_ok() {
                    if metadata.len() <= MAX_COPIED_BYTES && !is_mounted {
                        return fs::copy(&source, &target).map(drop);
                    }
                    self.shared_paths.insert(path.clone());
                    File::create(&target)?;
                } else {
                    File::create(&target)?;
                }
                Ok(bind_mount(&source, &target)?)
            };
            // Other processes may delete their files at any time.
            let _ = expose_entry();
        }

        activate_mount(Ok(()), folder, target).map(|()| child_dirs)
    }

    /// Returns whether an entry of a temporary folder is another process's file, which the job
    /// could mistake for its own.
    fn is_unrelated_file(&self, folder: &Path, entry: &fs::DirEntry) -> bool {
        entry.file_type().is_ok_and(|file_type| file_type.is_file())
            && !self.request_and_env.contains(&*folder.join(entry.file_name()).to_string_lossy())
    }
}

/// Activates the mount at `target`, or removes it if it is incomplete. The root needs `pivot_root`,
/// because a mount over `/` would not be visible.
fn activate_mount(bind_result: Result<(), Errno>, folder: &Path, target: &Path) -> io::Result<()> {
    let become_root = || {
        nix::unistd::chdir(target)?;
        // This stacks the old root on top of the new one.
        pivot_root(".", ".")
    };
    let activation_result =
        bind_result.and_then(|()| if target == folder { Ok(()) } else { become_root() });
    activation_result.inspect_err(|_| namespace::unmount(target))?;

    if target != folder {
        umount2(".", MntFlags::MNT_DETACH)?;
        std::env::set_current_dir("/")?;
    }
    Ok(())
}

/// Creates, in `upper`, the writable folders owned by other users, since the overlay cannot copy
/// them up.
fn precreate_foreign_dirs(folder: &Path, upper: &Path, depth: u32) {
    let is_foreign = |metadata: fs::Metadata| {
        (metadata.uid(), metadata.gid()) != (getuid().as_raw(), getgid().as_raw())
    };
    for subfolder in subfolders(folder).into_iter().filter(|it| it.metadata().is_ok_and(is_foreign))
    {
        let private_dir = upper.join(subfolder.file_name().unwrap_or_default());
        if access(&subfolder, AccessFlags::W_OK).is_ok() {
            // If this fails, the job's writes to the folder fail too.
            let _ = fs::create_dir_all(&private_dir);
        }
        if depth > 1 {
            precreate_foreign_dirs(&subfolder, &private_dir, depth - 1);
        }
    }
}

/// Returns the folders that host processes created with `mkdtemp`, recognized by mode 0700. These
/// stay shared: their names are random, so a job knows such a name only if it is meant to exchange
/// files there.
fn find_mkdtemp_dirs(temp_dirs: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let is_private = |metadata: fs::Metadata| metadata.is_dir() && metadata.mode() & 0o777 == 0o700;
    let candidates = temp_dirs.iter().flat_map(|it| read_entries(it));
    candidates.filter(|it| it.metadata().is_ok_and(is_private)).map(|it| it.path()).collect()
}

/// Returns the host's bound Unix sockets, plus the sockets and pipes in `temp_dirs`.
fn find_sockets_and_pipes(temp_dirs: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let socket_table = fs::read("/proc/net/unix").unwrap_or_default();
    let socket_table = String::from_utf8_lossy(&socket_table);
    let bound_sockets =
        socket_table.lines().filter_map(|line| Some(PathBuf::from(&line[line.find(" /")? + 1..])));

    let candidates =
        bound_sockets.chain(temp_dirs.iter().flat_map(|it| read_entries(it)).map(|it| it.path()));
    let is_special =
        |metadata: fs::Metadata| metadata.file_type().is_socket() || metadata.file_type().is_fifo();
    candidates.filter(|path| path.symlink_metadata().is_ok_and(is_special)).collect()
}

pub(super) fn read_entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn subfolders(folder: &Path) -> Vec<PathBuf> {
    let candidates = read_entries(folder).take(MAX_SEARCHED_ENTRIES);
    candidates
        .filter(|it| it.file_type().is_ok_and(|file_type| file_type.is_dir()))
        .map(|it| it.path())
        .collect()
}

/// Opens a file of any type with `O_PATH`, so that it stays reachable after a mount hides it.
fn open_path_handle(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}
