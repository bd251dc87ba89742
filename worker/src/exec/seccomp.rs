//! Intercepts other processes' system calls with seccomp, so that this process can handle them. For
//! model servers, these are `bind` and `connect`. For runs, they are the calls that append to a
//! file, rename it or create a symlink.
//!
//! Source: the `seccomp_unotify(2)` manual page. Requires Linux 5.6.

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

/// This host's `AUDIT_ARCH_*` from `linux/audit.h`. Binaries for other architectures use different
/// syscall numbers.
const ARCHITECTURE: u32 = if cfg!(target_arch = "aarch64") { 0xc000_00b7 } else { 0xc000_003e };
/// The bit of `CAP_SYS_PTRACE`.
const CAP_SYS_PTRACE_BIT: u64 = 1 << 19;
/// The calls that change users and owners.
const USER_CHANGE_CALLS: &[c_long] = &[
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

/// The calls that open a file, each with the index of its flags argument. The path is the preceding
/// argument.
const OPEN_CALLS: &[(c_long, usize)] = &[
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, 1),
    (libc::SYS_openat, 2),
];

/// The calls that rename a file or create a link.
const RENAME_AND_LINK_CALLS: &[c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_symlink,
    RENAME_AT,
    libc::SYS_renameat2,
    libc::SYS_symlinkat,
];
/// The number of `renameat`, which `libc` lacks for some targets.
const RENAME_AT: c_long = if cfg!(target_arch = "aarch64") { 38 } else { 264 };

/// A decoded file operation. Paths are absolute, as seen by the calling process.
pub(crate) enum FileSyscall {
    Append(PathBuf),
    /// Creates a symlink that points to `target`.
    Link {
        target: PathBuf,
        link_path: PathBuf,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
        may_replace: bool,
    },
}

/// A seccomp notification descriptor, which receives intercepted calls.
pub(crate) struct SyscallListener(OwnedFd);

/// An intercepted call whose thread is blocked until it gets a response.
pub(crate) struct PendingSyscall(libc::seccomp_notif);

impl SyscallListener {
    /// Intercepts `bind` and `connect` in this thread and its future children. Existing threads are
    /// unaffected, so they can handle the calls.
    pub(super) fn intercept_sockets() -> io::Result<Self> {
        let pid = std::process::id();
        let capabilities =
            u64::from_str_radix(&read_status_field(pid, "CapEff:")?, 16).unwrap_or(0);
        let ptrace_scope =
            fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
        // Yama scope 3 disables ptrace for everyone.
        if capabilities & CAP_SYS_PTRACE_BIT == 0 || ptrace_scope.trim() == "3" {
            return Err(io::Error::other("it does not allow ptrace"));
        }

        // Check that descriptors can be copied before installing a filter that depends on it.
        copy_descriptor(pid, libc::STDERR_FILENO)?;
        Self::install(build_filter(server_rules()))
    }

