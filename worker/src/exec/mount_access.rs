//! Lets a project's user mount on a root worker, even if the host refuses user namespaces to
//! unprivileged users.
//!
//! The second stage of `cluster exec` gets the user's variables, so it counts as the user's own
//! code and never holds a privilege. Before the first stage gives up root, it prepares a
//! [`MountAccess`]:
//!
//! - An empty user namespace that the user owns. Hosts such as Ubuntu 24.04 allow that to a process
//!   with `CAP_SYS_ADMIN`. The kernel keeps the jail's mounts locked inside it.
//! - If the host has no user namespaces at all, a [`mount_helper`].

#![allow(unsafe_code, reason = "`fork`, `capset` and inherited descriptors have no safe form")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, RawFd};

use api::exec::MountAccess;
use api::spec::command::BUILD_MODULE;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::prctl::{set_dumpable, set_keepcaps, set_no_new_privs};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::sys::wait::waitpid;
use nix::unistd::{ForkResult, Pid, fork};

use super::{ExecPlan, FetchedInputs, mount_helper, namespace};
use crate::descriptors;
use crate::tenant::jail::ProjectUser;

/// `_LINUX_CAPABILITY_VERSION_3` from `linux/capability.h`.
const CAPABILITY_VERSION: u32 = 0x2008_0522;
const CAP_SYS_ADMIN_BIT: u32 = 1 << 21;

/// Prepares the access that the plan's second stage needs, if any. Must be called as root, inside
/// the jail.
pub(super) fn prepare(
    plan: &ExecPlan,
    inputs: &FetchedInputs,
    user: &ProjectUser,
) -> io::Result<Option<MountAccess>> {
    let is_build = plan.module.as_ref().is_some_and(|module| module.name == BUILD_MODULE);
    let can_use_helper = plan.container.is_some() || plan.opt_ml.is_some();
    let can_use_namespace = can_use_helper
        || is_build
        || plan.network.is_some()
        || plan.working_overlay.is_some()
        || plan.protected_data.is_some()
        || !inputs.streams.is_empty();
    if !can_use_namespace {
        return Ok(None);
    }

    if let Some(namespace) = create_user_namespace(user)? {
        return Ok(Some(MountAccess::UserNamespace(make_inheritable(namespace)?)));
    }
    if !can_use_helper {
        return Ok(None);
    }

    let (socket, helper) = fork_as_user(user, mount_helper::serve)?;
    // The user can now mount over any file, such as `/etc/sudoers`, so no setuid program may run.
    set_no_new_privs()?;
    Ok(Some(MountAccess::Helper { socket: make_inheritable(socket)?, pid: helper.as_raw() }))
}

/// Takes over what the first stage has prepared, and keeps it from the programs that this process
/// starts.
pub(super) fn adopt(access: MountAccess) -> Result<(), Errno> {
    let take = |descriptor: RawFd| {
        // SAFETY: the first stage left this descriptor open for this call, so it has no other owner.
        let file = unsafe { File::from_raw_fd(descriptor) };
        fcntl(&file, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).map(|_| file)
    };

    match access {
        MountAccess::UserNamespace(descriptor) => namespace::set_prepared(take(descriptor)?),
        MountAccess::Helper { socket, pid } => {
            mount_helper::connect(take(socket)?, Pid::from_raw(pid));
        }
    }
    Ok(())
}

/// Creates a user namespace that `user` owns. Returns `None` if the host refuses.
fn create_user_namespace(user: &ProjectUser) -> io::Result<Option<File>> {
    let (socket, child) = fork_as_user(user, |socket| {
        namespace::enter_unmapped_user_namespace()?;
        let namespace = File::open("/proc/self/ns/user")?;
        descriptors::send(socket, &[namespace.as_raw_fd()])
    })?;

    let (_, mut files) = descriptors::receive(&socket, &mut [0])?;
    waitpid(child, None)?;
    Ok(files.pop())
}

/// Runs `work` in a child that is `user`, with `CAP_SYS_ADMIN` as its only capability. Returns a
/// connection to the child, which closes when the child ends.
fn fork_as_user(user: &ProjectUser, work: fn(&File) -> io::Result<()>) -> io::Result<(File, Pid)> {
    let (parent_end, child_end) =
        socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;

    // SAFETY: `cluster exec` has no other threads that could hold a lock, and the child ends without returning.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => Ok((File::from(parent_end), child)),
        ForkResult::Child => {
            drop(parent_end);
            let result = switch_keeping_sys_admin(user).and_then(|()| work(&File::from(child_end)));
            // SAFETY: `_exit` only terminates the process.
            unsafe { libc::_exit(result.is_err().into()) }
        }
    }
}

fn switch_keeping_sys_admin(user: &ProjectUser) -> io::Result<()> {
    set_keepcaps(true)?;
    user.switch_process_to()?;
    // This process's memory holds the worker's keys.
    set_dumpable(false)?;

    let header = [CAPABILITY_VERSION, 0];
    // The effective, permitted and inheritable sets of capabilities 0 to 31, and then of the rest.
    let sets = [CAP_SYS_ADMIN_BIT, CAP_SYS_ADMIN_BIT, 0, 0, 0, 0];
    // SAFETY: the arrays have the layout that this version of the call reads.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, header.as_ptr(), sets.as_ptr()) })?;
    Ok(())
}

/// Keeps a file open across `exec`, and returns its descriptor.
fn make_inheritable(file: File) -> Result<RawFd, Errno> {
    fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
    Ok(file.into_raw_fd())
}
