//! Where a model computes.

/// Where the weights of a model are. Operations run where their inputs are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// The host's processor.
    Processor,
    /// One of NVIDIA's GPUs.
    Gpu(cuda::Gpu),
}

impl Device {
    /// The GPU, if it is one.
    pub fn gpu(&self) -> Option<cuda::Gpu> {
        match self {
            Self::Processor => None,
            Self::Gpu(gpu) => Some(*gpu),
        }
    }
}
