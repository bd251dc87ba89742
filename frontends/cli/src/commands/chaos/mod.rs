//! `cluster chaos`: injects faults into a running cluster, or replays a trace of spot nodes.

mod disk;
mod inject;
mod job;
mod link;
mod replay;
mod run;
mod sample;
mod spot;

use crate::args::{ChaosCommand, GlobalArgs};
use crate::error::Result;

/// Runs a `cluster chaos` subcommand.
pub async fn run(global: &GlobalArgs, command: ChaosCommand) -> Result<()> {
    match command {
        ChaosCommand::Run(args) => run::run(global, &args).await,
        ChaosCommand::Replay(args) => replay::replay(global, &args).await,
        ChaosCommand::Sample(args) => sample::write_samples(global, &args),
    }
}
