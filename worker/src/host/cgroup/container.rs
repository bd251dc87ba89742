//! Lets a worker manage the cgroup of a container that was started for it, such as a pod's.
//!
//! A worker cannot tell on its own whether it has its container to itself, so the Helm chart sets
//! [`OWN_CGROUP_VARIABLE`]. What remains to be done depends on the container:
//!
//! | container | sees | the worker |
//! |---|---|---|
//! | privileged | the host's whole tree, writable | uses its own group in that tree |
//! | with `SYS_ADMIN` | only its own group, read-only | remounts that group writable |
//! | any other | only its own group, read-only | gets no groups, and polls the memory of tasks |

use std::fs;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use tracing::{info, warn};

use super::current::{Controller, CurrentCgroup};
use crate::exec::namespace::allow_writes;

/// With the value `1`, the worker may manage the cgroup in which it was started.
const OWN_CGROUP_VARIABLE: &str = "COHORT_OWN_CGROUP";
/// While this is 1, the kernel's OOM killer ends all processes of a group instead of the largest.
const OOM_GROUP_FILE: &str = "memory.oom.group";

/// Returns whether the worker was told that its cgroup is its own.
pub(super) fn owns_cgroup() -> bool {
    std::env::var_os(OWN_CGROUP_VARIABLE).is_some_and(|value| value == "1")
}

/// Makes the container's own cgroup writable, if the worker was told to manage it. Call this before
/// anything checks whether cgroups are available.
pub(crate) fn claim_container_cgroup() {
    if !owns_cgroup() {
        return;
    }

    for controller in [Controller::Memory, Controller::Cpu, Controller::None] {
        let Some(cgroup) = CurrentCgroup::find(Path::new("/"), controller) else { continue };
        let folder = cgroup.folder();
        let is_read_only = access(&folder, AccessFlags::W_OK) == Err(Errno::EROFS);
        // A mount that also shows the groups of the host or of other containers stays read-only.
        if !is_read_only || !cgroup.is_container_mount() {
            continue;
        }

        let group = folder.display();
        match allow_writes(&folder) {
            Ok(()) => info!(target: "status", "remounted the container's {group} writable"),
            Err(error) => warn!(%group, %error, "cannot make the control group writable"),
        }
    }
}

/// Keeps the kernel from killing the worker together with a task that exhausts the container's
/// memory. The kubelet asks for that since Kubernetes 1.28, and again when it updates a container.
pub(super) fn disable_group_oom_kill() {
    let Some(cgroup) = CurrentCgroup::find(Path::new("/"), Controller::Memory) else { return };
    let folder = cgroup.folder();
    if !owns_cgroup() || !has_group_oom_kill(&folder) {
        return;
    }

    if let Err(error) = fs::write(folder.join(OOM_GROUP_FILE), "0") {
        let group = folder.display();
        warn!(%group, %error, "a task that runs out of memory can kill the whole container");
    }
}

/// Returns whether the kernel kills all processes in `group` when it runs out of memory.
pub(super) fn has_group_oom_kill(group: &Path) -> bool {
    fs::read_to_string(group.join(OOM_GROUP_FILE)).is_ok_and(|text| text.trim() == "1")
}
