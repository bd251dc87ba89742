//! The coordinators of a cluster and whether they can decide: what `cluster status` shows.

use std::fmt;

use api::{NodeId, pb};
use serde::Serialize;

/// The state of a coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CoordinatorState {
    /// It leads.
    Leader,
    /// It answers and follows the leader.
    Follower,
    /// It does not answer.
    Down,
    /// It is being added, and does not vote yet.
    Joining,
}

impl fmt::Display for CoordinatorState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Down => "down (does not answer)",
            Self::Joining => "joining (does not vote yet)",
        })
    }
}

/// One coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CoordinatorView {
    /// Its number in cluster.toml.
    pub node: NodeId,
    /// Where it listens.
    pub address: String,
    /// Its state.
    pub state: CoordinatorState,
    /// Where it accepts HTTP requests, if it does.
    pub http: Option<String>,
}

/// All coordinators of a cluster, according to those that answer.
#[derive(Clone, Debug, Serialize)]
pub struct ClusterStatus {
    /// The leader, if it answers.
    pub leader: Option<NodeId>,
    /// raft's newest term.
    pub term: u64,
    /// The last log entry known to be on a majority's disks.
    pub commit_index: u64,
    /// The last log entry that a coordinator has applied.
    pub applied_index: u64,
    /// All members, in order of their numbers.
    pub coordinators: Vec<CoordinatorView>,
    /// The id of the backup from which the cluster was restored, or empty.
    #[serde(skip)]
    pub origin: String,
}

impl ClusterStatus {
    /// Combines the answers.
    pub(crate) fn of(replies: &[pb::StatusReply]) -> Self {
        let newest = replies.iter().max_by_key(|reply| (reply.term, reply.leader));
        let (term, leader) = newest.map_or((0, 0), |reply| (reply.term, reply.leader));
        let rank = |it: &&pb::StatusReply| (it.changes, it.members.len(), it.node == leader);
        let latest = replies.iter().max_by_key(rank);
        let reports = || replies.iter().flat_map(|reply| &reply.members);
        let view = |member: &pb::Member| CoordinatorView {
            node: NodeId(member.node),
            http: replies
                .iter()
                .find(|reply| reply.node == member.node && !reply.http.is_empty())
                .map(|reply| reply.http.clone()),
            address: member.address.clone(),
            state: match reports().any(|it| it.node == member.node && it.answers) {
                _ if member.is_joining => CoordinatorState::Joining,
                false => CoordinatorState::Down,
                true if member.node == leader => CoordinatorState::Leader,
                true => CoordinatorState::Follower,
            },
        };
        let mut coordinators: Vec<_> = latest.iter().flat_map(|it| &it.members).map(view).collect();
        coordinators.sort_by_key(|one| one.node);
        let leader = coordinators.iter().find(|one| one.state == CoordinatorState::Leader);
        Self {
            leader: leader.map(|leader| leader.node),
            term,
            commit_index: replies.iter().map(|reply| reply.commit_index).max().unwrap_or(0),
            applied_index: replies.iter().map(|reply| reply.applied_index).max().unwrap_or(0),
            coordinators,
            origin: latest.map(|reply| reply.origin.clone()).unwrap_or_default(),
        }
    }

    fn voters(&self) -> impl Iterator<Item = &CoordinatorView> {
        self.coordinators.iter().filter(|one| one.state != CoordinatorState::Joining)
    }

    /// How many of the coordinators that vote answer.
    pub fn answering(&self) -> usize {
        self.voters().filter(|one| one.state != CoordinatorState::Down).count()
    }

    /// Whether enough coordinators answer to elect a leader and commit.
    pub fn has_majority(&self) -> bool {
        self.answering() > self.voters().count() / 2
    }
}

/// One line that says whether the cluster works, or else what to do.
impl fmt::Display for ClusterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.coordinators.is_empty() {
            return f.write_str("this coordinator waits for `cluster coordinator add`");
        }
        let (answering, all) = (self.answering(), self.voters().count());
        write!(f, "{answering} of {all} coordinators answer, ")?;
        f.write_str(match (self.has_majority(), self.leader) {
            (true, Some(_)) => "a majority: the cluster works",
            (true, None) => "a majority: they are electing a leader",
            (false, _) => "no majority: start the others",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer of `node`: who leads, and which of three members answer.
    fn reply(node: u64, term: u64, leader: u64, answering: &[u64]) -> pb::StatusReply {
        let member = |node| pb::Member {
            node,
            address: format!("127.0.0.1:707{node}"),
            answers: answering.contains(&node),
            is_joining: false,
        };
        let members = (1..=3).map(member).collect();
        pb::StatusReply { node, leader, term, members, ..pb::StatusReply::default() }
    }

    #[test]
    fn one_line_says_whether_the_cluster_works() {
        let line = |replies: &[pb::StatusReply]| ClusterStatus::of(replies).to_string();
        // The first coordinator does not know the new leader yet.
        let replies = [reply(1, 4, 3, &[1, 2]), reply(2, 5, 2, &[1, 2])];
        let status = ClusterStatus::of(&replies);
        let states: Vec<_> = status.coordinators.iter().map(|one| one.state).collect();
        use CoordinatorState::{Down, Follower, Leader};
        assert_eq!(states, [Follower, Leader, Down]);
        assert_eq!(status.to_string(), "2 of 3 coordinators answer, a majority: the cluster works");
        assert_eq!(
            line(&[reply(1, 4, 0, &[1, 2])]),
            "2 of 3 coordinators answer, a majority: they are electing a leader"
        );
        assert_eq!(
            line(&[reply(1, 4, 3, &[1])]),
            "1 of 3 coordinators answer, no majority: start the others"
        );
    }
}
