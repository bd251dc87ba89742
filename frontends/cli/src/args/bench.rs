//! The flags of `cluster bench`.
//!
//! The operation `reduce_lanes` sums the gradients of *lanes*, the fixed slices into which a batch
//! is split.

use std::path::PathBuf;

use api::units::ByteSize;
use clap::{Args, Subcommand, ValueEnum};

use super::{JobFileArgs, MeasurementFlags};

/// Subcommands of `cluster bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure a job's step time, without checkpoints.
    Train(BenchTrainArgs),
    /// Measure how long a job pauses when a rank dies, leaves or joins.
    Recovery(BenchRecoveryArgs),
    /// Measure how fast checkpoints are written and read, and how much they slow a job down.
    Checkpoint(BenchCheckpointArgs),
    /// Measure time and bandwidth of the collective operations between ranks.
    Collective(BenchCollectiveArgs),
    /// Fill the archive of a stopped cluster with the records on the standard input.
    #[command(hide = true)]
    Archive,
}

/// Arguments of `cluster bench train`.
#[derive(Debug, Args)]
pub struct BenchTrainArgs {
    /// The job to run.
    #[command(flatten)]
    pub job: JobFileArgs,
    /// Number of steps to measure.
    #[arg(long, default_value_t = 10)]
    pub steps: u64,
    /// Number of steps before the measurement starts.
    #[arg(long, default_value_t = 3)]
    pub warmup: u64,
}

/// Arguments of `cluster bench recovery`.
#[derive(Debug, Args)]
pub struct BenchRecoveryArgs {
    /// The job to run.
    #[command(flatten)]
    pub job: JobFileArgs,
    /// Number of faults, one after another.
    #[arg(long, default_value_t = 10)]
    pub faults: usize,
    /// Seed that decides which rank each fault hits.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The fault to inject.
    #[arg(long, value_enum, default_value_t = BenchFault::Kill)]
    pub fault: BenchFault,
    /// Fail if the pause is longer than 1 s in the median or 3 s in the worst case, if more than
    /// one step is lost, or if another rank loses its process. Limits for `drain`: 1 s in the worst
    /// case, no lost step.
    #[arg(long)]
    pub check: bool,
}

/// The fault that `cluster bench recovery` injects into a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchFault {
    /// Kill the rank's process (SIGKILL).
    Kill,
    /// Suspend the rank's process (SIGSTOP).
    Stop,
    /// Drain and then undrain the rank's worker, so that one rank leaves and another joins.
    Drain,
}

/// Arguments of `cluster bench checkpoint`.
#[derive(Debug, Args)]
pub struct BenchCheckpointArgs {
    /// Also measure how much checkpoints slow down the job in this file.
    #[arg(value_name = "JOB.toml")]
    pub job: Option<PathBuf>,
    /// Size of the state to write and read.
    #[arg(long, default_value = "430MB")]
    pub state: ByteSize,
    /// Number of measurements.
    #[arg(long, default_value_t = 5)]
    pub rounds: usize,
    /// Steps of the job between two checkpoints.
    #[arg(long, default_value_t = 10)]
    pub every: u64,
    /// Steps of the job in each measurement.
    #[arg(long, default_value_t = 30)]
    pub steps: u64,
    /// Fail if the median checkpoint stops training for more than 50 ms or makes the job more than
    /// 3 % slower, if it is written at less than 80 % of the speed of a plain file, or if reading
    /// takes more than 1.2 times as long as reading a plain file.
    #[arg(long)]
    pub check: bool,
    /// Change a value of the job file. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub overrides: Vec<String>,
}

/// Arguments of `cluster bench collective`.
#[derive(Debug, Args)]
pub struct BenchCollectiveArgs {
    /// Operations, separated by commas; training sums gradients with all_reduce or reduce_lanes.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values_t = CollectiveOperation::value_variants().to_vec()
    )]
    pub ops: Vec<CollectiveOperation>,
    /// Sizes of the whole buffer, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "4KiB,64KiB,1MiB,64MiB")]
    pub sizes: Vec<ByteSize>,
    /// Numbers of ranks, separated by commas.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "2,4",
        value_parser = clap::value_parser!(u32).range(2..=64)
    )]
    pub ranks: Vec<u32>,
    /// How ranks exchange data.
    #[arg(long, value_enum, default_value = "auto")]
    pub transport: TransportChoice,
    /// How each operation is called.
    #[command(flatten)]
    pub calls: MeasurementFlags,
}

/// A collective operation to benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum CollectiveOperation {
    AllReduce,
    ReduceScatter,
    AllGather,
    AllToAll,
    Broadcast,
    Barrier,
    ReduceLanes,
}

impl std::fmt::Display for CollectiveOperation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// How ranks of one machine exchange data.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum TransportChoice {
    /// Shared memory if available, else TCP.
    Auto,
    /// Shared memory.
    Shm,
    /// TCP over loopback.
    Tcp,
}

impl From<TransportChoice> for ::collective::Transport {
    fn from(choice: TransportChoice) -> Self {
        match choice {
            TransportChoice::Auto => Self::Auto,
            TransportChoice::Shm => Self::Shared,
            TransportChoice::Tcp => Self::Tcp,
        }
    }
}