    /// Intercepts each [`FileSyscall`] in this thread and its future children.
    pub(crate) fn intercept_files() -> io::Result<Self> {
        match Self::install(build_filter(file_rules())) {
            // Outside a user namespace, an unprivileged user needs `no_new_privs`, which disables
            // tools such as sudo.
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
                set_no_new_privs()?;
                Self::install(build_filter(file_rules()))
            }
            result => result,
        }
    }

    /// Duplicates another process's listener. `descriptor` is its [`Self::descriptor`] in that
    /// process.
    pub(crate) fn from_process(pid: u32, descriptor: RawFd) -> io::Result<Self> {
        copy_descriptor(pid, descriptor).map(Self)
    }

    pub(crate) fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Waits for a call. Returns `None` once all filtered processes have exited.
    pub(crate) fn receive_until_exit(&self) -> Option<PendingSyscall> {
        loop {
            let mut poll_fds = [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
            // An error means that a signal arrived, and the loop retries.
            let _ = poll(&mut poll_fds, PollTimeout::NONE);
            match poll_fds[0].revents()? {
                events if events.contains(PollFlags::POLLHUP) => return None,
                events if events.contains(PollFlags::POLLIN) => return self.receive().ok(),
                _ => {}
            }
        }
    }

    fn install(mut filter: Vec<sock_filter>) -> io::Result<Self> {
        let mut install = |extra_flags: libc::c_ulong| {
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | extra_flags;
            // SAFETY: with this flag, the result is a new descriptor.
            unsafe { into_owned_fd(install_filter(&mut filter, flags)) }
        };

        // This flag (Linux 5.19) keeps signals from interrupting a call that is being handled.
        install(libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV).or_else(|_| install(0)).map(Self)
    }

    /// Waits for a call.
    pub(super) fn receive(&self) -> Result<PendingSyscall, Errno> {
        loop {
            // SAFETY: the struct holds only integers, and the kernel requires it to be zeroed.
            let mut call: libc::seccomp_notif = unsafe { mem::zeroed() };
            // SAFETY: this request writes one `seccomp_notif`.
            let result = unsafe {
                libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut call)
            };
            match Errno::result(result) {
                // A signal interrupted the call.
                Err(Errno::EINTR | Errno::ENOENT) => {}
                result => return result.map(|_| PendingSyscall(call)),
            }
        }
    }

    /// Duplicates the socket that `call` operates on.
    pub(super) fn socket(&self, call: &PendingSyscall) -> io::Result<OwnedFd> {
        let pid = read_status_field(call.0.pid, "Tgid:")?.parse().map_err(io::Error::other)?;
        let socket = copy_descriptor(pid, call.0.data.args[0] as RawFd)?;

        // Check that the caller is still alive, since its PID could have been reused.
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

    /// Unblocks the caller with `result`. With `None`, the kernel executes the call unchanged.
    pub(crate) fn respond(&self, call: &PendingSyscall, result: Option<Result<(), Errno>>) {
        let response = libc::seccomp_notif_resp {
            id: call.0.id,
            val: 0,
            error: result.and_then(Result::err).map_or(0, |error| -(error as i32)),
            flags: result.map_or(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32, |_| 0),
        };

        // The ioctl fails only if the caller has stopped waiting.
        // SAFETY: this request reads one `seccomp_notif_resp`.
        unsafe {
            libc::ioctl(self.0.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const response)
        };
    }
}

impl PendingSyscall {
    pub(crate) fn thread_id(&self) -> u32 {
        self.0.pid
    }

    /// Decodes the call's arguments. Returns `None` if they are unreadable or the call has an
    /// unsupported form.
    pub(crate) fn decode_file_syscall(&self) -> Option<FileSyscall> {
        let libc::seccomp_notif { pid, data, .. } = &self.0;
        let memory = fs::File::open(format!("/proc/{pid}/mem")).ok()?;
        let string_arg = |arg_index: usize| {
            let mut bytes = [0; libc::PATH_MAX as usize];
            let length = memory.read_at(&mut bytes, data.args[arg_index]).ok()?;
            let text = bytes[..length].split(|byte| *byte == 0).next()?;
            (!text.is_empty()).then(|| PathBuf::from(OsStr::from_bytes(text)))
        };

        // With `has_dirfd`, the preceding argument is the directory that a relative path starts
        // from.
        let path_arg = |arg_index: usize, has_dirfd: bool| {
            let folder = match has_dirfd.then(|| data.args[arg_index - 1] as RawFd) {
                Some(folder) if folder >= 0 => format!("/proc/{pid}/fd/{folder}"),
                _ => format!("/proc/{pid}/cwd"),
            };
            Some(fs::read_link(folder).ok()?.join(string_arg(arg_index)?))
        };
        let rename = |from, to, may_replace| Some(FileSyscall::Rename { from, to, may_replace });

        match c_long::from(data.nr) {
            #[cfg(target_arch = "x86_64")]
            libc::SYS_open => path_arg(0, false).map(FileSyscall::Append),
            #[cfg(target_arch = "x86_64")]
            libc::SYS_symlink => {
                Some(FileSyscall::Link { target: string_arg(0)?, link_path: path_arg(1, false)? })
            }
            #[cfg(target_arch = "x86_64")]
            libc::SYS_rename => rename(path_arg(0, false)?, path_arg(1, false)?, true),
            libc::SYS_openat => path_arg(1, true).map(FileSyscall::Append),
            libc::SYS_symlinkat => {
                Some(FileSyscall::Link { target: string_arg(0)?, link_path: path_arg(2, true)? })
            }
            RENAME_AT => rename(path_arg(1, true)?, path_arg(3, true)?, true),
            // Argument 4 holds the flags. Only 0 and `RENAME_NOREPLACE` are supported.
            libc::SYS_renameat2 if data.args[4] as u32 <= libc::RENAME_NOREPLACE => {
                rename(path_arg(1, true)?, path_arg(3, true)?, data.args[4] as u32 == 0)
            }
            _ => None,
        }
    }

