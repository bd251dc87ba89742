//! Raft membership: which coordinators form the cluster, and the steps that add or remove one.
//!
//! Invariants: a step changes one member, so the majorities before and after it overlap; a
//! coordinator votes only after it has caught up; the leader never removes itself; a removed
//! coordinator's id is never reused.

use std::collections::{BTreeMap, BTreeSet};

use api::config::Member;
use api::{Address, NodeId};
use serde::{Deserialize, Serialize};

use crate::decision::Refusal;
use crate::records::Records;
use crate::transaction::{RecordKey, Transaction, Write};

/// The kind of the single membership record. A cluster has none until its members change or it is
/// restored.
pub const KIND_MEMBERS: &str = "members";
const GROUP: &str = "group";
/// Maximum number of coordinators: seven, plus one that is replacing another.
pub const SEATS_MAX: usize = 8;
/// A new coordinator becomes a voter once it is at most this many log entries behind.
const LAG_MAX: u64 = 1_000;

/// The cluster's coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The members, sorted by id. Empty if this coordinator is waiting to be added.
    pub seats: Vec<Seat>,
    /// The ids of removed coordinators.
    pub removed: BTreeSet<NodeId>,
    /// The number of membership steps committed so far.
    pub changes: u64,
    /// The id of the backup from which the cluster was last restored, or empty.
    pub origin: String,
}

/// One coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The coordinator's node id.
    pub node: NodeId,
    /// Where the other coordinators reach this one.
    pub address: Address,
    /// Whether the coordinator is a voter. If not, it only receives the log.
    pub votes: bool,
}

/// A membership change requested by an administrator. The new coordinator becomes a voter before
/// the old one leaves.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// The coordinator to add.
    pub add: Option<Member>,
    /// The coordinator to remove.
    pub remove: Option<NodeId>,
}

/// The state that a coordinator of this cluster has just reported.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    /// Whether the coordinator's release supports membership changes.
    pub can_change: bool,
    /// Whether the coordinator has no log and is waiting to be added.
    pub waits: bool,
    /// Whether the coordinator knows the current members and has loaded the archive.
    pub is_ready: bool,
    /// The last log entry that the coordinator applied.
    pub applied: u64,
}

/// The leader's next step in a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing is left to do.
    Done,
    /// Check again soon. The message says what the leader is waiting for.
    Wait(String),
    /// The new coordinator does not respond. It may still be starting.
    Silent(String),
    /// Transfer leadership to this coordinator, which continues the change.
    HandOver(NodeId),
    /// Commit this membership. The message says what changed.
    Commit(Members, String),
}

