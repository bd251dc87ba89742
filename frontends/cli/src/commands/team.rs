//! The commands that manage a team: `cluster user`, `project`, `key` and `roles`.
//!
//! A *closed* location is a folder or URI that no project may access, such as a backup. The
//! `ClosedLocations` record holds the whole access policy: these locations, the `--strict` setting
//! and the allowed webhook destinations.

pub mod file;
mod first_member;
pub mod key;
pub mod project;
mod strict;
pub mod user;

use std::collections::BTreeMap;
use std::path::Path;

use api::ExitClass;
use api::protocol::command::Precondition;
use clap::Subcommand;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{
    ClosedLocations, ClosedLocationsSpec, Roles, RolesSpec, closed_locations,
};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// `cluster roles …`.
#[derive(Debug, Subcommand)]
pub enum RolesCommand {
    /// Require a key, a session or the cluster's token for every request, and confine jobs to their projects.
    On {
        /// Confine every task, refuse workers that cannot, and close the buckets that no project
        /// has claimed [default: true, if every connected worker can].
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        strict: Option<bool>,
    },
    /// Accept the earlier credentials again, and this Unix user's loopback requests without credentials.
    Off,
    /// Show whether roles are on, and which locations are closed.
    Show,
    /// Deny all projects access to a location. `cluster backup` and `cluster restore` do this for
    /// the locations that they know.
    Close {
        /// A folder, or a URI such as s3://backups/monday.
        place: String,
    },
    /// Reopen a closed location, once the backup or previous store in it has been deleted.
    Open {
        /// As shown by `cluster roles show`.
        place: String,
    },
    /// Allow webhooks to a host or a network. With `--strict`, all other destinations are refused.
    AllowWebhooks {
        /// A destination such as hooks.example.com, '*.example.com' or 10.1.0.0/16, with an
        /// optional :PORT. Host names allow only public addresses.
        to: String,
    },
    /// Remove an allowed webhook destination.
    ForbidWebhooks {
        /// As shown by `cluster roles show`.
        to: String,
    },
}

/// `cluster roles`.
pub async fn roles(global: &GlobalArgs, command: RolesCommand) -> Result<()> {
    let client = connect_without_project(global).await?;
    let shows_locations = !matches!(command, RolesCommand::On { .. } | RolesCommand::Off);
    let spec = match command {
        RolesCommand::On { strict: choice } => {
            if choice.is_none() {
                strict::check_workers(global, &client).await?;
            }
            set_roles_enabled(&client, true, choice.unwrap_or(true)).await?
        }
        // Turning roles off also clears `--strict`.
        RolesCommand::Off => set_roles_enabled(&client, false, false).await?,
        RolesCommand::AllowWebhooks { to } => set_webhook_rule(&client, &to, true).await?,
        RolesCommand::ForbidWebhooks { to } => set_webhook_rule(&client, &to, false).await?,
        RolesCommand::Show => read_access_policy(&client).await?,
        RolesCommand::Close { place } => close_location(&client, &location_uri(&place)?).await?,
        RolesCommand::Open { place } => reopen_location(&client, &location_uri(&place)?).await?,
    };

    let roles_enabled = match client.record::<Roles>(Roles::ID).await {
        Err(ClientError::NotFound(_)) => false,
        result => result?.spec.enabled,
    };
    let is_strict = roles_enabled && spec.is_strict;
    let closed_locations = spec.closed;
    let state = match (roles_enabled, is_strict) {
        (true, true) => {
            "roles are on, and strict: every request needs a key, a session or the cluster's \
             token\na bucket that no project has claimed is closed to all projects: `cluster \
             project set NAME --bucket BUCKET` assigns it to one"
        }
        (true, false) => {
            "roles are on: every request needs a key, a session or the cluster's token"
        }
        (false, _) => "roles are off: only keys are limited to the roles of their users",
    };

    let lines = closed_locations
        .iter()
        .filter(|_| shows_locations)
        .map(|it| format!("\nclosed: {}", output::sanitize(it)));
    let webhooks = spec.webhooks.iter().filter(|_| shows_locations);
    let lines = lines.chain(webhooks.map(|it| format!("\nwebhooks may go to: {it}")));
    let text = format!("{state}{}", String::from_iter(lines));
    let document = json!({ "on": roles_enabled, "strict": is_strict, "closed": closed_locations, "webhooks": spec.webhooks });
    output::print_result(global, &document, &text);
    Ok(())
}

