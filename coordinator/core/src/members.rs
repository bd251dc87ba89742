//! Raft membership: which coordinators form the cluster, and the steps that add or remove one.
//!
//! Invariants: a step changes one member, so the majorities before and after it overlap; a
//! coordinator votes only after it has caught up; the leader never removes itself; a removed
//! coordinator's id is never reused.

use std::collections::{BTreeMap, BTreeSet};

use api::config::CoordinatorMember;
use api::{Address, NodeId};
use serde::{Deserialize, Serialize};

use crate::decision::Rejection;
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite, Transaction};

/// The record kind under which the membership is stored. The record is first written when the
/// members change or the cluster is restored.
pub const KIND_MEMBERS: &str = "members";
const MEMBERSHIP_ID: &str = "group";
/// Maximum number of coordinators: seven, plus one that is replacing another.
pub const MAX_MEMBERS: usize = 8;
/// A new coordinator becomes a voter once it is at most this many log entries behind.
const MAX_PROMOTION_LAG: u64 = 1_000;

/// The cluster's coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMembership {
    /// The members, sorted by id. Empty if this coordinator is waiting to be added.
    #[serde(rename = "seats")]
    pub members: Vec<RaftMember>,
    /// The ids of removed coordinators.
    #[serde(rename = "removed")]
    pub removed_ids: BTreeSet<NodeId>,
    /// The number of membership steps committed so far.
    #[serde(rename = "changes")]
    pub change_count: u64,
    /// The id of the backup from which the cluster was last restored, or empty.
    #[serde(rename = "origin")]
    pub restored_from: String,
}

/// A coordinator in the Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// The coordinator's node id.
    pub node: NodeId,
    /// Where the other coordinators reach this one.
    pub address: Address,
    /// Whether the coordinator is a voter. If not, it only receives the log.
    #[serde(rename = "votes")]
    pub is_voter: bool,
}

/// A membership change requested by an administrator. The new coordinator becomes a voter before
/// the old one leaves.
#[derive(Clone, Debug, Default)]
pub struct MembershipChange {
    /// The coordinator to add.
    pub add: Option<CoordinatorMember>,
    /// The coordinator to remove.
    pub remove: Option<NodeId>,
}

/// The state that a coordinator of this cluster has just reported.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemberReport {
    /// Whether the coordinator has no log and is waiting to be added.
    pub is_waiting_to_join: bool,
    /// Whether the coordinator knows the current members and has loaded the archive of old records.
    pub is_ready: bool,
    /// The last log entry that the coordinator applied.
    pub applied_index: u64,
}

/// The leader's next step in a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipStep {
    /// Nothing is left to do.
    Done,
    /// Check again soon. The message says what the leader is waiting for.
    Wait(String),
    /// The new coordinator does not respond. It may still be starting.
    Unreachable(String),
    /// Transfer leadership to this coordinator, which continues the change.
    TransferLeadership(NodeId),
    /// Commit this membership. The message says what changed.
    Commit(RaftMembership, String),
}

