//! `cluster chaos`: injects faults into a running cluster.

mod disk;
mod job;
mod link;
mod run;
mod strike;

use crate::args::{ChaosCommand, Global};
use crate::error::Result;

/// Runs one of its commands.
pub async fn run(global: &Global, command: ChaosCommand) -> Result<()> {
    match command {
        ChaosCommand::Run(args) => run::run(global, &args).await,
    }
}
