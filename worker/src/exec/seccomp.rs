//! Lets this process answer some system calls of others: `bind` and `connect` of a server, or those with which a run
//! appends to a file, renames one or creates a link.
//!
//! Source: the manual page `seccomp_unotify(2)`. It needs Linux 5.6.

#![allow(unsafe_code, reason = "these system calls have no safe form in our libraries")]

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{fs, io, mem, ptr};

use libc::{c_long, sock_filter};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::prctl::{set_no_new_privs, set_pdeathsig};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;

/// This host's `AUDIT_ARCH_*` of `linux/audit.h`. Programs for other processors number their calls differently.
const ARCHITECTURE: u32 = if cfg!(target_arch = "aarch64") { 0xc000_00b7 } else { 0xc000_003e };
/// The bit of `CAP_SYS_PTRACE`.
const MAY_TRACE: u64 = 1 << 19;
/// The calls that change users and owners.
const USER_CALLS: &[c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setreuid,
    libc::SYS_setregid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_setgroups,
];

/// The calls that open a file, and which of their arguments has the flags. The path is in front of that.
const OPEN_CALLS: &[(c_long, usize)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, 1),
    (libc::SYS_openat, 2),
];

/// The calls that rename a file or create a link.
const NAME_CALLS: &[c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_symlink,
    RENAME_AT,
    libc::SYS_renameat2,
    libc::SYS_symlinkat,
];
/// `libc` lacks its number for some targets.
const RENAME_AT: c_long = if cfg!(target_arch = "aarch64") { 38 } else { 264 };

/// What a call does to files. The paths are absolute, as its process sees them.
pub(crate) enum FileCall {
    Append(PathBuf),
    /// `target` is the text of the link.
    Link {
        target: PathBuf,
        at: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
        may_replace: bool,
    },
}

/// Where the calls arrive.
pub(crate) struct Calls(OwnedFd);

/// A call whose thread waits for the answer.
pub(crate) struct Call(libc::seccomp_notif);

impl Calls {
    /// Intercepts the calls of this thread and of what it starts. Threads that exist already can answer them.
    pub(super) fn intercept() -> io::Result<Self> {
        let own = std::process::id();
        let rights = u64::from_str_radix(&status(own, "CapEff:")?, 16).unwrap_or(0);
        let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
        if rights & MAY_TRACE == 0 || scope.trim() == "3" {
            return Err(io::Error::other("it does not allow ptrace"));
        }
        copy_descriptor(own, libc::STDERR_FILENO)?;
        Self::install(filter(server_steps()))
    }

    /// Intercepts each [`FileCall`] of this thread, and of what it starts.
    pub(crate) fn of_files() -> io::Result<Self> {
        match Self::install(filter(file_steps())) {
            // An ordinary user outside of a user namespace must give up programs such as sudo for it.
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
                set_no_new_privs()?;
                Self::install(filter(file_steps()))
            }
            installed => installed,
        }
    }

    /// Those that another process has intercepted. `descriptor`: its [`Self::descriptor`].
    pub(crate) fn of_process(process: u32, descriptor: RawFd) -> io::Result<Self> {
        copy_descriptor(process, descriptor).map(Self)
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Waits for a call. `None`: all processes that could make one have ended.
    pub(crate) fn next_of_living(&self) -> Option<Call> {
        loop {
            let mut waiting = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
            // Otherwise a signal has arrived.
            let _ = poll(&mut waiting, PollTimeout::NONE);
            match waiting[0].revents()? {
                events if events.contains(PollFlags::POLLHUP) => return None,
                events if events.contains(PollFlags::POLLIN) => return self.next().ok(),
                _ => {}
            }
        }
    }

    fn install(mut filter: Vec<sock_filter>) -> io::Result<Self> {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        let install = |more: libc::c_ulong| {
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
                | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW
                | more;
            let operation = c_long::from(libc::SECCOMP_SET_MODE_FILTER);
            // SAFETY: `program` describes `filter`, and the kernel copies both. The result is a new descriptor.
            unsafe {
                own_descriptor(libc::syscall(
                    libc::SYS_seccomp,
                    operation,
                    flags,
                    &raw const program,
                ))
            }
        };
        // With this flag of Linux 5.19, no signal interrupts a call that is being answered.
        install(libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV).or_else(|_| install(0)).map(Self)
    }

    /// Waits for a call.
    pub(super) fn next(&self) -> Result<Call, Errno> {
        loop {
            // SAFETY: it consists of numbers, and the kernel wants them to be 0.
            let mut call: libc::seccomp_notif = unsafe { mem::zeroed() };
            // SAFETY: this request writes one `seccomp_notif`.
            let result = unsafe {
                libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call)
            };
            match Errno::result(result) {
                // The caller has got a signal.
                Err(Errno::EINTR | Errno::ENOENT) => {}
                result => return result.map(|_| Call(call)),
            }
        }
    }

    /// A copy of the socket of a call.
    pub(super) fn socket(&self, call: &Call) -> io::Result<OwnedFd> {
        let process = status(call.0.pid, "Tgid:")?.parse().map_err(io::Error::other)?;
        let socket = copy_descriptor(process, call.0.data.args[0] as RawFd)?;
        // If the caller has ended, another process may have its id.
        // SAFETY: this request reads one `u64`.
        Errno::result(unsafe {
            libc::ioctl(
                self.0.as_raw_fd(),
                libc::SECCOMP_IOCTL_NOTIF_ID_VALID,
                &raw const call.0.id,
            )
        })?;
        Ok(socket)
    }

    /// Lets the caller continue. Without a result, the kernel makes the call as it is.
    pub(crate) fn answer(&self, call: &Call, result: Option<Result<(), Errno>>) {
        let answer = libc::seccomp_notif_resp {
            id: call.0.id,
            val: 0,
            error: result.and_then(Result::err).map_or(0, |error| -(error as i32)),
            flags: result.map_or(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32, |_| 0),
        };
        // It fails only if the caller has stopped waiting.
        // SAFETY: this request reads one `seccomp_notif_resp`.
        unsafe {
            libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const answer)
        };
    }
}

