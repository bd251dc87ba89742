//! The commands that manage a team: `cluster user`, `project`, `key` and `roles`.

pub mod key;
pub mod project;
pub mod user;

use std::collections::BTreeMap;
use std::path::Path;

use api::protocol::command::Expected;
use clap::Subcommand;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Roles, RolesSpec, places};
use serde_json::json;

use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Context, Result};
use crate::output;

/// `cluster roles …`.
#[derive(Debug, Subcommand)]
pub enum RolesCommand {
    /// Require a key, a session or the cluster's token for every request, and confine jobs to their projects.
    On {
        /// A bucket that no project has claimed is nobody's, instead of the default project's [default: as it is].
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        strict: Option<bool>,
    },
    /// Accept the earlier credentials again, and calls on loopback without any.
    Off,
    /// Say whether roles are on, and which places are closed.
    Show,
    /// Close a place to all projects. `cluster backup` and `cluster restore` do this for the places that they know.
    Close {
        /// A folder, or an address such as s3://backups/monday.
        place: String,
    },
    /// Open a closed place again, after its backup or its former store was deleted.
    Open {
        /// As shown by `cluster roles show`.
        place: String,
    },
}

/// `cluster roles`.
pub async fn roles(global: &Global, command: RolesCommand) -> Result<()> {
    let client = whole(global).await?;
    let shows_places = !matches!(command, RolesCommand::On { .. } | RolesCommand::Off);
    let spec = match command {
        RolesCommand::On { strict } => switch(&client, true, strict).await?,
        RolesCommand::Off => switch(&client, false, None).await?,
        RolesCommand::Show => match client.record::<Roles>(Roles::ID).await {
            Err(ClientError::NotFound(_)) => RolesSpec::default(),
            found => found?.spec,
        },
        RolesCommand::Close { place } => close(&client, &address_of(&place)?).await?,
        RolesCommand::Open { place } => open(&client, &address_of(&place)?).await?,
    };
    let (is_strict, closed) = (spec.is_strict == Some(true), spec.closed.unwrap_or_default());
    let state = match (spec.are_on, is_strict) {
        (true, true) => {
            "roles are on, and strict: every request needs a key, a session or the cluster's token\n\
             a bucket that no project has claimed is nobody's: `cluster project set NAME --bucket BUCKET` gives it to one"
        }
        (true, false) => "roles are on: every request needs a key, a session or the cluster's token",
        (false, _) => "roles are off: only keys are confined to the roles of their users",
    };
    let lines = closed.iter().filter(|_| shows_places).map(|it| format!("\nclosed: {}", output::cell(it)));
    let text = format!("{state}{}", String::from_iter(lines));
    let document = json!({ "on": spec.are_on, "strict": is_strict, "closed": closed });
    output::result(global, &document, &text);
    Ok(())
}

async fn switch(client: &ClusterClient, are_on: bool, is_strict: Option<bool>) -> Result<RolesSpec> {
    let spec = RolesSpec { are_on, is_strict, closed: None };
    let applied = client.apply::<Roles>(Roles::ID.parse()?, &spec, BTreeMap::new(), Expected::Any);
    Ok(applied.await?.spec)
}

/// A folder or an address, as the list of closed places has it.
pub(super) fn address_of(place: &str) -> Result<String> {
    let path = place.strip_prefix("file://").or_else(|| (!place.contains("://")).then_some(place));
    Ok(places::plain(&match path {
        Some(path) => store::reach::address(&std::path::absolute(Path::new(path)).or_usage(place)?),
        None => place.to_owned(),
    }))
}

/// Closes a place, also while roles are off: they may be turned on later.
pub(super) async fn close(client: &ClusterClient, uri: &str) -> Result<RolesSpec> {
    if let Err(ClientError::NotFound(_)) = client.record::<Roles>(Roles::ID).await {
        let spec = RolesSpec { closed: Some(vec![uri.to_owned()]), ..RolesSpec::default() };
        match client.apply::<Roles>(Roles::ID.parse()?, &spec, BTreeMap::new(), Expected::Absent).await {
            Err(ClientError::Exists(_)) => {}
            created => return Ok(created?.spec),
        }
    }
    let changed = client.update::<Roles, CliError>(Roles::ID, |it| {
        places::close(it.spec.closed.get_or_insert_default(), uri);
        Ok(())
    });
    Ok(changed.await?.spec)
}

async fn open(client: &ClusterClient, uri: &str) -> Result<RolesSpec> {
    // Sent also if nothing changes, so that a caller without the right is refused.
    let mut was_closed = false;
    let changed = client.update::<Roles, ClientError>(Roles::ID, |it| {
        let closed = it.spec.closed.get_or_insert_default();
        was_closed = closed.iter().any(|place| place == uri);
        closed.retain(|place| place != uri);
        Ok(())
    });
    let changed = changed.await;
    match changed {
        Ok(roles) if was_closed => Ok(roles.spec),
        Ok(_) | Err(ClientError::NotFound(_)) => {
            let text = format!("`{uri}` is not among the closed places");
            Err(CliError::usage(text).with_hint("`cluster roles show` lists them"))
        }
        Err(error) => Err(error.into()),
    }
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
