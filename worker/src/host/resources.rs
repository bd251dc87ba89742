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

/// Time limit for `nvidia-smi`. If the driver is not loaded, it needs some seconds.
const SMI_TIMEOUT: Duration = Duration::from_secs(30);
/// The variable with the GPUs that programs with CUDA may use.
const VISIBLE_DEVICES: &str = "CUDA_VISIBLE_DEVICES";
/// The variable with the number of processors that Slurm has given to this process.
pub(crate) const SLURM_CPUS: &str = "SLURM_CPUS_ON_NODE";

/// Where to look.
pub(crate) struct Sources {
    /// `/`, or a folder with the same files.
    pub(crate) root: PathBuf,
    pub(crate) nvidia_smi: PathBuf,
    /// The GPUs that this process may use. `None` for all.
    pub(crate) visible: Option<String>,
    pub(crate) allocation: Allocation,
}

/// What Slurm has given to this process on its host. Many sites do not enforce it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Allocation {
    cpus: Option<u32>,
    memory: Option<ByteSize>,
}

impl Allocation {
    fn of(variable: impl Fn(&str) -> Option<String>) -> Self {
        // A memory of 0 means all.
        let number = |name| variable(name)?.parse::<u32>().ok().filter(|number| *number > 0);
        let cpus = number(SLURM_CPUS);
        let mib = number("SLURM_MEM_PER_NODE")
            .or_else(|| number("SLURM_MEM_PER_CPU")?.checked_mul(cpus?));
        Self { cpus, memory: mib.map(|mib| ByteSize(u64::from(mib) << 20)) }
    }
}

impl Sources {
    pub(crate) fn of_host() -> Self {
        let visible = std::env::var(VISIBLE_DEVICES).ok();
        let allocation = Allocation::of(|name| std::env::var(name).ok());
        Self { root: "/".into(), nvidia_smi: "nvidia-smi".into(), visible, allocation }
    }
}

/// Finds the resources. `gpus` are the configured GPUs, if there are any.
pub(crate) async fn detect(sources: &Sources, gpus: Option<&GpuList>) -> HostResources {
    // This respects the affinity of the process and the quota of its control group.
    let cpus = std::thread::available_parallelism().map_or(0, |cores| cores.get() as u32);
    let gpus = match gpus {
        Some(configured) => configured.gpus(),
        None => visible(find_gpus(sources).await, sources.visible.as_deref()),
    };
    let (allocation, found) = (&sources.allocation, memory(&sources.root));
    let memory = allocation.memory.map_or(found, |memory| memory.min(found));
    HostResources {
        cpus: allocation.cpus.unwrap_or(cpus),
        memory,
        gpus,
        ..HostResources::default()
    }
}

/// The memory of the host, or the limit of this process's control group.
pub(crate) fn memory(root: &Path) -> ByteSize {
    let text = fs::read_to_string(root.join("proc/meminfo")).unwrap_or_default();
    let total = kilobytes(&text, "MemTotal:").unwrap_or(ByteSize(0));
    cgroup::memory_limit(root).map_or(total, |limit| limit.min(total))
}

/// The value in a line such as `MemTotal:  24683456 kB`.
pub(crate) fn kilobytes(text: &str, key: &str) -> Option<ByteSize> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    let number: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(ByteSize(number << 10))
}

/// A GPU and the driver's name for it, such as `GPU-8f6e…`.
struct Found {
    gpu: Gpu,
    uuid: String,
}

async fn find_gpus(sources: &Sources) -> Vec<Found> {
    let told = ask_nvidia_smi(&sources.nvidia_smi).await;
    // The driver's files also name the GPUs, but not their memory.
    told.unwrap_or_else(|| gpus_of_driver(&sources.root.join("proc/driver/nvidia/gpus")))
}

async fn ask_nvidia_smi(program: &Path) -> Option<Vec<Found>> {
    query_gpus(program, "name,memory.total,uuid").await?.lines().map(parse_smi_line).collect()
}

/// Asks `nvidia-smi` for a line about each GPU, with its index and these fields.
pub(crate) async fn query_gpus(program: &Path, fields: &str) -> Option<String> {
    let output = Command::new(program)
        .args([&format!("--query-gpu=index,{fields}"), "--format=csv,noheader,nounits"])
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let Ok(output) = timeout(SMI_TIMEOUT, output).await else {
        warn!("nvidia-smi did not answer within {} s", SMI_TIMEOUT.as_secs());
        return None;
    };
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Parses `0, NVIDIA H200, 143771, GPU-8f6e…`. The memory is in MiB, or `[N/A]`.
fn parse_smi_line(line: &str) -> Option<Found> {
    let mut fields = line.split(',').map(str::trim);
    let (id, kind) = (fields.next()?.parse().ok()?, fields.next()?.to_owned());
    let memory = ByteSize(fields.next()?.parse::<u64>().unwrap_or(0) << 20);
    Some(Found { gpu: Gpu { id, kind, memory }, uuid: fields.next()?.to_owned() })
}

/// There is a folder for each GPU. Its name is the address on the bus, which also gives the order.
fn gpus_of_driver(folder: &Path) -> Vec<Found> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut devices: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    devices.sort();
    let gpu = |(id, device): (u32, PathBuf)| {
        let text = fs::read_to_string(device.join("information")).unwrap_or_default();
        let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        let kind = value("Model:").trim().to_owned();
        let uuid = value("GPU UUID:").trim().to_owned();
        Found { gpu: Gpu { id, kind, memory: ByteSize(0) }, uuid }
    };
    (0..).zip(devices).map(gpu).collect()
}