async fn set_roles_enabled(
    client: &ClusterClient,
    roles_enabled: bool,
    is_strict: bool,
) -> Result<ClosedLocationsSpec> {
    let name = Roles::ID.parse()?;
    let spec = RolesSpec { enabled: roles_enabled };
    client.apply::<Roles>(name, &spec, BTreeMap::new(), Precondition::Any).await?;

    let policy = read_access_policy(client).await?;
    if policy.is_strict == is_strict {
        return Ok(policy);
    }
    update_access_policy(client, |spec| spec.is_strict = is_strict).await
}

async fn read_access_policy(client: &ClusterClient) -> Result<ClosedLocationsSpec> {
    match client.record::<ClosedLocations>(ClosedLocations::ID).await {
        Err(ClientError::NotFound(_)) => Ok(ClosedLocationsSpec::default()),
        result => Ok(result?.spec),
    }
}

/// Applies `change` to the policy, creating it if necessary. The request is sent even if nothing
/// changes, so that a caller without permission is refused.
async fn update_access_policy(
    client: &ClusterClient,
    mut change: impl FnMut(&mut ClosedLocationsSpec),
) -> Result<ClosedLocationsSpec> {
    if let Err(ClientError::NotFound(_)) =
        client.record::<ClosedLocations>(ClosedLocations::ID).await
    {
        let name = ClosedLocations::ID.parse()?;
        let mut spec = ClosedLocationsSpec::default();
        change(&mut spec);
        match client
            .apply::<ClosedLocations>(name, &spec, BTreeMap::new(), Precondition::Absent)
            .await
        {
            // Another client created the policy first, so update it below.
            Err(ClientError::Exists(_)) => {}
            result => return Ok(result?.spec),
        }
    }

    let update = client.update::<ClosedLocations, CliError>(ClosedLocations::ID, |it| {
        change(&mut it.spec);
        Ok(())
    });
    Ok(update.await?.spec)
}

async fn set_webhook_rule(
    client: &ClusterClient,
    destination: &str,
    is_allowed: bool,
) -> Result<ClosedLocationsSpec> {
    let mut was_allowed = false;
    let update = update_access_policy(client, |spec| {
        was_allowed = spec.webhooks.iter().any(|rule| rule == destination);
        spec.webhooks.retain(|rule| rule != destination);
        spec.webhooks.extend(is_allowed.then(|| destination.to_owned()));
    });
    let policy = update.await?;

    if is_allowed || was_allowed {
        return Ok(policy);
    }
    Err(CliError::new(ExitClass::NotFound, format!("there is no webhook rule `{destination}`"))
        .with_hint("`cluster roles show` lists them"))
}

/// Converts a folder or URI to the form used in the list of closed locations.
pub(super) fn location_uri(location: &str) -> Result<String> {
    let path = location
        .strip_prefix("file://")
        .or_else(|| (!location.contains("://")).then_some(location));
    Ok(closed_locations::normalize_uri(&match path {
        Some(path) => store::access_scope::folder_uri(
            &std::path::absolute(Path::new(path)).or_usage(location)?,
        ),
        None => location.to_owned(),
    }))
}

/// Closes a location, even while roles are off, because they may be turned on later.
pub(super) async fn close_location(
    client: &ClusterClient,
    uri: &str,
) -> Result<ClosedLocationsSpec> {
    update_access_policy(client, |spec| closed_locations::close(&mut spec.closed, uri)).await
}

async fn reopen_location(client: &ClusterClient, uri: &str) -> Result<ClosedLocationsSpec> {
    let mut was_closed = false;
    let update = update_access_policy(client, |spec| {
        was_closed = spec.closed.iter().any(|location| location == uri);
        spec.closed.retain(|location| location != uri);
    });
    let policy = update.await?;

    let message = format!("`{uri}` is not among the closed locations");
    if was_closed {
        Ok(policy)
    } else {
        Err(CliError::usage(message).with_hint("`cluster roles show` lists them"))
    }
}

/// Connects without selecting a project, because the one given with `--project` may not exist yet.
async fn connect_without_project(global: &GlobalArgs) -> Result<ClusterClient> {
    Ok(connect(global).await?.in_project(""))
}

/// Deletes a record and reports it with `verb`, such as "revoked".
async fn delete_record<K: Kind>(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
    verb: &str,
) -> Result<()> {
    let id = client.delete(K::NAME, name).await?;
    output::print_result(
        global,
        &json!({ "kind": K::NAME, "id": id }),
        &format!("{verb} {} `{id}`", K::NAME),
    );
    Ok(())
}

fn dash_if_empty(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}
