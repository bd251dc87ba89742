//! What ranks compute on, from `devices.toml`.

use std::collections::BTreeMap;

use api::job::Precision;
use api::units::ByteSize;
use api::{JobSpec, document};
use serde::Deserialize;

/// A GPU, or one thread of a processor. Rates are per second.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    /// Additions and multiplications of f32, at most.
    pub flops: f64,
    /// Share of `flops` that matrix products reach.
    pub efficiency: f64,
    /// What multiplies rounded factors, on a GPU.
    tensor_cores: Option<TensorCores>,
    /// Memory of a rank.
    pub memory: ByteSize,
    /// Bytes that are read or written in its memory.
    pub memory_bandwidth: f64,
    /// Bytes that a rank sends to others on its host.
    pub host_bandwidth: f64,
    /// Bytes that a rank sends to other hosts.
    pub network_bandwidth: f64,
    /// Whether the switch between the GPUs of a host adds what they send.
    #[serde(default)]
    pub switch_adds: bool,
    /// Whether it is a processor, whose memory also has what a GPU leaves to its host.
    #[serde(default)]
    pub is_cpu: bool,
}

/// Additions and multiplications at most, and the share of them that matrix products reach.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct TensorCores {
    tf32: f64,
    bf16: f64,
    efficiency: f64,
}

/// A device that `devices.toml` does not have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeviceError(String);

impl Device {
    /// The device of that name.
    ///
    /// # Errors
    /// If there is none. The error names the nearest one.
    pub fn named(name: &str) -> Result<Self, DeviceError> {
        let devices: BTreeMap<String, Self> =
            document::parse(include_str!("devices.toml"), "devices.toml")
                .expect("a test reads this file");
        let known: Vec<&str> = devices.keys().map(String::as_str).collect();
        devices
            .get(name)
            .copied()
            .ok_or_else(|| DeviceError(document::unknown("device", name, &known)))
    }

    /// The same for a rank of a job, which can have several threads and a limit of memory.
    ///
    /// # Errors
    /// If there is no such device.
    pub fn of_job(name: &str, spec: &JobSpec) -> Result<Self, DeviceError> {
        let device = Self::named(name)?;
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

    /// Additions and multiplications that its matrix products reach.
    pub(super) fn product_rate(&self, precision: Precision) -> f64 {
        match (self.tensor_cores, precision) {
            (Some(cores), Precision::Tf32) => cores.tf32 * cores.efficiency,
            (Some(cores), Precision::Bf16) => cores.bf16 * cores.efficiency,
            _ => self.flops * self.efficiency,
        }
    }
}

/// Hosts with the same number of ranks.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cluster {
    /// Number of hosts.
    pub hosts: usize,
    /// Ranks per host.
    pub ranks_per_host: usize,
    /// What each rank computes on.
    pub device: Device,
}

impl Cluster {
    /// Number of ranks.
    pub fn ranks(&self) -> usize {
        self.hosts * self.ranks_per_host
    }

    /// Bytes per second that each rank exchanges in a group of `members` ranks, of which every
    /// `stride`-th belongs to the group. Members on the same host share its network connections.
    pub fn bandwidth(&self, members: usize, stride: usize) -> f64 {
        if members * stride <= self.ranks_per_host {
            return self.device.host_bandwidth;
        }
        let on_host = (self.ranks_per_host / stride).max(1);
        (self.device.network_bandwidth * on_host as f64).min(self.device.host_bandwidth)
    }
}
