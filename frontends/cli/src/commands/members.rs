//! `cluster coordinator list`, `add`, `remove` and `replace`: change the coordinators of a running cluster.

use api::config::Member;
use api::{Address, ExitClass, NodeId};
use clap::{Args, Subcommand};
use client::CoordinatorView;
use serde_json::json;

use crate::args::Global;
use crate::context::{Access, connect};
use crate::error::{CliError, Result};
use crate::output;

/// The commands.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the coordinators.
    List,
    /// Add a coordinator that runs with --join. It votes when it has caught up.
    Add(New),
    /// Remove a coordinator, which then ends. It need not run.
    Remove {
        /// Its id, such as 2 or n2.
        #[arg(value_parser = node)]
        id: NodeId,
    },
    /// Add a coordinator that runs with --join, and then remove another one.
    Replace {
        /// The id of the coordinator to remove.
        #[arg(value_parser = node)]
        old: NodeId,
        /// The new one.
        #[command(flatten)]
        new: New,
    },
}

/// A new coordinator.
#[derive(Debug, Args)]
pub struct New {
    /// The id of the new coordinator. No coordinator of the cluster may have had it.
    #[arg(value_parser = node)]
    pub id: NodeId,
    /// Where the others reach it: a DNS name or an IP address, with a port.
    pub address: Address,
}

fn node(text: &str) -> Result<NodeId, &'static str> {
    let number = text.strip_prefix('n').unwrap_or(text).parse().ok().filter(|number| *number > 0);
    number.map(NodeId).ok_or("expected a number from 1, such as 4 or n4")
}

/// Runs one of them.
pub async fn execute(global: &Global, command: MembersCommand) -> Result<()> {
    let (new, old) = match command {
        MembersCommand::List => {
            list(global, &connect(global).await?.status().await?.coordinators);
            return Ok(());
        }
        MembersCommand::Add(new) => (Some(new), None),
        MembersCommand::Remove { id } => (None, Some(id)),
        MembersCommand::Replace { old, new } => (Some(new), Some(old)),
    };
    let (access, _, client) = Access::connected(global).await?;
    if access.is_here() {
        let text = "the coordinators of `cluster up` cannot change: they run in one process";
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(
            "move the cluster to several hosts with `cluster backup` and `cluster restore`",
        ));
    }
    let new = new.map(|New { id, address }| Member { node: id, address });
    let tell = |step: &str| {
        if !global.json {
            eprintln!("{step}");
        }
    };
    client.change_members(new.as_ref(), old, tell).await?;
    let coordinators = client.status().await?.coordinators;
    if global.json {
        let added = new.map(|new| new.node);
        output::json(&json!({ "added": added, "removed": old, "coordinators": coordinators }));
        return Ok(());
    }
    list(global, &coordinators);
    let count = coordinators.len();
    if count.is_multiple_of(2) {
        let fewer = count.saturating_sub(1);
        eprintln!("note: {count} coordinators tolerate no more failures than {fewer}");
    }
    eprintln!(
        "note: update coordinator.members in the cluster.toml of hosts that are not running now"
    );
    Ok(())
}

fn list(global: &Global, coordinators: &[CoordinatorView]) {
    let row = |one: &CoordinatorView| {
        vec![one.node.to_string(), one.address.clone(), one.state.to_string()]
    };
    output::list(
        global,
        coordinators,
        &["coordinator", "address", "state"],
        row,
        "no coordinators",
    );
}
