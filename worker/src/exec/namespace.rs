//! Helpers for mount namespaces and overlays. Mounts in a private namespace are visible only to
//! this process and its children.

#![allow(unsafe_code, reason = "only a child process can try something without a way back")]

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fs, io};

use api::protocol::environment::PRIVATE_WRITES_DIR;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, SFlag, mknod};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, getgid, getuid, pivot_root};

use super::mount_helper::{self, MountRequest};
use super::warm;

/// A joined thread is normally gone within microseconds. This limit is for an overloaded host.
const THREAD_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The errors with which a host refuses user namespaces: by a policy, by a limit, or because its
/// kernel has none.
const REFUSALS: [Errno; 6] =
    [Errno::EPERM, Errno::EACCES, Errno::ENOSPC, Errno::EUSERS, Errno::EINVAL, Errno::ENOSYS];

static PLANNED_IDS: OnceLock<(u32, u32)> = OnceLock::new();

/// Makes [`ensure_entered`] map this process to the uid and gid that its program will need.
pub(super) fn plan_ids(ids: (u32, u32)) {
    PLANNED_IDS.get_or_init(|| ids);
}

/// The device that connects a network namespace to a program outside it.
pub(crate) const TUN_DEVICE: &str = "/dev/net/tun";

static PREPARED_NAMESPACE: OnceLock<fs::File> = OnceLock::new();

/// Keeps the user namespace that a root worker has prepared for this process.
pub(super) fn set_prepared(namespace: fs::File) {
    PREPARED_NAMESPACE.get_or_init(|| namespace);
}

/// Returns the user namespace that a root worker has prepared. Its ID maps can be written once.
pub(super) fn prepared() -> Option<&'static fs::File> {
    PREPARED_NAMESPACE.get()
}

/// Returns whether a root worker has given this process a user namespace or a mount helper.
pub(crate) fn is_prepared_by_root() -> bool {
    prepared().is_some() || mount_helper::is_connected()
}

/// Moves this process into its own mount namespace, at most once. If the host does not allow that,
/// the process is left unchanged.
pub(crate) fn ensure_entered() -> Result<(), Errno> {
    static ENTERED: OnceLock<Result<(), Errno>> = OnceLock::new();

    if mount_helper::active().is_some() {
        return Ok(());
    }
    *ENTERED.get_or_init(|| {
        // Try in a child first. Some hosts, such as Ubuntu 24.04, grant a user namespace but no
        // permissions in it, which would leave this process as `nobody` permanently. A prepared
        // namespace has been tried already.
        if prepared().is_none() {
            try_in_child(|| enter(None))?;
        }
        enter(PLANNED_IDS.get().copied())
    })
}

/// Returns the result of `attempt` in a child, which leaves this process unchanged.
pub(crate) fn try_in_child(attempt: fn() -> Result<(), Errno>) -> Result<(), Errno> {
    // SAFETY: the callers have no other threads that could hold a lock, and the child ends without returning.
    match unsafe { fork() }? {
        ForkResult::Child => {
            let code = attempt().map_or_else(|error| error as i32, |()| 0);
            // SAFETY: `_exit` only terminates the process.
            unsafe { libc::_exit(code) }
        }
        ForkResult::Parent { child } => match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            WaitStatus::Exited(_, code) => Err(Errno::from_raw(code)),
            _ => Err(Errno::EPERM),
        },
    }
}

/// Moves this process into its own mount namespace. An unprivileged user also needs a user
/// namespace for that. `mapped_ids` is the uid and gid that the program sees as its own. A process
/// that can mount keeps its IDs if the host refuses it a user namespace.
pub(super) fn enter(mapped_ids: Option<(u32, u32)>) -> Result<(), Errno> {
    // The helper mounts in the jail's namespace, which is this process's own.
    if mount_helper::active().is_some() {
        return Ok(());
    }

    let (mapped_user, mapped_group) = mapped_ids.unwrap_or_else(current_ids);

    // If this fails, the process is unchanged, and at worst starts cold.
    let has_joined_server = warm::open_server_namespace()
        .filter(|_| wait_for_other_threads().is_ok())
        .is_some_and(|namespace| setns(namespace, CloneFlags::CLONE_NEWUSER).is_ok());

    let (user, group) = current_ids();
    let needs_user_namespace = (mapped_user, mapped_group) != (user, group)
        || (has_joined_server && !warm::is_fork_server())
        || match unshare(CloneFlags::CLONE_NEWNS) {
            Err(Errno::EPERM) => true,
            result => result.map(|()| false)?,
        };

    if needs_user_namespace {
        wait_for_other_threads()?;
        match enter_new_user_namespace() {
            Ok(()) => {
                let write = |name: &str, text: String| {
                    fs::write(format!("/proc/self/{name}"), text).map_err(to_errno)
                };
                write("setgroups", "deny".into())?;
                write("uid_map", format!("{mapped_user} {user} 1"))?;
                write("gid_map", format!("{mapped_group} {group} 1"))?;
                unshare(CloneFlags::CLONE_NEWNS)?;
            }
            Err(error) if REFUSALS.contains(&error) => {
                unshare(CloneFlags::CLONE_NEWNS).map_err(|_| error)?;
            }
            Err(error) => return Err(error),
        }
    }

    stop_propagation_to_host()
}

