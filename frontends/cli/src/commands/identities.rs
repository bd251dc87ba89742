//! `cluster certs --workers` and `cluster revoke` manage worker identities. A worker with an
//! identity uses its own certificate and key instead of the shared cluster token.

use std::collections::BTreeMap;

use api::config::TlsSection;
use api::protocol::command::Precondition;
use api::protocol::connect::read_token;
use api::{ExitClass, Name};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::identity::{CredentialHashes, IdentitySpec};
use coordinator_core::kinds::team::{Invitation, WorkerIdentity};
use serde_json::json;
use store::WorkerKey;

use crate::args::{CertsArgs, GlobalArgs, WorkerNameArgs};
use crate::certificates::{
    CertificateAuthority, create_private_folder, read_authorities, write_private,
};
use crate::context::{ClusterAccess, connect};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// Creates an identity for each named worker that has none. With `--renew`, replaces the
/// credentials of existing identities.
pub async fn issue_identities(global: &GlobalArgs, args: &CertsArgs) -> Result<()> {
    let workers: Vec<Name> = args.workers.iter().map(|it| it.parse()).collect::<Result<_, _>>()?;
    let (access, _) = ClusterAccess::find(global)?;
    let authority =
        access.tls.is_enabled().then(|| open_cluster_authority(args, &access.tls)).transpose()?;
    // The empty name selects no project.
    let client = access.connect().await?.in_project("");
    create_private_folder(&args.output)?;

    for worker in &workers {
        let file_path = |extension: &str| args.output.join(format!("worker-{worker}.{extension}"));
        let existing_identity = match client.record::<WorkerIdentity>(worker.as_str()).await {
            Err(ClientError::NotFound(_)) if !args.renew => None,
            result => Some(result?),
        };

        if let Some(existing_identity) = existing_identity.as_ref().filter(|_| !args.renew) {
            let local_key =
                read_token(&file_path("token")).ok().and_then(|it| WorkerKey::parse(it.reveal()));
            if local_key
                .is_none_or(|local_key| local_key.hash != existing_identity.spec.current.key)
            {
                let message =
                    format!("worker `{worker}` has an identity, but its files are not here");
                return Err(CliError::new(ExitClass::Conflict, message)
                    .with_hint("--renew issues new files"));
            }
        } else {
            let (key, key_text) = WorkerKey::create(worker).or_internal("cannot create a key")?;
            let new_certificate =
                authority.as_ref().map(CertificateAuthority::issue_worker).transpose()?;
            let certificate_fingerprint = new_certificate
                .as_ref()
                .map(|(_, _, fingerprint)| fingerprint.clone())
                .unwrap_or_default();

            let precondition = existing_identity
                .as_ref()
                .map_or(Precondition::Absent, |it| Precondition::Revision(it.revision));
            // The worker's credentials must stay valid until it has the new files. If it has not
            // picked up an earlier renewal yet, it still uses `previous`, so keep that.
            let previous_hashes =
                existing_identity.map(|it| it.spec.previous.unwrap_or(it.spec.current));
            let spec = IdentitySpec {
                current: CredentialHashes { key: key.hash, certificate: certificate_fingerprint },
                previous: previous_hashes,
                ..IdentitySpec::default()
            };

            // Register the identity before writing the files, because a running worker may pick
            // them up at once.
            client
                .apply::<WorkerIdentity>(worker.clone(), &spec, BTreeMap::new(), precondition)
                .await?;
            if let Some((certificate, key, _)) = new_certificate {
                write_private(&file_path("key"), key.as_bytes())?;
                write_private(&file_path("pem"), certificate.as_bytes())?;
            }
            write_private(&file_path("token"), format!("{}\n", key_text.reveal()).as_bytes())?;
        }

        let mut message =
            format!("{worker}: {} is its cluster.token_file", file_path("token").display());
        let tls = authority.as_ref().map(|_| {
            let certificate = file_path("pem");
            let key = file_path("key");
            message += &format!(
                ", {} its tls.certificate, {} its tls.key",
                certificate.display(),
                key.display()
            );
            TlsSection { ca: args.output.join("ca.pem"), certificate, key }
        });
        let document = json!({ "worker": worker, "token_file": file_path("token"), "tls": tls });
        output::print_result(global, &document, &message);
    }
    Ok(())
}

/// Opens the certificate authority in the output folder. Fails unless it is the cluster's, because
/// no host would accept another authority's certificates.
fn open_cluster_authority(args: &CertsArgs, tls: &TlsSection) -> Result<CertificateAuthority> {
    let local_authorities = read_authorities(&args.output).ok();
    let trusted_pem = std::fs::read_to_string(&tls.ca).or_usage(tls.ca.display())?;
    let newest_pem = local_authorities.as_deref().and_then(|pem| pem.split("-----END").next());
    if newest_pem.is_none_or(|newest_pem| !trusted_pem.contains(newest_pem)) {
        let folder = args.output.display();
        let ca = tls.ca.display();
        return Err(CliError::usage(format!(
            "`{folder}` does not contain the certificate authority for `{ca}`"
        ))
        .with_hint("set --output to the folder with ca.pem and ca.key"));
    }
    CertificateAuthority::open(&args.output)
}

/// Deletes a worker's identity. Returns `false` if it has none.
pub(super) async fn delete_identity(client: &ClusterClient, worker: &str) -> Result<bool> {
    match client.in_project("").delete(WorkerIdentity::NAME, worker).await {
        Err(ClientError::NotFound(_)) => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Runs `cluster revoke WORKER`.
pub async fn revoke(global: &GlobalArgs, args: &WorkerNameArgs) -> Result<()> {
    let worker = args.worker.parse::<Name>()?;
    let client = connect(global).await?.in_project("");

    // Cancel all open invitations first. The revoked host may have a copy of any invitation, and
    // could use it to rejoin at once.
    let cancelled_ids = match client.record::<WorkerIdentity>(worker.as_str()).await {
        Ok(_) => cancel_invitations(&client).await?,
        // Let the revocation itself fail with these errors, so that the audit log records the
        // rejected request.
        Err(ClientError::NotFound(_) | ClientError::Denied(_)) => Vec::new(),
        Err(error) => return Err(error.into()),
    };

    if !delete_identity(&client, worker.as_str()).await? {
        let message = format!("no worker `{worker}` has its own identity");
        return Err(CliError::from(ClientError::NotFound(message)).with_hint(
            "`cluster get worker-identity` lists them; to shut out a worker that has the token, use `cluster token renew`",
        ));
    }

    let mut message = format!("revoked worker `{worker}`");
    if !cancelled_ids.is_empty() {
        message += &format!(
            "\ncancelled {} that it could have used to rejoin; hosts that have not joined yet need a new one from `cluster invite`",
            api::format_count(cancelled_ids.len(), "open invitation")
        );
    }
    output::print_result(
        global,
        &json!({ "worker": worker, "ended_invitations": cancelled_ids }),
        &message,
    );
    Ok(())
}

/// Deletes the invitations that are not used up, and returns their ids.
async fn cancel_invitations(client: &ClusterClient) -> Result<Vec<String>> {
    let mut cancelled_ids = Vec::new();
    let invitations = client.all_records::<Invitation>().await?;
    for invitation in invitations.into_iter().filter(|it| it.spec.use_count < it.spec.max_uses) {
        match client.delete(Invitation::NAME, &invitation.id).await {
            Ok(_) => cancelled_ids.push(invitation.id),
            // The invitation has just expired.
            Err(ClientError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(cancelled_ids)
}
