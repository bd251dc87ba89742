//! Mounts for a project's user on a root worker whose host has no user namespaces at all.
//!
//! The helper is a child of `cluster exec` and shares its jail. It runs as the project's user, with
//! `CAP_SYS_ADMIN` only. It normally ends before the program starts, but the user's own code can
//! keep the connection and send requests. So no request may expose anything that the jail hides:
//!
//! - The user opens every file and sends its descriptor. The only name that the helper looks up
//!   is the old root's folder, directly inside the new root, and it follows no symlink there.
//! - Binds are recursive, so the jail's masks and read-only mounts come along.
//! - Nothing is unmounted, moved or made writable.
//! - There are no overlays. An overlay needs `CAP_DAC_OVERRIDE`, with which a folder in the user's
//!   upper layer would open a private folder of the same name in the lower layer.

#![allow(unsafe_code, reason = "`open_tree` and `move_mount` have no safe form in our libraries")]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use libc::c_long;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::mount::MsFlags;
use nix::sys::socket::{Shutdown, shutdown};
use nix::sys::stat::Mode;
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pivot_root};
use serde::{Deserialize, Serialize};

use super::namespace::{self, to_errno};
use crate::descriptors;

/// The longest valid request has about 70 bytes.
const MAX_REQUEST_BYTES: usize = 256;
/// `OPEN_TREE_CLONE | AT_RECURSIVE | AT_EMPTY_PATH`, from `linux/mount.h` and `linux/fcntl.h`.
const CLONE_TREE_FLAGS: c_long = 0x1 | 0x8000 | 0x1000;
/// `MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH`.
const MOVE_BY_DESCRIPTOR_FLAGS: c_long = 0x4 | 0x40;

static HELPER: OnceLock<MountHelper> = OnceLock::new();

/// What the helper is to do with the files that follow the request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum MountRequest {
    /// Mounts the first file at the second.
    Bind,
    /// Mounts an empty file system at a folder.
    Tmpfs { mode: u32 },
    /// Makes a mount point read-only.
    ReadOnly,
    /// Makes a folder the root, and puts the old root at its subfolder `old_root`.
    ChangeRoot { old_root: String },
}

/// The connection of `cluster exec` to its helper.
pub(super) struct MountHelper {
    socket: File,
    pid: Pid,
    is_active: AtomicBool,
}

pub(super) fn connect(socket: File, pid: Pid) {
    HELPER.get_or_init(|| MountHelper { socket, pid, is_active: AtomicBool::new(false) });
}

/// Returns whether this process has a helper, even one that is not active yet.
pub(super) fn is_connected() -> bool {
    HELPER.get().is_some()
}

/// Sends this process's mounts to the helper from now on, if there is one. Earlier steps see a host
/// without mounts, because they need overlays, and have fallbacks for such a host.
pub(super) fn activate() {
    if let Some(helper) = HELPER.get() {
        helper.is_active.store(true, Ordering::Relaxed);
    }
}

/// Returns the helper, if it makes this process's mounts.
pub(super) fn active() -> Option<&'static MountHelper> {
    HELPER.get().filter(|helper| helper.is_active.load(Ordering::Relaxed))
}

/// Ends the helper, so that the program does not inherit it as a child.
pub(super) fn finish() {
    if let Some(helper) = active() {
        helper.is_active.store(false, Ordering::Relaxed);
        // Both calls fail only if the helper has already ended.
        let _ = shutdown(helper.socket.as_raw_fd(), Shutdown::Both);
        let _ = waitpid(helper.pid, None);
    }
}

impl MountHelper {
    /// Opens `paths` with this process's permissions, and has the helper apply the request to them.
    pub(super) fn request(&self, request: &MountRequest, paths: &[&Path]) -> Result<(), Errno> {
        let exchange = || -> io::Result<i32> {
            let open =
                |path: &&Path| File::options().read(true).custom_flags(libc::O_PATH).open(path);
            let files = paths.iter().map(open).collect::<io::Result<Vec<File>>>()?;

            let mut socket = &self.socket;
            socket.write_all(&serde_json::to_vec(request)?)?;
            descriptors::send(socket, &Vec::from_iter(files.iter().map(File::as_raw_fd)))?;

            let mut reply = [0; 4];
            socket.read_exact(&mut reply)?;
            Ok(i32::from_ne_bytes(reply))
        };

        match exchange().map_err(to_errno)? {
            0 => Ok(()),
            code => Err(Errno::from_raw(code)),
        }
    }
}

/// The helper's main loop. Answers each request with an error number, until the connection closes.
pub(super) fn serve(mut socket: &File) -> io::Result<()> {
    // Files are named relative to this folder, because the user can mount over `/proc`.
    std::env::set_current_dir("/proc/self/fd")?;

    loop {
        let mut message = [0; MAX_REQUEST_BYTES];
        let length = socket.read(&mut message)?;
        if length == 0 {
            return Ok(());
        }

        let request: MountRequest = serde_json::from_slice(&message[..length])?;
        let (_, files) = descriptors::receive(socket, &mut [0])?;
        let code = execute(&request, &files).map_or_else(|error| error as i32, |()| 0);
        socket.write_all(&code.to_ne_bytes())?;
    }
}

