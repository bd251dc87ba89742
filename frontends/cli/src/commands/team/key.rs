//! `cluster key`: manages the API keys with which users and programs authenticate.

use std::num::NonZeroU32;
use std::time::Duration;

use api::Name;
use api::units::Span;
use clap::{Args, Subcommand};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::endpoint::Endpoint;
use coordinator_core::kinds::team::{Key, KeySpec};
use serde_json::{Value, json};

use super::{or_dash, remove, whole};
use crate::args::Global;
use crate::error::{CliError, Result};
use crate::output;

/// How long a key is valid by default.
const LIFE: Span = Span::seconds(90 * 86_400);

/// `cluster key …`.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create a key and print it. It cannot be shown again.
    Create(Create),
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
pub struct Create {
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
pub fn expiry(expires_ms: Option<u64>) -> String {
    match expires_ms.map(|time| (time, time.saturating_sub(output::now_ms()))) {
        None => "never expires".to_owned(),
        Some((time, 0)) => format!("expired {}", output::ago(time)),
        Some((_, left)) => format!("expires in {}", output::span(Duration::from_millis(left))),
    }
}

fn document(key: &RecordOf<Key>) -> Value {
    let KeySpec { user, expires_ms, endpoint, rate, .. } = &key.spec;
    json!({
        "id": key.id, "label": key.name, "user": user, "expires_ms": expires_ms, "endpoint": endpoint, "rate": rate,
        "created_ms": key.created_ms,
    })
}

/// Runs a `cluster key` subcommand.
pub async fn execute(global: &Global, command: KeyCommand) -> Result<()> {
    let client = whole(global).await?;
    match command {
        KeyCommand::Create(args) => create(global, &client, args).await,
        KeyCommand::Revoke { id } => {
            // If the user passed a whole key, keep its secret out of messages and the audit log.
            let id = id.split(['.', '_']).next().unwrap_or_default();
            remove::<Key>(global, &client, id, "revoked").await
        }
        KeyCommand::List => {
            let keys = client.all::<Key>().await?;
            let row = |key: &RecordOf<Key>| {
                let KeySpec { user, expires_ms, endpoint, rate, .. } = key.spec.clone();
                let endpoint = endpoint.map(|name| format!("only endpoint {name}"));
                let limits =
                    endpoint.into_iter().chain(rate.map(|rate| format!("{rate} requests/s")));
                let limits = or_dash(Vec::from_iter(limits).join(", "));
                vec![key.id.clone(), user, key.name.to_string(), expiry(expires_ms), limits]
            };
            match global.json {
                true => keys.iter().for_each(|key| output::json(&document(key))),
                false => output::table(
                    &["id", "user", "label", "expiry", "limits"],
                    keys.iter().map(row).collect(),
                    "no keys yet: `cluster key create` makes one",
                ),
            }
            Ok(())
        }
    }
}

async fn create(global: &Global, client: &ClusterClient, args: Create) -> Result<()> {
    let after = |span: Span| output::now_ms().saturating_add(span.as_millis());
    let expires_ms = match args.expires.as_deref() {
        Some("never") => None,
        Some(text) => {
            let wrong = |error| CliError::usage(format!("--expires: {error}; or write `never`"));
            Some(after(text.parse::<Span>().map_err(wrong)?))
        }
        None => {
            let own = client.whoami().await?;
            let last = own.expires_ms.filter(|_| !own.is_administrator);
            Some(after(LIFE).min(last.unwrap_or(u64::MAX)))
        }
    };

    let user = args.user.map(String::from).unwrap_or_default();
    let chosen = global.project.as_ref().map_or("", Name::as_str);
    let found = match &args.endpoint {
        Some(name) => {
            Some(client.in_project(chosen).probing().record::<Endpoint>(name.as_str()).await)
        }
        None => None,
    };
    let is_missing = matches!(found, Some(Err(ClientError::NotFound(_))));
    let is_chosen = matches!(&found, Some(Ok(it)) if it.project() == chosen);
    // Without a project, the key is for the first project that deploys an endpoint of this name.
    let project = global.project.as_ref().filter(|_| is_missing || is_chosen).map(Name::to_string);

    let (endpoint, rate) = (args.endpoint, args.rate.map(NonZeroU32::get));
    let spec = KeySpec { user, expires_ms, endpoint, rate, project };
    let (key, text) = client.create_key(args.label, &spec).await?;

    let mut document = document(&key);
    document["key"] = text.reveal().into();
    output::keep_private();
    output::result(global, &document, text.reveal());

    if !global.json {
        let (user, expiry) = (&key.spec.user, expiry(expires_ms));
        eprintln!("this key of `{user}` {expiry}; save it now, because it cannot be shown again");
        if let Some(name) = spec.endpoint.as_ref().filter(|_| is_missing) {
            let whose = match &spec.project {
                Some(project) => format!("that of project `{project}`"),
                None => {
                    "the first one of this name, unless you choose a project with --project".into()
                }
            };
            eprintln!("warning: there is no endpoint `{name}` yet: the key will call {whose}");
        }
    }
    Ok(())
}
