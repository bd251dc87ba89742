//! Finds the CPUs, memory and GPUs that this process may use and give to tasks.
//!
//! GPUs are found with `nvidia-smi` or in the driver's files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use api::resources::{Gpu, GpuList, HostResources};
use api::units::ByteSize;
use tokio::process::Command;
use tokio::time::timeout;
use tracing::warn;

use crate::host::cgroup;
use crate::host::gpu_use::has_driver;

/// The time limit for `nvidia-smi`, which takes several seconds if the driver is not loaded yet.
const SMI_TIMEOUT: Duration = Duration::from_secs(30);
/// Lists the GPUs that CUDA programs may use.
const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variable with the number of CPUs that Slurm allocated to this process.
pub(crate) const SLURM_CPUS: &str = "SLURM_CPUS_ON_NODE";

/// The files, tools and settings from which resources are detected.
pub(crate) struct ResourceSources {
    /// `/`, or a folder with the same files.
    pub(crate) root: PathBuf,
    pub(crate) nvidia_smi: PathBuf,
    /// The GPUs that this process may use. `None` for all.
    pub(crate) visible_devices: Option<String>,
    pub(crate) allocation: SlurmAllocation,
}

/// The resources that Slurm allocated to this process. Many sites do not enforce them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SlurmAllocation {
    cpus: Option<u32>,
    memory: Option<ByteSize>,
}

impl SlurmAllocation {
    fn from_env(variable: impl Fn(&str) -> Option<String>) -> Self {
        // A memory value of 0 means all of the host's memory.
        let number = |name| variable(name)?.parse::<u32>().ok().filter(|number| *number > 0);
        let cpus = number(SLURM_CPUS);
        let mib = number("SLURM_MEM_PER_NODE")
            .or_else(|| number("SLURM_MEM_PER_CPU")?.checked_mul(cpus?));
        Self { cpus, memory: mib.map(|mib| ByteSize(u64::from(mib) << 20)) }
    }
}

impl ResourceSources {
    pub(crate) fn from_host() -> Self {
        let visible_devices = std::env::var(VISIBLE_DEVICES).ok();
        let allocation = SlurmAllocation::from_env(|name| std::env::var(name).ok());
        Self { root: "/".into(), nvidia_smi: "nvidia-smi".into(), visible_devices, allocation }
    }
}

/// Returns the resources that a worker in this process would offer. `gpus` is `worker.gpus`.
pub async fn detect_local_resources(gpus: Option<&GpuList>) -> HostResources {
    detect(&ResourceSources::from_host(), gpus).await
}

/// Detects the host's resources. If `gpus` is set, it replaces GPU detection.
pub(crate) async fn detect(sources: &ResourceSources, gpus: Option<&GpuList>) -> HostResources {
    // This respects the affinity of the process and the quota of its control group.
    let cpus = std::thread::available_parallelism().map_or(0, |cores| cores.get() as u32);
    let gpus = match gpus {
        Some(configured) => configured.gpus(),
        None => filter_visible(find_gpus(sources).await, sources.visible_devices.as_deref()),
    };

    let allocation = &sources.allocation;
    let host_memory = total_memory(&sources.root);
    let memory = allocation.memory.map_or(host_memory, |memory| memory.min(host_memory));
    HostResources {
        cpus: allocation.cpus.unwrap_or(cpus),
        memory,
        gpus,
        ..HostResources::default()
    }
}

/// Returns the host's memory, capped by this process's cgroup limit.
pub(crate) fn total_memory(root: &Path) -> ByteSize {
    let text = fs::read_to_string(root.join("proc/meminfo")).unwrap_or_default();
    let total = parse_kilobytes(&text, "MemTotal:").unwrap_or(ByteSize(0));
    cgroup::memory_limit(root).map_or(total, |limit| limit.min(total))
}

/// Parses the value from a line such as `MemTotal:  24683456 kB`.
pub(crate) fn parse_kilobytes(text: &str, key: &str) -> Option<ByteSize> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    let number: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(ByteSize(number << 10))
}

/// A GPU and its UUID, such as `GPU-8f6e…`.
struct DetectedGpu {
    gpu: Gpu,
    uuid: String,
}

async fn find_gpus(sources: &ResourceSources) -> Vec<DetectedGpu> {
    let smi_gpus = gpus_from_nvidia_smi(&sources.nvidia_smi).await;
    // Fall back to the driver's files, which list the GPUs but not their memory.
    smi_gpus.unwrap_or_else(|| gpus_from_driver(&sources.root.join("proc/driver/nvidia/gpus")))
}