/// Waits until this process has one thread, as entering a user namespace requires. The kernel still
/// counts a thread for a moment after it has been joined.
fn wait_for_other_threads() -> Result<(), Errno> {
    let deadline = Instant::now() + THREAD_EXIT_TIMEOUT;
    // With this flag, the call changes nothing, and fails while there are other threads.
    while unshare(CloneFlags::CLONE_THREAD) == Err(Errno::EINVAL) {
        if Instant::now() >= deadline {
            return Err(Errno::EINVAL);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Returns this process's uid and gid.
pub(super) fn current_ids() -> (u32, u32) {
    (getuid().as_raw(), getgid().as_raw())
}

/// Enters the user namespace that a root worker has prepared, or else creates one. The kernel lets
/// a process enter the prepared one only from the outside, and so only once.
fn enter_new_user_namespace() -> Result<(), Errno> {
    if prepared().is_some_and(|namespace| setns(namespace, CloneFlags::CLONE_NEWUSER).is_ok()) {
        return Ok(());
    }
    unshare(CloneFlags::CLONE_NEWUSER)
}

/// Enters a new user namespace without ID maps, and checks that it allows mounts.
pub(crate) fn enter_unmapped_user_namespace() -> Result<(), Errno> {
    unshare(CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS)?;
    stop_propagation_to_host()
}

/// Moves this process into its own network namespace, inside a user namespace if necessary.
pub(crate) fn enter_network() -> Result<(), Errno> {
    let unshare_network = || unshare(CloneFlags::CLONE_NEWNET);
    unshare_network().or_else(|_| enter(None).and_then(|()| unshare_network()))
}

fn stop_propagation_to_host() -> Result<(), Errno> {
    let no_value = None::<&str>;
    // With `MS_SLAVE`, later host mounts, such as automounted folders, still appear here.
    mount(no_value, "/", no_value, MsFlags::MS_REC | MsFlags::MS_SLAVE, no_value)
}

/// Mounts a file or folder at a second path.
pub(crate) fn bind_mount(from: &Path, to: &Path) -> Result<(), Errno> {
    if let Some(helper) = mount_helper::active() {
        return helper.request(&MountRequest::Bind, &[from, to]);
    }

    let no_value = None::<&str>;
    mount(Some(from), to, no_value, MsFlags::MS_BIND | MsFlags::MS_REC, no_value)
}

/// Covers a folder with an empty file system in memory, whose top folder has the permissions `mode`.
pub(crate) fn mount_tmpfs(folder: &Path, mode: u32) -> Result<(), Errno> {
    if let Some(helper) = mount_helper::active() {
        return helper.request(&MountRequest::Tmpfs { mode }, &[folder]);
    }

    let options = format!("mode={mode:o}");
    mount(Some("tmpfs"), folder, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))
}

/// Makes `root` the root folder, and puts the old root at its subfolder `old_root`.
pub(crate) fn change_root(root: &Path, old_root: &str) -> Result<(), Errno> {
    match mount_helper::active() {
        Some(helper) => {
            helper.request(&MountRequest::ChangeRoot { old_root: old_root.to_owned() }, &[root])
        }
        None => pivot_root(root, &root.join(old_root)),
    }
}

/// Hides the old root after [`change_root`].
pub(super) fn hide_old_root(old_root: &Path) -> Result<(), Errno> {
    match mount_helper::active() {
        Some(_) => mount_tmpfs(old_root, 0o555),
        None => umount2(old_root, MntFlags::MNT_DETACH),
    }
}

/// Mounts a writable view of `lower` at `to`, leaving `lower` unchanged. Writes go to
/// `scratch_folder`, which [`crate::exec::container::force_remove_dir`] can delete.
pub(crate) fn overlay(lower: &Path, scratch_folder: &Path, to: &Path) -> Result<(), Errno> {
    // If the file system does not support the privilege option, mount without it.
    mount_overlay(&[lower], scratch_folder, to, [privilege_option(), ""])
}

/// Mounts an overlay with the `volatile` option, so that unmounting does not wait for the disk. Its
/// `scratch_folder` must never be mounted again.
pub(super) fn volatile_overlay(
    lower: &Path,
    scratch_folder: &Path,
    to: &Path,
) -> Result<(), Errno> {
    mount_overlay(&[lower], scratch_folder, to, [&format!("{},volatile", privilege_option()), ""])
}

/// Returns the overlay option for this process's privileges. Only root may use `redirect_dir`,
/// which allows renaming folders. User namespaces need `userxattr`.
fn privilege_option() -> &'static str {
    if is_real_root() { ",redirect_dir=on" } else { ",userxattr" }
}

/// Mounts an [`overlay`] of several folders, with the first on top. Its [`upper_dir`] holds only
/// whole files, and the markers that [`is_whiteout`] and [`is_opaque`] detect.
pub(crate) fn plain_overlay(
    lower: &[&Path],
    scratch_folder: &Path,
    to: &Path,
) -> Result<(), Errno> {
    mount_overlay(lower, scratch_folder, to, [",userxattr", ",redirect_dir=off,metacopy=off"])
}

/// Mounts an overlay with the first of `option_choices`, or with the second if the kernel rejects
/// the first.
fn mount_overlay(
    lower: &[&Path],
    scratch_folder: &Path,
    to: &Path,
    option_choices: [&str; 2],
) -> Result<(), Errno> {
    let [upper, work] = [upper_dir(scratch_folder), scratch_folder.join("work")];
    for folder in [&upper, &work] {
        fs::create_dir_all(folder).map_err(to_errno)?;
    }

    let lower = lower.iter().map(|path| escape(path)).collect::<Vec<_>>().join(":");
    let upper = escape(&upper);
    let work = escape(&work);
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");

    let mount_with = |extra_options: &str| {
        let options = format!("{options}{extra_options}");
        mount(Some("overlay"), to, Some("overlay"), MsFlags::empty(), Some(options.as_str()))
    };
    mount_with(option_choices[0]).or_else(|_| mount_with(option_choices[1]))
}

/// Marks a path in an overlay layer as deleted.
pub(crate) fn create_whiteout(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    Ok(mknod(path, SFlag::S_IFCHR, Mode::empty(), 0)?)
}

/// Returns whether a file in an overlay layer marks a deleted path.
pub(crate) fn is_whiteout(file: &Metadata) -> bool {
    file.file_type().is_char_device() && file.rdev() == 0
}

/// Returns whether a folder in an overlay layer hides the same folder in lower layers.
pub(crate) fn is_opaque(folder: &Path) -> bool {
    ["user.overlay.opaque", "trusted.overlay.opaque"].into_iter().any(|name| {
        let mut value = [0_u8; 1];
        rustix::fs::lgetxattr(folder, name, &mut value[..]).is_ok() && value == *b"y"
    })
}

/// Unmounts a path, if this process has mounted anything there.
pub(crate) fn unmount(path: &Path) {
    let _ = umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW);
}

