//! Raises the locked memory limit. NCCL locks the buffers that it passes to InfiniBand or RoCE, and
//! NVIDIA recommends no limit.

use std::{fmt, fs};

use api::units::ByteSize;
use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// The bit of `CAP_IPC_LOCK`.
const CAP_IPC_LOCK_BIT: u64 = 1 << 14;

/// A process's locked memory limit, and the devices that need locked memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockedMemory {
    /// `None` if there is no limit or this process is exempt.
    pub limit_bytes: Option<u64>,
    /// The host's adapters for InfiniBand or RoCE.
    pub infiniband: Vec<String>,
}

impl LockedMemory {
    /// Raises the limit for this process and its children as far as allowed. The soft limit may be
    /// low because Slurm, for example, copies it from the login node. The hard limit is raised only
    /// on a host with InfiniBand.
    pub fn raise_limit() -> Self {
        let devices = fs::read_dir("/sys/class/infiniband").into_iter().flatten().flatten();
        let mut infiniband: Vec<String> =
            devices.map(|device| device.file_name().to_string_lossy().into()).collect();
        infiniband.sort();

        let (soft, hard) = getrlimit(Resource::RLIMIT_MEMLOCK).unwrap_or_default();
        let candidate_limits = [if infiniband.is_empty() { hard } else { RLIM_INFINITY }, hard];
        let try_set_limit =
            |limit: &u64| setrlimit(Resource::RLIMIT_MEMLOCK, *limit, *limit).is_ok();
        let limit = candidate_limits.into_iter().find(try_set_limit).unwrap_or(soft);
        Self { limit_bytes: (limit != RLIM_INFINITY && !is_exempt()).then_some(limit), infiniband }
    }

    /// Returns advice if the limit may be too low for InfiniBand.
    pub fn warning(&self) -> Option<String> {
        let limit = ByteSize(self.limit_bytes.filter(|_| !self.infiniband.is_empty())?);
        Some(format!(
            "locked memory is limited to {limit}, so NCCL can fail on InfiniBand: start workers with \
             `ulimit -l unlimited`, LimitMEMLOCK=infinity (systemd; for a user's service also in user@.service), \
             `--ulimit memlock=-1` (Docker, podman) or the capabilities IPC_LOCK and SYS_RESOURCE (Kubernetes)"
        ))
    }
}

impl fmt::Display for LockedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = self.limit_bytes.map_or("unlimited".into(), |it| ByteSize(it).to_string());
        match self.infiniband.join(" ").as_str() {
            "" => write!(f, "locked memory {limit}, no InfiniBand"),
            devices => write!(f, "locked memory {limit}, InfiniBand {devices}"),
        }
    }
}

/// Returns whether `CAP_IPC_LOCK` exempts this process from the limit. The capability counts only
/// in the initial user namespace, whose `uid_map` covers all IDs.
fn is_exempt() -> bool {
    let read = |file| fs::read_to_string(format!("/proc/self/{file}")).unwrap_or_default();
    let status = read("status");
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities =
        capabilities.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    capabilities & CAP_IPC_LOCK_BIT != 0
        && read("uid_map").split_whitespace().eq(["0", "0", "4294967295"])
}
