//! The arguments of `cluster chaos`, which tests how jobs cope with faults.

use std::path::PathBuf;

use api::units::{ByteSize, TimeSpan};
use chaos::{FaultKind, TargetRole};
use clap::{Args, Subcommand};

use super::{ChaosReplayArgs, ChaosSampleArgs};

/// Subcommands of `cluster chaos`.
#[derive(Debug, Subcommand)]
pub enum ChaosCommand {
    /// Inject random faults into a cluster on this host, and report the effect on a job.
    Run(ChaosRunArgs),
    /// Run or simulate a job on nodes that join and leave according to a spot trace.
    Replay(ChaosReplayArgs),
    /// Write sample traces with the statistics of published ones.
    Sample(ChaosSampleArgs),
}

/// Arguments of `cluster chaos run`.
#[derive(Debug, Args)]
pub struct ChaosRunArgs {
    /// Random seed. The same seed gives the same faults at the same times.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How long to inject faults. At the end, all faults except kills are undone.
    #[arg(long, default_value = "60s")]
    pub duration: TimeSpan,
    /// Mean time between two faults.
    #[arg(long, default_value = "5s")]
    pub every: TimeSpan,
    /// Kinds of faults to choose from, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,freeze")]
    pub faults: Vec<FaultKind>,
    /// Targets of the faults kill, stop, freeze and slow, separated by commas. A killed worker is
    /// not restarted.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "rank")]
    pub roles: Vec<TargetRole>,
    /// The job whose ranks are targeted [default: the only running job].
    #[arg(long)]
    pub job: Option<String>,
    /// Folder that fill-disk fills, preferably on a small file system of its own.
    #[arg(long, value_name = "FOLDER")]
    pub fill: Option<PathBuf>,
    /// Maximum number of bytes that fill-disk writes.
    #[arg(long, default_value = "64MiB")]
    pub fill_bytes: ByteSize,
    /// Print the planned faults without injecting them.
    #[arg(long)]
    pub dry_run: bool,
}
