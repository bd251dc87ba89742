//! The cgroup in which all of a project's processes start when `--strict` isolates projects from
//! each other. The group has no resource limits itself, but carries a [`NetworkFilter`]. Each
//! process also gets rlimits that it cannot raise.

#![allow(
    unsafe_code,
    reason = "a process must be in the group before it runs, so it enters between fork and exec"
)]

use std::any::Any;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::random::random_hex;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::unistd::{AccessFlags, access};

use super::current::{Controller, CurrentCgroup};
use super::filter::NetworkFilter;
use super::{ControlGroups, remove_group};

/// Older kernels skip the filter on hosts that also use the cgroup v1 network controllers.
const MIN_KERNEL_WITH_V1_NET: [u32; 2] = [5, 15];
/// The first kernel that lets a task mount `/proc` with its own options.
const MIN_KERNEL: [u32; 2] = [5, 8];

/// A project's cgroup. Dropping it kills any remaining processes and deletes the group.
#[derive(Debug)]
pub(crate) struct ProjectGroup {
    folder: PathBuf,
    filter: NetworkFilter,
    limits: [(Resource, u64); 2],
    guards: Vec<Box<dyn Any + Send + Sync>>,
}

impl ProjectGroup {
    /// Checks whether this host supports project groups. Only reads files.
    pub(crate) fn check_host_support() -> Result<(), String> {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let version = Vec::from_iter(release.split('.').map_while(|it| it.parse::<u32>().ok()));
        if version[..] < MIN_KERNEL[..] {
            return Err("its Linux kernel is older than 5.8".into());
        }

        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        if version[..] < MIN_KERNEL_WITH_V1_NET[..]
            && ["net_cls", "net_prio"].iter().any(|it| groups.contains(it))
        {
            return Err("its Linux kernel is older than 5.15 and uses cgroup v1".into());
        }

        let folder = parent_dir().ok_or("it has no control groups of version 2")?;
        access(&folder, AccessFlags::W_OK)
            .map_err(|error| format!("it cannot write to `{}` ({error})", folder.display()))?;

        match Path::new("/proc/sys/kernel/unprivileged_bpf_disabled").exists() {
            true => Ok(()),
            false => Err("its Linux kernel does not support BPF".into()),
        }
    }

    /// Checks that the kernel accepts the BPF filter, by loading it.
    pub(crate) fn check_bpf_support() -> Result<(), String> {
        NetworkFilter::load(0, &[])
            .map(drop)
            .map_err(|error| format!("it cannot load BPF programs ({error})"))
    }

    /// Creates the group for a project's `user`, who may reach `allowed_addresses` besides its own
    /// ports. `max_process_count` applies to the whole host and includes threads.
    pub(crate) fn new(
        groups: &ControlGroups,
        user: u32,
        allowed_addresses: &[SocketAddr],
        max_process_count: u64,
        max_file_bytes: u64,
    ) -> io::Result<Self> {
        let mut limits =
            [(Resource::RLIMIT_NPROC, max_process_count), (Resource::RLIMIT_FSIZE, max_file_bytes)];
        for (resource, limit) in &mut limits {
            *limit = getrlimit(*resource)?.1.min(*limit);
        }

        groups.ensure_initialized();
        let filter = NetworkFilter::load(user, allowed_addresses)?;
        let name =
            format!("{}project-{}", groups.prefix, random_hex::<8>().map_err(io::Error::other)?);
        let folder = parent_dir().ok_or(io::ErrorKind::NotFound)?.join(name);
        fs::create_dir(&folder)?;

        let project_group = Self { folder, filter, limits, guards: Vec::new() };
        project_group.attach_filter(&project_group.folder)?;
        Ok(project_group)
    }

    /// Keeps `guard` alive until the group is dropped. Use it for resources that the project's
    /// processes need.
    pub(crate) fn hold_guard(&mut self, guard: impl Any + Send + Sync) {
        self.guards.push(Box::new(guard));
    }

    /// Applies the network filter to another cgroup v2 group that some of the processes will move
    /// to.
    pub(super) fn attach_filter(&self, group: &Path) -> io::Result<()> {
        self.filter.attach(group)
    }

    /// Makes `command` start inside the group, with the rlimits set.
    pub(super) fn confine_command(&self, command: &mut Command) -> io::Result<()> {
        let mut procs_file = File::options().write(true).open(self.folder.join("cgroup.procs"))?;
        let limits = self.limits;
        let enter = move || -> io::Result<()> {
            for (resource, limit) in limits {
                setrlimit(resource, limit, limit)?;
            }
            // PID 0 means the writing process.
            procs_file.write_all(b"0")
        };

        // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
        unsafe { command.pre_exec(enter) };
        Ok(())
    }
}

impl Drop for ProjectGroup {
    fn drop(&mut self) {
        if fs::remove_dir(&self.folder).is_err() {
            let folder = self.folder.clone();
            // If the thread cannot be spawned, the worker removes the group on its next start.
            let _ = std::thread::Builder::new().spawn(move || remove_group(&folder));
        }
    }
}

/// Returns the parent of the project groups. They set no limits, so the parent need not be
/// delegated.
pub(super) fn parent_dir() -> Option<PathBuf> {
    CurrentCgroup::find(Path::new("/"), Controller::None).map(|current| current.folder())
}

/// Returns the lowest limit on processes and threads across the host and the worker's service.
pub(crate) fn max_processes() -> u64 {
    let group_dir = parent_dir().unwrap_or_default();
    let group_limit_files = group_dir.ancestors().map(|group| group.join("pids.max"));
    let host_limit_files =
        ["pid_max", "threads-max"].map(|name| Path::new("/proc/sys/kernel").join(name));
    let read_limit = |file: PathBuf| fs::read_to_string(file).ok()?.trim().parse().ok();
    group_limit_files.chain(host_limit_files).filter_map(read_limit).min().unwrap_or(32_768)
}
