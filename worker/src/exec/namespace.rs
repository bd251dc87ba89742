//! A mount namespace: what this process mounts is there for itself and its children only.

#![allow(unsafe_code, reason = "only a child process can try something without a way back")]

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{fs, io};

use api::protocol::environment::APART_WRITTEN;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, getgid, getuid};

/// Moves this process into a mount namespace of its own, once. If the host refuses that, the process stays as it is.
pub(crate) fn ensure() -> Result<(), Errno> {
    static ENTERED: OnceLock<Result<(), Errno>> = OnceLock::new();
    // Some hosts, such as Ubuntu 24.04, grant a user namespace but no rights in it. Its user would be `nobody` for good.
    *ENTERED.get_or_init(|| {
        // SAFETY: `cluster exec` has no other threads that could hold a lock, and the child ends without returning.
        match unsafe { fork() }? {
            ForkResult::Child => {
                let code = enter(None).map_or_else(|error| error as i32, |()| 0);
                // SAFETY: it only ends the process.
                unsafe { libc::_exit(code) }
            }
            ForkResult::Parent { child } => match waitpid(child, None)? {
                WaitStatus::Exited(_, 0) => enter(None),
                WaitStatus::Exited(_, code) => Err(Errno::from_raw(code)),
                _ => Err(Errno::EPERM),
            },
        }
    })
}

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
    // What the host mounts later, such as a folder of an automounter, still appears.
    mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_SLAVE, nothing)
}

/// Shows a file or folder at another path.
pub(crate) fn bind(from: &Path, to: &Path) -> Result<(), Errno> {
    let nothing = None::<&str>;
    mount(Some(from), to, nothing, MsFlags::MS_BIND | MsFlags::MS_REC, nothing)
}

/// Shows a folder at `to`, where this process can change it without changing the folder itself. `changes`: for what it
/// writes; [`crate::exec::container::delete_changes`] deletes it.
pub(super) fn overlay(lower: &Path, changes: &Path, to: &Path) -> Result<(), Errno> {
    // Some file systems have neither option.
    mount_overlay(&[lower], changes, to, [own_option(), ""])
}

/// The same for `changes` that are never mounted again. Its end does not wait for the disk.
pub(super) fn passing_overlay(lower: &Path, changes: &Path, to: &Path) -> Result<(), Errno> {
    mount_overlay(&[lower], changes, to, [&format!("{},volatile", own_option()), ""])
}

/// Only root may use the option with which folders can be renamed. User namespaces need the other one.
fn own_option() -> &'static str {
    if is_real_root() { ",redirect_dir=on" } else { ",userxattr" }
}

/// An [`overlay`] of several folders, the first in front. Its [`upper`] has only whole files, and what [`is_hidden`] and
/// [`is_opaque`] find.
pub(crate) fn plain_overlay(lower: &[&Path], changes: &Path, to: &Path) -> Result<(), Errno> {
    mount_overlay(lower, changes, to, [",userxattr", ",redirect_dir=off,metacopy=off"])
}

/// `more`: further options, and others for a kernel that refuses them.
fn mount_overlay(lower: &[&Path], changes: &Path, to: &Path, more: [&str; 2]) -> Result<(), Errno> {
    let [upper, work] = [upper(changes), changes.join("work")];
    for folder in [&upper, &work] {
        fs::create_dir_all(folder).map_err(errno)?;
    }
    let lower = lower.iter().map(|path| escape(path)).collect::<Vec<_>>().join(":");
    let (upper, work) = (escape(&upper), escape(&work));
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
    let mount_with = |more: &str| {
        let options = format!("{options}{more}");
        mount(Some("overlay"), to, Some("overlay"), MsFlags::empty(), Some(options.as_str()))
    };
    mount_with(more[0]).or_else(|_| mount_with(more[1]))
}

/// Marks a path in a layer of an overlay as deleted.
pub(crate) fn hide(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(mknod(path, SFlag::S_IFCHR, Mode::empty(), 0)?)
}

/// Whether a file in a layer is such a mark.
pub(crate) fn is_hidden(file: &Metadata) -> bool {
    file.file_type().is_char_device() && file.rdev() == 0
}

/// Whether a folder in a layer hides those of the same name behind it.
pub(crate) fn is_opaque(folder: &Path) -> bool {
    ["user.overlay.opaque", "trusted.overlay.opaque"].into_iter().any(|name| {
        let mut value = [0_u8; 1];
        rustix::fs::lgetxattr(folder, name, &mut value[..]).is_ok() && value == *b"y"
    })
}

/// Removes what this process has mounted at a path, if there is something.
pub(crate) fn unmount(path: &Path) {
    let _ = umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
}

/// The mount points below a folder.
pub(crate) fn mounts_in(folder: &Path) -> Vec<PathBuf> {
    let lines = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let fields =
        lines.split(|it| *it == b'\n').filter_map(|line| line.split(|it| *it == b' ').nth(4));
    let paths = fields.map(|field| {
        // A blank is `\040`.
        let mut parts = field.split(|byte| *byte == b'\\');
        let mut path = parts.next().unwrap_or_default().to_vec();
        for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
            path.push(digits.iter().fold(0, |byte: u8, digit| (byte << 3) | (digit & 7)));
            path.extend(rest);
        }
        PathBuf::from(OsString::from_vec(path))
    });
    paths.filter(|path| path.starts_with(folder) && path != folder).collect()
}

/// The folder with what an overlay shows in front of its own folder.
pub(crate) fn upper(changes: &Path) -> PathBuf {
    changes.join(APART_WRITTEN)
}

/// Whether this process, which may mount, is outside of every user namespace.
pub(crate) fn is_real_root() -> bool {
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
    remount(path, MsFlags::MS_RDONLY)
}

/// Undoes that for a folder inside of it.
pub(crate) fn allow_writes(path: &Path) -> Result<(), Errno> {
    remount(path, MsFlags::empty())
}

fn remount(path: &Path, access: MsFlags) -> Result<(), Errno> {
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
    let flags = kept.fold(MsFlags::MS_BIND | MsFlags::MS_REMOUNT | access, MsFlags::union);
    let nothing = None::<&str>;
    mount(nothing, path, nothing, flags, nothing)
}

/// The kernel's reason for an error.
pub(crate) fn errno(error: io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}
