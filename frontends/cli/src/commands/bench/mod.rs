//! `cluster bench`: runs benchmarks on this machine.

mod archive;
mod checkpoint;
mod checkpoint_store;
mod checkpoint_training;
mod collective;
mod measure;
mod observer;
mod recovery;
mod temporary_cluster;
mod train;

pub(super) use self::collective::bus_factor;
pub(super) use self::measure::run_timed_job;
pub(super) use self::observer::JobObserver;
pub(super) use self::temporary_cluster::with_temporary_cluster;
use crate::args::{BenchCommand, GlobalArgs};
use crate::error::Result;

/// Runs a benchmark.
pub async fn run(global: &GlobalArgs, command: BenchCommand) -> Result<()> {
    match command {
        BenchCommand::Archive => archive::run(global).await,
        BenchCommand::Train(args) => train::run(global, args).await,
        BenchCommand::Recovery(args) => recovery::run(global, args).await,
        BenchCommand::Checkpoint(args) => checkpoint::run(global, args).await,
        // This blocks the async runtime's thread, which has no other work during this benchmark.
        BenchCommand::Collective(args) => collective::run(global, &args),
    }
}
