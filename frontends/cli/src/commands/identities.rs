//! `cluster certs --workers` and `cluster revoke` manage worker identities. A worker with an
//! identity uses its own certificate and key instead of the shared cluster token.

use std::collections::BTreeMap;

use api::config::TlsSection;
use api::protocol::command::Expected;
use api::protocol::connect::read_token;
use api::{ExitClass, Name};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::Kind;
use coordinator_core::kinds::team::identity::{Hashes, IdentitySpec};
use coordinator_core::kinds::team::{Invitation, WorkerIdentity};
use serde_json::json;
use store::WorkerKey;

use crate::args::{Certs, Global, WorkerName};
use crate::certificates::{Authority, make_private_folder, read_authorities, write_private};
use crate::context::{Access, connect};
use crate::error::{CliError, Context, Result};
use crate::output;

/// Creates the identities that are missing, or renews them.
pub async fn issue(global: &Global, args: &Certs) -> Result<()> {
    let workers: Vec<Name> = args.workers.iter().map(|it| it.parse()).collect::<Result<_, _>>()?;
    let (access, _) = Access::find(global)?;
    let authority = access.tls.is_enabled().then(|| authority(args, &access.tls)).transpose()?;
    let client = access.connect().await?.in_project("");
    make_private_folder(&args.output)?;

    for worker in &workers {
        let file = |ending: &str| args.output.join(format!("worker-{worker}.{ending}"));
        let known = match client.record::<WorkerIdentity>(worker.as_str()).await {
            Err(ClientError::NotFound(_)) if !args.renew => None,
            found => Some(found?),
        };

        if let Some(known) = known.as_ref().filter(|_| !args.renew) {
            let own = read_token(&file("token")).ok().and_then(|it| WorkerKey::parse(it.reveal()));
            if own.is_none_or(|own| own.hash != known.spec.present.key) {
                let text = format!("worker `{worker}` has an identity, but its files are not here");
                return Err(
                    CliError::new(ExitClass::Conflict, text).with_hint("--renew gives it new ones")
                );
            }
        } else {
            let (key, text) = WorkerKey::create(worker).or_internal("cannot create a key")?;
            let issued = authority.as_ref().map(Authority::issue_worker).transpose()?;
            let certificate =
                issued.as_ref().map(|(_, _, fingerprint)| fingerprint.clone()).unwrap_or_default();

            let expected =
                known.as_ref().map_or(Expected::Absent, |it| Expected::Revision(it.revision));
            // The credentials that the worker is using stay valid until it has the new files, even
            // after a second renewal.
            let former = known.map(|it| it.spec.former.unwrap_or(it.spec.present));
            let spec = IdentitySpec {
                present: Hashes { key: key.hash, certificate },
                former,
                ..IdentitySpec::default()
            };

            // Register the identity before writing the files, because a running worker may pick
            // them up at once.
            client
                .apply::<WorkerIdentity>(worker.clone(), &spec, BTreeMap::new(), expected)
                .await?;
            if let Some((certificate, key, _)) = issued {
                write_private(&file("key"), key.as_bytes())?;
                write_private(&file("pem"), certificate.as_bytes())?;
            }
            write_private(&file("token"), format!("{}\n", text.reveal()).as_bytes())?;
        }

        let mut text = format!("{worker}: {} is its cluster.token_file", file("token").display());
        let tls = authority.as_ref().map(|_| {
            let (certificate, key) = (file("pem"), file("key"));
            text += &format!(
                ", {} its tls.certificate, {} its tls.key",
                certificate.display(),
                key.display()
            );
            TlsSection { ca: args.output.join("ca.pem"), certificate, key }
        });
        let document = json!({ "worker": worker, "token_file": file("token"), "tls": tls });
        output::result(global, &document, &text);
    }
    Ok(())
}

/// Opens the certificate authority in the output folder. Fails unless it is the cluster's, because
/// no host would accept another authority's certificates.
fn authority(args: &Certs, tls: &TlsSection) -> Result<Authority> {
    let own = read_authorities(&args.output).ok();
    let trusted = std::fs::read_to_string(&tls.ca).or_usage(tls.ca.display())?;
    let newest = own.as_deref().and_then(|all| all.split("-----END").next());
    if newest.is_none_or(|newest| !trusted.contains(newest)) {
        let (folder, ca) = (args.output.display(), tls.ca.display());
        return Err(CliError::usage(format!("`{folder}` does not have the authority of `{ca}`"))
            .with_hint("name the folder with ca.pem and ca.key in --output"));
    }
    Authority::open(&args.output)
}

/// Deletes a worker's identity. Returns `false` if it has none.
pub(super) async fn remove(client: &ClusterClient, worker: &str) -> Result<bool> {
    match client.in_project("").delete(WorkerIdentity::NAME, worker).await {
        Err(ClientError::NotFound(_)) => Ok(false),
        deleted => Ok(deleted.map(|_| true)?),
    }
}

/// Runs `cluster revoke WORKER`.
pub async fn revoke(global: &Global, args: &WorkerName) -> Result<()> {
    let (worker, client) = (args.worker.parse::<Name>()?, connect(global).await?.in_project(""));

    // Cancel all open invitations first. The host may have seen any of them, and could rejoin at
    // once.
    let ended = match client.record::<WorkerIdentity>(worker.as_str()).await {
        Ok(_) => end_invitations(&client).await?,
        // Let the revocation itself fail with these errors, so that the audit log records the
        // refusal.
        Err(ClientError::NotFound(_) | ClientError::Denied(_)) => Vec::new(),
        Err(error) => return Err(error.into()),
    };

    if !remove(&client, worker.as_str()).await? {
        let text = format!("no worker `{worker}` has its own identity");
        return Err(CliError::from(ClientError::NotFound(text)).with_hint(
            "`cluster get worker-identity` lists them; to shut out a worker that has the token, use `cluster token renew`",
        ));
    }

    let mut text = format!("revoked worker `{worker}`");
    if !ended.is_empty() {
        text += &format!(
            "\nended {} with which it could have joined again; hosts that are yet to join need a new one from `cluster invite`",
            api::count(ended.len(), "open invitation")
        );
    }
    output::result(global, &json!({ "worker": worker, "ended_invitations": ended }), &text);
    Ok(())
}

/// Deletes the invitations that are not used up, and returns their ids.
async fn end_invitations(client: &ClusterClient) -> Result<Vec<String>> {
    let mut ended = Vec::new();
    let all = client.all::<Invitation>().await?;
    for open in all.into_iter().filter(|it| it.spec.used < it.spec.uses) {
        match client.delete(Invitation::NAME, &open.id).await {
            Ok(_) => ended.push(open.id),
            // The invitation has just expired.
            Err(ClientError::NotFound(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(ended)
}