impl RaftMembership {
    /// Creates the membership for coordinators that start a cluster together.
    pub fn bootstrap<'a>(initial_members: impl IntoIterator<Item = &'a CoordinatorMember>) -> Self {
        let to_voter = |it: &CoordinatorMember| RaftMember {
            node: it.node,
            address: it.address.clone(),
            is_voter: true,
        };
        let mut members: Vec<_> = initial_members.into_iter().map(to_voter).collect();
        members.sort_by_key(|member| member.node);
        Self { members, ..Self::default() }
    }

    /// Reads the stored membership, if there is one.
    pub fn from_records(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(KIND_MEMBERS, MEMBERSHIP_ID)?.json).ok()
    }

    /// Builds the transaction that stores this membership.
    pub fn to_transaction(&self) -> Transaction {
        let json = serde_json::to_vec(self).expect("numbers and texts are valid JSON");
        let writes =
            vec![RecordWrite::Put { key: RecordKey::new(KIND_MEMBERS, MEMBERSHIP_ID), json }];
        Transaction { writes, ..Transaction::default() }
    }

    /// Returns the member with this node id.
    pub fn member(&self, node: NodeId) -> Option<&RaftMember> {
        self.members.iter().find(|member| member.node == node)
    }

    /// Returns the ids of all members except `node`.
    pub fn peer_ids(&self, node: NodeId) -> Vec<NodeId> {
        self.members.iter().map(|member| member.node).filter(|other| *other != node).collect()
    }

    /// Returns the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &RaftMember> {
        self.members.iter().filter(|member| member.is_voter)
    }

    /// Returns whether the cluster has ever had a second coordinator.
    pub fn has_ever_had_peers(&self) -> bool {
        self.members.len() > 1 || !self.removed_ids.is_empty()
    }

    /// Returns the next step of a change. `reports` covers the coordinators that respond, including
    /// the leader and the new one.
    ///
    /// # Errors
    /// Fails if the change is invalid, or would leave the cluster without a majority.
    pub fn next_step(
        &self,
        change: &MembershipChange,
        leader: NodeId,
        reports: &BTreeMap<NodeId, MemberReport>,
    ) -> Result<MembershipStep, Rejection> {
        let node_to_remove = change.remove.filter(|node| !self.removed_ids.contains(node));
        if let Some(node) = node_to_remove.filter(|node| self.member(*node).is_none()) {
            let member_ids = format_node_ids(self.members.iter());
            return Err(Rejection::NotFound(format!(
                "no coordinator {node}: the members are {member_ids}"
            )));
        }
        if let Some(new_member) =
            change.add.as_ref().filter(|new_member| Some(new_member.node) == change.remove)
        {
            return Err(self.id_conflict_error(new_member.node, "cannot replace itself"));
        }

        let mut step = MembershipStep::Done;
        if let Some(new_member) = &change.add {
            step = self.plan_addition(new_member, leader, reports)?;
        }
        if let (MembershipStep::Done, Some(node)) = (&step, node_to_remove) {
            step = self.plan_removal(node, leader, reports)?;
        }

        Ok(step)
    }

    fn plan_addition(
        &self,
        CoordinatorMember { node, address }: &CoordinatorMember,
        leader: NodeId,
        reports: &BTreeMap<NodeId, MemberReport>,
    ) -> Result<MembershipStep, Rejection> {
        let existing_member = self.member(*node);
        if node.0 == 0 || self.removed_ids.contains(node) {
            return Err(self.id_conflict_error(*node, "cannot be used again"));
        }
        if let Some(member) = existing_member.filter(|member| member.address != *address) {
            return Err(self.id_conflict_error(*node, &format!("is already at {}", member.address)));
        }
        if existing_member.is_some_and(|member| member.is_voter) {
            return Ok(MembershipStep::Done);
        }

        if let Some(other) =
            self.members.iter().find(|it| it.address == *address && it.node != *node)
        {
            return Err(Rejection::Conflict(format!(
                "{address} is the address of coordinator {0}: choose another one, or remove {0} first",
                other.node
            )));
        }
        if existing_member.is_none() && self.members.len() >= MAX_MEMBERS {
            let message =
                format!("a cluster can have at most {MAX_MEMBERS} coordinators: remove one first");
            return Err(Rejection::Conflict(message));
        }

        let Some(new_member_report) = reports.get(node) else {
            return Ok(MembershipStep::Unreachable(format!(
                "no coordinator {node} of this cluster answers at {address}: start `cluster coordinator --join` \
                 there, with the same cluster.id, token and certificate authority"
            )));
        };

        let mut next_membership = Self { change_count: self.change_count + 1, ..self.clone() };
        next_membership.members.retain(|member| member.node != *node);
        next_membership.members.push(RaftMember {
            node: *node,
            address: address.clone(),
            // The first step adds the coordinator as a non-voter, and the second promotes it.
            is_voter: existing_member.is_some(),
        });
        next_membership.members.sort_by_key(|member| member.node);
        let leader_applied_index =
            reports.get(&leader).map_or(0, |leader_report| leader_report.applied_index);

        match existing_member {
            None if new_member_report.is_waiting_to_join => Ok(MembershipStep::Commit(
                next_membership,
                format!("{node} is receiving the records"),
            )),
            None => Err(Rejection::Conflict(format!(
                "coordinator {node} at {address} has started its own cluster: stop it, empty its \
                 cluster.dir, and start it with --join"
            ))),
            Some(_)
                if new_member_report.is_ready
                    && new_member_report.applied_index + MAX_PROMOTION_LAG
                        >= leader_applied_index =>
            {
                Ok(MembershipStep::Commit(next_membership, format!("{node} is now a voter")))
            }
            Some(_) => Ok(MembershipStep::Wait(format!("waiting for {node} to catch up"))),
        }
    }

    fn plan_removal(
        &self,
        node: NodeId,
        leader: NodeId,
        reports: &BTreeMap<NodeId, MemberReport>,
    ) -> Result<MembershipStep, Rejection> {
        let mut next_membership = Self { change_count: self.change_count + 1, ..self.clone() };
        next_membership.members.retain(|member| member.node != node);
        next_membership.removed_ids.insert(node);

        let (reachable_voters, unreachable_voters): (Vec<_>, Vec<_>) =
            next_membership.voters().partition(|member| reports.contains_key(&member.node));
        let still_needed_error =
            |reason: String| Rejection::Conflict(format!("coordinator {node} is needed: {reason}"));
        let Some(most_up_to_date) = reachable_voters
            .iter()
            .map(|member| member.node)
            .max_by_key(|it| reports[it].applied_index)
        else {
            return Err(still_needed_error(
                "it is the only reachable voter; add another one first".into(),
            ));
        };
        if reachable_voters.len() <= unreachable_voters.len() {
            return Err(still_needed_error(format!(
                "without it {} of {} would be reachable, leaving no majority; first start or remove {}",
                reachable_voters.len(),
                reachable_voters.len() + unreachable_voters.len(),
                format_node_ids(unreachable_voters.into_iter())
            )));
        }

        Ok(match node == leader {
            true => MembershipStep::TransferLeadership(most_up_to_date),
            false => MembershipStep::Commit(next_membership, format!("{node} is removed")),
        })
    }

    fn id_conflict_error(&self, node: NodeId, reason: &str) -> Rejection {
        let used_ids = self.members.iter().map(|member| &member.node).chain(&self.removed_ids);
        let next_free_id = used_ids.max().map_or(1, |last| last.0.saturating_add(1));
        Rejection::Conflict(format!(
            "{node} {reason}: give the new coordinator a new id, such as {next_free_id}"
        ))
    }
}

