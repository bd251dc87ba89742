//! Requests for changing the coordinator membership, backing up the records, and diagnosing hosts.

use std::time::Duration;

use api::config::CoordinatorMember;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::members::AddressBook;
use api::{NodeId, pb};
use tokio::time::{Instant, sleep};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// How often a client with member discovery refreshes the member list.
const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often to poll a membership change that is in progress.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for one step of a membership change, such as catching up.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout for host diagnostics. It exceeds the time that a coordinator waits for its store and
/// its workers to respond.
const DIAGNOSTICS_TIMEOUT: Duration = Duration::from_secs(55);

impl ClusterClient {
    /// Discovers new coordinators in the background for as long as the client exists, and records
    /// them in `address_book`.
    #[must_use]
    pub fn with_member_discovery(self, address_book: AddressBook) -> Self {
        // Nobody waits for these requests, so they must not report progress.
        let coordinators = self.coordinators.without_patience();
        coordinators.set_address_book(address_book);

        tokio::spawn(async move {
            loop {
                sleep(MEMBER_REFRESH_INTERVAL).await;
                if coordinators.is_last_clone()
                    || matches!(coordinators.refresh_members().await, Err(ClientError::Denied(_)))
                {
                    return;
                }
            }
        });
        self
    }

    /// Adds a coordinator, removes one, or does both in that order. Calls `on_step` for each step.
    /// Safe to repeat.
    ///
    /// # Errors
    /// `Conflict` if the cluster needs the old coordinator, and `Unavailable` if the new one does
    /// not respond.
    pub async fn change_members(
        &self,
        add: Option<&CoordinatorMember>,
        remove: Option<NodeId>,
        mut on_step: impl FnMut(&str),
    ) -> Result<()> {
        let add = add.map(|member| pb::Member {
            node: member.node.0,
            address: member.address.to_string(),
            ..pb::Member::default()
        });
        let request = pb::ChangeMembersRequest { add, remove: remove.map(|node| node.0) };

        let mut last_step = String::new();
        let mut step_started_at = Instant::now();
        loop {
            let send_rpc = async |mut rpc: Rpc<_>, request| rpc.change_members(request).await;
            let reply = self.coordinators.call(request.clone(), send_rpc).await?;
            // Refresh now, because the next step may remove the only coordinator that this client
            // knows. Any error will surface in that step.
            let _ = self.coordinators.refresh_members().await;
            if reply.done {
                return Ok(());
            }

            if reply.text != last_step {
                on_step(&reply.text);
                last_step = reply.text;
                step_started_at = Instant::now();
            } else if step_started_at.elapsed() > STEP_TIMEOUT {
                let message = format!("still {last_step}: check its log, then rerun this command");
                return Err(ClientError::Unavailable(message));
            }
            sleep(STEP_POLL_INTERVAL).await;
        }
    }

    /// Returns the status of the first coordinator that responds. For administrators, it includes
    /// details of the host and the workers.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn host_diagnostics(&self) -> Result<pb::StatusReply> {
        let request = pb::StatusRequest { ask_members: false, ask_hosts: true };
        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.status(request).await;
        Ok(self.coordinators.call_all(request, send_rpc, DIAGNOSTICS_TIMEOUT).await?.swap_remove(0))
    }

    /// Returns all records that are not archived.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn backup(&self) -> Result<pb::BackupReply> {
        let send_rpc = async |mut rpc: Rpc<_>, request| rpc.backup(request).await;
        self.coordinators.call(pb::BackupRequest {}, send_rpc).await
    }
}
