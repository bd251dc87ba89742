//! Changes of the coordinators, backups of their records, and the examination of their hosts.

use std::time::Duration;

use api::config::Member;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::members::AddressBook;
use api::{NodeId, pb};
use tokio::time::{Instant, sleep};

use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// How often a client that follows the members asks for them.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// Pause while a change waits.
const STEP_PAUSE: Duration = Duration::from_millis(100);
/// Longest time for one step, such as catching up.
const STEP_WAIT: Duration = Duration::from_secs(600);
/// Longer than a coordinator waits for its store and its workers.
const EXAMINE_WAIT: Duration = Duration::from_secs(55);

impl ClusterClient {
    /// From now on, and for as long as it exists, the client learns of new coordinators and notes them in the book.
    #[must_use]
    pub fn following_members(self, book: AddressBook) -> Self {
        let coordinators = self.coordinators.clone();
        coordinators.keep(book);
        tokio::spawn(async move {
            loop {
                sleep(FOLLOW_INTERVAL).await;
                if coordinators.is_last()
                    || matches!(coordinators.learn().await, Err(ClientError::Denied(_)))
                {
                    return;
                }
            }
        });
        self
    }

    /// Adds a coordinator, removes one, or does both in this order. `tell` gets each step. It is harmless to repeat.
    ///
    /// # Errors
    /// `Conflict` if the cluster needs the old coordinator, and `Unavailable` if the new one does not answer.
    pub async fn change_members(
        &self,
        add: Option<&Member>,
        remove: Option<NodeId>,
        mut tell: impl FnMut(&str),
    ) -> Result<()> {
        let add = add.map(|new| pb::Member {
            node: new.node.0,
            address: new.address.to_string(),
            ..pb::Member::default()
        });
        let request = pb::ChangeMembersRequest { add, remove: remove.map(|node| node.0) };
        let (mut last, mut since) = (String::new(), Instant::now());
        loop {
            let ask = async |mut rpc: Rpc<_>, request| rpc.change_members(request).await;
            let reply = self.coordinators.call(request.clone(), ask).await?;
            // The next step may remove the only coordinator that it has known. An error shows in that step.
            let _ = self.coordinators.learn().await;
            if reply.done {
                return Ok(());
            }
            if reply.text != last {
                tell(&reply.text);
                (last, since) = (reply.text, Instant::now());
            } else if since.elapsed() > STEP_WAIT {
                let text = format!("still {last}: read its log, and repeat this command");
                return Err(ClientError::Unavailable(text));
            }
            sleep(STEP_PAUSE).await;
        }
    }

    /// The status of the first coordinator that answers. Administrators also get the facts about its host and its workers.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn examine(&self) -> Result<pb::StatusReply> {
        let request = pb::StatusRequest { ask_members: false, ask_hosts: true };
        let ask = async |mut rpc: Rpc<_>, request| rpc.status(request).await;
        Ok(self.coordinators.call_all(request, ask, EXAMINE_WAIT).await?.swap_remove(0))
    }

    /// All records that are not archived.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn backup(&self) -> Result<pb::BackupReply> {
        let ask = async |mut rpc: Rpc<_>, request| rpc.backup(request).await;
        self.coordinators.call(pb::BackupRequest {}, ask).await
    }
}
