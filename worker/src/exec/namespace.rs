//! A mount namespace: what this process mounts is there for itself and its children only.

use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{getgid, getuid};

/// Moves this process into a mount namespace of its own. An ordinary user needs a user namespace for it, too. `seen`: the
/// numbers that the program sees as its own user and group.
pub(super) fn enter(seen: Option<(u32, u32)>) -> Result<(), Errno> {
    let (user, group) = (getuid().as_raw(), getgid().as_raw());
    let (seen_user, seen_group) = seen.unwrap_or((user, group));
    let is_user_namespace = (seen_user, seen_group) != (user, group)
        || match unshare(CloneFlags::CLONE_NEWNS) {
            Err(Errno::EPERM) => true,
            created => created.map(|()| false)?,
        };
    if is_user_namespace {
        unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
        let write =
            |name: &str, text: String| fs::write(format!("/proc/self/{name}"), text).map_err(errno);
        write("setgroups", "deny".into())?;
        write("uid_map", format!("{seen_user} {user} 1"))?;
        write("gid_map", format!("{seen_group} {group} 1"))?;
    }
    let nothing = None::<&str>;
    mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing)
}

/// Shows a file or folder at another path.
pub(crate) fn bind(from: &Path, to: &Path) -> Result<(), Errno> {
    let nothing = None::<&str>;
    mount(Some(from), to, nothing, MsFlags::MS_BIND | MsFlags::MS_REC, nothing)
}

/// Shows a folder at `to`, where this process can change it without changing the folder itself. `changes`: for what it
/// writes; [`crate::exec::container::delete_changes`] deletes it.
pub(super) fn overlay(lower: &Path, changes: &Path, to: &Path) -> Result<(), Errno> {
    let [upper, work] = [upper(changes), changes.join("work")];
    for folder in [&upper, &work] {
        fs::create_dir_all(folder).map_err(errno)?;
    }
    let [lower, upper, work] = [lower, &upper, &work].map(escape);
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
    let mount_with = |options: &str| {
        mount(Some("overlay"), to, Some("overlay"), MsFlags::empty(), Some(options))
    };
    // Only root may use the option with which folders can be renamed. User namespaces need the other one.
    let own = if is_real_root() { "redirect_dir=on" } else { "userxattr" };
    // Some file systems have neither.
    mount_with(&format!("{options},{own}")).or_else(|_| mount_with(&options))
}

/// The folder with what an overlay shows in front of its own folder.
pub(super) fn upper(changes: &Path) -> PathBuf {
    changes.join("upper")
}

/// Whether this process, which may mount, is outside of every user namespace.
fn is_real_root() -> bool {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    users.split_whitespace().eq(["0", "0", "4294967295"])
}

/// A path in the options of an overlay.
fn escape(path: &Path) -> String {
    let escaped = |letter: char| match letter {
        ':' | ',' | '\\' => format!("\\{letter}"),
        letter => letter.to_string(),
    };
    path.to_string_lossy().chars().map(escaped).collect()
}

/// Makes a file or folder read-only.
pub(crate) fn protect(path: &Path) -> Result<(), Errno> {
    // Something is mounted at the root folder already.
    if path.parent().is_some() {
        bind(path, path)?;
    }
    // In a user namespace, the limits of the disk must stay.
    let limits = statvfs(path)?.flags();
    let kept = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ];
    let kept = kept.iter().filter(|(limit, _)| limits.contains(*limit)).map(|(_, flag)| *flag);
    let flags =
        kept.fold(MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, MsFlags::union);
    let nothing = None::<&str>;
    mount(nothing, path, nothing, flags, nothing)
}

/// The kernel's reason for an error.
pub(super) fn errno(error: io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(0))
}