async fn gpus_from_nvidia_smi(nvidia_smi: &Path) -> Option<Vec<DetectedGpu>> {
    query_gpus(nvidia_smi, "name,memory.total,uuid").await?.lines().map(parse_smi_line).collect()
}

/// Asks `nvidia-smi` for a line about each GPU, with its index and these fields.
pub(crate) async fn query_gpus(nvidia_smi: &Path, fields: &str) -> Option<String> {
    let output = Command::new(nvidia_smi)
        .args([&format!("--query-gpu=index,{fields}"), "--format=csv,noheader,nounits"])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let Ok(output) = timeout(SMI_TIMEOUT, output).await else {
        warn!("nvidia-smi did not respond within {} s", SMI_TIMEOUT.as_secs());
        return None;
    };

    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Parses `0, NVIDIA H200, 143771, GPU-8f6e…`. The memory is in MiB, or `[N/A]`.
fn parse_smi_line(line: &str) -> Option<DetectedGpu> {
    let mut fields = line.split(',').map(str::trim);
    let id = fields.next()?.parse().ok()?;
    let kind = fields.next()?.to_owned();
    let memory = ByteSize(fields.next()?.parse::<u64>().unwrap_or(0) << 20);
    Some(DetectedGpu { gpu: Gpu { id, kind, memory }, uuid: fields.next()?.to_owned() })
}

/// Reads the driver's per-GPU folders. They are named by PCI address, which determines the order.
fn gpus_from_driver(folder: &Path) -> Vec<DetectedGpu> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut devices: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    devices.sort();

    let gpu = |(id, device): (u32, PathBuf)| {
        let text = fs::read_to_string(device.join("information")).unwrap_or_default();
        let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        let kind = value("Model:").trim().to_owned();
        let uuid = value("GPU UUID:").trim().to_owned();
        DetectedGpu { gpu: Gpu { id, kind, memory: ByteSize(0) }, uuid }
    };
    (0..).zip(devices).map(gpu).collect()
}

/// Returns the GPUs that `device_list` allows the worker to use.
fn filter_visible(detected: Vec<DetectedGpu>, device_list: Option<&str>) -> Vec<Gpu> {
    let instances = mig_instances(device_list.unwrap_or_default());
    if !instances.is_empty() && !detected.is_empty() {
        let gpu = |id| Gpu { id, kind: "MIG instance".into(), memory: ByteSize(0) };
        return (0..instances.len() as u32).map(gpu).collect();
    }

    let is_visible = |detected: &DetectedGpu| {
        device_list.is_none_or(|device_list| {
            device_list.split(',').map(str::trim).any(|name| {
                let is_uuid = name.starts_with("GPU-") && detected.uuid.starts_with(name);
                is_uuid || name.parse() == Ok(detected.gpu.id)
            })
        })
    };
    detected.into_iter().filter(is_visible).map(|detected| detected.gpu).collect()
}

/// Returns all names in `device_list` if it contains a Multi-Instance GPU (MIG) partition, and
/// otherwise none. MIG instances have no device index, so their list positions serve as IDs.
fn mig_instances(device_list: &str) -> Vec<String> {
    let names = device_list.split(',').map(str::trim).filter(|name| !name.is_empty());
    let has_instance = names.clone().any(|name| name.starts_with("MIG-"));
    names.filter(|_| has_instance).map(String::from).collect()
}

fn visible_mig_instances() -> Vec<String> {
    mig_instances(&std::env::var(VISIBLE_DEVICES).unwrap_or_default())
}

/// Returns the IDs that `nvidia-smi` can measure, which is none when MIG instances are used.
pub(crate) fn measurable_gpus(ids: &[u32]) -> Vec<u32> {
    if visible_mig_instances().is_empty() { ids.to_vec() } else { Vec::new() }
}

/// Returns the number of GPUs in this process's `CUDA_VISIBLE_DEVICES`. Outside Slurm, they count
/// only if a driver is installed.
pub(crate) fn inherited_gpu_count() -> u32 {
    let has_real_gpus = has_driver() || std::env::var_os("SLURM_JOB_ID").is_some();
    let device_list =
        std::env::var(VISIBLE_DEVICES).ok().filter(|_| has_real_gpus).unwrap_or_default();
    let is_gpu = |name: &&str| {
        name.parse::<u32>().is_ok() || name.starts_with("GPU-") || name.starts_with("MIG-")
    };
    device_list.split(',').map(str::trim).take_while(is_gpu).count() as u32
}

