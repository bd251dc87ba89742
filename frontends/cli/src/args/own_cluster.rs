//! Tells the commands that start a cluster from those that use one.

use clap::{ArgMatches, Args, Command, FromArgMatches};

/// The commands that start a cluster, or a part of one, also without --local.
const STARTING: [&str; 6] = ["up", "join", "restore", "coordinator", "worker", "bench"];

/// Whether the command starts a cluster of its own. It is read from the whole command line, so that it holds for every
/// command with --local.
#[derive(Clone, Copy, Debug)]
pub struct OwnCluster(pub bool);

impl FromArgMatches for OwnCluster {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_starting = matches.subcommand().is_some_and(|(name, own)| {
            // `coordinator list` and its like use a cluster that runs.
            STARTING.contains(&name) && (name != "coordinator" || own.subcommand().is_none())
        });
        let is_local = std::iter::successors(matches.subcommand(), |(_, it)| it.subcommand())
            .any(|(_, it)| matches!(it.try_get_one::<bool>("local"), Ok(Some(true))));
        Ok(Self(is_starting || is_local))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for OwnCluster {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
