//! `cluster coordinator list`, `add`, `remove` and `replace`: change the coordinators of a running cluster.

use api::config::CoordinatorMember;
use api::{Address, ExitClass, NodeId};
use clap::{Args, Subcommand};
use client::CoordinatorView;
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, connect};
use crate::error::{CliError, Result};
use crate::output;

/// Subcommands of `cluster coordinator`.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the coordinators.
    List,
    /// Add a coordinator that was started with --join. It becomes a voter once it has caught up.
    Add(NewCoordinatorArgs),
    /// Remove a coordinator, which then exits. This also works if it is not running.
    Remove {
        /// The coordinator's id, such as 2 or n2.
        #[arg(value_parser = parse_node_id)]
        id: NodeId,
    },
    /// Add a coordinator that runs with --join, and then remove another one.
    Replace {
        /// The id of the coordinator to remove.
        #[arg(value_parser = parse_node_id)]
        old: NodeId,
        /// The coordinator to add.
        #[command(flatten)]
        new: NewCoordinatorArgs,
    },
}

/// The id and address of a coordinator to add.
#[derive(Debug, Args)]
pub struct NewCoordinatorArgs {
    /// The id of the new coordinator, which must never have been used in this cluster.
    #[arg(value_parser = parse_node_id)]
    pub id: NodeId,
    /// The address at which the other coordinators reach it: a DNS name or an IP address, with a
    /// port.
    pub address: Address,
}

fn parse_node_id(text: &str) -> Result<NodeId, &'static str> {
    let number = text.strip_prefix('n').unwrap_or(text).parse().ok().filter(|number| *number > 0);
    number.map(NodeId).ok_or("expected a number of at least 1, such as 4 or n4")
}

/// Runs a `cluster coordinator` subcommand.
pub async fn execute(global: &GlobalArgs, command: MembersCommand) -> Result<()> {
    let (new_coordinator, removed_id) = match command {
        MembersCommand::List => {
            print_coordinators(global, &connect(global).await?.status().await?.coordinators);
            return Ok(());
        }
        MembersCommand::Add(new) => (Some(new), None),
        MembersCommand::Remove { id } => (None, Some(id)),
        MembersCommand::Replace { old, new } => (Some(new), Some(old)),
    };

    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    if access.is_local() {
        let message = "the coordinators of `cluster up` cannot change: they run in one process";
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(
            "move the cluster to several hosts with `cluster backup` and `cluster restore`",
        ));
    }

    let new_member = new_coordinator
        .map(|NewCoordinatorArgs { id, address }| CoordinatorMember { node: id, address });
    let report_step = |step: &str| {
        if !global.json {
            eprintln!("{step}");
        }
    };
    client.change_members(new_member.as_ref(), removed_id, report_step).await?;

    let coordinators = client.status().await?.coordinators;
    if global.json {
        let added = new_member.map(|member| member.node);
        output::print_json(
            &json!({ "added": added, "removed": removed_id, "coordinators": coordinators }),
        );
        return Ok(());
    }

    print_coordinators(global, &coordinators);
    let count = coordinators.len();
    if count.is_multiple_of(2) {
        let odd_count = count.saturating_sub(1);
        eprintln!("note: {count} coordinators tolerate no more failures than {odd_count}");
    }
    eprintln!(
        "note: update coordinator.members in the cluster.toml of hosts that are not running now"
    );
    Ok(())
}

fn print_coordinators(global: &GlobalArgs, coordinators: &[CoordinatorView]) {
    let format_row = |node: &CoordinatorView| {
        vec![node.node.to_string(), node.address.clone(), node.state.to_string()]
    };
    output::print_list(
        global,
        coordinators,
        &["coordinator", "address", "state"],
        format_row,
        "no coordinators",
    );
}
