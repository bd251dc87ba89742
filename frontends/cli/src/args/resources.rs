//! The flags for processors, memory and GPUs.

use api::resources::TaskResources;
use api::units::ByteSize;
use clap::Args;

/// What each instance of a notebook or a transform needs.
#[derive(Clone, Copy, Debug, Args)]
pub struct Resources {
    /// Processor cores of each instance [default: no limit].
    #[arg(long)]
    cpus: Option<f64>,
    /// Memory of each instance, such as 8GiB [default: no limit].
    #[arg(long)]
    memory: Option<ByteSize>,
    /// GPUs of each instance [default: 0].
    #[arg(long)]
    gpus: Option<u32>,
}

impl Resources {
    /// Whether any of the flags is given.
    pub fn is_given(self) -> bool {
        self.cpus.is_some() || self.memory.is_some() || self.gpus.is_some()
    }

    /// The values of the flags, and those of `former` for the flags that are not given.
    pub fn over(self, former: &TaskResources) -> TaskResources {
        TaskResources {
            cpus: self.cpus.or(former.cpus),
            memory: self.memory.or(former.memory),
            gpus: self.gpus.unwrap_or(former.gpus),
        }
    }
}
