//! The arguments of `cluster plan`: a job, and the hardware to plan it for.

use std::num::NonZeroU32;

use clap::Args;

use super::JobFileArgs;

/// Arguments of `cluster plan`.
#[derive(Debug, Args)]
pub struct PlanArgs {
    /// The job.
    #[command(flatten)]
    pub job: JobFileArgs,
    /// Number of hosts.
    #[arg(long, default_value = "1")]
    pub hosts: NonZeroU32,
    /// GPUs per host; with `--gpu cpu`, ranks per host.
    #[arg(long, default_value = "8")]
    pub gpus: NonZeroU32,
    /// Type of the GPUs: a100, a100-40gb, h100 or h200; cpu for hosts without GPUs.
    #[arg(long, default_value = "h100")]
    pub gpu: String,
}
