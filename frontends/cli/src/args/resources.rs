//! The flags that request CPUs, memory and GPUs.

use api::resources::TaskResources;
use api::units::ByteSize;
use clap::Args;

/// The resources for each instance of a notebook or a transform.
#[derive(Clone, Copy, Debug, Args)]
pub struct ResourceFlags {
    /// CPU cores per instance [default: no limit].
    #[arg(long)]
    cpus: Option<f64>,
    /// Memory per instance, such as 8GiB [default: no limit].
    #[arg(long)]
    memory: Option<ByteSize>,
    /// GPUs per instance [default: 0].
    #[arg(long)]
    gpus: Option<u32>,
}

impl ResourceFlags {
    /// Returns whether any of the flags is set.
    pub fn is_any_set(self) -> bool {
        self.cpus.is_some() || self.memory.is_some() || self.gpus.is_some()
    }

    /// Returns the requested resources, using `defaults` for the flags that are not set.
    pub fn with_defaults(self, defaults: &TaskResources) -> TaskResources {
        TaskResources {
            cpus: self.cpus.or(defaults.cpus),
            memory: self.memory.or(defaults.memory),
            gpus: self.gpus.unwrap_or(defaults.gpus),
        }
    }
}