/// Returns the mount points under a folder.
pub(crate) fn mounts_in(folder: &Path) -> Vec<PathBuf> {
    let lines = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let fields =
        lines.split(|it| *it == b'\n').filter_map(|line| line.split(|it| *it == b' ').nth(4));

    let paths = fields.map(|field| {
        // Decode octal escapes, such as `\040` for a space.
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

/// Returns an overlay's upper layer, which receives its writes.
pub(crate) fn upper_dir(scratch_folder: &Path) -> PathBuf {
    scratch_folder.join(PRIVATE_WRITES_DIR)
}

/// Returns whether this process is outside any user namespace. Callers already have permission to
/// mount, which outside a user namespace implies root.
pub(crate) fn is_real_root() -> bool {
    let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // The initial namespace maps the whole id range to itself.
    uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Escapes a path for use in overlay mount options.
fn escape(path: &Path) -> String {
    let escape_char = |character: char| match character {
        ':' | ',' | '\\' => format!("\\{character}"),
        character => character.to_string(),
    };
    path.to_string_lossy().chars().map(escape_char).collect()
}

/// Makes a file or folder read-only.
pub(crate) fn make_read_only(path: &Path) -> Result<(), Errno> {
    remount(path, MsFlags::MS_RDONLY)
}

/// Makes a folder inside a read-only mount writable again.
pub(crate) fn allow_writes(path: &Path) -> Result<(), Errno> {
    remount(path, MsFlags::empty())
}

fn remount(path: &Path, access: MsFlags) -> Result<(), Errno> {
    // Only a mount point can be remounted, and the root folder already is one.
    if path.parent().is_some() {
        bind_mount(path, path)?;
    }

    match mount_helper::active().filter(|_| access == MsFlags::MS_RDONLY) {
        Some(helper) => helper.request(&MountRequest::ReadOnly, &[path]),
        None => set_access(path, access),
    }
}

/// Makes a mount point read-only or writable.
pub(super) fn set_access(path: &Path, access: MsFlags) -> Result<(), Errno> {
    // In a user namespace, a remount must preserve the file system's restrictions.
    let current_flags = statvfs(path)?.flags();
    let flag_pairs = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
        (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
        (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
        (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
    ];
    let preserved_flags = flag_pairs
        .iter()
        .filter(|(fs_flag, _)| current_flags.contains(*fs_flag))
        .map(|(_, flag)| *flag);
    let flags =
        preserved_flags.fold(MsFlags::MS_BIND | MsFlags::MS_REMOUNT | access, MsFlags::union);

    let no_value = None::<&str>;
    mount(no_value, path, no_value, flags, no_value)
}

/// Returns an I/O error's OS error code, or `EIO` if it has none.
pub(crate) fn to_errno(error: io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}
