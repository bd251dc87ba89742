//! Detects whether a command starts its own cluster or connects to an existing one.

use clap::{ArgMatches, Args, Command, FromArgMatches};

/// The commands that start a cluster, or part of one, even without --local.
const CLUSTER_STARTING_COMMANDS: [&str; 6] =
    ["up", "join", "restore", "coordinator", "worker", "bench"];

/// Whether the command starts its own cluster. This is not a flag: the value is derived from the
/// whole command line, so it covers every subcommand that has --local.
#[derive(Clone, Copy, Debug)]
pub struct StartsOwnCluster(pub bool);

impl FromArgMatches for StartsOwnCluster {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_cluster_starting_command =
            matches.subcommand().is_some_and(|(name, sub_matches)| {
                // Subcommands such as `coordinator list` connect to a running cluster.
                CLUSTER_STARTING_COMMANDS.contains(&name)
                    && (name != "coordinator" || sub_matches.subcommand().is_none())
            });
        let is_local = std::iter::successors(matches.subcommand(), |(_, sub_matches)| {
            sub_matches.subcommand()
        })
        .any(|(_, sub_matches)| matches!(sub_matches.try_get_one::<bool>("local"), Ok(Some(true))));
        Ok(Self(is_cluster_starting_command || is_local))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for StartsOwnCluster {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}
