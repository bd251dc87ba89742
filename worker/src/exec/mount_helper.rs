//! Mounts for a project's user on a root worker whose host has no user namespaces at all.
//!
//! The helper is a child of `cluster exec` and shares its jail. It runs as the project's user, with
//! `CAP_SYS_ADMIN` only, and ends before the program starts. It assumes that the user's own code
//! sends the requests, so no request may give access to anything that the jail hides:
//!
//! - The user opens every file and sends its descriptor. The helper follows no path of the user's.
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
use nix::mount::MsFlags;
use nix::sys::socket::{Shutdown, shutdown};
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
            if old_root.chars().all(|character| character.is_ascii_alphanumeric()) =>
        {
            // `pivot_root` moves the new root. It gets a copy, so that it never moves a mask.
            let new_root = mount_copy(folder)?;
            pivot_root(&name_of(&new_root), &name_of(&new_root).join(old_root))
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
