//! Detects whether a command starts its own cluster or connects to an existing one.

use clap::{ArgMatches, Args, Command, FromArgMatches};

/// The commands that start a cluster, or part of one, even without --local.
const STARTING: [&str; 6] = ["up", "join", "restore", "coordinator", "worker", "bench"];

/// Whether the command starts its own cluster. This is not a flag: the value is derived from the
/// whole command line, so it covers every subcommand that has --local.
#[derive(Clone, Copy, Debug)]
pub struct OwnCluster(pub bool);

impl FromArgMatches for OwnCluster {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_starting = matches.subcommand().is_some_and(|(name, own)| {
            // Subcommands such as `coordinator list` connect to a running cluster.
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
