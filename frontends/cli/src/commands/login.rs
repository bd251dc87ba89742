//! `cluster login`, `logout` and `whoami`, for users who authenticate with a personal key instead
//! of the cluster token.

use std::io::{BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};

use api::caller::AuthMethod;
use api::config::TlsSection;
use api::{Address, Secret};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::team::UserSpec;
use coordinator_core::permissions::Permissions;
use serde_json::json;
use store::Credential;

use super::team::key::format_expiry;
use crate::args::GlobalArgs;
use crate::certificates::{create_private_folder, write_private};
use crate::context::{ClusterAccess, KEY_VARIABLE, LOGIN_FILE, connect, login_folder};
use crate::error::{CliError, ErrorContext, Result};
use crate::{http, output};

const KEY_FILE: &str = "login.key";
const CA_FILE: &str = "login-ca.pem";
/// The input limit when reading a key, which is longer than any key.
const MAX_KEY_LINE_BYTES: u64 = 4_096;

/// Arguments of `cluster login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// The coordinators, as HOST:PORT.
    #[arg(required = true, value_name = "ADDRESS")]
    coordinators: Vec<Address>,
    /// The cluster's CA certificate: ca.pem from `cluster certs` or `cluster up`. It is not secret.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// Reads a key, checks it, and saves it.
pub async fn login(global: &GlobalArgs, args: LoginArgs) -> Result<()> {
    let key = match std::env::var(KEY_VARIABLE).ok().filter(|key| !key.is_empty()) {
        Some(key) => key,
        None => read_key()?,
    };
    save_login(global, args.coordinators, args.ca.as_deref(), &Secret::new(key)).await
}

fn read_key() -> Result<String> {
    if std::io::stdin().is_terminal() {
        let terminal = terminal::Term::stderr();
        let result = terminal.write_str("key: ").and_then(|()| terminal.read_secure_line());
        return result.or_usage("cannot read the key");
    }

    let mut line = String::new();
    let result = std::io::stdin().lock().take(MAX_KEY_LINE_BYTES).read_line(&mut line);
    result.map(|_| line).or_usage("cannot read the key from standard input")
}

/// Checks that the cluster accepts `key`, and saves it for later commands.
pub async fn save_login(
    global: &GlobalArgs,
    mut coordinators: Vec<Address>,
    ca: Option<&Path>,
    key: &Secret,
) -> Result<()> {
    let key = crate::context::parse_api_key(key.reveal(), "the input")?;
    let is_loopback = |address: &Address| address.resolve().is_ok_and(|it| it.ip().is_loopback());
    if let Some(address) = coordinators.iter().find(|it| ca.is_none() && !is_loopback(it)) {
        return Err(CliError::usage(format!(
            "without TLS, the key would be sent to `{address}` in the clear"
        ))
        .with_hint("ask an administrator for the cluster's ca.pem, and add --ca ca.pem"));
    }

    let mut tls =
        TlsSection { ca: ca.map(Path::to_owned).unwrap_or_default(), ..TlsSection::default() };
    let client = ClusterClient::new(&coordinators, &tls, &key.to_token())?;
    let client = client.with_patience(crate::slow_cluster::patience()?).connected().await.map_err(
        |error| match ca {
            None if matches!(error, client::ClientError::Unreachable { .. }) => {
                CliError::from(error)
                    .with_hint("if the cluster has certificates, add --ca with its ca.pem")
            }
            Some(_) if matches!(error, client::ClientError::Unreachable { .. }) => {
                CliError::from(error).with_hint(
                    "expected a coordinator's own port (7070, not the HTTP port), and the ca.pem of this cluster",
                )
            }
            _ => error.into(),
        },
    )?;

    let project = global.project.as_ref().map_or(key.caller().project, ToString::to_string);
    let permissions = client.in_project(&project).whoami().await?;
    let members = client.status().await?.coordinators;
    let http_url = http::url_among(&coordinators, &members).unwrap_or_default();

    // Also save the other coordinators, so that one address is enough to log in. If the user gave
    // none of the advertised addresses, the cluster is behind a forwarded port, and those addresses
    // would not work from here.
    let mut other_addresses =
        Vec::from_iter(members.iter().flat_map(|it| it.address.parse::<Address>()));
    if other_addresses.iter().any(|member| coordinators.contains(member)) {
        other_addresses
            .retain(|it| !coordinators.contains(it) && (ca.is_some() || is_loopback(it)));
        coordinators.extend(other_addresses);
    }

    let folder =
        std::path::absolute(login_dir(global)?).or_usage("cannot find the current folder")?;
    create_private_folder(&folder)?;
    if let Some(ca) = ca {
        tls.ca = folder.join(CA_FILE);
        write_private(&tls.ca, &std::fs::read(ca).or_usage(ca.display())?)?;
    }
    let token_file = folder.join(KEY_FILE);
    write_private(&token_file, key.to_token().reveal().as_bytes())?;
    let access = ClusterAccess {
        coordinators,
        tls,
        token_file,
        project,
        http: http_url,
        ..ClusterAccess::default()
    };
    let document = serde_json::to_vec_pretty(&access).or_internal("cannot describe the cluster")?;
    write_private(&folder.join(LOGIN_FILE), &document)?;

    if global.config.is_some() {
        eprintln!(
            "warning: commands with --config or COHORT_CONFIG use the token from that file, not this login"
        );
    }
    print_identity(global, &permissions);
    Ok(())
}