    /// Returns true for `bind` and false for `connect`.
    pub(super) fn is_bind(&self) -> bool {
        c_long::from(self.0.data.nr) == libc::SYS_bind
    }

    /// Returns the start of the call's `sockaddr`, long enough for IPv6. Empty if it cannot be
    /// read.
    pub(super) fn address(&self) -> Vec<u8> {
        let [_, pointer, length, ..] = self.0.data.args;
        let length = (length as u32 as usize).min(size_of::<libc::sockaddr_in6>());
        let mut bytes = vec![0_u8; length];
        let local_iov = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: length };
        let remote_iov = libc::iovec {
            iov_base: ptr::without_provenance_mut(pointer as usize),
            iov_len: length,
        };

        // SAFETY: the call writes at most `length` bytes to `bytes`, and the kernel checks the
        // remote address.
        let bytes_read =
            unsafe { libc::process_vm_readv(self.0.pid as i32, &local_iov, 1, &remote_iov, 1, 0) };
        bytes.truncate(usize::try_from(bytes_read).unwrap_or(0));
        bytes
    }
}

/// Arranges for the child to be killed when the thread that spawns it exits.
pub(super) fn kill_on_parent_exit(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor locks.
    unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
}

/// Applies a filter to this thread and its future children, and returns the system call's result.
fn install_filter(filter: &mut [sock_filter], flags: libc::c_ulong) -> c_long {
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    let operation = c_long::from(libc::SECCOMP_SET_MODE_FILTER);
    let flags = flags | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: `program` describes `filter`, and the kernel copies both.
    unsafe { libc::syscall(libc::SYS_seccomp, operation, flags, &raw const program) }
}

fn bpf_instruction(code: u32, k: u32, jt: u8, jf: u8) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

fn bpf_load(offset: usize) -> sock_filter {
    bpf_instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32, 0, 0)
}

fn bpf_jump_if_equal(value: u32, skip_if_equal: u8, skip_otherwise: u8) -> sock_filter {
    bpf_instruction(libc::BPF_JMP | libc::BPF_JEQ, value, skip_if_equal, skip_otherwise)
}

fn bpf_return(action: u32) -> sock_filter {
    bpf_instruction(libc::BPF_RET, action, 0, 0)
}

/// Builds the BPF program that the kernel runs for each system call. When `rules` run, the
/// accumulator holds the syscall number.
fn build_filter(rules: Vec<sock_filter>) -> Vec<sock_filter> {
    let prologue = [
        bpf_load(mem::offset_of!(libc::seccomp_data, arch)),
        bpf_jump_if_equal(ARCHITECTURE, 1, 0),
        bpf_return(libc::SECCOMP_RET_ALLOW),
        bpf_load(mem::offset_of!(libc::seccomp_data, nr)),
    ];
    prologue.into_iter().chain(rules).chain([bpf_return(libc::SECCOMP_RET_ALLOW)]).collect()
}

