//! Landlock, with which a thread of any user gives up all files but some. Linux has it since 5.13.

#![allow(unsafe_code, reason = "neither the standard library nor nix has these system calls")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::LazyLock;

use nix::errno::Errno;
use nix::libc::{self, c_long};

const EXECUTE: u64 = 1;
const READ_FILE: u64 = 1 << 2;
const READ_DIR: u64 = 1 << 3;
const RULE_PATH_BENEATH: c_long = 1;
const ASK_VERSION: c_long = 1;
const NO_FLAGS: c_long = 0;

/// The rights to files that this kernel knows, except that for devices' commands. 0: it has no Landlock.
static KNOWN: LazyLock<u64> = LazyLock::new(|| {
    // SAFETY: with this flag, the call reads no memory.
    let version = unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            std::ptr::null::<u64>(),
            0_usize,
            ASK_VERSION,
        )
    };
    match version {
        ..=0 => 0,
        1 => (1 << 13) - 1,
        2 => (1 << 14) - 1,
        _ => (1 << 15) - 1,
    }
});

/// Whether the kernel confines the leader's tasks.
pub fn is_available() -> bool {
    *KNOWN != 0
}

#[repr(C, packed)]
struct PathBeneath {
    rights: u64,
    file: RawFd,
}

/// The files that a thread may use.
pub(super) struct Rules(OwnedFd);

impl Rules {
    /// No files. `None`: the kernel has no Landlock.
    pub(super) fn new() -> io::Result<Option<Self>> {
        if !is_available() {
            return Ok(None);
        }
        let handled: u64 = *KNOWN;
        // SAFETY: the first call reads the one number. It returns a new descriptor, which nobody else owns.
        let opened = unsafe {
            let call = libc::SYS_landlock_create_ruleset;
            let created = libc::syscall(call, &raw const handled, size_of::<u64>(), NO_FLAGS);
            OwnedFd::from_raw_fd(Errno::result(created)? as RawFd)
        };
        Ok(Some(Self(opened)))
    }

    pub(super) fn allow_reading(&self, file: &File) -> io::Result<()> {
        self.allow(file, if file.metadata()?.is_dir() { READ_FILE | READ_DIR } else { READ_FILE })
    }

    pub(super) fn allow_writing(&self, folder: &File) -> io::Result<()> {
        self.allow(folder, *KNOWN & !EXECUTE)
    }

    fn allow(&self, file: &File, rights: u64) -> io::Result<()> {
        let (rule, own) = (PathBeneath { rights, file: file.as_raw_fd() }, self.descriptor());
        // SAFETY: it reads `rule`, which has the kernel's layout.
        let added = unsafe {
            libc::syscall(
                libc::SYS_landlock_add_rule,
                own,
                RULE_PATH_BENEATH,
                &raw const rule,
                NO_FLAGS,
            )
        };
        Ok(Errno::result(added).map(drop)?)
    }

    /// Confines this thread for good. The others of the process keep their rights.
    pub(super) fn enter(&self) -> io::Result<()> {
        nix::sys::prctl::set_no_new_privs()?;
        // SAFETY: it takes only numbers.
        let entered =
            unsafe { libc::syscall(libc::SYS_landlock_restrict_self, self.descriptor(), NO_FLAGS) };
        Ok(Errno::result(entered).map(drop)?)
    }

    fn descriptor(&self) -> c_long {
        self.0.as_raw_fd().into()
    }
}
