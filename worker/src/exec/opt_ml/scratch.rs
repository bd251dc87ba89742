//! The host's files as a job of SageMaker's API sees them. There, each job has a machine of its own, so scripts use fixed
//! paths such as `/tmp/data`, and take what they find there for their own.
//!
//! So the temporary folders, the home and the installed software are *covered*: a job reads what the host has, and what it
//! writes there is its own. `persistent.rs` chooses the folders that stay the host's.
//!
//! ```text
//! NUMBER/upper   what it has written to an overlay
//! NUMBER/own     without one, the folder that it sees, with each of the host's entries mounted in it
//! NUMBER/root    where the cover of `/` is put together
//! NUMBER/path    a link to the covered folder; `temporary` if it is one
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, fstatfs};
use nix::unistd::{AccessFlags, access, getgid, getuid, pivot_root};
use serde_json::Value;

use super::{OPT_ML, persistent};
use crate::exec::container::delete_changes;
use crate::exec::namespace::{self, bind};
use crate::paths::{descriptor, first_names};

/// The file beside the covers that lists the paths in the job's request.
pub(super) const NAMED_PATHS: &str = "named.json";
const IN_MEMORY: &str = "/dev/shm";
const TEMPORARY: [&str; 3] = ["/tmp", "/var/tmp", IN_MEMORY];
const TEMPORARY_VARIABLE: &str = "TMPDIR";
/// The variables with the folders in which libraries keep what they have fetched.
const HOMES: [&str; 2] = ["HOME", "XDG_CACHE_HOME"];
/// The folders of the kernel and of the host's services.
const SYSTEM: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// So many levels of others' folders are searched for those that an ordinary user can write to.
const DEPTH: u32 = 3;
/// A folder with more entries holds data, and is searched only in part.
const ENTRIES_MAX: usize = 1_000;
/// Without an overlay, files up to this size are copied.
const COPIED_BYTES_MAX: u64 = 1 << 20;

struct Covers<'a> {
    changes: &'a Path,
    /// How many have been tried.
    count: usize,
    /// What stays as it is. No path here has links.
    kept: BTreeSet<PathBuf>,
    /// The folders that need no other try.
    done: BTreeSet<PathBuf>,
    temporary: BTreeSet<PathBuf>,
    /// The request and the variables of the job.
    named: String,
    /// What it can still change for others.
    shared: BTreeSet<PathBuf>,
}

/// Covers the host's folders for this process, except those `kept`. `can_mount`: whether it has a mount namespace.
/// Returns whether it `needs_root` and has got a `/` of its own to write to.
pub(super) fn provide(
    changes: &Path,
    can_mount: bool,
    needs_root: bool,
    kept: &[PathBuf],
    request: &Value,
    environment: &mut BTreeMap<String, OsString>,
) -> io::Result<bool> {
    let folder = |name: &str| {
        let path = PathBuf::from(std::env::var_os(name)?).canonicalize().ok()?;
        Some(path)
            .filter(|path| path.is_dir() && path.parent().is_some() && !path.starts_with(OPT_ML))
    };
    delete_changes(changes)?;
    let homes = Vec::from_iter(HOMES.iter().filter_map(|name| Some((*name, folder(name)?))));
    if !can_mount {
        // At another path, so that absolute paths, such as those of the cluster, lead where they did.
        for (name, home) in homes {
            let own = changes.join(name);
            fs::create_dir_all(&own)?;
            for entry in entries(&home) {
                symlink(entry.path(), own.join(entry.file_name()))?;
            }
            environment.insert(name.to_owned(), own.into());
        }
        fs::create_dir_all(changes.join("tmp"))?;
        environment.insert(TEMPORARY_VARIABLE.to_owned(), changes.join("tmp").into());
        eprintln!(
            "cluster: this host allows no mounts, so later jobs find what this one writes to /tmp, to other absolute \
             paths, and to what its home contains already"
        );
        return Ok(false);
    }
    let usual = TEMPORARY.iter().filter_map(|path| Path::new(path).canonicalize().ok());
    let temporary: BTreeSet<PathBuf> = usual.chain(folder(TEMPORARY_VARIABLE)).collect();
    let mut kept = kept.to_vec();
    kept.extend(SYSTEM.map(PathBuf::from));
    kept.extend(sockets(&temporary));
    kept.extend(private_folders(&temporary));

    fs::create_dir_all(changes)?;
    fs::write(changes.join(NAMED_PATHS), serde_json::to_vec(&persistent::named_paths(request))?)?;
    let mut private = temporary.clone();
    private.extend(homes.into_iter().map(|(_, home)| home));
    let host_folders = persistent::host_folders(&private);
    let environments = persistent::python_environments(&host_folders, &kept);
    let named = persistent::named_folders(request, &private);
    if let Some(names) = first_names(&named) {
        eprintln!(
            "cluster: the request names {names}, so what this job writes there stays on the host, and later jobs find it"
        );
    }
    kept.extend(host_folders);
    kept.extend(named);

    let variables = std::env::vars_os().map(|(_, value)| value.to_string_lossy().into_owned());
    let mut covers = Covers {
        changes,
        count: 0,
        kept: kept.iter().filter_map(|path| path.canonicalize().ok()).collect(),
        done: BTreeSet::new(),
        temporary,
        named: Vec::from_iter(variables.chain([request.to_string()])).join(" "),
        shared: BTreeSet::new(),
    };
    let root = PathBuf::from("/");
    let mut first = private;
    let disks = BTreeSet::from_iter(namespace::mounts_in(&root).into_iter().chain([root]));
    first.extend(environments);
    first.extend(needs_root.then(|| PathBuf::from("/")));
    // What is inside of a folder comes first, so that no overlay lies on another one.
    first.iter().rev().for_each(|folder| covers.cover(folder, true));
    disks.iter().for_each(|disk| covers.search(disk, DEPTH));
    if let Some(names) = first_names(&covers.shared) {
        eprintln!(
            "cluster: this host allows no overlay of {names}, so later jobs find what this one writes there"
        );
    }
    Ok(needs_root && !covers.shared.contains(Path::new("/")))
}

