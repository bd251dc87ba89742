//! Keeps the raft-rs configuration in sync with the membership record.
//!
//! A transaction that writes this record is carried in the context field of an empty configuration
//! change. That way raft-rs allows only one such change at a time, and snapshots include the
//! members' addresses.

use api::config::Member;
use coordinator_core::Records;
use coordinator_core::members::Members;
use raft::RawNode;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::storage::LogStore;

/// Returns the members as this node knows them. Addresses in its cluster.toml take precedence,
/// because hosts can move.
pub(super) fn view(records: &Records, store: &LogStore, configured: &[Member]) -> Members {
    let voters = &store.conf_state().voters;
    let first = || Members::first(configured.iter().filter(|it| voters.contains(&it.node.0)));
    let mut members = Members::of(records).unwrap_or_else(first);

    for seat in &mut members.seats {
        if let Some(member) = configured.iter().find(|member| member.node == seat.node) {
            seat.address = member.address.clone();
        }
    }
    members
}

/// Applies a membership to raft-rs. For a node that has just joined, this is its first
/// configuration.
pub(super) fn adopt(raw: &mut RawNode<LogStore>, members: &Members) -> raft::Result<()> {
    let voters = members.voters().map(|seat| (seat.node.0, ConfChangeType::AddNode));
    let learners = members.seats.iter().filter(|seat| !seat.votes);
    let learners = learners.map(|seat| (seat.node.0, ConfChangeType::AddLearnerNode));
    let removed = members.removed.iter().filter(|node| raw.raft.prs().get(node.0).is_some());
    let removed = removed.map(|node| (node.0, ConfChangeType::RemoveNode));
    let changes: Vec<_> = voters.chain(learners).chain(removed).collect();

    for (node_id, kind) in changes {
        let mut change = ConfChange { node_id, ..ConfChange::default() };
        change.set_change_type(kind);
        let conf_state = raw.apply_conf_change(&change)?;
        raw.mut_store().note_conf_state(conf_state);
    }
    Ok(())
}