impl Members {
    /// Creates the membership for coordinators that start a cluster together.
    pub fn first<'a>(members: impl IntoIterator<Item = &'a Member>) -> Self {
        let seat = |it: &Member| Seat { node: it.node, address: it.address.clone(), votes: true };
        let mut seats: Vec<_> = members.into_iter().map(seat).collect();
        seats.sort_by_key(|seat| seat.node);
        Self { seats, ..Self::default() }
    }

    /// Reads the stored membership, if there is one.
    pub fn of(records: &Records) -> Option<Self> {
        serde_json::from_slice(&records.get_live(KIND_MEMBERS, GROUP)?.json).ok()
    }

    /// Builds the transaction that stores this membership.
    pub fn transaction(&self) -> Transaction {
        let json = serde_json::to_vec(self).expect("numbers and texts are valid JSON");
        let writes = vec![Write::Put { key: RecordKey::new(KIND_MEMBERS, GROUP), json }];
        Transaction { writes, ..Transaction::default() }
    }

    /// Returns the member with this node id.
    pub fn seat(&self, node: NodeId) -> Option<&Seat> {
        self.seats.iter().find(|seat| seat.node == node)
    }

    /// Returns the ids of all members except `node`.
    pub fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.seats.iter().map(|seat| seat.node).filter(|other| *other != node).collect()
    }

    /// Returns the voting members.
    pub fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|seat| seat.votes)
    }

    /// Returns whether the cluster has ever had a second coordinator.
    pub fn has_peers(&self) -> bool {
        self.seats.len() > 1 || !self.removed.is_empty()
    }

    /// Returns the next step of a change. `reports` covers the coordinators that respond, including
    /// the leader and the new one.
    ///
    /// # Errors
    /// Fails if the change is invalid, or would leave the cluster without a majority.
    pub fn step(
        &self,
        change: &Change,
        leader: NodeId,
        seen: &BTreeMap<NodeId, Seen>,
    ) -> Result<Step, Refusal> {
        let old = change.remove.filter(|node| !self.removed.contains(node));
        if let Some(node) = old.filter(|node| self.seat(*node).is_none()) {
            let all = list(self.seats.iter());
            return Err(Refusal::NotFound(format!("no coordinator {node}: there are {all}")));
        }
        if let Some(new) = change.add.as_ref().filter(|new| Some(new.node) == change.remove) {
            return Err(self.taken(new.node, "cannot replace itself"));
        }

        let mut step = Step::Done;
        if let Some(new) = &change.add {
            step = self.add(new, leader, seen)?;
        }
        if let (Step::Done, Some(node)) = (&step, old) {
            step = self.remove(node, leader, seen)?;
        }

        match seen.iter().find(|(_, report)| !report.can_change) {
            Some((node, _)) if step != Step::Done => Err(Refusal::Conflict(format!(
                "coordinator {node} runs an earlier release, which cannot change the members: upgrade it first"
            ))),
            _ => Ok(step),
        }
    }

    fn add(
        &self,
        Member { node, address }: &Member,
        leader: NodeId,
        seen: &BTreeMap<NodeId, Seen>,
    ) -> Result<Step, Refusal> {
        let seat = self.seat(*node);
        if node.0 == 0 || self.removed.contains(node) {
            return Err(self.taken(*node, "cannot be used again"));
        }
        if let Some(seat) = seat.filter(|seat| seat.address != *address) {
            return Err(self.taken(*node, &format!("is at {} already", seat.address)));
        }
        if seat.is_some_and(|seat| seat.votes) {
            return Ok(Step::Done);
        }

        if let Some(other) = self.seats.iter().find(|it| it.address == *address && it.node != *node)
        {
            return Err(Refusal::Conflict(format!(
                "{address} is the address of coordinator {0}: choose another one, or remove {0} first",
                other.node
            )));
        }
        if seat.is_none() && self.seats.len() >= SEATS_MAX {
            let text = format!("a cluster has at most {SEATS_MAX} coordinators: remove one first");
            return Err(Refusal::Conflict(text));
        }

        let Some(new) = seen.get(node) else {
            return Ok(Step::Silent(format!(
                "no coordinator {node} of this cluster answers at {address}: start `cluster coordinator --join` \
                 there, with the same cluster.id, token and certificate authority"
            )));
        };

        let mut next = Self { changes: self.changes + 1, ..self.clone() };
        next.seats.retain(|seat| seat.node != *node);
        next.seats.push(Seat { node: *node, address: address.clone(), votes: seat.is_some() });
        next.seats.sort_by_key(|seat| seat.node);
        let newest = seen.get(&leader).map_or(0, |leader| leader.applied);

        match seat {
            None if new.waits => Ok(Step::Commit(next, format!("{node} receives the records"))),
            None => Err(Refusal::Conflict(format!(
                "coordinator {node} at {address} has begun a cluster of its own: stop it, empty its cluster.dir, \
                 and start it with --join"
            ))),
            Some(_) if new.is_ready && new.applied + LAG_MAX >= newest => {
                Ok(Step::Commit(next, format!("{node} votes")))
            }
            Some(_) => Ok(Step::Wait(format!("waiting for {node} to catch up"))),
        }
    }

    fn remove(
        &self,
        node: NodeId,
        leader: NodeId,
        seen: &BTreeMap<NodeId, Seen>,
    ) -> Result<Step, Refusal> {
        let mut next = Self { changes: self.changes + 1, ..self.clone() };
        next.seats.retain(|seat| seat.node != node);
        next.removed.insert(node);

        let (answering, silent): (Vec<_>, Vec<_>) =
            next.voters().partition(|seat| seen.contains_key(&seat.node));
        let needed =
            |why: String| Refusal::Conflict(format!("coordinator {node} is needed: {why}"));
        let Some(best) = answering.iter().map(|seat| seat.node).max_by_key(|it| seen[it].applied)
        else {
            return Err(needed(
                "it is the only one that votes and answers; add another one first".into(),
            ));
        };
        if answering.len() <= silent.len() {
            return Err(needed(format!(
                "without it {} of {} would answer, which is no majority; first start or remove {}",
                answering.len(),
                answering.len() + silent.len(),
                list(silent.into_iter())
            )));
        }

        Ok(match node == leader {
            true => Step::HandOver(best),
            false => Step::Commit(next, format!("{node} is removed")),
        })
    }

    fn taken(&self, node: NodeId, why: &str) -> Refusal {
        let used = self.seats.iter().map(|seat| &seat.node).chain(&self.removed);
        let free = used.max().map_or(1, |last| last.0.saturating_add(1));
        Refusal::Conflict(format!(
            "{node} {why}: give the new coordinator a new id, such as {free}"
        ))
    }
}

