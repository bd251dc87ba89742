//! `cluster invite` creates an invitation, and `cluster join` uses it to add a new host to the
//! cluster as a worker.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use api::config::{TlsSection, WorkerSection};
use api::protocol::command::Precondition;
use api::protocol::invitation::{EXPIRY_ENCRYPTION_LABEL, Invitation};
use api::units::TimeSpan;
use api::{Address, ExitClass, Name, Secret};
use client::ClusterClient;
use coordinator_core::kinds::team;
use coordinator_core::kinds::team::identity::{InvitationSpec, IssuedCertificate};
use store::{WorkerKey, open_secret, seal_secret};

use super::roles;
use crate::args::{GlobalArgs, InviteArgs, JoinArgs};
use crate::certificates::{CertificateAuthority, create_private_folder, write_private};
use crate::context::{CLIENT_FILE, ClusterAccess, DEFAULT_DIR};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The default number of hosts per invitation. With roles enabled, each use needs its own
/// pre-issued certificate.
const DEFAULT_USES: u32 = 100;
/// The secret name under which the pre-issued certificates are encrypted.
const CERTIFICATE_SECRET_NAME: &str = "certificate";
const NO_RANDOMNESS_ERROR: &str = "cannot get random bytes from the OS";

/// Prints an invitation.
pub async fn invite(global: &GlobalArgs, args: &InviteArgs) -> Result<()> {
    let (access, _) = ClusterAccess::find(global)?;
    let uses = args.uses.unwrap_or(DEFAULT_USES);
    output::make_stdout_private()?;
    let invitation = create_invitation(&access, args.valid, uses, args.share_token).await?;

    let is_loopback = |address: &Address| address.ip().is_some_and(|ip| ip.is_loopback());
    if invitation.coordinators.iter().all(is_loopback) {
        eprintln!(
            "only this machine can use the invitation: all coordinators have loopback addresses"
        );
    }

    let document = serde_json::json!({
        "invitation": invitation.to_string(), "expires_ms": invitation.expires_ms,
    });
    output::print_result(global, &document, &invitation.to_string());
    Ok(())
}

/// Returns the content of `ca.pem` and the certificate authority, or `None` if the cluster has no
/// TLS.
pub(super) fn load_authority(
    access: &ClusterAccess,
) -> Result<Option<(String, CertificateAuthority)>> {
    if !access.tls.is_enabled() {
        return Ok(None);
    }

    let ca = &access.tls.ca;
    let folder = ca.parent().unwrap_or(ca);
    if !folder.join("ca.key").exists() {
        let message = format!("`{}` does not contain ca.key", folder.display());
        return Err(CliError::usage(message).with_hint(
            "run this where `cluster certs` or `cluster launch` created the certificates, with a \
             cluster.toml whose tls.ca is in that folder",
        ));
    }

    let ca_pem = fs::read_to_string(ca).or_usage(ca.display().to_string())?;
    Ok(Some((ca_pem, CertificateAuthority::open(folder)?)))
}

/// Fails unless the cluster accepts hosts with their own identity or, with `shares_token`, hosts
/// with the cluster token.
pub(super) async fn check_credentials_for_hosts(
    client: &ClusterClient,
    shares_token: bool,
) -> Result<()> {
    let permissions = client.whoami().await?;
    if shares_token && permissions.are_roles_strict {
        return Err(CliError::usage(
            "--share-token: strict roles never hand out the cluster token",
        )
        .with_hint("without the option, each host gets an identity of its own"));
    }
    if !shares_token && !permissions.are_roles_on {
        let message = "roles are off, so a joining host cannot get an identity of its own";
        return Err(CliError::usage(message).with_hint(
            "run `cluster roles on` first, or pass --share-token to give the cluster token, and \
             with it administrator access, to anyone who has the invitation",
        ));
    }
    Ok(())
}

/// Creates an invitation for `uses` hosts, with a client certificate that expires at the same time.
/// Each host gets its own identity or, with `shares_token`, the cluster token.
pub(super) async fn create_invitation(
    access: &ClusterAccess,
    validity: TimeSpan,
    uses: u32,
    shares_token: bool,
) -> Result<Invitation> {
    let token = access.cluster_token()?;
    let authority = load_authority(access)?;
    let client = access.connect().await?.in_project("");
    check_credentials_for_hosts(&client, shares_token).await?;

    let id = store::nonce();
    let expires_ms = output::now_ms().saturating_add(validity.as_millis());
    let id: Name = format!("invitation-{id}").parse()?;
    let encrypt = |key: &Secret, name: &str, text: String| {
        seal_secret(key, name, &Secret::new(text))
            .ok_or_else(|| CliError::internal(NO_RANDOMNESS_ERROR))
    };
    let join_token =
        Secret::new(encrypt(&token, EXPIRY_ENCRYPTION_LABEL, format!("{expires_ms} {id}"))?);

    let gives_identity = !shares_token;
    let mut certificates = Vec::new();
    if let Some((_, authority)) = authority.as_ref().filter(|_| gives_identity) {
        for _ in 0..uses {
            let (certificate, key, hash) = authority.issue_worker()?;
            let ciphertext = encrypt(
                &join_token,
                CERTIFICATE_SECRET_NAME,
                serde_json::json!([certificate, key]).to_string(),
            )?;
            certificates.push(IssuedCertificate { hash, encrypted_bundle: ciphertext });
        }
    }
    let spec =
        InvitationSpec { expires_ms, max_uses: uses, use_count: 0, gives_identity, certificates };
    // The leader deletes an expired invitation's record at once.
    if validity.as_millis() > 0 {
        client.apply::<team::Invitation>(id, &spec, BTreeMap::new(), Precondition::Absent).await?;
    }

    let tls = authority.map(|(ca_pem, authority)| {
        authority
            .issue_temporary(validity.0)
            .map(|(certificate, key)| [ca_pem, certificate, key].map(Secret::new))
    });
    let coordinators = access.coordinators.clone();
    let tls = tls.transpose()?;
    Ok(Invitation { coordinators, tls, expires_ms, join_token })
}

