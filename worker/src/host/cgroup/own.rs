//! The control group of this process: its limits, and whether the worker may create groups below
//! it.

use std::fs;
use std::path::{Path, PathBuf};

use api::units::ByteSize;
use nix::unistd::{AccessFlags, access};

/// The group into which the worker moves itself. Version 2 needs this: a group with processes
/// cannot have limited groups below it.
pub(super) const OWN_LEAF: &str = "cohort-worker";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Cpu,
    /// The tree of version 2, whichever controllers it has.
    None,
}

impl Controller {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Cpu => "cpu",
            Self::None => "none",
        }
    }
}

/// A control group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) folder: PathBuf,
    /// Whether this is version 2, which has one tree for all controllers.
    pub(super) is_unified: bool,
}

/// The group of this process, as the folder where the tree is mounted and the path below it.
pub(super) struct Own {
    mount: PathBuf,
    path: PathBuf,
    is_unified: bool,
}

impl Own {
    pub(super) fn find(root: &Path, controller: Controller) -> Option<Self> {
        let mounts = fs::read_to_string(root.join("proc/self/mountinfo")).ok()?;
        let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
        let has =
            |list: &str, separator| list.split(separator).any(|name| name == controller.name());
        for line in mounts.lines() {
            let Some((place, system)) = line.split_once(" - ") else { continue };
            let place: Vec<&str> = place.split(' ').collect();
            let system: Vec<&str> = system.split(' ').collect();
            let (&[_, _, _, top, point, ..], &[kind, _, options]) = (&*place, &*system) else {
                continue;
            };
            let mount = root.join(point.trim_start_matches('/'));
            let controllers = || fs::read_to_string(mount.join("cgroup.controllers"));
            let (is_unified, is_here) = match kind {
                "cgroup2" if controller == Controller::None => (true, true),
                "cgroup" if controller == Controller::None => continue,
                "cgroup2" => (true, controllers().is_ok_and(|all| has(all.trim(), ' '))),
                "cgroup" => (false, has(options, ',')),
                _ => continue,
            };
            if !is_here {
                continue;
            }
            let path = groups.lines().find_map(|line| {
                let (_, rest) = line.split_once(':')?;
                let (list, path) = rest.split_once(':')?;
                let is_it = if is_unified { list.is_empty() } else { has(list, ',') };
                is_it.then_some(path)
            })?;
            let path = Path::new(path).strip_prefix(top).ok()?.to_owned();
            return Some(Self { mount, path, is_unified });
        }
        None
    }

    /// The group in which the worker was started.
    pub(super) fn folder(&self) -> PathBuf {
        let above = self.path.parent().filter(|_| self.path.ends_with(OWN_LEAF));
        self.mount.join(above.unwrap_or(&self.path))
    }

    /// The group below which the worker may create groups.
    pub(super) fn given(self) -> Option<Group> {
        let folder = self.folder();
        let is_given = folder == self.mount || is_delegated(&folder);
        let is_writable = access(&folder, AccessFlags::W_OK).is_ok();
        (is_given && is_writable).then_some(Group { folder, is_unified: self.is_unified })
    }
}

/// Whether systemd has delegated a group: <https://systemd.io/CGROUP_DELEGATION>.
fn is_delegated(folder: &Path) -> bool {
    ["user.delegate", "trusted.delegate"].iter().any(|name| {
        let mut value = [0; 1];
        rustix::fs::getxattr(folder, *name, &mut value).is_ok_and(|_| value == *b"1")
    })
}

/// The control groups with a memory limit that this process is in.
fn limited(root: &Path) -> Vec<(PathBuf, ByteSize)> {
    let Some(own) = Own::find(root, Controller::Memory) else { return Vec::new() };
    let file = if own.is_unified { "memory.max" } else { "memory.limit_in_bytes" };
    let limit = |path: &Path| {
        let folder = own.mount.join(path);
        let text = fs::read_to_string(folder.join(file)).ok()?;
        Some((folder, ByteSize(text.trim().parse().ok()?)))
    };
    own.path.ancestors().filter_map(limit).collect()
}

/// The memory limit of the control groups that this process is in.
pub(crate) fn memory_limit(root: &Path) -> Option<ByteSize> {
    limited(root).into_iter().map(|(_, limit)| limit).min()
}

/// The bytes that these groups can still take.
pub(crate) fn memory_left(root: &Path) -> Option<u64> {
    limited(root).into_iter().map(|(folder, limit)| limit.0.saturating_sub(used(&folder))).min()
}

/// The memory of a group and those below it, without files that the kernel can drop.
pub(super) fn used(folder: &Path) -> u64 {
    let text = fs::read_to_string(folder.join("memory.stat")).unwrap_or_default();
    let value = |key: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
    };
    let of = |first: &str, second: &str| value(first).or_else(|| value(second)).unwrap_or(0);
    // The names of version 1, then those of version 2.
    of("total_rss", "anon") + of("total_shmem", "shmem")
}