/// The GPUs that the worker may use.
fn visible(found: Vec<Found>, list: Option<&str>) -> Vec<Gpu> {
    let instances = instances(list.unwrap_or_default());
    if !instances.is_empty() && !found.is_empty() {
        let gpu = |id| Gpu { id, kind: "MIG instance".into(), memory: ByteSize(0) };
        return (0..instances.len() as u32).map(gpu).collect();
    }
    let is_visible = |found: &Found| {
        list.is_none_or(|list| {
            list.split(',').map(str::trim).any(|name| {
                let is_uuid = name.starts_with("GPU-") && found.uuid.starts_with(name);
                is_uuid || name.parse() == Ok(found.gpu.id)
            })
        })
    };
    found.into_iter().filter(is_visible).map(|found| found.gpu).collect()
}

/// The names in a list of GPUs, if one is a MIG instance. Those have no numbers, so their ids are the places in the list.
fn instances(list: &str) -> Vec<String> {
    let names = list.split(',').map(str::trim).filter(|name| !name.is_empty());
    let has_instance = names.clone().any(|name| name.starts_with("MIG-"));
    names.filter(|_| has_instance).map(String::from).collect()
}

fn own_instances() -> Vec<String> {
    instances(&std::env::var(VISIBLE_DEVICES).unwrap_or_default())
}

/// Those of these GPUs that `nvidia-smi` knows by their ids.
pub(crate) fn measurable(ids: &[u32]) -> Vec<u32> {
    if own_instances().is_empty() { ids.to_vec() } else { Vec::new() }
}

/// The number of GPUs that the environment of this process names. Outside of Slurm, only if there is a driver for them.
pub(crate) fn inherited_gpus() -> u32 {
    let are_real = has_driver() || std::env::var_os("SLURM_JOB_ID").is_some();
    let list = std::env::var(VISIBLE_DEVICES).ok().filter(|_| are_real).unwrap_or_default();
    let is_gpu = |name: &&str| {
        name.parse::<u32>().is_ok() || name.starts_with("GPU-") || name.starts_with("MIG-")
    };
    list.split(',').map(str::trim).take_while(is_gpu).count() as u32
}

/// The variables that restrict a task to its GPUs.
pub(crate) fn device_environment(
    host: &HostResources,
    visible: &[u32],
) -> Vec<(&'static str, String)> {
    if host.gpus.is_empty() && visible.is_empty() {
        return Vec::new();
    }
    let instances = own_instances();
    let name = |id: &u32| instances.get(*id as usize).cloned().unwrap_or(id.to_string());
    let ids: Vec<String> = visible.iter().map(name).collect();
    // By default CUDA begins with the fastest GPU, but nvidia-smi uses the order on the bus.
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
        let mut sources = Sources {
            root: root.to_owned(),
            nvidia_smi: smi.clone(),
            visible: None,
            allocation: Allocation::default(),
        };
        let gpu =
            |id, kind: &str, mib: u64| Gpu { id, kind: kind.into(), memory: ByteSize(mib << 20) };

        let found = detect(&sources, None).await;
        assert_eq!(found.memory, ByteSize(8 << 30));
        assert_eq!(found.gpus, [gpu(0, "NVIDIA H200", 0), gpu(1, "NVIDIA L4", 0)]);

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
        let found = detect(&sources, None).await;
        assert_eq!(found.memory, ByteSize(1 << 30));
        assert_eq!(found.gpus, [gpu(0, "NVIDIA H200", 143_771), gpu(1, "NVIDIA L4", 0)]);

        // GPUs that are hidden from the worker are left out, and configured ones replace all
        // others.
        for list in ["1", "GPU-bb"] {
            sources.visible = Some(list.into());
            assert_eq!(detect(&sources, None).await.gpus, [gpu(1, "NVIDIA L4", 0)], "{list}");
        }
        sources.visible = Some("MIG-c6d4, MIG-GPU-aa/7/0".into());
        let instances = [0, 1].map(|id| gpu(id, "MIG instance", 0));
        assert_eq!(detect(&sources, None).await.gpus, instances);
        let configured = detect(&sources, Some(&GpuList::Count(1))).await;
        assert_eq!(configured.gpus, [gpu(0, "", 0)]);

        let slurm = [
            ("SLURM_CPUS_ON_NODE", "3"),
            ("SLURM_MEM_PER_NODE", "0"),
            ("SLURM_MEM_PER_CPU", "100"),
        ];
        let variable = |name: &str| slurm.iter().find(|one| one.0 == name).map(|one| one.1.into());
        sources.allocation = Allocation::of(variable);
        let found = detect(&sources, None).await;
        assert_eq!((found.cpus, found.memory), (3, ByteSize(300 << 20)));
    }
}
