//! Finds this process's cgroup, its limits, and whether the worker may create groups under it.

use std::fs;
use std::path::{Path, PathBuf};

use api::units::ByteSize;
use nix::unistd::{AccessFlags, access};

/// The group that the worker moves itself into. In cgroup v2, a group that holds processes cannot
/// have children with limits.
pub(super) const WORKER_LEAF_GROUP: &str = "cohort-worker";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Controller {
    Memory,
    Cpu,
    /// The cgroup v2 hierarchy, regardless of its controllers.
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
pub(super) struct Cgroup {
    pub(super) folder: PathBuf,
    /// Whether this is version 2, which has one tree for all controllers.
    pub(super) is_unified: bool,
}

/// This process's cgroup, as the hierarchy's mount point and the path under it.
pub(super) struct CurrentCgroup {
    mount: PathBuf,
    path: PathBuf,
    is_unified: bool,
}

impl CurrentCgroup {
    /// Finds this process's cgroup for `controller`. `root` is the file system root, which is `/`
    /// except in tests.
    pub(super) fn find(root: &Path, controller: Controller) -> Option<Self> {
        let mounts = fs::read_to_string(root.join("proc/self/mountinfo")).ok()?;
        let memberships = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
        let lists_controller =
            |list: &str, separator| list.split(separator).any(|name| name == controller.name());

        for line in mounts.lines() {
            let Some((mount_fields, filesystem_fields)) = line.split_once(" - ") else { continue };
            let mount_fields: Vec<&str> = mount_fields.split(' ').collect();
            let filesystem_fields: Vec<&str> = filesystem_fields.split(' ').collect();
            let (&[_, _, _, mount_root, mount_point, ..], &[fs_type, _, options]) =
                (&*mount_fields, &*filesystem_fields)
            else {
                continue;
            };

            let mount = root.join(mount_point.trim_start_matches('/'));
            let controllers = || fs::read_to_string(mount.join("cgroup.controllers"));
            let (is_unified, has_controller) = match fs_type {
                "cgroup2" if controller == Controller::None => (true, true),
                "cgroup" if controller == Controller::None => continue,
                "cgroup2" => {
                    (true, controllers().is_ok_and(|names| lists_controller(names.trim(), ' ')))
                }
                "cgroup" => (false, lists_controller(options, ',')),
                _ => continue,
            };
            if !has_controller {
                continue;
            }

            let path = memberships.lines().find_map(|line| {
                let (_, rest) = line.split_once(':')?;
                let (list, path) = rest.split_once(':')?;
                let is_match =
                    if is_unified { list.is_empty() } else { lists_controller(list, ',') };
                is_match.then_some(path)
            })?;
            let path = Path::new(path).strip_prefix(mount_root).ok()?.to_owned();
            return Some(Self { mount, path, is_unified });
        }
        None
    }

    /// Returns the folder of the group in which the worker was started.
    pub(super) fn folder(&self) -> PathBuf {
        let leaf_parent = self.path.parent().filter(|_| self.path.ends_with(WORKER_LEAF_GROUP));
        self.mount.join(leaf_parent.unwrap_or(&self.path))
    }

    /// Returns the group if the worker may create groups under it.
    pub(super) fn into_delegated(self) -> Option<Cgroup> {
        let folder = self.folder();
        let is_manageable = folder == self.mount || is_delegated(&folder);
        let is_writable = access(&folder, AccessFlags::W_OK).is_ok();
        (is_manageable && is_writable).then_some(Cgroup { folder, is_unified: self.is_unified })
    }
}

/// Returns whether systemd has delegated a group: <https://systemd.io/CGROUP_DELEGATION>.
fn is_delegated(folder: &Path) -> bool {
    ["user.delegate", "trusted.delegate"].iter().any(|name| {
        let mut value = [0; 1];
        rustix::fs::getxattr(folder, *name, &mut value).is_ok_and(|_| value == *b"1")
    })
}

/// Returns this process's enclosing cgroups that have a memory limit.
fn memory_limited_groups(root: &Path) -> Vec<(PathBuf, ByteSize)> {
    let Some(cgroup) = CurrentCgroup::find(root, Controller::Memory) else { return Vec::new() };
    let file = if cgroup.is_unified { "memory.max" } else { "memory.limit_in_bytes" };
    let read_limit = |path: &Path| {
        let folder = cgroup.mount.join(path);
        let text = fs::read_to_string(folder.join(file)).ok()?;
        Some((folder, ByteSize(text.trim().parse().ok()?)))
    };
    cgroup.path.ancestors().filter_map(read_limit).collect()
}

/// Returns the lowest memory limit among this process's enclosing cgroups.
pub(crate) fn memory_limit(root: &Path) -> Option<ByteSize> {
    memory_limited_groups(root).into_iter().map(|(_, limit)| limit).min()
}

/// Returns the bytes left before any enclosing cgroup reaches its limit.
pub(crate) fn available_memory(root: &Path) -> Option<u64> {
    memory_limited_groups(root)
        .into_iter()
        .map(|(folder, limit)| limit.0.saturating_sub(memory_usage(&folder)))
        .min()
}

/// Returns the memory used by a group and its descendants, excluding reclaimable page cache.
pub(super) fn memory_usage(folder: &Path) -> u64 {
    let text = fs::read_to_string(folder.join("memory.stat")).unwrap_or_default();
    let value = |key: &str| -> Option<u64> {
        text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
    };
    let read_stat =
        |v1_key: &str, v2_key: &str| value(v1_key).or_else(|| value(v2_key)).unwrap_or(0);
    read_stat("total_rss", "anon") + read_stat("total_shmem", "shmem")
}