fn login_dir(global: &GlobalArgs) -> Result<PathBuf> {
    let no_home_error =
        || CliError::usage("HOME is not set: specify a folder for the login with --dir");
    global.dir.clone().or_else(login_folder).ok_or_else(no_home_error)
}

/// Deletes the saved login from this machine.
pub fn logout(global: &GlobalArgs) -> Result<()> {
    let folder = login_dir(global)?;
    let key = std::fs::read_to_string(folder.join(KEY_FILE)).ok();
    for path in [LOGIN_FILE, KEY_FILE, CA_FILE].map(|name| folder.join(name)) {
        if path.exists() {
            std::fs::remove_file(&path).or_usage(format!("cannot delete `{}`", path.display()))?;
        }
    }

    let id = key.and_then(|key| Credential::parse(key.trim())).map(|key| key.id);
    let message = match &id {
        Some(id) => format!(
            "logged out; the key stays valid until it expires, or until `cluster key revoke {id}`"
        ),
        None => format!("there is no login in `{}`", folder.display()),
    };
    output::print_result(global, &json!({ "key": id }), &message);
    Ok(())
}

/// Prints the identity and roles with which the cluster authenticates the caller.
pub async fn whoami(global: &GlobalArgs) -> Result<()> {
    print_identity(global, &connect(global).await?.whoami().await?);
    Ok(())
}

fn print_identity(global: &GlobalArgs, permissions: &Permissions) {
    let user = &permissions.caller.user;
    let project = permissions.project();
    let (key, credential_description) = match &permissions.caller.auth_method {
        AuthMethod::Key(id) => {
            (Some(id), format!("the key `{id}`, which {}", format_expiry(permissions.expires_ms)))
        }
        AuthMethod::Job(task) => (None, format!("the credentials of `{}`", task.workload)),
        _ => (None, "the cluster's token".to_owned()),
    };

    let document = json!({
        "user": user, "administrator": permissions.is_administrator, "roles": permissions.roles, "project": project, "key": key,
        "expires_ms": permissions.expires_ms,
    });

    let is_administrator = permissions.is_administrator;
    let roles = permissions.roles.clone();
    let roles = UserSpec { is_administrator, roles, ..UserSpec::default() }.summary();
    let message = format!(
        "`{}` ({roles}) with {credential_description}; new work goes to project `{project}`",
        output::sanitize(user)
    );
    output::print_result(global, &document, &message);
}
