//! `cluster bench`: runs benchmarks on this machine.

mod archive;
mod checkpoint;
mod checkpoint_store;
mod checkpoint_training;
mod collective;
mod measure;
mod on_cluster;
mod recovery;
mod train;
mod view;

pub(super) use self::collective::bus_factor;
pub(super) use self::measure::train;
pub(super) use self::on_cluster::on_cluster;
pub(super) use self::view::View;
use crate::args::{BenchCommand, Global};
use crate::error::Result;

/// Runs a benchmark.
pub async fn run(global: &Global, command: BenchCommand) -> Result<()> {
    match command {
        BenchCommand::Archive => archive::run(global).await,
        BenchCommand::Train(args) => train::run(global, args).await,
        BenchCommand::Recovery(args) => recovery::run(global, args).await,
        BenchCommand::Checkpoint(args) => checkpoint::run(global, args).await,
        // This blocks the thread, but nothing else needs it.
        BenchCommand::Collective(args) => collective::run(global, &args),
    }
}
