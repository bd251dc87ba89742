//! Hardware profiles for the planner, loaded from `devices.toml`.

use std::collections::BTreeMap;

use api::job::Precision;
use api::queue::HostSelector;
use api::resources::Gpu;
use api::units::ByteSize;
use api::{JobSpec, document};
use serde::Deserialize;

/// The GPU that stands in for an unknown one.
pub(super) const ASSUMED_GPU: &str = "h100";

/// The performance of a GPU or of one CPU thread. Rates are per second.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceProfile {
    /// Peak f32 FLOPS.
    pub flops: f64,
    /// The fraction of `flops` that matrix multiplications achieve.
    pub efficiency: f64,
    /// A GPU's reduced-precision throughput.
    pub(super) tensor_cores: Option<TensorCores>,
    /// The speed of a GPU's other kernels.
    #[serde(default)]
    pub(super) kernels: KernelRates,
    /// Memory per rank.
    pub memory: ByteSize,
    /// Bytes per second read from or written to device memory.
    pub memory_bandwidth: f64,
    /// Bytes per second that a rank can send to other ranks on its host.
    pub host_bandwidth: f64,
    /// Bytes per second that a rank can send to other hosts.
    pub network_bandwidth: f64,
    /// Whether the switch that connects a host's GPUs can perform reductions.
    #[serde(default)]
    #[serde(rename = "switch_adds")]
    pub has_in_switch_reduction: bool,
    /// Whether this is a CPU. Its memory must also hold the data that a GPU rank stores in host
    /// memory.
    #[serde(default)]
    pub is_cpu: bool,
}

/// Peak tensor core FLOPS, and the fraction that matrix multiplications achieve.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TensorCores {
    tf32: f64,
    pub bf16: f64,
    /// How much faster a matrix multiplication is in FP8 than in bf16, if the GPU has FP8.
    pub fp8_speedup: Option<f64>,
    efficiency: f64,
}

/// The speed of a GPU's kernels apart from matrix multiplications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KernelRates {
    /// The fraction of the bf16 peak that attention achieves on long sequences, with heads of up
    /// to 64 features.
    pub attention_64: f64,
    /// The same with heads of up to 128 features.
    pub attention_128: f64,
    /// The fraction of the f32 peak that attention achieves without tensor cores.
    pub plain_attention: f64,
    /// Attention takes as long as if each token attended to a sequence this much longer, because
    /// it computes whole tiles and has fixed costs.
    pub attention_overhead_tokens: f64,
    /// The fraction of the memory bandwidth that the remaining kernels achieve.
    bandwidth: f64,
    /// Kernels that the host launches per second.
    pub launch_rate: f64,
}

/// The device is not listed in `devices.toml`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeviceError(String);

impl DeviceProfile {
    /// Looks up a device by name.
    ///
    /// # Errors
    /// Fails if the device is unknown, and suggests the closest name.
    pub fn from_name(name: &str) -> Result<Self, DeviceError> {
        let devices: BTreeMap<String, Self> =
            document::parse(include_str!("devices.toml"), "devices.toml")
                .expect("a test reads this file");
        let known_names: Vec<&str> = devices.keys().map(String::as_str).collect();
        devices.get(name).copied().ok_or_else(|| {
            DeviceError(document::unknown_name_message("device", name, &known_names))
        })
    }

    /// Looks up a device and, for a CPU, applies the job's threads per rank and memory limit.
    ///
    /// # Errors
    /// Fails if the device is unknown.
    pub fn for_job(name: &str, spec: &JobSpec) -> Result<Self, DeviceError> {
        let device = Self::from_name(name)?;
        if !device.is_cpu {
            return Ok(device);
        }

        let threads = f64::from(spec.resources.threads_per_rank.get());
        let memory = ByteSize((device.memory.0 as f64 * threads) as u64);
        Ok(Self {
            flops: device.flops * threads,
            memory: spec.resources.memory.unwrap_or(memory),
            ..device
        })
    }

    /// Returns the profile of a worker's GPU, with the memory that the worker reports.
    pub(super) fn for_gpu(gpu: &Gpu) -> Self {
        let name = Self::name_for_gpu(gpu).unwrap_or(ASSUMED_GPU);
        let profile = Self::from_name(name).expect("devices.toml lists it");
        if gpu.memory.0 == 0 { profile } else { Self { memory: gpu.memory, ..profile } }
    }

    /// Returns the entry of `devices.toml` for a GPU such as "NVIDIA A100-SXM4-40GB".
    pub(super) fn name_for_gpu(gpu: &Gpu) -> Option<&'static str> {
        ["a100-40gb", "a100", "h100", "h200"].into_iter().find(|&name| {
            let selector = HostSelector { gpu_kind: Some(name.into()), ..HostSelector::default() };
            selector.allows_gpu(gpu)
        })
    }

    /// Returns the data sheet's peak FLOPS of a GPU such as "NVIDIA H200", if it is listed.
    pub fn peak_flops(gpu_name: &str, precision: Precision) -> Option<f64> {
        let gpu = Gpu { id: 0, kind: gpu_name.to_owned(), memory: ByteSize(0) };
        let name = Self::name_for_gpu(&gpu)?;
        // The entries describe whole SXM modules. Only an A100 is as fast on a PCIe card.
        let is_card = gpu_name.contains("PCIe") || gpu_name.contains("NVL");
        if gpu_name.contains("MIG") || (is_card && !name.starts_with("a100")) {
            return None;
        }

        let device = Self::from_name(name).ok()?;
        match precision {
            Precision::F32 => Some(device.flops),
            Precision::Tf32 => device.tensor_cores.map(|cores| cores.tf32),
            // As is usual, the utilisation in FP8 is also stated against the bf16 peak.
            Precision::Bf16 | Precision::Fp8 => device.tensor_cores.map(|cores| cores.bf16),
        }
    }

    /// Returns the FLOPS that matrix multiplications achieve at `precision`.
    pub(super) fn matmul_flops(&self, precision: Precision) -> f64 {
        match (self.tensor_cores, precision) {
            (Some(cores), Precision::Tf32) => cores.tf32 * cores.efficiency,
            (Some(cores), Precision::Bf16 | Precision::Fp8) => cores.bf16 * cores.efficiency,
            _ => self.flops * self.efficiency,
        }
    }

    /// Returns the bytes per second that a GPU's memory-bound kernels read and write.
    pub(super) fn kernel_bandwidth(&self) -> f64 {
        self.kernels.bandwidth * self.memory_bandwidth
    }
}

/// Hosts with the same number of ranks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ClusterTopology {
    /// Number of hosts.
    pub hosts: usize,
    /// Ranks per host.
    pub ranks_per_host: usize,
    /// The device of each rank.
    pub device: DeviceProfile,
}

impl ClusterTopology {
    /// Returns the total number of ranks.
    pub fn ranks(&self) -> usize {
        self.hosts * self.ranks_per_host
    }

    /// Returns the bytes per second that each rank exchanges in a group of `members` ranks spaced
    /// `stride` apart. Members on the same host share its network connections.
    pub fn bandwidth(&self, members: usize, stride: usize) -> f64 {
        if members * stride <= self.ranks_per_host {
            return self.device.host_bandwidth;
        }
        let members_per_host = (self.ranks_per_host / stride).max(1);
        (self.device.network_bandwidth * members_per_host as f64).min(self.device.host_bandwidth)
    }
}