impl Call {
    pub(crate) fn thread(&self) -> u32 {
        self.0.pid
    }

    /// `None`: it cannot be read, or is a rare form.
    pub(crate) fn of_files(&self) -> Option<FileCall> {
        let libc::seccomp_notif { pid, data, .. } = &self.0;
        let memory = fs::File::open(format!("/proc/{pid}/mem")).ok()?;
        let text = |at: usize| {
            let mut bytes = [0; libc::PATH_MAX as usize];
            let length = memory.read_at(&mut bytes, data.args[at]).ok()?;
            let text = bytes[..length].split(|byte| *byte == 0).next()?;
            (!text.is_empty()).then(|| PathBuf::from(OsStr::from_bytes(text)))
        };
        // `has_folder`: the argument before it is the folder in which a relative path begins.
        let path = |at: usize, has_folder: bool| {
            let folder = match has_folder.then(|| data.args[at - 1] as RawFd) {
                Some(folder) if folder >= 0 => format!("/proc/{pid}/fd/{folder}"),
                _ => format!("/proc/{pid}/cwd"),
            };
            Some(fs::read_link(folder).ok()?.join(text(at)?))
        };
        let rename = |from, to, may_replace| Some(FileCall::Rename { from, to, may_replace });
        match c_long::from(data.nr) {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => path(0, false).map(FileCall::Append),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_symlink => Some(FileCall::Link { target: text(0)?, at: path(1, false)? }),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename => rename(path(0, false)?, path(1, false)?, true),
            libc::SYS_openat => path(1, true).map(FileCall::Append),
            libc::SYS_symlinkat => Some(FileCall::Link { target: text(0)?, at: path(2, true)? }),
            RENAME_AT => rename(path(1, true)?, path(3, true)?, true),
            libc::SYS_renameat2 if data.args[4] as u32 <= libc::RENAME_NOREPLACE => {
                rename(path(1, true)?, path(3, true)?, data.args[4] as u32 == 0)
            }
            _ => None,
        }
    }

    /// Otherwise it is `connect`.
    pub(super) fn is_bind(&self) -> bool {
        c_long::from(self.0.data.nr) == libc::SYS_bind
    }

    /// The beginning of its `sockaddr`, enough for IPv6. Empty if it cannot be read.
    pub(super) fn address(&self) -> Vec<u8> {
        let [_, at, length, ..] = self.0.data.args;
        let length = (length as u32 as usize).min(size_of::<libc::sockaddr_in6>());
        let mut bytes = vec![0_u8; length];
        let ours = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
        let theirs =
            libc::iovec { iov_base: ptr::without_provenance_mut(at as usize), iov_len: length };
        // SAFETY: it writes at most `length` bytes to `bytes`, and the kernel checks the other address.
        let read = unsafe { libc::process_vm_readv(self.0.pid as i32, &ours, 1, &theirs, 1, 0) };
        bytes.truncate(usize::try_from(read).unwrap_or(0));
        bytes
    }
}

