//! Says how to give a worker cgroups, which depends on what started it.

use std::path::Path;

use super::container::has_group_oom_kill;
use super::current::{Controller, CurrentCgroup};

/// What started the worker, and so decides about its cgroup.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Launcher {
    Kubernetes,
    Container,
    Slurm,
    /// A user's own systemd, on a host with cgroup v2.
    UserManager,
    Other,
}

impl Launcher {
    pub(crate) fn detect() -> Self {
        let is_set = |name| std::env::var_os(name).is_some();
        let has_container_marker =
            ["/.dockerenv", "/run/.containerenv"].iter().any(|file| Path::new(file).exists());
        let cgroup = CurrentCgroup::find(Path::new("/"), Controller::Memory);

        if is_set("KUBERNETES_SERVICE_HOST") {
            Self::Kubernetes
        } else if has_container_marker {
            Self::Container
        } else if is_set("SLURM_JOB_ID") {
            Self::Slurm
        } else if cgroup.is_some_and(|cgroup| cgroup.is_under_user_manager()) {
            Self::UserManager
        } else {
            Self::Other
        }
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Kubernetes => {
                "run the worker's container as root, with COHORT_OWN_CGROUP=1, the capability \
                 SYS_ADMIN and no AppArmor profile; the Helm chart does so unless \
                 `readOnlyCgroups` is set"
            }
            Self::Container => {
                "run the worker's container as root, with `--env COHORT_OWN_CGROUP=1 --cap-add \
                 SYS_ADMIN --security-opt apparmor=unconfined`"
            }
            Self::Slurm => {
                "Slurm manages the worker's control group, and limits only the whole job"
            }
            Self::UserManager => {
                "set Delegate=yes in the systemd service of the worker; if it is set, root must \
                 add `Delegate=cpu memory pids` with `systemctl edit user@.service`, and restart \
                 that service"
            }
            Self::Other => {
                "run the worker as a systemd service with Delegate=yes; a user's own service also \
                 needs cgroup v2"
            }
        }
    }
}

/// Returns what to do if this worker cannot create cgroups.
pub(crate) fn remedy() -> &'static str {
    Launcher::detect().remedy()
}

/// Returns what can happen while no cgroup limits the memory of tasks.
pub(super) fn memory_risk() -> &'static str {
    let cgroup = CurrentCgroup::find(Path::new("/"), Controller::Memory);
    if cgroup.is_some_and(|cgroup| has_group_oom_kill(&cgroup.folder())) {
        "a task that exhausts the worker's memory kills the worker and all its tasks"
    } else {
        "a task can exceed its limit between two checks"
    }
}
