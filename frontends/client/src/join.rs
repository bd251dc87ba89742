//! Joins a cluster with an invitation.

use api::config::TlsSection;
use api::pb::JoinRequest;
use api::pb::enrolment_client::EnrolmentClient;
use api::protocol::connect::endpoint;
use api::protocol::invitation::{Invitation, WorkerSettings};
use tonic::Status;

use crate::error::{ClientError, Result};

/// Asks the coordinators for what a worker needs, one after another. `tls`: files with the invitation's certificates.
/// `key`: the one that this host has made, in case it gets an identity.
///
/// # Errors
/// `Denied` if the invitation has expired, and `Unreachable` if no coordinator answers.
pub async fn join(
    invitation: &Invitation,
    tls: &TlsSection,
    key: &store::WorkerKey,
) -> Result<WorkerSettings> {
    let mut last = ClientError::NoAddress;
    for address in &invitation.coordinators {
        let endpoint = endpoint(address, tls)?;
        let asked = async {
            let channel =
                endpoint.connect().await.map_err(|error| Status::from_error(error.into()))?;
            let request = JoinRequest {
                pass: invitation.pass.reveal().to_owned(),
                worker: key.worker.to_string(),
                key_hash: key.hash.clone(),
            };
            EnrolmentClient::new(channel).join(request).await
        };
        match asked.await {
            Ok(reply) => {
                return serde_json::from_slice(&reply.into_inner().json)
                    .map_err(|error| ClientError::Protocol(error.to_string()));
            }
            Err(status) => last = ClientError::new(&invitation.coordinators, &status),
        }
        if matches!(last, ClientError::Denied(_) | ClientError::Exists(_)) {
            break;
        }
    }
    Err(last)
}
