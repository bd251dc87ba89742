//! Adds and removes coordinators. Each call performs one step on the leader, and the client calls
//! again until the change is done, so a new leader can continue where the previous one stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use api::config::CoordinatorMember;
use api::{Address, NodeId, pb};
use coordinator_core::members::{
    MemberReport, MembershipChange, MembershipStep, RaftMember, RaftMembership,
};
use futures::future::join_all;
use store::Store;
use tonic::Status;

use crate::leader::leadership::LeaderHandle;
use crate::raft_node::{RaftHandle, pack_records};
use crate::rpc::peers::PeerClients;
use crate::rpc::status::{leadership_lost, rejection_status};

/// A coordinator that responds more slowly does not count toward a majority.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Performs the next step of a membership change. Calls `audit` with a description of any committed
/// change.
pub(crate) async fn advance_change(
    peers: &PeerClients,
    store: &Store,
    leadership: &LeaderHandle,
    request: pb::ChangeMembersRequest,
    audit: impl FnOnce(&str),
) -> Result<pb::ChangeMembersReply, Status> {
    let raft = &peers.raft;
    raft.confirm_leadership().await.map_err(|_| leadership_lost())?;

    let mut member_to_add =
        request.add.map(|new_member| parse_new_member(peers, &new_member)).transpose()?;
    let mut members = raft.members();
    let recorded_members = RaftMembership::from_records(&raft.records()).unwrap_or_default();
    for raft_member in &mut members.members {
        let Some(RaftMember { node, address, .. }) = recorded_members.member(raft_member.node)
        else {
            continue;
        };
        // `members` has the addresses from the leader's cluster.toml, which can differ from the
        // recorded ones. For the leader itself, use the recorded address, because cluster.toml has
        // only its listen address. If the request names an existing member by its recorded address,
        // substitute the address in `members`, so that the two match.
        if *node == peers.node {
            raft_member.address = address.clone();
        }
        if let Some(new_member) = member_to_add
            .as_mut()
            .filter(|new_member| new_member.node == *node && new_member.address == *address)
        {
            new_member.address = raft_member.address.clone();
        }
    }

    let change = MembershipChange { add: member_to_add, remove: request.remove.map(NodeId) };
    if members.voters().count() != raft.status().voters {
        let text = "the leader does not know the address of a member: list all members in its coordinator.members";
        return Err(Status::unavailable(text));
    }

    let statuses = query_statuses(peers, &members, change.add.as_ref()).await;
    let step = members.next_step(&change, peers.node, &statuses).map_err(rejection_status)?;
    let text = match step {
        MembershipStep::Done => {
            return Ok(pb::ChangeMembersReply { done: true, text: String::new() });
        }
        MembershipStep::Wait(text) => text,
        MembershipStep::Unreachable(text) => return Err(Status::unavailable(text)),
        MembershipStep::TransferLeadership(successor) => {
            raft.transfer_leadership(successor);
            format!("{} is transferring leadership", peers.node)
        }
        MembershipStep::Commit(next_members, text) => {
            if let Some(new_member) =
                change.add.filter(|new_member| members.member(new_member.node).is_none())
            {
                check_same_store(store, new_member.node).await?;
            }

            let result = leadership.change_members(next_members.clone()).await;
            // The term can end between the commit and the reply, as it does when the second
            // coordinator joins.
            let is_committed = result.is_err()
                && RaftMembership::from_records(&raft.records()) == Some(next_members);
            if is_committed || result? {
                audit(&text);
                text
            } else {
                "waiting for another membership change".to_owned()
            }
        }
    };

    Ok(pb::ChangeMembersReply { done: false, text })
}

/// Returns the records for a backup, including every change acknowledged before the call.
pub(crate) async fn backup(raft: &RaftHandle) -> Result<pb::BackupReply, Status> {
    raft.confirm_leadership().await.map_err(|_| leadership_lost())?;
    let records = raft.records();
    let term = raft.status().term;
    let packed_records = tokio::task::spawn_blocking(move || pack_records(&records)).await;
    let packed_records = packed_records.map_err(|panic| Status::internal(panic.to_string()))?;
    Ok(pb::BackupReply { records: packed_records.map_err(Status::internal)?, term })
}

fn parse_new_member(
    peers: &PeerClients,
    new_member: &pb::Member,
) -> Result<CoordinatorMember, Status> {
    let node = NodeId(new_member.node);
    let address = new_member.address.parse::<Address>();
    let address = address.map_err(|error| Status::invalid_argument(error.to_string()))?;

    // Without TLS, the token would be sent to that address unencrypted.
    if !peers.tls.is_enabled() && !address.ip().is_some_and(|ip| ip.is_loopback()) {
        return Err(Status::invalid_argument(format!(
            "{address} is not a loopback address and [tls] is empty: set up cluster certificates first"
        )));
    }

    match peers
        .raft
        .configured_address(node)
        .filter(|configured_address| *configured_address != address)
    {
        Some(configured_address) if peers.raft.members().member(node).is_none() => {
            Err(Status::failed_precondition(format!(
                "the cluster.toml of {} has {node} at {configured_address}, not at {address}: use that address, or another id",
                peers.node
            )))
        }
        _ => Ok(CoordinatorMember { node, address }),
    }
}

/// Queries the status of each member and of the joining coordinator.
async fn query_statuses(
    peers: &PeerClients,
    members: &RaftMembership,
    new_member: Option<&CoordinatorMember>,
) -> BTreeMap<NodeId, MemberReport> {
    let new_member = new_member.map(|new_member| (new_member.node, new_member.address.clone()));
    let current_members =
        members.members.iter().map(|raft_member| (raft_member.node, raft_member.address.clone()));
    let mut addresses: BTreeMap<NodeId, Address> =
        new_member.into_iter().chain(current_members).collect();
    addresses.remove(&peers.node);

    let applied_index = peers.raft.status().applied_index;
    let local_status = MemberReport { is_waiting_to_join: false, is_ready: true, applied_index };
    let mut statuses = BTreeMap::from([(peers.node, local_status)]);

    let probes =
        addresses.into_iter().map(|(node, address)| peers.probe(node, address, STATUS_TIMEOUT));
    for reply in join_all(probes).await.into_iter().flatten() {
        let is_waiting_to_join = reply.members.is_empty() && reply.applied_index == 0;
        let is_ready = reply.has_archive && reply.changes >= members.change_count;
        let status =
            MemberReport { is_waiting_to_join, is_ready, applied_index: reply.applied_index };
        statuses.insert(NodeId(reply.node), status);
    }
    statuses
}

/// Checks that the new coordinator uses the same object store, by looking for the object that it
/// writes there. With another store, it could not read the archived records.
async fn check_same_store(store: &Store, node: NodeId) -> Result<(), Status> {
    store.size(&history::records::witness_key(node)).await.map(drop).map_err(|error| {
        Status::unavailable(match error.is_not_found() {
            true => format!(
                "coordinator {node} has not written to {}: give all coordinators the same `store.uri`",
                store.location()
            ),
            false => error.to_string(),
        })
    })
}