fn list<'a>(seats: impl Iterator<Item = &'a Seat>) -> String {
    seats.map(|seat| seat.node.to_string()).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64) -> Member {
        Member { node: NodeId(node), address: format!("c{node}:1").parse().expect("an address") }
    }

    /// Runs a change with n1 as the initial leader, and returns its step messages or the refusal.
    fn steps(members: &mut Members, add: Option<u64>, remove: Option<u64>, up: &[u64]) -> String {
        let change = Change { add: add.map(member), remove: remove.map(NodeId) };
        let one = Seen { can_change: true, waits: true, is_ready: true, applied: 5 };
        let seen = up.iter().map(|node| (NodeId(*node), one)).collect();

        let (mut leader, mut said) = (NodeId(1), Vec::new());
        loop {
            match members.step(&change, leader, &seen) {
                Ok(Step::Done) => return said.join("; "),
                Ok(Step::Wait(text) | Step::Silent(text)) => return text,
                Ok(Step::HandOver(node)) => leader = node,
                Ok(Step::Commit(next, text)) => {
                    assert!(next.seat(leader).is_some_and(|seat| seat.votes));
                    *members = next;
                    said.push(text);
                }
                Err(refusal) => return refusal.to_string(),
            }
        }
    }

    #[test]
    fn members_change_one_at_a_time_and_keep_a_majority() {
        let three = || Members::first(&[1, 2, 3].map(member));
        for (add, remove, up, expected) in [
            (
                Some(4),
                Some(1),
                &[1, 2, 3, 4][..],
                "n4 receives the records; n4 votes; n1 is removed",
            ),
            (Some(4), Some(3), &[1, 2, 4], "n4 receives the records; n4 votes; n3 is removed"),
            (None, Some(3), &[1, 2], "n3 is removed"),
            (None, Some(2), &[1, 2], "coordinator n2 is needed: without it 1 of 2 would answer"),
            (Some(4), Some(9), &[1, 2, 3, 4], "no coordinator n9: there are n1, n2, n3"),
            (Some(4), None, &[1, 2, 3], "no coordinator n4 of this cluster answers at c4:1"),
            (Some(3), Some(3), &[1, 2, 3], "n3 cannot replace itself"),
        ] {
            let found = steps(&mut three(), add, remove, up);
            assert!(found.starts_with(expected), "{found}");
        }

        let (mut members, up) = (three(), [1, 2, 3]);
        for (node, expected) in [(3, "n3 is removed"), (3, ""), (2, "n2 is removed")] {
            assert_eq!(steps(&mut members, None, Some(node), &up), expected);
        }
        assert!(steps(&mut members, None, Some(1), &up).contains("n1 is needed"));
        assert!(steps(&mut members, Some(2), None, &up).ends_with("a new id, such as 4"));
    }

    #[test]
    fn only_an_empty_coordinator_joins_and_it_votes_when_it_has_caught_up() {
        let change = Change { add: Some(member(2)), remove: None };
        let leader = Seen { can_change: true, waits: false, is_ready: true, applied: 5_000 };
        let step = |members: &Members, new| {
            members.step(&change, NodeId(1), &[(NodeId(1), leader), (NodeId(2), new)].into())
        };

        let alone = Members::first(&[member(1)]);
        let refusal = |new| step(&alone, new).expect_err("refused").to_string();
        assert!(refusal(leader).contains("a cluster of its own"));
        assert!(refusal(Seen { waits: true, ..Seen::default() }).contains("earlier release"));

        let Ok(Step::Commit(two, _)) = step(&alone, Seen { waits: true, ..leader }) else {
            panic!("not added");
        };
        for behind in [Seen { applied: 10, ..leader }, Seen { is_ready: false, ..leader }] {
            assert!(matches!(step(&two, behind), Ok(Step::Wait(_))));
        }
    }
}
