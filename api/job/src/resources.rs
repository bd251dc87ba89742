//! Processors, memory and GPUs: [`HostResources`] are those of a host, [`TaskResources`] those that a task
//! needs, and [`GrantedResources`] those that it gets, with the ids of the GPUs.

use std::net::IpAddr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::queue::Labels;
use crate::units::ByteSize;

/// Smallest memory limit of a task. No process can start with less.
pub const TASK_MEMORY_MIN: ByteSize = ByteSize(1 << 20);

/// The resources of a host for all tasks together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostResources {
    /// Number of processor cores; 0: not known.
    pub cpus: u32,
    /// Main memory; 0: not known.
    pub memory: ByteSize,
    /// Its GPUs.
    pub gpus: Vec<Gpu>,
    /// The address at which tasks on other hosts reach its tasks; absent: it is the only host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The labels by which workloads can ask for it.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Further slots, only for replicas and apps that ask for no processors, memory or GPUs; 0: these use the worker's slots.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub endpoint_slots: u32,
}

/// One GPU of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// Its id on the host, as in `CUDA_VISIBLE_DEVICES`.
    pub id: u32,
    /// Its model, such as "NVIDIA H200"; empty: not known.
    #[serde(default)]
    pub kind: String,
    /// Its memory; 0: not known.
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
    /// The GPUs, numbered from 0.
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
    /// Number of processor cores, such as 0.5; absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<f64>,
    /// Main memory; a task that uses more is killed; absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
    /// Number of GPUs, which no other task uses.
    pub gpus: u32,
}

/// Invalid resources of a task.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ResourcesError {
    /// Not a valid number of processor cores.
    #[error("cpus = {0}: expected a number above 0, such as 0.5 or 4")]
    Cpus(f64),
    /// Too little memory.
    #[error("memory = \"{0}\": expected at least \"{TASK_MEMORY_MIN}\"")]
    Memory(ByteSize),
}

impl TaskResources {
    /// Checks the values.
    pub fn validate(&self) -> Result<(), ResourcesError> {
        if let Some(cpus) = self.cpus.filter(|cpus| !cpus.is_finite() || *cpus <= 0.0) {
            return Err(ResourcesError::Cpus(cpus));
        }
        match self.memory.filter(|memory| *memory < TASK_MEMORY_MIN) {
            Some(memory) => Err(ResourcesError::Memory(memory)),
            None => Ok(()),
        }
    }
}

/// What an instance type of SageMaker has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InstanceSize {
    /// Number of processors.
    pub cpus: NonZeroU32,
    /// Main memory.
    pub memory: ByteSize,
    /// Number of GPUs.
    #[serde(default)]
    pub gpus: u32,
    /// The name of its other accelerator, such as "Trainium".
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accelerator: Option<String>,
}

impl InstanceSize {
    /// The memory of a host that counts as large enough. A host reports less than it has, because the kernel keeps some.
    pub fn memory_needed(&self) -> ByteSize {
        ByteSize(self.memory.0 / 10 * 9)
    }
}

/// The machine that a task would like. Unlike [`TaskResources`], it is no limit, and a task does not wait for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Instance {
    /// Its type, such as "ml.g5.xlarge".
    pub name: String,
    /// What the type has.
    pub size: InstanceSize,
}

/// The resources that a task gets.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantedResources {
    /// Number of processor cores; absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpus: Option<f64>,
    /// Main memory; absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<ByteSize>,
    /// Ids of its GPUs.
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
        for bad in ["-1", "\"H200:141GiB\"", "[\"H200\"]", "[\":1GiB\"]"] {
            let error = parse(bad).expect_err(bad).to_string();
            assert!(error.contains("expected a number of GPUs, or a list such as"), "{error}");
        }
    }

    #[test]
    fn requests_that_no_host_can_meet_are_refused() {
        let ask = |text: &str| toml::from_str::<TaskResources>(text).expect("parses").validate();
        assert_eq!(ask(""), Ok(()));
        assert_eq!(ask("cpus = 0.5\nmemory = \"1MiB\"\ngpus = 2"), Ok(()));
        for cpus in ["0.0", "-1.0", "inf", "nan"] {
            let error = ask(&format!("cpus = {cpus}")).expect_err(cpus).to_string();
            assert!(error.ends_with("expected a number above 0, such as 0.5 or 4"), "{error}");
        }
        let error = ask("memory = \"1023KiB\"").expect_err("too little").to_string();
        assert_eq!(error, "memory = \"1023KiB\": expected at least \"1MiB\"");
    }
}
