//! The commands that manage a team: `cluster user`, `project`, `key` and `roles`.

pub mod key;
pub mod project;
pub mod user;

use std::collections::BTreeMap;

use api::protocol::command::Expected;
use clap::Subcommand;
use client::ClusterClient;
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Roles, RolesSpec};
use serde_json::json;

use crate::args::Global;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// `cluster roles …`.
#[derive(Debug, Subcommand)]
pub enum RolesCommand {
    /// Require a key, a session or the cluster's token for every request, and confine jobs to their projects.
    On,
    /// Accept the earlier credentials again, and calls on loopback without any.
    Off,
    /// Say whether roles are on.
    Show,
}

/// `cluster roles`.
pub async fn roles(global: &Global, command: RolesCommand) -> Result<()> {
    let client = whole(global).await?;
    let are_on = match command {
        RolesCommand::Show => client.whoami().await?.are_roles_on,
        command => {
            let spec = RolesSpec { are_on: matches!(command, RolesCommand::On) };
            let applied =
                client.apply::<Roles>(Roles::ID.parse()?, &spec, BTreeMap::new(), Expected::Any);
            applied.await?.spec.are_on
        }
    };
    let text = match are_on {
        true => "roles are on: every request needs a key, a session or the cluster's token",
        false => "roles are off: only keys are confined to the roles of their users",
    };
    output::result(global, &json!({ "on": are_on }), text);
    Ok(())
}

/// A client that has chosen no project. The one in `--project` may not exist yet.
async fn whole(global: &Global) -> Result<ClusterClient> {
    Ok(connect(global).await?.in_project(""))
}

/// Deletes a record. `done`: the verb for that.
async fn remove<K: Kind>(
    global: &Global,
    client: &ClusterClient,
    name: &str,
    done: &str,
) -> Result<()> {
    let id = client.delete(K::NAME, name).await?;
    output::result(
        global,
        &json!({ "kind": K::NAME, "id": id }),
        &format!("{done} {} `{id}`", K::NAME),
    );
    Ok(())
}

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}
