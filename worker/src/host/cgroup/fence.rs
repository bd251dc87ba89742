//! The control group that all processes of a project start in, with `--strict`. It has no limits of its own. The kernel
//! applies a [`Filter`] to it, and each process gets limits that it cannot raise.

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

use super::filter::Filter;
use super::own::{Controller, Own};
use super::{ControlGroups, remove};

/// Before it, the filter is skipped on hosts that also use the network controllers of version 1.
const KERNEL_MIN: [u32; 2] = [5, 15];
/// Since then, a task can have a `/proc` with its own options.
const KERNEL_FOR_PROC: [u32; 2] = [5, 8];

/// The group is deleted when this is dropped, and what is left in it is killed.
#[derive(Debug)]
pub(crate) struct Fence {
    folder: PathBuf,
    filter: Filter,
    limits: [(Resource, u64); 2],
    kept: Vec<Box<dyn Any + Send + Sync>>,
}

impl Fence {
    /// Looks whether this host can have one. It only reads files.
    pub(crate) fn probe() -> Result<(), String> {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let version = Vec::from_iter(release.split('.').map_while(|it| it.parse::<u32>().ok()));
        if version[..] < KERNEL_FOR_PROC[..] {
            return Err("its Linux is older than 5.8".into());
        }
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        if version[..] < KERNEL_MIN[..]
            && ["net_cls", "net_prio"].iter().any(|it| groups.contains(it))
        {
            return Err("its Linux is older than 5.15 and uses control groups of version 1".into());
        }
        let folder = parent().ok_or("it has no control groups of version 2")?;
        access(&folder, AccessFlags::W_OK)
            .map_err(|error| format!("it cannot write to `{}` ({error})", folder.display()))?;
        match Path::new("/proc/sys/kernel/unprivileged_bpf_disabled").exists() {
            true => Ok(()),
            false => Err("its Linux has no BPF".into()),
        }
    }

    /// Tries what only the kernel can tell.
    pub(crate) fn try_filter() -> Result<(), String> {
        Filter::load(0, &[])
            .map(drop)
            .map_err(|error| format!("it cannot load BPF programs ({error})"))
    }

    /// `open`: what `user` may reach besides its own ports. `processes`: how many it may have on this host, with threads.
    /// `file_bytes`: the size of its largest file.
    pub(crate) fn new(
        groups: &ControlGroups,
        user: u32,
        open: &[SocketAddr],
        (processes, file_bytes): (u64, u64),
    ) -> io::Result<Self> {
        let mut limits =
            [(Resource::RLIMIT_NPROC, processes), (Resource::RLIMIT_FSIZE, file_bytes)];
        for (resource, limit) in &mut limits {
            *limit = getrlimit(*resource)?.1.min(*limit);
        }
        groups.settle();
        let filter = Filter::load(user, open)?;
        let name =
            format!("{}project-{}", groups.prefix, random_hex::<8>().map_err(io::Error::other)?);
        let folder = parent().ok_or(io::ErrorKind::NotFound)?.join(name);
        fs::create_dir(&folder)?;
        let fence = Self { folder, filter, limits, kept: Vec::new() };
        fence.extend_to(&fence.folder)?;
        Ok(fence)
    }

    /// Keeps something that its processes need until this is dropped.
    pub(crate) fn keep(&mut self, needed: impl Any + Send + Sync) {
        self.kept.push(Box::new(needed));
    }

    /// Makes it hold in another group of version 2, to which some of its processes move.
    pub(super) fn extend_to(&self, group: &Path) -> io::Result<()> {
        self.filter.attach(group)
    }

    /// Lets a command start inside.
    pub(super) fn enclose(&self, command: &mut Command) -> io::Result<()> {
        let mut members = File::options().write(true).open(self.folder.join("cgroup.procs"))?;
        let limits = self.limits;
        let enter = move || -> io::Result<()> {
            for (resource, limit) in limits {
                setrlimit(resource, limit, limit)?;
            }
            members.write_all(b"0")
        };
        // SAFETY: the closure only makes system calls. It allocates nothing and takes no lock.
        unsafe { command.pre_exec(enter) };
        Ok(())
    }
}

impl Drop for Fence {
    fn drop(&mut self) {
        if fs::remove_dir(&self.folder).is_err() {
            let folder = self.folder.clone();
            // Otherwise the next start of the worker does it.
            let _ = std::thread::Builder::new().spawn(move || remove(&folder));
        }
    }
}

/// Where the groups are. Without limits they disturb nobody, so it need not be delegated.
pub(super) fn parent() -> Option<PathBuf> {
    Own::find(Path::new("/"), Controller::None).map(|own| own.folder())
}

/// How many processes and threads the host and the worker's service can have.
pub(crate) fn processes_max() -> u64 {
    let own = parent().unwrap_or_default();
    let of_groups = own.ancestors().map(|group| group.join("pids.max"));
    let of_host = ["pid_max", "threads-max"].map(|name| Path::new("/proc/sys/kernel").join(name));
    let read = |file: PathBuf| fs::read_to_string(file).ok()?.trim().parse().ok();
    of_groups.chain(of_host).filter_map(read).min().unwrap_or(32_768)
}
