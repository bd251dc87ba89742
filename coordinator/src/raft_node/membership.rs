//! Keeps the raft-rs configuration in sync with the membership record.
//!
//! A transaction that writes this record is carried in the context field of an otherwise empty
//! raft-rs configuration change. Because the entry is a configuration change, raft-rs allows only
//! one at a time. Because the membership is a record, snapshots include the members' addresses.

use api::config::CoordinatorMember;
use coordinator_core::Records;
use coordinator_core::members::RaftMembership;
use raft::RawNode;
use raft::eraftpb::{ConfChange, ConfChangeType};

use super::storage::LogStore;

/// Returns the members as this node knows them. Addresses in its cluster.toml take precedence,
/// because hosts can move.
pub(super) fn current_members(
    records: &Records,
    store: &LogStore,
    configured_members: &[CoordinatorMember],
) -> RaftMembership {
    let voters = &store.conf_state().voters;
    let initial_members = || {
        RaftMembership::bootstrap(
            configured_members.iter().filter(|it| voters.contains(&it.node.0)),
        )
    };
    let mut members = RaftMembership::from_records(records).unwrap_or_else(initial_members);

    for raft_member in &mut members.members {
        if let Some(configured_member) = configured_members
            .iter()
            .find(|configured_member| configured_member.node == raft_member.node)
        {
            raft_member.address = configured_member.address.clone();
        }
    }
    members
}

/// Applies a membership to raft-rs. For a node that has just joined, this is its first
/// configuration.
pub(super) fn apply_membership(
    raw_node: &mut RawNode<LogStore>,
    members: &RaftMembership,
) -> raft::Result<()> {
    let voters = members.voters().map(|raft_member| (raft_member.node.0, ConfChangeType::AddNode));
    let learners = members.members.iter().filter(|raft_member| !raft_member.is_voter);
    let learners = learners.map(|raft_member| (raft_member.node.0, ConfChangeType::AddLearnerNode));
    let removed =
        members.removed_ids.iter().filter(|node| raw_node.raft.prs().get(node.0).is_some());
    let removed = removed.map(|node| (node.0, ConfChangeType::RemoveNode));
    let changes: Vec<_> = voters.chain(learners).chain(removed).collect();

    for (node_id, change_type) in changes {
        let mut change = ConfChange { node_id, ..ConfChange::default() };
        change.set_change_type(change_type);
        let conf_state = raw_node.apply_conf_change(&change)?;
        raw_node.mut_store().set_conf_state(conf_state);
    }
    Ok(())
}
