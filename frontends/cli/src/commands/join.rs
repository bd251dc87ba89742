//! `cluster invite` and `cluster join`: new hosts join a cluster as workers.

use std::fs;
use std::path::Path;

use api::config::{TlsSection, WorkerSection};
use api::protocol::invitation::{EXPIRY, Invitation};
use api::units::Span;
use api::{Address, ExitClass, Secret};
use store::seal_secret;

use super::roles;
use crate::args::{Global, Invite, Join};
use crate::certificates::{Authority, make_private_folder, write_private};
use crate::context::{Access, CLIENT_FILE, DIR_DEFAULT};
use crate::error::{CliError, Context, Result};
use crate::output;

/// Prints an invitation.
pub fn invite(global: &Global, args: &Invite) -> Result<()> {
    let (access, _) = Access::find(global)?;
    let invitation = invitation(&access, args.valid)?;
    let is_local = |address: &Address| address.ip().is_some_and(|ip| ip.is_loopback());
    if invitation.coordinators.iter().all(is_local) {
        eprintln!(
            "only this machine can use the invitation: all coordinators have loopback addresses"
        );
    }
    let document = serde_json::json!({
        "invitation": invitation.to_string(), "expires_ms": invitation.expires_ms,
    });
    output::keep_private();
    output::result(global, &document, &invitation.to_string());
    Ok(())
}

/// An invitation, with a certificate that expires, too.
pub(super) fn invitation(access: &Access, valid: Span) -> Result<Invitation> {
    let expires_ms = output::now_ms().saturating_add(valid.as_millis());
    let pass = seal_secret(&access.cluster_token()?, EXPIRY, &Secret::new(expires_ms.to_string()));
    let pass = pass.ok_or_else(|| CliError::internal("the system provides no random bytes"))?;
    let pass = Secret::new(pass);
    let ca = &access.tls.ca;
    let tls = match access.tls.is_enabled() {
        true => {
            let folder = ca.parent().unwrap_or(ca);
            if !folder.join("ca.key").exists() {
                let text = format!("`{}` does not contain ca.key", folder.display());
                return Err(CliError::usage(text).with_hint(
                    "call this where `cluster certs` or `cluster launch` has created the certificates, with a \
                     cluster.toml whose tls.ca is in that folder",
                ));
            }
            let text = fs::read_to_string(ca).or_usage(ca.display().to_string())?;
            let (certificate, key) = Authority::open(folder)?.issue_for(valid.0)?;
            Some([text, certificate, key].map(Secret::new))
        }
        false => None,
    };
    Ok(Invitation { coordinators: access.coordinators.clone(), tls, expires_ms, pass })
}

/// Fetches the settings of the cluster if this host does not have them, and runs a worker.
pub async fn join(global: &Global, args: &Join) -> Result<()> {
    let dir = global.dir.clone().unwrap_or_else(|| DIR_DEFAULT.into());
    let dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    let path = dir.join("cluster.toml");
    // It yields the token, and this host is about to run other people's programs.
    let file = match args.invitation.to_str() {
        Some("-") => Path::new("/proc/self/fd/0"),
        _ => args.invitation.as_path(),
    };
    let is_invitation = |text: String| text.parse::<Invitation>().is_ok();
    if file.is_file() && fs::read_to_string(file).is_ok_and(is_invitation) {
        output::make_private(file);
    }
    if path.exists() {
        eprintln!("this host has joined already: its settings are in `{}`", path.display());
    } else {
        if dir.join(CLIENT_FILE).exists() {
            let text = format!("`{}` belongs to another cluster", dir.display());
            return Err(CliError::usage(text).with_hint("choose another folder with --dir"));
        }
        let text = match args.invitation.to_str() {
            Some("-") => std::io::read_to_string(std::io::stdin()),
            _ => fs::read_to_string(&args.invitation),
        };
        let text = text.or_usage(args.invitation.display().to_string())?;
        let invitation = text.parse::<Invitation>();
        enrol(&invitation.map_err(|error| CliError::usage(error.to_string()))?, &dir, &path)
            .await?;
    }
    let global = Global { config: Some(path), ..global.clone() };
    roles::worker(&global, &args.worker).await
}

async fn enrol(invitation: &Invitation, dir: &Path, path: &Path) -> Result<()> {
    if invitation.expires_ms < output::now_ms() {
        return Err(CliError::new(ExitClass::Denied, "the invitation has expired")
            .with_hint("`cluster invite` creates another one"));
    }
    let temporary = tempfile::tempdir().or_internal("cannot create a folder")?;
    let tls = write_tls(temporary.path(), invitation.tls.as_ref())?;
    let enrolment = client::join(invitation, &tls).await?;
    make_private_folder(dir)?;
    let tls = write_tls(dir, enrolment.tls.as_ref())?;
    let token_file = dir.join("token");
    write_private(&token_file, enrolment.token.reveal().as_bytes())?;
    let mut config = enrolment.config;
    config.cluster.dir = dir.to_owned();
    config.cluster.token_file = token_file;
    config.tls = tls;
    // What must be the same on all workers. The rest describes the coordinator's own host.
    config.worker = WorkerSection {
        plaintext_data: config.worker.plaintext_data,
        data_streams: config.worker.data_streams,
        shared_memory: config.worker.shared_memory,
        metrics_listen: config.worker.metrics_listen,
        ..WorkerSection::default()
    };
    let access = Access {
        coordinators: invitation.coordinators.clone(),
        tls: config.tls.clone(),
        token_file: config.cluster.token_file.clone(),
        store_uri: config.store_uri(),
        config: Some(path.to_owned()),
        pid: 0,
        ..Access::default()
    };
    let document = serde_json::to_vec_pretty(&access).or_internal("cannot describe the cluster")?;
    write_private(&dir.join(CLIENT_FILE), &document)?;
    let text = toml::to_string(&config).or_internal("cannot write the settings")?;
    write_private(path, text.as_bytes())
}

/// Writes the certificate authority, a certificate and its key.
fn write_tls(dir: &Path, contents: Option<&[Secret; 3]>) -> Result<TlsSection> {
    let Some(contents) = contents else { return Ok(TlsSection::default()) };
    let [ca, certificate, key] = ["ca.pem", "host.pem", "host.key"].map(|name| dir.join(name));
    for (path, content) in [&ca, &certificate, &key].into_iter().zip(contents) {
        write_private(path, content.reveal().as_bytes())?;
    }
    Ok(TlsSection { ca, certificate, key })
}
