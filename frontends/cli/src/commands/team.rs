//! The commands that manage a team: `cluster user`, `project`, `key` and `roles`.
//!
//! A *closed* location is a folder or URI that no project may access, such as a backup.

pub mod file;
pub mod key;
pub mod project;
pub mod user;

use std::collections::BTreeMap;
use std::path::Path;

use api::ExitClass;
use api::protocol::command::Expected;
use clap::Subcommand;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::{Places, PlacesSpec, Roles, RolesSpec, places};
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
        /// Confine every task, refuse workers that cannot, and close the buckets that no project
        /// has claimed [default: unchanged].
        #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
        strict: Option<bool>,
    },
    /// Accept the earlier credentials again, and loopback requests without credentials.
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
pub async fn roles(global: &Global, command: RolesCommand) -> Result<()> {
    let client = whole(global).await?;
    let shows_places = !matches!(command, RolesCommand::On { .. } | RolesCommand::Off);
    let spec = match command {
        RolesCommand::On { strict } => switch(&client, true, strict).await?,
        RolesCommand::Off => switch(&client, false, Some(false)).await?,
        RolesCommand::AllowWebhooks { to } => allow_webhooks(&client, &to, true).await?,
        RolesCommand::ForbidWebhooks { to } => allow_webhooks(&client, &to, false).await?,
        RolesCommand::Show => read_places(&client).await?,
        RolesCommand::Close { place } => close(&client, &address_of(&place)?).await?,
        RolesCommand::Open { place } => open(&client, &address_of(&place)?).await?,
    };

    let are_on = match client.record::<Roles>(Roles::ID).await {
        Err(ClientError::NotFound(_)) => false,
        found => found?.spec.are_on,
    };
    let (is_strict, closed) = (are_on && spec.is_strict, spec.closed);
    let state = match (are_on, is_strict) {
        (true, true) => {
            "roles are on, and strict: every request needs a key, a session or the cluster's token\n\
             a bucket that no project has claimed is nobody's: `cluster project set NAME --bucket BUCKET` gives it to one"
        }
        (true, false) => {
            "roles are on: every request needs a key, a session or the cluster's token"
        }
        (false, _) => "roles are off: only keys are confined to the roles of their users",
    };

    let lines =
        closed.iter().filter(|_| shows_places).map(|it| format!("\nclosed: {}", output::cell(it)));
    let webhooks = spec.webhooks.iter().filter(|_| shows_places);
    let lines = lines.chain(webhooks.map(|it| format!("\nwebhooks may go to: {it}")));
    let text = format!("{state}{}", String::from_iter(lines));
    let document =
        json!({ "on": are_on, "strict": is_strict, "closed": closed, "webhooks": spec.webhooks });
    output::result(global, &document, &text);
    Ok(())
}

async fn switch(client: &ClusterClient, are_on: bool, strict: Option<bool>) -> Result<PlacesSpec> {
    let (name, spec) = (Roles::ID.parse()?, RolesSpec { are_on });
    client.apply::<Roles>(name, &spec, BTreeMap::new(), Expected::Any).await?;

    let found = read_places(client).await?;
    match strict.filter(|is_strict| *is_strict != found.is_strict) {
        Some(is_strict) => change_places(client, |spec| spec.is_strict = is_strict).await,
        None => Ok(found),
    }
}

async fn read_places(client: &ClusterClient) -> Result<PlacesSpec> {
    match client.record::<Places>(Places::ID).await {
        // A leader on an earlier release does not know this record kind.
        Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => Ok(PlacesSpec::default()),
        found => Ok(found?.spec),
    }
}

/// Applies `change` to the policy, creating it if necessary. The request is sent even if nothing
/// changes, so that a caller without permission is refused.
async fn change_places(
    client: &ClusterClient,
    mut change: impl FnMut(&mut PlacesSpec),
) -> Result<PlacesSpec> {
    if let Err(ClientError::NotFound(_) | ClientError::Invalid(_)) =
        client.record::<Places>(Places::ID).await
    {
        let (name, mut spec) = (Places::ID.parse()?, PlacesSpec::default());
        change(&mut spec);
        match client.apply::<Places>(name, &spec, BTreeMap::new(), Expected::Absent).await {
            Err(ClientError::Exists(_)) => {}
            Err(ClientError::Invalid(why)) if why.starts_with("there is no kind") => {
                let text = "the leader has an earlier release, which knows no closed places and no --strict";
                return Err(CliError::new(ExitClass::Conflict, text)
                    .with_hint("upgrade all coordinators first"));
            }
            created => return Ok(created?.spec),
        }
    }

    let changed = client.update::<Places, CliError>(Places::ID, |it| {
        change(&mut it.spec);
        Ok(())
    });
    Ok(changed.await?.spec)
}

async fn allow_webhooks(client: &ClusterClient, to: &str, is_allowed: bool) -> Result<PlacesSpec> {
    let mut was_allowed = false;
    let changed = change_places(client, |spec| {
        was_allowed = spec.webhooks.iter().any(|rule| rule == to);
        spec.webhooks.retain(|rule| rule != to);
        spec.webhooks.extend(is_allowed.then(|| to.to_owned()));
    });
    let changed = changed.await?;

    if is_allowed || was_allowed {
        return Ok(changed);
    }
    Err(CliError::new(ExitClass::NotFound, format!("no rule for webhooks is `{to}`"))
        .with_hint("`cluster roles show` lists them"))
}

/// Converts a folder or URI to the form used in the list of closed locations.
pub(super) fn address_of(place: &str) -> Result<String> {
    let path = place.strip_prefix("file://").or_else(|| (!place.contains("://")).then_some(place));
    Ok(places::plain(&match path {
        Some(path) => store::reach::address(&std::path::absolute(Path::new(path)).or_usage(place)?),
        None => place.to_owned(),
    }))
}

/// Closes a location, even while roles are off, because they may be turned on later.
pub(super) async fn close(client: &ClusterClient, uri: &str) -> Result<PlacesSpec> {
    change_places(client, |spec| places::close(&mut spec.closed, uri)).await
}

async fn open(client: &ClusterClient, uri: &str) -> Result<PlacesSpec> {
    let mut was_closed = false;
    let changed = change_places(client, |spec| {
        was_closed = spec.closed.iter().any(|place| place == uri);
        spec.closed.retain(|place| place != uri);
    });
    let changed = changed.await?;

    let text = format!("`{uri}` is not among the closed places");
    if was_closed {
        Ok(changed)
    } else {
        Err(CliError::usage(text).with_hint("`cluster roles show` lists them"))
    }
}

/// Connects without selecting a project, because the one given with `--project` may not exist yet.
async fn whole(global: &Global) -> Result<ClusterClient> {
    Ok(connect(global).await?.in_project(""))
}

/// Deletes a record and reports it with `verb`, such as "revoked".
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
