//! `cluster invite` creates an invitation, and `cluster join` uses it to add a new host to the
//! cluster as a worker.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use api::config::{TlsSection, WorkerSection};
use api::protocol::command::Expected;
use api::protocol::invitation::{EXPIRY, Invitation};
use api::units::Span;
use api::{Address, ExitClass, Name, Secret};
use coordinator_core::kinds::team;
use coordinator_core::kinds::team::identity::{InvitationSpec, Issued};
use store::{WorkerKey, open_secret, seal_secret};

use super::roles;
use crate::args::{Global, Invite, Join};
use crate::certificates::{Authority, make_private_folder, write_private};
use crate::context::{Access, CLIENT_FILE, DIR_DEFAULT};
use crate::error::{CliError, Context, Result};
use crate::output;

/// The default number of hosts per invitation. With roles enabled, each use needs its own
/// pre-issued certificate.
const USES_DEFAULT: u32 = 100;
/// The secret name under which the pre-issued certificates are encrypted.
const SEALED: &str = "certificate";
const NO_RANDOM: &str = "the system provides no random bytes";

/// Prints an invitation.
pub async fn invite(global: &Global, args: &Invite) -> Result<()> {
    let (access, _) = Access::find(global)?;
    let invitation = invitation(&access, args.valid, args.uses, USES_DEFAULT).await?;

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

/// Returns the content of `ca.pem` and the certificate authority, or `None` if the cluster has no
/// TLS.
pub(super) fn authority(access: &Access) -> Result<Option<(String, Authority)>> {
    if !access.tls.is_enabled() {
        return Ok(None);
    }

    let ca = &access.tls.ca;
    let folder = ca.parent().unwrap_or(ca);
    if !folder.join("ca.key").exists() {
        let text = format!("`{}` does not contain ca.key", folder.display());
        return Err(CliError::usage(text).with_hint(
            "call this where `cluster certs` or `cluster launch` has created the certificates, with a \
             cluster.toml whose tls.ca is in that folder",
        ));
    }

    let text = fs::read_to_string(ca).or_usage(ca.display().to_string())?;
    Ok(Some((text, Authority::open(folder)?)))
}

/// Creates an invitation, with a client certificate that expires along with it. With strict roles,
/// `uses` defaults to `default_uses`.
pub(super) async fn invitation(
    access: &Access,
    valid: Span,
    uses: Option<u32>,
    default: u32,
) -> Result<Invitation> {
    let (token, authority) = (access.cluster_token()?, authority(access)?);

    let asked = async {
        let client = access.connect().await?.in_project("");
        Ok::<_, CliError>((client.whoami().await?, client))
    };
    let counted = match asked.await {
        // Without strict roles or --uses, the invitation hands out the cluster token, which scripts
        // for earlier releases rely on.
        Ok((rights, client)) => uses
            .or(rights.are_roles_strict.then_some(default))
            .map(|uses| (client, uses, rights.are_roles_on)),
        Err(error) if uses.is_none() => {
            eprintln!(
                "warning: the invitation gives the cluster's token, and strict roles refuse it: {}",
                error.message()
            );
            None
        }
        Err(error) => return Err(error),
    };

    let (id, expires_ms) = (store::nonce(), output::now_ms().saturating_add(valid.as_millis()));
    let id: Name = format!("invitation-{id}").parse()?;
    let seal = |key: &Secret, name: &str, text: String| {
        seal_secret(key, name, &Secret::new(text)).ok_or_else(|| CliError::internal(NO_RANDOM))
    };
    let ending = counted.as_ref().map(|_| format!(" {id}")).unwrap_or_default();
    let pass = Secret::new(seal(&token, EXPIRY, format!("{expires_ms}{ending}"))?);

    if let Some((client, uses, gives_identity)) = counted {
        let mut certificates = Vec::new();
        if let Some((_, authority)) = authority.as_ref().filter(|_| gives_identity) {
            for _ in 0..uses {
                let (certificate, key, hash) = authority.issue_worker()?;
                let sealed =
                    seal(&pass, SEALED, serde_json::json!([certificate, key]).to_string())?;
                certificates.push(Issued { hash, sealed });
            }
        }
        let spec = InvitationSpec { expires_ms, uses, used: 0, gives_identity, certificates };
        client.apply::<team::Invitation>(id, &spec, BTreeMap::new(), Expected::Absent).await?;
    }

    let tls = authority.map(|(text, authority)| {
        authority
            .issue_for(valid.0)
            .map(|(certificate, key)| [text, certificate, key].map(Secret::new))
    });
    let (coordinators, tls) = (access.coordinators.clone(), tls.transpose()?);
    Ok(Invitation { coordinators, tls, expires_ms, pass })
}

/// Fetches the settings of the cluster if this host does not have them, and runs a worker.
pub async fn join(global: &Global, args: &Join) -> Result<()> {
    let dir = global.dir.clone().unwrap_or_else(|| DIR_DEFAULT.into());
    let dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    let path = dir.join("cluster.toml");

    // Make the invitation file private: it admits workers, and this host is about to run other
    // people's programs.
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
        let invitation = invitation.map_err(|error| CliError::usage(error.to_string()))?;
        let name = roles::worker_name(args.worker.name.as_deref(), "")?;
        enrol(&invitation, &name, &dir, &path).await?;
    }

    let global = Global { config: Some(path), ..global.clone() };
    roles::worker(&global, &args.worker).await
}

async fn enrol(invitation: &Invitation, name: &Name, dir: &Path, path: &Path) -> Result<()> {
    if invitation.expires_ms < output::now_ms() {
        return Err(CliError::new(ExitClass::Denied, "the invitation has expired")
            .with_hint("`cluster invite` creates another one"));
    }

    let temporary = tempfile::tempdir().or_internal("cannot create a folder")?;
    let tls = write_tls(temporary.path(), invitation.tls.as_ref())?;
    let (key, text) = WorkerKey::create(name).or_internal(NO_RANDOM)?;
    // Create the folder first, because the request uses up the invitation.
    make_private_folder(dir)?;
    let mut enrolment = client::join(invitation, &tls, &key).await?;
    if enrolment.token.reveal().is_empty() {
        enrolment.token = text;
    }

    if let Some(([ca, ..], sealed)) = invitation.tls.clone().zip(enrolment.sealed_tls.as_ref()) {
        let opened = open_secret(&invitation.pass, SEALED, sealed);
        let opened = opened.and_then(|it| serde_json::from_str::<[Secret; 2]>(it.reveal()).ok());
        let [certificate, key] =
            opened.ok_or_else(|| CliError::internal("the certificate is damaged"))?;
        enrolment.tls = Some([ca, certificate, key]);
    }

    let tls = write_tls(dir, enrolment.tls.as_ref())?;
    let token_file = dir.join("token");
    write_private(&token_file, enrolment.token.reveal().as_bytes())?;

    let mut config = enrolment.config;
    config.cluster.dir = dir.to_owned();
    config.cluster.token_file = token_file;
    config.tls = tls;
    // Keep only the settings that must match on all workers. The others describe the coordinator's
    // host.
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