/// Returns the variables that restrict a task to its GPUs.
pub(crate) fn device_environment(
    host: &HostResources,
    gpu_ids: &[u32],
) -> Vec<(&'static str, String)> {
    if host.gpus.is_empty() && gpu_ids.is_empty() {
        return Vec::new();
    }

    let instances = visible_mig_instances();
    let name = |id: &u32| instances.get(*id as usize).cloned().unwrap_or(id.to_string());
    let ids: Vec<String> = gpu_ids.iter().map(name).collect();
    // CUDA orders GPUs fastest first by default, but nvidia-smi uses PCI bus order.
    vec![(VISIBLE_DEVICES, ids.join(",")), ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".into())]
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn write(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().expect("in a folder")).expect("creates");
        fs::write(path, text).expect("writes");
    }

    #[tokio::test]
    async fn resources_are_read_from_the_host() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path();
        write(root, "proc/meminfo", "MemTotal:       8388608 kB\nMemFree:         1024 kB\n");
        let gpus = "proc/driver/nvidia/gpus";
        for (bus, kind) in [("0000:c1:00.0", "NVIDIA L4"), ("0000:07:00.0", "NVIDIA H200")] {
            let text = format!("Model: \t\t {kind}\nIRQ:   \t\t 74\nGPU UUID: \t GPU-{bus}\n");
            write(root, &format!("{gpus}/{bus}/information"), &text);
        }
        let smi = root.join("nvidia-smi");
        let mut sources = ResourceSources {
            root: root.to_owned(),
            nvidia_smi: smi.clone(),
            visible_devices: None,
            allocation: SlurmAllocation::default(),
        };
        let gpu =
            |id, kind: &str, mib: u64| Gpu { id, kind: kind.into(), memory: ByteSize(mib << 20) };

        let detected = detect(&sources, None).await;
        assert_eq!(detected.memory, ByteSize(8 << 30));
        assert_eq!(detected.gpus, [gpu(0, "NVIDIA H200", 0), gpu(1, "NVIDIA L4", 0)]);

        // Now with a limit of the control group, and with nvidia-smi.
        write(root, "proc/self/cgroup", "0::/jobs/worker\n");
        let mount = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        write(root, "proc/self/mountinfo", mount);
        write(root, "sys/fs/cgroup/cgroup.controllers", "cpu memory\n");
        write(root, "sys/fs/cgroup/jobs/memory.max", "1073741824\n");
        write(root, "sys/fs/cgroup/jobs/worker/memory.max", "max\n");
        let lines = "0, NVIDIA H200, 143771, GPU-aa\n1, NVIDIA L4, [N/A], GPU-bb\n";
        write(root, "nvidia-smi", &format!("#!/bin/sh\nprintf '{lines}'\n"));
        fs::set_permissions(&smi, fs::Permissions::from_mode(0o755)).expect("executable");
        let detected = detect(&sources, None).await;
        assert_eq!(detected.memory, ByteSize(1 << 30));
        assert_eq!(detected.gpus, [gpu(0, "NVIDIA H200", 143_771), gpu(1, "NVIDIA L4", 0)]);

        // GPUs that are hidden from the worker are left out, and configured ones replace all
        // others.
        for device_list in ["1", "GPU-bb"] {
            sources.visible_devices = Some(device_list.into());
            assert_eq!(
                detect(&sources, None).await.gpus,
                [gpu(1, "NVIDIA L4", 0)],
                "{device_list}"
            );
        }
        sources.visible_devices = Some("MIG-c6d4, MIG-GPU-aa/7/0".into());
        let instances = [0, 1].map(|id| gpu(id, "MIG instance", 0));
        assert_eq!(detect(&sources, None).await.gpus, instances);
        let configured = detect(&sources, Some(&GpuList::Count(1))).await;
        assert_eq!(configured.gpus, [gpu(0, "", 0)]);

        let slurm = [
            ("SLURM_CPUS_ON_NODE", "3"),
            ("SLURM_MEM_PER_NODE", "0"),
            ("SLURM_MEM_PER_CPU", "100"),
        ];
        let variable =
            |name: &str| slurm.iter().find(|pair| pair.0 == name).map(|pair| pair.1.into());
        sources.allocation = SlurmAllocation::from_env(variable);
        let detected = detect(&sources, None).await;
        assert_eq!((detected.cpus, detected.memory), (3, ByteSize(300 << 20)));
    }
}