/// Makes a program end with the thread that starts it.
pub(super) fn end_with_parent(command: &mut Command) {
    // SAFETY: this is one system call, which needs no memory and no lock.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
}

fn step(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

fn load(offset: usize) -> sock_filter {
    step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32, 0, 0)
}

fn compare(value: u32, equal: u8, other: u8) -> sock_filter {
    step(libc::BPF_JMP | libc::BPF_JEQ, value, equal, other)
}

fn end(action: u32) -> sock_filter {
    step(libc::BPF_RET, action, 0, 0)
}

/// The program that the kernel runs for each system call. `steps` begin with its number.
fn filter(steps: Vec<sock_filter>) -> Vec<sock_filter> {
    let first = [
        load(mem::offset_of!(libc::seccomp_data, arch)),
        compare(ARCHITECTURE, 1, 0),
        end(libc::SECCOMP_RET_ALLOW),
        load(mem::offset_of!(libc::seccomp_data, nr)),
    ];
    first.into_iter().chain(steps).chain([end(libc::SECCOMP_RET_ALLOW)]).collect()
}

fn file_steps() -> Vec<sock_filter> {
    let (append, truncate) = (libc::O_APPEND.cast_unsigned(), libc::O_TRUNC.cast_unsigned());
    let steps = OPEN_CALLS.iter().flat_map(|(call, flags)| {
        [
            compare(*call as u32, 0, 5),
            // The lower half of the argument.
            load(mem::offset_of!(libc::seccomp_data, args) + flags * 8),
            step(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, append | truncate, 0, 0),
            compare(append, 0, 1),
            end(libc::SECCOMP_RET_USER_NOTIF),
            end(libc::SECCOMP_RET_ALLOW),
        ]
    });
    let names = NAME_CALLS
        .iter()
        .map(|call| [compare(*call as u32, 0, 1), end(libc::SECCOMP_RET_USER_NOTIF)]);
    steps.chain(names.flatten()).collect()
}

fn steps_for(calls: &[c_long], action: u32) -> impl Iterator<Item = sock_filter> {
    calls.iter().flat_map(move |call| [compare(*call as u32, 0, 1), end(action)])
}

fn server_steps() -> Vec<sock_filter> {
    let calls = steps_for(&[libc::SYS_bind, libc::SYS_connect], libc::SECCOMP_RET_USER_NOTIF);
    calls.chain(user_steps()).collect()
}

/// Programs such as nginx and dpkg need other users, whom an ordinary user's namespace lacks. Error 0 means success.
fn user_steps() -> Vec<sock_filter> {
    let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    let is_only = geteuid().is_root() && users.split_whitespace().skip(2).eq(["1"]);
    steps_for(if is_only { USER_CALLS } else { &[] }, libc::SECCOMP_RET_ERRNO).collect()
}

/// If root is the only user of this namespace, changes of users and owners succeed from now on, and do nothing.
pub(super) fn ignore_changes_of_users() -> io::Result<()> {
    let steps = user_steps();
    if steps.is_empty() { Ok(()) } else { Calls::install(filter(steps)).map(drop) }
}

/// A field of what the kernel says about a thread.
fn status(thread: u32, field: &str) -> io::Result<String> {
    // The name of the thread may be any bytes.
    let all = fs::read(format!("/proc/{thread}/status"))?;
    let all = String::from_utf8_lossy(&all);
    Ok(all.lines().find_map(|line| line.strip_prefix(field)).unwrap_or_default().trim().to_owned())
}

pub(crate) fn copy_descriptor(process: u32, descriptor: RawFd) -> io::Result<OwnedFd> {
    let (process, descriptor, flags) =
        (c_long::from(process), c_long::from(descriptor), c_long::from(0));
    // SAFETY: both calls take numbers, and return a new descriptor.
    unsafe {
        let process = own_descriptor(libc::syscall(libc::SYS_pidfd_open, process, flags))?;
        let of = c_long::from(process.as_raw_fd());
        own_descriptor(libc::syscall(libc::SYS_pidfd_getfd, of, descriptor, flags))
    }
}

/// # Safety
/// `result` is that of a system call which returns a new descriptor.
unsafe fn own_descriptor(result: c_long) -> io::Result<OwnedFd> {
    let descriptor = Errno::result(result)? as RawFd;
    // SAFETY: nobody else has it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
