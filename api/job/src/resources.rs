//! CPUs, memory and GPUs. [`HostResources`] is what a host has, [`TaskResources`] is what a task
//! needs, and [`GrantedResources`] is what the task gets, including GPU ids.

use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::queue::Labels;
use crate::units::ByteSize;

/// Smallest memory limit of a task. No process can start with less.
pub const MIN_TASK_MEMORY: ByteSize = ByteSize(1 << 20);

/// The total resources that a host offers to tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostResources {
    /// Number of CPU cores, or 0 if unknown.
    pub cpus: u32,
    /// Main memory, or 0 if unknown.
    pub memory: ByteSize,
    /// The host's GPUs.
    pub gpus: Vec<Gpu>,
    /// The address at which other hosts reach this host's tasks. `None` if it is the only host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The labels by which workloads can select this host.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Extra task slots, reserved for those endpoint replicas and apps (such as notebooks) that
    /// request no CPUs, memory or GPUs. If this is 0, such tasks use the worker's regular slots.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub endpoint_slots: u32,
    /// `worker.plaintext_data`. Earlier releases do not report it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub plaintext_data: bool,
}

impl HostResources {
    /// Returns whether the host's ranks are known to accept NCCL, which cannot encrypt.
    pub fn allows_nccl(&self) -> bool {
        self.plaintext_data || self.address.is_none_or(|address| address.is_loopback())
    }
}

/// The hardware that a new job can get, once other work has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobCapacity {
    /// The hosts, each with only as many GPUs as it can run ranks.
    pub hosts: Vec<HostResources>,
    /// The GPU quota of the job's project, if the project may not borrow more.
    pub gpu_quota: Option<u32>,
}

/// One GPU of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// The GPU's id on the host, as in `CUDA_VISIBLE_DEVICES`.
    pub id: u32,
    /// The model, such as "NVIDIA H200". Empty if unknown.
    #[serde(default)]
    pub kind: String,
    /// The GPU's memory, or 0 if unknown.
    #[serde(default)]
    pub memory: ByteSize,
}

/// `worker.gpus` in cluster.toml.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a number of GPUs, or a list such as [\"H200:141GiB\", \"H200:141GiB\"]"
)]
pub enum GpuList {
    /// The number of GPUs.
    Count(u32),
    /// The type of each GPU.
    Kinds(Vec<GpuKind>),
}

/// A GPU's model and memory, written `"H200:141GiB"`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GpuKind {
    kind: String,
    memory: ByteSize,
}

impl TryFrom<String> for GpuKind {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parts = text.rsplit_once(':').filter(|(kind, _)| !kind.trim().is_empty());
        let parsed = parts.and_then(|(kind, memory)| Some((kind.trim(), memory.parse().ok()?)));
        match parsed {
            Some((kind, memory)) => Ok(Self { kind: kind.to_owned(), memory }),
            None => Err(format!("`{text}` is not a GPU: expected \"H200:141GiB\"")),
        }
    }
}

impl From<GpuKind> for String {
    fn from(GpuKind { kind, memory }: GpuKind) -> Self {
        format!("{kind}:{memory}")
    }
}

impl GpuList {
    /// Returns the GPUs, numbered from 0.
    pub fn gpus(&self) -> Vec<Gpu> {
        match self {
            Self::Count(count) => {
                (0..*count).map(|id| Gpu { id, kind: String::new(), memory: ByteSize(0) }).collect()
            }
            Self::Kinds(kinds) => (0..)
                .zip(kinds)
                .map(|(id, gpu)| Gpu { id, kind: gpu.kind.clone(), memory: gpu.memory })
                .collect(),
        }
    }
}

/// The resources that a task needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TaskResources {
    /// Number of CPU cores, such as 0.5. `None` means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<f64>,
    /// The main memory limit, if any. A task that uses more is killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
    /// Number of GPUs, which no other task uses.
    pub gpus: u32,
}

