//! Adds and removes coordinators. Each call performs one step on the leader, and the client calls
//! again until the change is done, so a new leader can continue where the previous one stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use api::config::Member;
use api::{Address, NodeId, pb};
use coordinator_core::members::{Change, Members, Seat, Seen, Step};
use futures::future::join_all;
use store::Store;
use tonic::Status;

use crate::leader::leadership::Leadership;
use crate::raft_node::{RaftHandle, pack_records};
use crate::rpc::peers::Peers;
use crate::rpc::status::{leadership_lost, refused};

/// A coordinator that responds more slowly does not count toward a majority.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// Performs the next step of a membership change. Calls `audit` with a description of any committed
/// change.
pub(crate) async fn change(
    peers: &Peers,
    store: &Store,
    leadership: &Leadership,
    request: pb::ChangeMembersRequest,
    note: impl FnOnce(&str),
) -> Result<pb::ChangeMembersReply, Status> {
    let raft = &peers.raft;
    raft.confirm().await.map_err(|_| leadership_lost())?;

    let mut add = request.add.map(|new| member(peers, &new)).transpose()?;
    let (mut members, recorded) =
        (raft.members(), Members::of(&raft.records()).unwrap_or_default());
    for seat in &mut members.seats {
        let Some(Seat { node, address, .. }) = recorded.seat(seat.node) else { continue };
        // The leader's cluster.toml may use other addresses for the same hosts, and its own entry
        // there is only its listen address.
        if *node == peers.node {
            seat.address = address.clone();
        }
        if let Some(new) = add.as_mut().filter(|new| new.node == *node && new.address == *address) {
            new.address = seat.address.clone();
        }
    }

    let change = Change { add, remove: request.remove.map(NodeId) };
    if members.voters().count() != raft.status().voters {
        let text = "the leader lacks the address of a member: list all in its coordinator.members";
        return Err(Status::unavailable(text));
    }

    let seen = look(peers, &members, change.add.as_ref()).await;
    let step = members.step(&change, peers.node, &seen).map_err(refused)?;
    let text = match step {
        Step::Done => return Ok(pb::ChangeMembersReply { done: true, text: String::new() }),
        Step::Wait(text) => text,
        Step::Silent(text) => return Err(Status::unavailable(text)),
        Step::HandOver(successor) => {
            raft.hand_over(successor);
            format!("{} hands the lead over", peers.node)
        }
        Step::Commit(next, text) => {
            if let Some(new) = change.add.filter(|new| members.seat(new.node).is_none()) {
                check_store(store, new.node).await?;
            }

            let answer = leadership.regroup(next.clone()).await;
            // The term can end between the commit and the reply, as it does when the second
            // coordinator joins.
            let is_committed = answer.is_err() && Members::of(&raft.records()) == Some(next);
            if is_committed || answer? {
                note(&text);
                text
            } else {
                "waiting for another change of the members".to_owned()
            }
        }
    };

    Ok(pb::ChangeMembersReply { done: false, text })
}

/// Returns the records for a backup, including every change acknowledged before the call.
pub(crate) async fn backup(raft: &RaftHandle) -> Result<pb::BackupReply, Status> {
    raft.confirm().await.map_err(|_| leadership_lost())?;
    let (records, term) = (raft.records(), raft.status().term);
    let packed = tokio::task::spawn_blocking(move || pack_records(&records)).await;
    let packed = packed.map_err(|panic| Status::internal(panic.to_string()))?;
    Ok(pb::BackupReply { records: packed.map_err(Status::internal)?, term })
}

fn member(peers: &Peers, new: &pb::Member) -> Result<Member, Status> {
    let (node, address) = (NodeId(new.node), new.address.parse::<Address>());
    let address = address.map_err(|error| Status::invalid_argument(error.to_string()))?;

    // Without TLS, the token would be sent to that address unencrypted.
    if !peers.tls.is_enabled() && !address.ip().is_some_and(|ip| ip.is_loopback()) {
        return Err(Status::invalid_argument(format!(
            "{address} is not a loopback address and [tls] is empty: give the cluster certificates first"
        )));
    }

    match peers.raft.configured(node).filter(|known| *known != address) {
        Some(known) if peers.raft.members().seat(node).is_none() => {
            Err(Status::failed_precondition(format!(
                "the cluster.toml of {} has {node} at {known}, not at {address}: use that address, or another id",
                peers.node
            )))
        }
        _ => Ok(Member { node, address }),
    }
}

/// Queries the status of each member and of the joining coordinator.
async fn look(peers: &Peers, members: &Members, new: Option<&Member>) -> BTreeMap<NodeId, Seen> {
    let new = new.map(|new| (new.node, new.address.clone()));
    let seats = members.seats.iter().map(|seat| (seat.node, seat.address.clone()));
    let mut all: BTreeMap<NodeId, Address> = new.into_iter().chain(seats).collect();
    all.remove(&peers.node);

    let applied = peers.raft.status().applied_index;
    let own = Seen { can_change: true, waits: false, is_ready: true, applied };
    let mut seen = BTreeMap::from([(peers.node, own)]);

    let asked = all.into_iter().map(|(node, address)| peers.probe(node, address, ANSWER_WAIT));
    for reply in join_all(asked).await.into_iter().flatten() {
        let can_change = !reply.cluster_id.is_empty();
        let waits = reply.members.is_empty() && reply.applied_index == 0;
        let is_ready = reply.has_archive && reply.changes >= members.changes;
        let one = Seen { can_change, waits, is_ready, applied: reply.applied_index };
        seen.insert(NodeId(reply.node), one);
    }
    seen
}

/// Checks that the new coordinator uses the same store, without which it would lack the archive.
async fn check_store(store: &Store, node: NodeId) -> Result<(), Status> {
    store.size(&history::records::witness(node)).await.map(drop).map_err(|error| {
        Status::unavailable(match error.is_not_found() {
            true => format!(
                "coordinator {node} has not written to {}: give all coordinators the same `store.uri`",
                store.place()
            ),
            false => error.to_string(),
        })
    })
}
