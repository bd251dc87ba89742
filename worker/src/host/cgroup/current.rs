//! Finds this process's cgroup, its limits, and whether the worker may create groups under it.

use std::fs;
use std::path::{Path, PathBuf};

use api::units::ByteSize;
use nix::unistd::{AccessFlags, access};

use super::{container, systemd};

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

impl Cgroup {
    /// Returns whether the group may use `controller`. In version 2, its parent must enable that.
    pub(super) fn has_controller(&self, controller: Controller) -> bool {
        let names = fs::read_to_string(self.folder.join("cgroup.controllers")).unwrap_or_default();
        !self.is_unified || names.split_whitespace().any(|name| name == controller.name())
    }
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

    /// Returns the path under the mount point of the group in which the worker was started.
    fn start_path(&self) -> &Path {
        let leaf_parent = self.path.parent().filter(|_| self.path.ends_with(WORKER_LEAF_GROUP));
        leaf_parent.unwrap_or(&self.path)
    }

    /// Returns the folder of the group in which the worker was started.
    pub(super) fn folder(&self) -> PathBuf {
        self.mount.join(self.start_path())
    }

    /// Returns whether the mount shows only the worker's group, and that is not the host's root.
    pub(super) fn is_container_mount(&self) -> bool {
        let is_host_root = if self.is_unified {
            !self.mount.join("cgroup.type").exists()
        } else {
            self.mount.join("release_agent").exists()
        };
        self.folder() == self.mount && !is_host_root
    }

    /// Returns whether a user's own systemd created the group.
    pub(super) fn is_under_user_manager(&self) -> bool {
        systemd::is_under_user_manager(self.start_path())
    }

    /// Returns the group if the worker may create groups under it.
    pub(super) fn into_delegated(self) -> Option<Cgroup> {
        let folder = self.folder();
        access(&folder, AccessFlags::W_OK).ok()?;

        let is_manageable = folder == self.mount
            || container::owns_cgroup()
            || systemd::is_delegated(&folder, self.start_path());
        is_manageable.then_some(Cgroup { folder, is_unified: self.is_unified })
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_of_the_containers_own_group_may_be_remounted() {
        const V2: &str = "/ /cgroup ro - cgroup2 cgroup rw";
        const V1_HOST: &str = "/ /cgroup ro - cgroup cgroup rw,memory";
        const V1_POD: &str = "/pod/a /cgroup ro - cgroup cgroup rw,memory";
        // The mount, the process's group, a file at the mount point, and the expected result.
        let cases = [
            (V2, "0::/", "cgroup.type", true),
            (V2, "0::/cohort-worker", "cgroup.type", true),
            (V2, "0::/", "cgroup.procs", false),
            (V2, "0::/pod/a", "cgroup.procs", false),
            (V2, "0::/pod/a", "cgroup.type", false),
            (V1_POD, "4:memory:/pod/a", "tasks", true),
            (V1_HOST, "4:memory:/", "release_agent", false),
            (V1_HOST, "4:memory:/pod/a", "release_agent", false),
        ];

        for (mount, membership, file, expected) in cases {
            let temp_dir = tempfile::tempdir().expect("a folder");
            let root = temp_dir.path();
            let write = |path: &str, text: &str| {
                let path = root.join(path);
                fs::create_dir_all(path.with_file_name("")).expect("created");
                fs::write(path, text).expect("written");
            };
            write("proc/self/mountinfo", &format!("30 23 0:26 {mount}"));
            write("proc/self/cgroup", membership);
            write("cgroup/cgroup.controllers", "cpu memory");
            write(&format!("cgroup/{file}"), "");

            let cgroup = CurrentCgroup::find(root, Controller::Memory).expect("a group");
            assert_eq!(cgroup.is_container_mount(), expected, "{mount}, {membership}, {file}");
        }
    }
}