/// Fetches the settings of the cluster if this host does not have them, and runs a worker.
pub async fn join(global: &GlobalArgs, args: &JoinArgs) -> Result<()> {
    let dir = global.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
    let dir = std::path::absolute(dir).or_usage("cannot find the current folder")?;
    let config_path = dir.join("cluster.toml");

    // Make the invitation file private. This host is about to run other people's programs, which
    // could otherwise read the invitation and add workers to the cluster.
    let file = match args.invitation.to_str() {
        Some("-") => Path::new("/proc/self/fd/0"),
        _ => args.invitation.as_path(),
    };
    let is_invitation = |text: String| text.parse::<Invitation>().is_ok();
    if file.is_file()
        && fs::read_to_string(file).is_ok_and(is_invitation)
        && let Err(error) = output::make_private(file)
    {
        // A mounted secret is often read-only, and refusing to join would not make it private.
        let path = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
        eprintln!(
            "warning: `{}` contains a secret, but other users can read it ({error}): delete it after use",
            path.display()
        );
    }

    if config_path.exists() {
        eprintln!("this host has already joined: its settings are in `{}`", config_path.display());
    } else {
        if dir.join(CLIENT_FILE).exists() {
            let message = format!("`{}` belongs to another cluster", dir.display());
            return Err(CliError::usage(message).with_hint("choose another folder with --dir"));
        }

        let text = match args.invitation.to_str() {
            Some("-") => std::io::read_to_string(std::io::stdin()),
            _ => fs::read_to_string(&args.invitation),
        };
        let text = text.or_usage(args.invitation.display().to_string())?;
        let invitation = text.parse::<Invitation>();
        let invitation = invitation.map_err(|error| CliError::usage(error.to_string()))?;
        let name = roles::worker_name(args.worker.name.as_deref(), "")?;
        enrol(&invitation, &name, &dir, &config_path).await?;
    }

    let global = GlobalArgs { config: Some(config_path), ..global.clone() };
    roles::run_worker(&global, &args.worker).await
}

/// Redeems the invitation, and writes this host's credentials and settings to `dir`.
async fn enrol(invitation: &Invitation, name: &Name, dir: &Path, config_path: &Path) -> Result<()> {
    if invitation.expires_ms < output::now_ms() {
        return Err(CliError::new(ExitClass::Denied, "the invitation has expired")
            .with_hint("`cluster invite` creates another one"));
    }

    let temp_dir = tempfile::tempdir().or_internal("cannot create a folder")?;
    let tls = write_tls(temp_dir.path(), invitation.tls.as_ref())?;
    let (key, key_text) = WorkerKey::create(name).or_internal(NO_RANDOMNESS_ERROR)?;
    // Create the folder before the request, so that a failure here does not waste a use of the
    // invitation.
    create_private_folder(dir)?;
    let mut enrolment =
        client::join(invitation, &tls, &key, crate::slow_cluster::patience()?).await?;
    // Without a cluster token in the response, the worker authenticates with its own key.
    if enrolment.token.reveal().is_empty() {
        enrolment.token = key_text;
    }

    if let Some(([ca, ..], ciphertext)) =
        invitation.tls.clone().zip(enrolment.encrypted_tls.as_ref())
    {
        let plaintext = open_secret(&invitation.join_token, CERTIFICATE_SECRET_NAME, ciphertext);
        let plaintext =
            plaintext.and_then(|it| serde_json::from_str::<[Secret; 2]>(it.reveal()).ok());
        let [certificate, key] =
            plaintext.ok_or_else(|| CliError::internal("the certificate is damaged"))?;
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

    let access = ClusterAccess {
        coordinators: invitation.coordinators.clone(),
        tls: config.tls.clone(),
        token_file: config.cluster.token_file.clone(),
        store_uri: config.store_uri(),
        config: Some(config_path.to_owned()),
        pid: 0,
        ..ClusterAccess::default()
    };

    let document = serde_json::to_vec_pretty(&access).or_internal("cannot describe the cluster")?;
    write_private(&dir.join(CLIENT_FILE), &document)?;
    let text = toml::to_string(&config).or_internal("cannot write the settings")?;
    write_private(config_path, text.as_bytes())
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