impl Covers<'_> {
    /// Covers a folder, or those inside of it to which the job can write.
    fn search(&mut self, folder: &Path, depth: u32) {
        let mut above = folder.ancestors().take_while(|above| !self.done.contains(*above));
        if self.done.contains(folder) || above.any(|above| self.kept.contains(above)) {
            return;
        }
        let Ok(opened) = open(folder) else { return };
        // A look inside would mount it, and an overlay would keep it from that.
        if fstatfs(&opened).is_ok_and(|disk| disk.filesystem_type() == AUTOFS_SUPER_MAGIC) {
            self.shared.insert(folder.to_owned());
            return;
        }
        match access(folder, AccessFlags::W_OK) {
            Ok(()) if folder.is_dir() => self.cover(folder, false),
            Err(Errno::EACCES) if depth > 0 => {
                subfolders(folder).iter().for_each(|inner| self.search(inner, depth - 1));
            }
            _ => {}
        }
    }

    /// `is_needed`: even a cover of its first level is worth it.
    fn cover(&mut self, folder: &Path, is_needed: bool) {
        self.done.insert(folder.to_owned());
        self.count += 1;
        let changes = self.changes.join(self.count.to_string());
        let to = folder.parent().map_or_else(|| changes.join("root"), |_| folder.to_owned());
        // It is only for the log.
        let link = changes.join(if self.temporary.contains(folder) { "temporary" } else { "path" });
        let _ = fs::create_dir_all(&changes).and_then(|()| symlink(folder, link));
        if folder != Path::new(IN_MEMORY) && self.overlay(folder, &changes, &to).is_ok() {
            return;
        }
        // A user namespace gets no overlay of a folder in which the host has mounted something.
        let is_worth = is_needed || !namespace::mounts_in(folder).is_empty();
        match is_worth.then(|| self.rebuild(folder, &changes.join("own"), &to)) {
            Some(Ok(inside)) => inside.iter().for_each(|inner| self.search(inner, DEPTH - 1)),
            _ => drop(self.shared.insert(folder.to_owned())),
        }
    }

    fn overlay(&self, folder: &Path, changes: &Path, to: &Path) -> io::Result<()> {
        let (upper, found) = (namespace::upper(changes), folder.metadata()?);
        fs::create_dir_all(&upper)?;
        fs::create_dir_all(to)?;
        fs::set_permissions(&upper, Permissions::from_mode(found.mode() | 0o700))?;
        // Only root can do that.
        let _ = chown(&upper, Some(found.uid()), Some(found.gid()));
        if !namespace::is_real_root() {
            adopt(folder, &upper, DEPTH);
        }
        // An overlay hides what is mounted in its folder, and its sockets would be other ones.
        let kept = self.kept.iter().filter(|it| it.starts_with(folder) && *it != folder).cloned();
        let inside = BTreeSet::from_iter(kept.chain(namespace::mounts_in(folder)));
        let highest =
            inside.iter().filter(|it| !it.ancestors().skip(1).any(|it| inside.contains(it)));
        let opened = Vec::from_iter(highest.filter_map(|path| Some((open(path).ok()?, path))));
        for entry in entries(folder).filter(|_| self.temporary.contains(folder)) {
            if self.is_left_over(folder, &entry) && !inside.contains(&entry.path()) {
                namespace::hide(&upper.join(entry.file_name()))?;
            }
        }
        namespace::passing_overlay(folder, changes, to)?;
        let shown = opened.iter().try_for_each(|(file, path)| {
            match bind(&descriptor(file), &to.join(path.strip_prefix(folder).unwrap_or(path))) {
                // Other programs delete their files at any time.
                Err(Errno::ENOENT) => Ok(()),
                shown => shown,
            }
        });
        finish(shown, folder, to)
    }

    /// Shows `own` at `to`, and in it what the folder contains. Returns its subfolders, which are still the host's.
    fn rebuild(&mut self, folder: &Path, own: &Path, to: &Path) -> io::Result<Vec<PathBuf>> {
        let (former, mounts) = (File::open(folder)?, namespace::mounts_in(folder));
        let all = fs::read_dir(descriptor(&former))?;
        fs::create_dir_all(own)?;
        fs::set_permissions(own, Permissions::from_mode(former.metadata()?.mode() | 0o700))?;
        match folder == Path::new(IN_MEMORY) {
            true => mount(Some("tmpfs"), to, Some("tmpfs"), MsFlags::empty(), Some("mode=1777"))?,
            false => bind(own, to)?,
        }
        let mut inside = Vec::new();
        for entry in all.flatten() {
            let (from, path) = (entry.path(), folder.join(entry.file_name()));
            let (to, is_mounted) = (to.join(entry.file_name()), mounts.contains(&path));
            if self.temporary.contains(folder) && self.is_left_over(folder, &entry) && !is_mounted {
                continue;
            }
            let mut show = || -> io::Result<()> {
                let found = entry.metadata()?;
                if found.is_symlink() {
                    return symlink(fs::read_link(&from)?, &to);
                } else if found.is_dir() {
                    inside.push(path.clone());
                    fs::create_dir(&to)?;
                } else if found.is_file() && access(&from, AccessFlags::W_OK).is_ok() {
                    if found.len() <= COPIED_BYTES_MAX && !is_mounted {
                        return fs::copy(&from, &to).map(drop);
                    }
                    self.shared.insert(path.clone());
                    File::create(&to)?;
                } else {
                    File::create(&to)?;
                }
                Ok(bind(&from, &to)?)
            };
            // Other programs delete their files at any time.
            let _ = show();
        }
        finish(Ok(()), folder, to).map(|()| inside)
    }

    /// Whether an entry of a temporary folder is a file of another program, which the job could take for its own.
    fn is_left_over(&self, folder: &Path, entry: &fs::DirEntry) -> bool {
        entry.file_type().is_ok_and(|kind| kind.is_file())
            && !self.named.contains(&*folder.join(entry.file_name()).to_string_lossy())
    }
}

