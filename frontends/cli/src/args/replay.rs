//! The arguments of `cluster chaos replay` and `cluster chaos sample`, which work with spot
//! availability traces.
//!
//! `--scale true` is not a boolean. It means true scale: real worker processes instead of a
//! simulation.

use std::path::PathBuf;

use api::units::TimeSpan;
use clap::{Args, ValueEnum};

/// Arguments of `cluster chaos replay`.
#[derive(Debug, Args)]
pub struct ChaosReplayArgs {
    /// A trace in the format of SkyPilot (JSON) or Parcae (one event per line).
    pub trace: PathBuf,
    /// With --scale true: the job to run [default: a small transformer].
    #[arg(long, value_name = "JOB.toml")]
    pub job: Option<PathBuf>,
    /// How to replay the trace [default: true if that takes at most ten minutes].
    #[arg(long, value_enum)]
    pub scale: Option<ReplayMode>,
    /// Short for --scale simulate.
    #[arg(long, conflicts_with = "scale")]
    pub simulate: bool,
    /// With --scale true: replay this many times faster than the trace [default: 1].
    #[arg(long)]
    pub speed: Option<f64>,
    /// Scale the trace down to at most this many nodes [default: 4 with --scale true, else all].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub max_nodes: Option<u32>,
    /// With --scale true: announce each loss with SIGTERM, and kill the worker after this time
    /// [default: kill it at once].
    #[arg(long, value_name = "TIME")]
    pub notice: Option<TimeSpan>,
    /// With --scale true: seed that decides which nodes are lost [default: 1].
    #[arg(long)]
    pub seed: Option<u64>,
    /// The costs of recovery in a simulation.
    #[command(flatten)]
    pub costs: RecoveryTimeFlags,
}

/// Overrides for the recovery times in a simulation. All but `step` apply only to Cohort's
/// policies.
#[derive(Debug, Args)]
pub struct RecoveryTimeFlags {
    /// In a simulation: time until a loss is detected.
    #[arg(long, value_name = "TIME")]
    pub detect: Option<TimeSpan>,
    /// In a simulation: time from the detection until the remaining nodes continue.
    #[arg(long, value_name = "TIME")]
    pub shrink: Option<TimeSpan>,
    /// In a simulation: pause when nodes join.
    #[arg(long, value_name = "TIME")]
    pub grow: Option<TimeSpan>,
    /// In a simulation: pause when nodes leave after a notice.
    #[arg(long, value_name = "TIME")]
    pub noticed: Option<TimeSpan>,
    /// In a simulation: time to start again after all nodes were lost.
    #[arg(long, value_name = "TIME")]
    pub restart: Option<TimeSpan>,
    /// In a simulation: training time between two checkpoints, at least 1s.
    #[arg(long, value_name = "TIME")]
    pub checkpoint: Option<TimeSpan>,
    /// In a simulation: time of one step, for all policies.
    #[arg(long, value_name = "TIME")]
    pub step: Option<TimeSpan>,
}

/// How a trace is replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReplayMode {
    /// Run one worker process per node, for as long as the trace lasts.
    True,
    /// Calculate the result for several recovery policies.
    Simulate,
}

/// Arguments of `cluster chaos sample`.
#[derive(Debug, Args)]
pub struct ChaosSampleArgs {
    /// Folder to write to. Files with the same names are replaced.
    #[arg(long, short, value_name = "FOLDER")]
    pub output: PathBuf,
    /// Random seed. The same seed gives the same files.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}
