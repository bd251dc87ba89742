//! Joins a cluster with an invitation.

use std::time::Duration;

use api::config::TlsSection;
use api::pb::JoinRequest;
use api::pb::enrolment_client::EnrolmentClient;
use api::protocol::connect::endpoint;
use api::protocol::invitation::{Invitation, WorkerSettings};
use futures::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Endpoint;

use crate::coordinators::{REQUEST_TIMEOUT, timeout_status};
use crate::error::{ClientError, Result, is_no_majority};
use crate::patience::{Patience, REVIEW_INTERVAL, is_busy};

/// The delay before asking a busy coordinator again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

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
    patience: Patience,
) -> Result<WorkerSettings> {
    let addresses = &invitation.coordinators;
    let limit = patience.limit.max(REQUEST_TIMEOUT);
    let request = JoinRequest {
        pass: invitation.join_token.reveal().to_owned(),
        worker: key.worker.to_string(),
        key_hash: key.hash.clone(),
    };

    let mut endpoints = Vec::new();
    for address in addresses {
        // Each request may consume a use of the invitation, so wait for a slow response.
        endpoints.push(endpoint(address, tls)?.keep_alive_timeout(limit));
    }

    let started_at = Instant::now();
    let report_until_limit = async {
        while started_at.elapsed() < limit {
            patience.report(addresses, started_at.elapsed(), None);
            sleep(REVIEW_INTERVAL).await;
        }
    };
    tokio::select! {
        result = ask_in_turn(invitation, endpoints, request) => result,
        () = report_until_limit => Err(ClientError::from_status(addresses, &timeout_status(limit))),
    }
}

/// Sends the request to one coordinator at a time, in the order in which they complete the TLS
/// handshake. A frozen coordinator therefore does not hold up the others.
async fn ask_in_turn(
    invitation: &Invitation,
    endpoints: Vec<Endpoint>,
    request: JoinRequest,
) -> Result<WorkerSettings> {
    let connect_after = |endpoint: Endpoint, delay: Duration| async move {
        sleep(delay).await;
        let connection = endpoint.connect().await;
        (endpoint, connection)
    };
    let mut connections: FuturesUnordered<_> =
        endpoints.into_iter().map(|endpoint| connect_after(endpoint, Duration::ZERO)).collect();

    let mut last_error = ClientError::NoAddress;
    while let Some((endpoint, connection)) = connections.next().await {
        let response = match connection {
            Ok(channel) => EnrolmentClient::new(channel).join(request.clone()).await,
            Err(error) => Err(Status::from_error(error.into())),
        };
        let status = match response {
            Ok(reply) => {
                return serde_json::from_slice(&reply.into_inner().json)
                    .map_err(|error| ClientError::Protocol(error.to_string()));
            }
            Err(status) => status,
        };

        last_error = ClientError::from_status(&invitation.coordinators, &status);
        if matches!(last_error, ClientError::Denied(_) | ClientError::Exists(_)) {
            break;
        }
        if is_busy(&status) && !is_no_majority(&status) {
            connections.push(connect_after(endpoint, RETRY_DELAY));
        }
    }
    Err(last_error)
}
