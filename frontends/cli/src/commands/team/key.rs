//! `cluster key`: manages the API keys with which users and programs authenticate.

use std::num::NonZeroU32;
use std::time::Duration;

use api::Name;
use api::units::TimeSpan;
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::team::{ApiKey, ApiKeySpec};
use serde_json::{Value, json};

use super::{connect_without_project, dash_if_empty, delete_record};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;

/// How long a key is valid by default.
const DEFAULT_KEY_LIFETIME: TimeSpan = TimeSpan::seconds(90 * 86_400);

/// `cluster key …`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create a key and print it. It cannot be shown again.
    Create(CreateKeyArgs),
    /// List your keys, or all users' keys if you are an administrator.
    List,
    /// Revoke a key at once.
    Revoke {
        /// The key's id, as shown by `cluster key list`. A key begins with its id.
        id: String,
    },
}

/// Arguments of `cluster key create`.
#[derive(Debug, Args)]
pub struct CreateKeyArgs {
    /// A label for the key, such as `laptop`.
    #[arg(default_value = "key")]
    label: Name,
    /// The user whose roles the key has [default: you].
    #[arg(long, value_name = "NAME")]
    user: Option<Name>,
    /// The key's lifetime, such as 12h, or `never` [default: 90d, or until your current key
    /// expires].
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    /// Restrict the key to calling this endpoint.
    #[arg(long, value_name = "NAME")]
    endpoint: Option<Name>,
    /// The maximum requests per second at each coordinator's HTTP port.
    #[arg(long, value_name = "NUMBER")]
    rate: Option<NonZeroU32>,
}

/// Formats an expiry time, such as "expires in 89 d 23 h".
pub fn format_expiry(expires_ms: Option<u64>) -> String {
    match expires_ms.map(|time| (time, time.saturating_sub(output::now_ms()))) {
        None => "never expires".to_owned(),
        Some((time, 0)) => format!("expired {}", output::format_ago(time)),
        Some((_, remaining_ms)) => {
            format!("expires in {}", output::format_duration(Duration::from_millis(remaining_ms)))
        }
    }
}

fn key_to_json(key: &RecordOf<ApiKey>) -> Value {
    let ApiKeySpec { user, expires_ms, endpoint, rate, .. } = &key.spec;
    json!({
        "id": key.id, "label": key.name, "user": user, "expires_ms": expires_ms, "endpoint": endpoint, "rate": rate,
        "created_ms": key.created_ms,
    })
}

/// Runs a `cluster key` subcommand.
pub async fn execute(global: &GlobalArgs, command: KeyCommand) -> Result<()> {
    let client = connect_without_project(global).await?;
    match command {
        KeyCommand::Create(args) => create_key(global, &client, args).await,
        KeyCommand::Revoke { id } => {
            // If the user passed a whole key, keep its secret out of messages and the audit log.
            let id = id.split(['.', '_']).next().unwrap_or_default();
            delete_record::<ApiKey>(global, &client, id, "revoked").await
        }
        KeyCommand::List => {
            let keys = client.all_records::<ApiKey>().await?;
            let format_row = |key: &RecordOf<ApiKey>| {
                let ApiKeySpec { user, expires_ms, endpoint, rate, .. } = key.spec.clone();
                let endpoint = endpoint.map(|name| format!("only endpoint {name}"));
                let limits =
                    endpoint.into_iter().chain(rate.map(|rate| format!("{rate} requests/s")));
                let limits = dash_if_empty(Vec::from_iter(limits).join(", "));
                vec![key.id.clone(), user, key.name.to_string(), format_expiry(expires_ms), limits]
            };
            match global.json {
                true => keys.iter().for_each(|key| output::print_json(&key_to_json(key))),
                false => output::print_table(
                    &["id", "user", "label", "expiry", "limits"],
                    keys.iter().map(format_row).collect(),
                    "no keys yet: `cluster key create` creates one",
                ),
            }
            Ok(())
        }
    }
}

async fn create_key(
    global: &GlobalArgs,
    client: &ClusterClient,
    args: CreateKeyArgs,
) -> Result<()> {
    let time_after = |span: TimeSpan| output::now_ms().saturating_add(span.as_millis());
    let expires_ms = match args.expires.as_deref() {
        Some("never") => None,
        Some(text) => {
            let usage_error =
                |error| CliError::usage(format!("--expires: {error}; or write `never`"));
            Some(time_after(text.parse::<TimeSpan>().map_err(usage_error)?))
        }
        None => {
            let caller = client.whoami().await?;
            let latest_expiry_ms = caller.expires_ms.filter(|_| !caller.is_administrator);
            Some(time_after(DEFAULT_KEY_LIFETIME).min(latest_expiry_ms.unwrap_or(u64::MAX)))
        }
    };

    let user = args.user.map(String::from).unwrap_or_default();
    let selected_project = global.project.as_ref().map_or("", Name::as_str);
    let endpoint_lookup = match &args.endpoint {
        Some(name) => Some(
            client
                .in_project(selected_project)
                .for_name_check()
                .record::<Endpoint>(name.as_str())
                .await,
        ),
        None => None,
    };
    let is_endpoint_missing = matches!(endpoint_lookup, Some(Err(ClientError::NotFound(_))));
    let is_in_selected_project =
        matches!(&endpoint_lookup, Some(Ok(it)) if it.project() == selected_project);
    // Without a project, the key is for the first project that deploys an endpoint of this name.
    let project = global
        .project
        .as_ref()
        .filter(|_| is_endpoint_missing || is_in_selected_project)
        .map(Name::to_string);

    let endpoint = args.endpoint;
    let rate = args.rate.map(NonZeroU32::get);
    let spec = ApiKeySpec { user, expires_ms, endpoint, rate, project };
    output::make_stdout_private()?;
    let (key, secret) = client.create_key(args.label, &spec).await?;

    let mut document = key_to_json(&key);
    document["key"] = secret.reveal().into();
    output::print_result(global, &document, secret.reveal());

    if !global.json {
        let user = &key.spec.user;
        let expiry = format_expiry(expires_ms);
        eprintln!("this key for `{user}` {expiry}; save it now, because it cannot be shown again");
        if let Some(name) = spec.endpoint.as_ref().filter(|_| is_endpoint_missing) {
            let target = match &spec.project {
                Some(project) => format!("the one in project `{project}`"),
                None => {
                    "the first endpoint with this name, unless you choose a project with --project"
                        .into()
                }
            };
            eprintln!("warning: there is no endpoint `{name}` yet: the key will call {target}");
        }
    }
    Ok(())
}