/// Invalid resources of a task.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ResourcesError {
    /// Not a valid number of CPU cores.
    #[error("cpus = {0}: expected a number above 0, such as 0.5 or 4")]
    Cpus(f64),
    /// Too little memory.
    #[error("memory = \"{0}\": expected at least \"{MIN_TASK_MEMORY}\"")]
    Memory(ByteSize),
}

impl TaskResources {
    /// Checks that the CPU and memory limits are usable.
    pub fn validate(&self) -> Result<(), ResourcesError> {
        if let Some(cpus) = self.cpus.filter(|cpus| !cpus.is_finite() || *cpus <= 0.0) {
            return Err(ResourcesError::Cpus(cpus));
        }
        match self.memory.filter(|memory| *memory < MIN_TASK_MEMORY) {
            Some(memory) => Err(ResourcesError::Memory(memory)),
            None => Ok(()),
        }
    }
}

/// The hardware of a SageMaker instance type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceSize {
    /// Number of CPUs.
    pub cpus: NonZeroU32,
    /// Main memory.
    pub memory: ByteSize,
    /// Number of GPUs.
    #[serde(default)]
    pub gpus: u32,
    /// The name of a non-GPU accelerator, such as "Trainium".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accelerator: Option<String>,
}

impl InstanceSize {
    /// Returns the memory that a host must report to count as large enough: 90 % of the instance's
    /// memory. Hosts report less than they have, because the kernel reserves some.
    pub fn memory_needed(&self) -> ByteSize {
        ByteSize(self.memory.0 / 10 * 9)
    }
}

/// The instance type that a task prefers. Unlike [`TaskResources`], the type sets no limit, and the
/// task does not wait for a matching host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceType {
    /// The type's name, such as "ml.g5.xlarge".
    pub name: String,
    /// The type's hardware.
    pub size: InstanceSize,
}

/// The resources that a task gets.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantedResources {
    /// Number of CPU cores. `None` means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<f64>,
    /// Main memory. `None` means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
    /// The ids of the assigned GPUs.
    pub gpus: Vec<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_a_number_or_a_list() {
        #[derive(Debug, Deserialize)]
        struct Worker {
            gpus: GpuList,
        }

        let parse = |text: &str| toml::from_str::<Worker>(&format!("gpus = {text}"));
        let gpus = |text| parse(text).expect("parses").gpus.gpus();
        let gpu =
            |id, kind: &str, gib: u64| Gpu { id, kind: kind.into(), memory: ByteSize(gib << 30) };

        assert_eq!(gpus("2"), [gpu(0, "", 0), gpu(1, "", 0)]);
        assert_eq!(
            gpus(r#"["H200:141GiB", "L4: 24GiB"]"#),
            [gpu(0, "H200", 141), gpu(1, "L4", 24)]
        );

        for invalid_value in ["-1", "\"H200:141GiB\"", "[\"H200\"]", "[\":1GiB\"]"] {
            let error = parse(invalid_value).expect_err(invalid_value).to_string();
            assert!(error.contains("expected a number of GPUs, or a list such as"), "{error}");
        }
    }

    #[test]
    fn impossible_requests_are_rejected() {
        let validate =
            |text: &str| toml::from_str::<TaskResources>(text).expect("parses").validate();
        assert_eq!(validate(""), Ok(()));
        assert_eq!(validate("cpus = 0.5\nmemory = \"1MiB\"\ngpus = 2"), Ok(()));

        for cpus in ["0.0", "-1.0", "inf", "nan"] {
            let error = validate(&format!("cpus = {cpus}")).expect_err(cpus).to_string();
            assert!(error.ends_with("expected a number above 0, such as 0.5 or 4"), "{error}");
        }

        let error = validate("memory = \"1023KiB\"").expect_err("too little").to_string();
        assert_eq!(error, "memory = \"1023KiB\": expected at least \"1MiB\"");
    }
}