/// Returns rules that intercept renames, symlink creation, and opens with `O_APPEND` but without
/// `O_TRUNC`.
fn file_rules() -> Vec<sock_filter> {
    let append = libc::O_APPEND.cast_unsigned();
    let truncate = libc::O_TRUNC.cast_unsigned();
    let rules = OPEN_CALLS.iter().flat_map(|(call, flags_index)| {
        [
            // For any other syscall, skip the next five instructions.
            bpf_jump_if_equal(*call as u32, 0, 5),
            // Load the low 32 bits of the 8-byte flags argument.
            bpf_load(mem::offset_of!(libc::seccomp_data, args) + flags_index * 8),
            bpf_instruction(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, append | truncate, 0, 0),
            bpf_jump_if_equal(append, 0, 1),
            bpf_return(libc::SECCOMP_RET_USER_NOTIF),
            bpf_return(libc::SECCOMP_RET_ALLOW),
        ]
    });

    let rename_and_link_rules = RENAME_AND_LINK_CALLS.iter().map(|call| {
        [bpf_jump_if_equal(*call as u32, 0, 1), bpf_return(libc::SECCOMP_RET_USER_NOTIF)]
    });
    rules.chain(rename_and_link_rules.flatten()).collect()
}

fn rules_for(calls: &[c_long], action: u32) -> impl Iterator<Item = sock_filter> {
    calls.iter().flat_map(move |call| [bpf_jump_if_equal(*call as u32, 0, 1), bpf_return(action)])
}

fn server_rules() -> Vec<sock_filter> {
    let calls = rules_for(&[libc::SYS_bind, libc::SYS_connect], libc::SECCOMP_RET_USER_NOTIF);
    calls.chain(user_change_rules()).collect()
}

/// Returns rules that turn user changes into successful no-ops (errno 0). Tools such as nginx and
/// dpkg switch to users that an unprivileged namespace lacks.
fn user_change_rules() -> Vec<sock_filter> {
    let uid_map = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    // The third column of `uid_map` is the number of mapped users.
    let is_root_only_user = geteuid().is_root() && uid_map.split_whitespace().skip(2).eq(["1"]);
    rules_for(if is_root_only_user { USER_CHANGE_CALLS } else { &[] }, libc::SECCOMP_RET_ERRNO)
        .collect()
}

/// Turns user and owner changes into successful no-ops, if root is the only user in this namespace.
pub(super) fn ignore_user_changes() -> io::Result<()> {
    let rules = user_change_rules();
    if !rules.is_empty() {
        // These rules need no listener. A process can have only one, which WSL 2 takes for its
        // mirrored networking.
        Errno::result(install_filter(&mut build_filter(rules), 0))?;
    }
    Ok(())
}

/// Reads a field from a thread's `/proc/*/status`.
fn read_status_field(thread_id: u32, field: &str) -> io::Result<String> {
    // The thread name may be invalid UTF-8.
    let contents = fs::read(format!("/proc/{thread_id}/status"))?;
    let contents = String::from_utf8_lossy(&contents);
    Ok(contents
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .unwrap_or_default()
        .trim()
        .to_owned())
}

pub(crate) fn copy_descriptor(pid: u32, descriptor: RawFd) -> io::Result<OwnedFd> {
    let pid = c_long::from(pid);
    let descriptor = c_long::from(descriptor);
    let flags = c_long::from(0);
    // SAFETY: both calls take only integers, and return a new descriptor.
    unsafe {
        let process_fd = into_owned_fd(libc::syscall(libc::SYS_pidfd_open, pid, flags))?;
        let pidfd = c_long::from(process_fd.as_raw_fd());
        into_owned_fd(libc::syscall(libc::SYS_pidfd_getfd, pidfd, descriptor, flags))
    }
}

/// # Safety
/// `result` must come from a system call that returns a new descriptor.
unsafe fn into_owned_fd(result: c_long) -> io::Result<OwnedFd> {
    let descriptor = Errno::result(result)? as RawFd;
    // SAFETY: the descriptor is new, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
