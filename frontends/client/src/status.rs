//! Summarizes a cluster's coordinators and whether they form a majority, for `cluster status`.

use std::fmt;

use api::{NodeId, pb};
use serde::Serialize;

/// The state of a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CoordinatorState {
    /// The Raft leader.
    Leader,
    /// Responding, and following the leader.
    Follower,
    /// Not responding.
    Down,
    /// Being added, and not voting yet.
    Joining,
}

impl fmt::Display for CoordinatorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Down => "down (not responding)",
            Self::Joining => "joining (does not vote yet)",
        })
    }
}

/// The status of one coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CoordinatorView {
    /// The node number in cluster.toml.
    pub node: NodeId,
    /// The coordinator's address.
    pub address: String,
    /// The coordinator's state.
    pub state: CoordinatorState,
    /// The HTTP listen address, if the coordinator serves HTTP.
    pub http: Option<String>,
}

/// The status of all coordinators, as reported by those that respond.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterStatus {
    /// The leader, if it responds.
    pub leader: Option<NodeId>,
    /// The newest Raft term.
    pub term: u64,
    /// The last log entry known to be on a majority's disks.
    pub commit_index: u64,
    /// The last log entry that a coordinator has applied.
    pub applied_index: u64,
    /// All members, sorted by node number.
    pub coordinators: Vec<CoordinatorView>,
    /// The id of the backup from which the cluster was restored, or empty.
    #[serde(skip)]
    pub restored_from: String,
}

impl ClusterStatus {
    /// Combines the coordinators' replies.
    pub(crate) fn from_replies(replies: &[pb::StatusReply]) -> Self {
        let highest_term_reply = replies.iter().max_by_key(|reply| (reply.term, reply.leader));
        let (term, leader) = highest_term_reply.map_or((0, 0), |reply| (reply.term, reply.leader));
        // `changes` is the number of membership changes that a coordinator has seen.
        let membership_freshness =
            |it: &&pb::StatusReply| (it.changes, it.members.len(), it.node == leader);
        let freshest_reply = replies.iter().max_by_key(membership_freshness);

        let reported_members = || replies.iter().flat_map(|reply| &reply.members);
        let member_view = |member: &pb::Member| CoordinatorView {
            node: NodeId(member.node),
            http: replies
                .iter()
                .find(|reply| reply.node == member.node && !reply.http.is_empty())
                .map(|reply| reply.http.clone()),
            address: member.address.clone(),
            state: match reported_members().any(|it| it.node == member.node && it.answers) {
                _ if member.is_joining => CoordinatorState::Joining,
                false => CoordinatorState::Down,
                true if member.node == leader => CoordinatorState::Leader,
                true => CoordinatorState::Follower,
            },
        };

        let mut coordinators: Vec<_> =
            freshest_reply.iter().flat_map(|it| &it.members).map(member_view).collect();
        coordinators.sort_by_key(|coordinator| coordinator.node);
        let leader =
            coordinators.iter().find(|coordinator| coordinator.state == CoordinatorState::Leader);

        Self {
            leader: leader.map(|leader| leader.node),
            term,
            commit_index: replies.iter().map(|reply| reply.commit_index).max().unwrap_or(0),
            applied_index: replies.iter().map(|reply| reply.applied_index).max().unwrap_or(0),
            coordinators,
            restored_from: freshest_reply.map(|reply| reply.origin.clone()).unwrap_or_default(),
        }
    }

    fn voters(&self) -> impl Iterator<Item = &CoordinatorView> {
        self.coordinators
            .iter()
            .filter(|coordinator| coordinator.state != CoordinatorState::Joining)
    }

    /// Returns the number of voting coordinators that respond.
    pub fn responding_voters(&self) -> usize {
        self.voters().filter(|coordinator| coordinator.state != CoordinatorState::Down).count()
    }

    /// Returns whether enough coordinators respond to elect a leader and commit.
    pub fn has_majority(&self) -> bool {
        self.responding_voters() > self.voters().count() / 2
    }
}

/// Writes one line that says whether the cluster works, or else what to do.
impl fmt::Display for ClusterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.coordinators.is_empty() {
            return f.write_str("this coordinator is waiting for `cluster coordinator add`");
        }

        let responding = self.responding_voters();
        let voter_count = self.voters().count();
        write!(f, "{responding} of {voter_count} coordinators respond, ")?;
        f.write_str(match (self.has_majority(), self.leader) {
            (true, Some(_)) => "a majority: the cluster is available",
            (true, None) => "a majority: they are electing a leader",
            (false, _) => "no majority: start the others",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the status reply of `node` in a three-member cluster. A `leader` of 0 means none.
    fn reply(node: u64, term: u64, leader: u64, responding: &[u64]) -> pb::StatusReply {
        let member = |node| pb::Member {
            node,
            address: format!("127.0.0.1:707{node}"),
            answers: responding.contains(&node),
            is_joining: false,
        };
        let members = (1..=3).map(member).collect();
        pb::StatusReply { node, leader, term, members, ..pb::StatusReply::default() }
    }

    #[test]
    fn one_line_says_whether_the_cluster_works() {
        let summary =
            |replies: &[pb::StatusReply]| ClusterStatus::from_replies(replies).to_string();
        // The first coordinator does not know the new leader yet.
        let replies = [reply(1, 4, 3, &[1, 2]), reply(2, 5, 2, &[1, 2])];
        let status = ClusterStatus::from_replies(&replies);
        let states: Vec<_> =
            status.coordinators.iter().map(|coordinator| coordinator.state).collect();
        use CoordinatorState::{Down, Follower, Leader};
        assert_eq!(states, [Follower, Leader, Down]);
        assert_eq!(
            status.to_string(),
            "2 of 3 coordinators respond, a majority: the cluster is available"
        );

        assert_eq!(
            summary(&[reply(1, 4, 0, &[1, 2])]),
            "2 of 3 coordinators respond, a majority: they are electing a leader"
        );
        assert_eq!(
            summary(&[reply(1, 4, 3, &[1])]),
            "1 of 3 coordinators respond, no majority: start the others"
        );
    }
}