fn execute(request: &MountRequest, files: &[File]) -> Result<(), Errno> {
    match (request, files) {
        (MountRequest::Bind, [from, to]) => namespace::bind_mount(&name_of(from), &name_of(to)),
        (MountRequest::Tmpfs { mode }, [folder]) => namespace::mount_tmpfs(&name_of(folder), *mode),
        (MountRequest::ReadOnly, [mount_point]) => {
            namespace::set_access(&name_of(mount_point), MsFlags::MS_RDONLY)
        }
        (MountRequest::ChangeRoot { old_root }, [folder])
            if !old_root.is_empty()
                && old_root.chars().all(|character| character.is_ascii_alphanumeric()) =>
        {
            // `pivot_root` moves the new root. It gets a copy, so that it never moves a mask.
            let new_root = mount_copy(folder)?;
            let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
            let old_root = File::from(openat(&new_root, old_root.as_str(), flags, Mode::empty())?);
            pivot_root(&name_of(&new_root), &name_of(&old_root))
        }
        _ => Err(Errno::EINVAL),
    }
}

/// Returns a file's path relative to the helper's working folder.
fn name_of(file: &File) -> PathBuf {
    file.as_raw_fd().to_string().into()
}

/// Binds a folder recursively onto itself, and opens the new mount.
fn mount_copy(folder: &File) -> Result<File, Errno> {
    let folder = c_long::from(folder.as_raw_fd());
    let no_path = c"".as_ptr();

    // SAFETY: the call reads only the empty C string.
    let tree = unsafe { libc::syscall(libc::SYS_open_tree, folder, no_path, CLONE_TREE_FLAGS) };
    // SAFETY: the call has returned a new descriptor, which has no other owner.
    let copy = unsafe { File::from_raw_fd(Errno::result(tree)? as RawFd) };

    let flags = MOVE_BY_DESCRIPTOR_FLAGS;
    // SAFETY: the call reads only the empty C strings.
    let moved =
        unsafe { libc::syscall(libc::SYS_move_mount, tree, no_path, folder, no_path, flags) };
    Errno::result(moved).map(|_| copy)
}

#[cfg(test)]
mod tests {
    use std::{fs, thread};

    use nix::mount::mount;
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

    use super::*;

    /// Runs `test` in a thread with its own mounts and a helper. The test's folder has the folders
    /// `view` and `jail/old`, the file `jail/public`, and a mask over `jail/secret/key`.
    fn with_helper(test: fn(&MountHelper, &Path)) {
        let folder = tempfile::tempdir().expect("a folder");
        for name in ["view", "jail/old", "jail/secret"] {
            fs::create_dir_all(folder.path().join(name)).expect("created");
        }
        for name in ["jail/public", "jail/secret/key"] {
            fs::write(folder.path().join(name), "").expect("written");
        }

        let path = folder.path().to_owned();
        let isolated_thread = thread::spawn(move || {
            if unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).is_err() {
                return eprintln!("SKIPPED: this test needs root");
            }
            let no_value = None::<&str>;
            mount(no_value, "/", no_value, MsFlags::MS_REC | MsFlags::MS_PRIVATE, no_value)
                .expect("private mounts");
            namespace::mount_tmpfs(&path.join("jail/secret"), 0o755).expect("masked");

            let (client_end, helper_end) =
                socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
                    .expect("sockets");
            thread::spawn(move || serve(&File::from(helper_end)));

            let socket = File::from(client_end);
            test(&MountHelper { socket, pid: Pid::this(), is_active: true.into() }, &path);
        });
        isolated_thread.join().expect("the test passes");
    }

    fn change_root(old_root: &str) -> MountRequest {
        MountRequest::ChangeRoot { old_root: old_root.to_owned() }
    }

    #[test]
    fn mask_survives_a_bind_and_a_change_of_root() {
        with_helper(|helper, folder| {
            let jail = folder.join("jail");
            let view = folder.join("view");
            helper.request(&MountRequest::Bind, &[&jail, &view]).expect("bound");
            assert!(view.join("public").exists());
            assert!(!view.join("secret/key").exists());

            helper.request(&change_root("old"), &[&jail]).expect("changed");
            assert!(Path::new("/public").exists());
            assert!(!Path::new("/secret/key").exists());
        });
    }

    #[test]
    fn mask_stays_in_place_when_it_becomes_the_root() {
        with_helper(|helper, folder| {
            let mask = folder.join("jail/secret");
            fs::create_dir(mask.join("old")).expect("created");
            helper.request(&change_root("old"), &[&mask]).expect("changed");

            let old_folder = Path::new("/old").join(folder.strip_prefix("/").expect("absolute"));
            assert!(old_folder.join("jail/public").exists());
            assert!(!old_folder.join("jail/secret/key").exists());
        });
    }

    #[test]
    fn bad_requests_are_refused() {
        with_helper(|helper, folder| {
            let jail = folder.join("jail");
            std::os::unix::fs::symlink("old", jail.join("link")).expect("linked");

            assert_eq!(helper.request(&MountRequest::Bind, &[&jail]), Err(Errno::EINVAL));
            assert_eq!(helper.request(&MountRequest::ReadOnly, &[]), Err(Errno::EINVAL));
            for name in ["", "..", "/tmp", "secret/key"] {
                assert_eq!(helper.request(&change_root(name), &[&jail]), Err(Errno::EINVAL));
            }
            assert_eq!(helper.request(&change_root("link"), &[&jail]), Err(Errno::ENOTDIR));

            // An unknown request ends the helper.
            let mut socket = &helper.socket;
            socket.write_all(br#""Unmount""#).expect("sent");
            assert_eq!(socket.read(&mut [0; 4]).expect("read"), 0);
        });
    }
}
