//! Joins a cluster with an invitation.

use api::config::TlsSection;
use api::pb::JoinRequest;
use api::pb::enrolment_client::EnrolmentClient;
use api::protocol::connect::endpoint;
use api::protocol::invitation::{Invitation, WorkerSettings};
use tonic::Status;

use crate::error::{ClientError, Result};

/// Fetches a worker's settings, trying each coordinator in turn. `tls` names the files with the
/// invitation's certificates. `key` is the key that this host generated, in case the cluster
/// assigns it an identity.
///
/// # Errors
/// `Denied` if the invitation has expired, and `Unreachable` if no coordinator responds.
pub async fn join(
    invitation: &Invitation,
    tls: &TlsSection,
    key: &store::WorkerKey,
) -> Result<WorkerSettings> {
    let mut last_error = ClientError::NoAddress;
    for address in &invitation.coordinators {
        let endpoint = endpoint(address, tls)?;
        let attempt = async {
            let channel =
                endpoint.connect().await.map_err(|error| Status::from_error(error.into()))?;
            let request = JoinRequest {
                pass: invitation.join_token.reveal().to_owned(),
                worker: key.worker.to_string(),
                key_hash: key.hash.clone(),
            };
            EnrolmentClient::new(channel).join(request).await
        };

        match attempt.await {
            Ok(reply) => {
                return serde_json::from_slice(&reply.into_inner().json)
                    .map_err(|error| ClientError::Protocol(error.to_string()));
            }
            Err(status) => last_error = ClientError::from_status(&invitation.coordinators, &status),
        }
        if matches!(last_error, ClientError::Denied(_) | ClientError::Exists(_)) {
            break;
        }
    }
    Err(last_error)
}