/// Puts the cover at `to` into effect, or removes it if it is not complete. A mount at `/` would not be seen.
fn finish(shown: Result<(), Errno>, folder: &Path, to: &Path) -> io::Result<()> {
    let become_root = || {
        nix::unistd::chdir(to)?;
        // This puts the former root on top of the new one.
        pivot_root(".", ".")
    };
    let entered = shown.and_then(|()| if to == folder { Ok(()) } else { become_root() });
    entered.inspect_err(|_| namespace::unmount(to))?;
    if to != folder {
        umount2(".", MntFlags::MNT_DETACH)?;
        std::env::set_current_dir("/")?;
    }
    Ok(())
}

/// Makes the folders of other users to which this one may write in `upper`. Its overlay could not do that.
fn adopt(folder: &Path, upper: &Path, depth: u32) {
    let is_foreign =
        |it: fs::Metadata| (it.uid(), it.gid()) != (getuid().as_raw(), getgid().as_raw());
    for inner in subfolders(folder).into_iter().filter(|it| it.metadata().is_ok_and(is_foreign)) {
        let own = upper.join(inner.file_name().unwrap_or_default());
        if access(&inner, AccessFlags::W_OK).is_ok() {
            // Then writing there fails, too.
            let _ = fs::create_dir_all(&own);
        }
        if depth > 1 {
            adopt(&inner, &own, depth - 1);
        }
    }
}

/// The folders in these that `mkdtemp` has made for a program of the host. A job knows such a name only if it is meant to
/// exchange files there.
fn private_folders(temporary: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let is_private = |it: fs::Metadata| it.is_dir() && it.mode() & 0o777 == 0o700;
    let all = temporary.iter().flat_map(|it| entries(it));
    all.filter(|it| it.metadata().is_ok_and(is_private)).map(|it| it.path()).collect()
}

/// The sockets at which programs of this host listen, and the sockets and pipes in these folders.
fn sockets(temporary: &BTreeSet<PathBuf>) -> Vec<PathBuf> {
    let list = fs::read("/proc/net/unix").unwrap_or_default();
    let list = String::from_utf8_lossy(&list);
    let bound = list.lines().filter_map(|line| Some(PathBuf::from(&line[line.find(" /")? + 1..])));
    let all = bound.chain(temporary.iter().flat_map(|it| entries(it)).map(|it| it.path()));
    let is_special = |it: fs::Metadata| it.file_type().is_socket() || it.file_type().is_fifo();
    all.filter(|path| path.symlink_metadata().is_ok_and(is_special)).collect()
}

pub(super) fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

fn subfolders(folder: &Path) -> Vec<PathBuf> {
    let all = entries(folder).take(ENTRIES_MAX);
    all.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir())).map(|it| it.path()).collect()
}

/// Opens a file of any kind only to find it again.
fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}
