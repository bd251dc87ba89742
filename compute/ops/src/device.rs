//! The device that a model runs on.

/// The device that holds a model's weights. Operations run on the device of their inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// The host CPU.
    Cpu,
    /// An NVIDIA GPU.
    Gpu(cuda::Gpu),
}

impl Device {
    /// Returns the version of the device's arithmetic. It is part of a job's numeric fingerprint,
    /// which records what can affect the exact bits of the results. Increment the version whenever
    /// a change alters any bit of any job's results. `tests/cluster/losses.rs` holds the expected
    /// digests for the CPU.
    pub fn numerics_version(&self) -> u32 {
        match self {
            Self::Cpu => 1,
            Self::Gpu(_) => 3,
        }
    }

    /// Returns whether this is a GPU that computes in bf16.
    pub fn uses_bf16(&self) -> bool {
        self.gpu().is_some_and(crate::gpu::computes_in_bf16)
    }

    /// Returns the GPU, or `None` for the CPU.
    pub fn gpu(&self) -> Option<cuda::Gpu> {
        match self {
            Self::Cpu => None,
            Self::Gpu(gpu) => Some(*gpu),
        }
    }
}
