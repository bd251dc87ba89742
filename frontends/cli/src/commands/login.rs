//! `cluster login`, `logout` and `whoami`, for users who authenticate with a personal key instead
//! of the cluster token.

use std::io::{BufRead, IsTerminal, Read};
use std::path::{Path, PathBuf};

use api::caller::Proof;
use api::config::TlsSection;
use api::{Address, Secret};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::team::UserSpec;
use coordinator_core::rights::Rights;
use serde_json::json;
use store::Credential;

use super::team::key::expiry;
use crate::args::Global;
use crate::certificates::{make_private_folder, write_private};
use crate::context::{Access, KEY_VARIABLE, LOGIN_FILE, connect, login_folder};
use crate::error::{CliError, Context, Result};
use crate::{http, output};

const KEY_FILE: &str = "login.key";
const CA_FILE: &str = "login-ca.pem";
/// The input limit when reading a key, which is longer than any key.
const LINE_BYTES_MAX: u64 = 4_096;

/// Arguments of `cluster login`.
#[derive(Debug, Args)]
pub struct Login {
    /// The coordinators, as HOST:PORT.
    #[arg(required = true, value_name = "ADDRESS")]
    coordinators: Vec<Address>,
    /// The cluster's CA certificate: ca.pem from `cluster certs` or `cluster up`. It is not secret.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// Reads a key, checks it, and saves it.
pub async fn login(global: &Global, args: Login) -> Result<()> {
    let key = match std::env::var(KEY_VARIABLE).ok().filter(|key| !key.is_empty()) {
        Some(key) => key,
        None => read_key()?,
    };
    save(global, args.coordinators, args.ca.as_deref(), &Secret::new(key)).await
}

fn read_key() -> Result<String> {
    if std::io::stdin().is_terminal() {
        let terminal = terminal::Term::stderr();
        let read = terminal.write_str("key: ").and_then(|()| terminal.read_secure_line());
        return read.or_usage("cannot read the key");
    }

    let mut line = String::new();
    let read = std::io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line);
    read.map(|_| line).or_usage("cannot read the key from standard input")
}

/// Checks that the cluster accepts `key`, and saves it for later commands.
pub async fn save(
    global: &Global,
    mut coordinators: Vec<Address>,
    ca: Option<&Path>,
    key: &Secret,
) -> Result<()> {
    let key = crate::context::key(key.reveal(), "the input")?;
    let is_local = |address: &Address| address.resolve().is_ok_and(|it| it.ip().is_loopback());
    if let Some(address) = coordinators.iter().find(|it| ca.is_none() && !is_local(it)) {
        return Err(CliError::usage(format!(
            "without TLS, the key would be sent to `{address}` in the clear"
        ))
        .with_hint("ask an administrator for the cluster's ca.pem, and add --ca ca.pem"));
    }

    let mut tls =
        TlsSection { ca: ca.map(Path::to_owned).unwrap_or_default(), ..TlsSection::default() };
    let client = ClusterClient::connect(&coordinators, &tls, key.text()).await.map_err(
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
    let rights = client.in_project(&project).whoami().await?;
    let members = client.status().await?.coordinators;
    let http = http::url_among(&coordinators, &members).unwrap_or_default();

    // Also save the other coordinators, so that one address is enough to log in. Skip this behind a
    // forwarded port, where their own addresses would not work.
    let mut others = Vec::from_iter(members.iter().flat_map(|it| it.address.parse::<Address>()));
    if others.iter().any(|member| coordinators.contains(member)) {
        others.retain(|it| !coordinators.contains(it) && (ca.is_some() || is_local(it)));
        coordinators.extend(others);
    }

    let folder = std::path::absolute(folder(global)?).or_usage("cannot find the current folder")?;
    make_private_folder(&folder)?;
    if let Some(ca) = ca {
        tls.ca = folder.join(CA_FILE);
        write_private(&tls.ca, &std::fs::read(ca).or_usage(ca.display())?)?;
    }
    let token_file = folder.join(KEY_FILE);
    write_private(&token_file, key.text().reveal().as_bytes())?;
    let access = Access { coordinators, tls, token_file, project, http, ..Access::default() };
    let document = serde_json::to_vec_pretty(&access).or_internal("cannot describe the cluster")?;
    write_private(&folder.join(LOGIN_FILE), &document)?;

    if global.config.is_some() {
        eprintln!(
            "warning: commands with --config or COHORT_CONFIG use the token of that file, not this login"
        );
    }
    show(global, &rights);
    Ok(())
}

fn folder(global: &Global) -> Result<PathBuf> {
    let none = || CliError::usage("HOME is not set: name a folder for the login with --dir");
    global.dir.clone().or_else(login_folder).ok_or_else(none)
}

/// Deletes the saved login from this machine.
pub fn logout(global: &Global) -> Result<()> {
    let folder = folder(global)?;
    let key = std::fs::read_to_string(folder.join(KEY_FILE)).ok();
    for path in [LOGIN_FILE, KEY_FILE, CA_FILE].map(|name| folder.join(name)) {
        if path.exists() {
            std::fs::remove_file(&path).or_usage(format!("cannot delete `{}`", path.display()))?;
        }
    }

    let id = key.and_then(|key| Credential::parse(key.trim())).map(|key| key.id);
    let text = match &id {
        Some(id) => format!(
            "logged out; the key holds until it expires, or until `cluster key revoke {id}`"
        ),
        None => format!("there is no login in `{}`", folder.display()),
    };
    output::result(global, &json!({ "key": id }), &text);
    Ok(())
}

/// Prints the identity and roles with which the cluster authenticates the caller.
pub async fn whoami(global: &Global) -> Result<()> {
    show(global, &connect(global).await?.whoami().await?);
    Ok(())
}

fn show(global: &Global, rights: &Rights) {
    let (user, project) = (&rights.caller.user, rights.project());
    let (key, shown) = match &rights.caller.proof {
        Proof::Key(id) => {
            (Some(id), format!("the key `{id}`, which {}", expiry(rights.expires_ms)))
        }
        Proof::Job(task) => (None, format!("the credentials of `{}`", task.workload)),
        _ => (None, "the cluster's token".to_owned()),
    };

    let document = json!({
        "user": user, "administrator": rights.is_administrator, "roles": rights.roles, "project": project, "key": key,
        "expires_ms": rights.expires_ms,
    });

    let (is_administrator, roles) = (rights.is_administrator, rights.roles.clone());
    let roles = UserSpec { is_administrator, roles, ..UserSpec::default() }.summary();
    let text = format!(
        "`{}` ({roles}) with {shown}; new work goes to project `{project}`",
        output::cell(user)
    );
    output::result(global, &document, &text);
}