fn format_node_ids<'a>(members: impl Iterator<Item = &'a RaftMember>) -> String {
    members.map(|member| member.node.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64) -> CoordinatorMember {
        CoordinatorMember {
            node: NodeId(node),
            address: format!("c{node}:1").parse().expect("an address"),
        }
    }

    /// Runs a change with n1 as the initial leader, and returns its step messages or the rejection.
    fn run_change(
        members: &mut RaftMembership,
        add: Option<u64>,
        remove: Option<u64>,
        running_nodes: &[u64],
    ) -> String {
        let change = MembershipChange { add: add.map(member), remove: remove.map(NodeId) };
        let healthy_report =
            MemberReport { is_waiting_to_join: true, is_ready: true, applied_index: 5 };
        let reports = running_nodes.iter().map(|node| (NodeId(*node), healthy_report)).collect();

        let mut leader = NodeId(1);
        let mut messages = Vec::new();
        loop {
            match members.next_step(&change, leader, &reports) {
                Ok(MembershipStep::Done) => return messages.join("; "),
                Ok(MembershipStep::Wait(message) | MembershipStep::Unreachable(message)) => {
                    return message;
                }
                Ok(MembershipStep::TransferLeadership(node)) => leader = node,
                Ok(MembershipStep::Commit(next_membership, message)) => {
                    assert!(
                        next_membership
                            .member(leader)
                            .is_some_and(|leader_member| leader_member.is_voter)
                    );
                    *members = next_membership;
                    messages.push(message);
                }
                Err(rejection) => return rejection.to_string(),
            }
        }
    }

    #[test]
    fn members_change_one_at_a_time_and_keep_a_majority() {
        let three_members = || RaftMembership::bootstrap(&[1, 2, 3].map(member));
        for (add, remove, running_nodes, expected) in [
            (
                Some(4),
                Some(1),
                &[1, 2, 3, 4][..],
                "n4 is receiving the records; n4 is now a voter; n1 is removed",
            ),
            (
                Some(4),
                Some(3),
                &[1, 2, 4],
                "n4 is receiving the records; n4 is now a voter; n3 is removed",
            ),
            (None, Some(3), &[1, 2], "n3 is removed"),
            (
                None,
                Some(2),
                &[1, 2],
                "coordinator n2 is needed: without it 1 of 2 would be reachable",
            ),
            (Some(4), Some(9), &[1, 2, 3, 4], "no coordinator n9: the members are n1, n2, n3"),
            (Some(4), None, &[1, 2, 3], "no coordinator n4 of this cluster answers at c4:1"),
            (Some(3), Some(3), &[1, 2, 3], "n3 cannot replace itself"),
        ] {
            let actual = run_change(&mut three_members(), add, remove, running_nodes);
            assert!(actual.starts_with(expected), "{actual}");
        }

        let mut members = three_members();
        let running_nodes = [1, 2, 3];
        // Removing n3 a second time takes no steps.
        for (node, expected) in [(3, "n3 is removed"), (3, ""), (2, "n2 is removed")] {
            assert_eq!(run_change(&mut members, None, Some(node), &running_nodes), expected);
        }
        assert!(run_change(&mut members, None, Some(1), &running_nodes).contains("n1 is needed"));
        assert!(
            run_change(&mut members, Some(2), None, &running_nodes)
                .ends_with("a new id, such as 4")
        );
    }

    #[test]
    fn only_an_empty_coordinator_joins_and_it_votes_when_it_has_caught_up() {
        let change = MembershipChange { add: Some(member(2)), remove: None };
        let ready_report =
            MemberReport { is_waiting_to_join: false, is_ready: true, applied_index: 5_000 };
        let next_step = |members: &RaftMembership, report| {
            members.next_step(
                &change,
                NodeId(1),
                &[(NodeId(1), ready_report), (NodeId(2), report)].into(),
            )
        };

        let single_member = RaftMembership::bootstrap(&[member(1)]);
        let rejection =
            |report| next_step(&single_member, report).expect_err("refused").to_string();
        assert!(rejection(ready_report).contains("started its own cluster"));

        let Ok(MembershipStep::Commit(two_members, _)) =
            next_step(&single_member, MemberReport { is_waiting_to_join: true, ..ready_report })
        else {
            panic!("not added");
        };
        for lagging_report in [
            MemberReport { applied_index: 10, ..ready_report },
            MemberReport { is_ready: false, ..ready_report },
        ] {
            assert!(matches!(next_step(&two_members, lagging_report), Ok(MembershipStep::Wait(_))));
        }
    }
}
