//! Makes sure that only the current leader can change records, and in the right order.
//!
//! Every transaction has two preconditions: the record with the leader's name is unchanged, and so is a
//! record that the previous transaction has written. Therefore a transaction is only applied directly after
//! the one before it. Late transactions of an earlier leader change nothing, nor do those after a lost one.

use coordinator_core::{Outcome, Precondition, RecordKey, Records, Transaction, Write};

use crate::raft_node::{ProposeError, RaftHandle};

/// Kind of the two records, as releases have stored it.
const KIND_EPOCH: &str = "office";
/// Id of the record with the leader's name.
const LEADER: &str = "leader";
/// Id of the record that every transaction writes.
const LAST: &str = "last";

/// Starts a term with a unique name. Returns the records, which contain everything of earlier terms.
pub(crate) async fn begin_epoch(raft: &RaftHandle, name: &str) -> Result<Records, ProposeError> {
    let json = format!("\"{name}\"").into_bytes();
    let transaction = Transaction {
        request_id: name.to_owned(),
        writes: vec![put(LEADER, json.clone()), put(LAST, b"null".to_vec())],
        ..Transaction::default()
    };
    let outcome = raft.begin(&transaction)?.await.unwrap_or(Err(ProposeError::Stopped))?;
    let records = Records::clone(&raft.records());
    let is_ours = records.get(KIND_EPOCH, LEADER).is_some_and(|found| *found.json == *json);
    if outcome != Outcome::Committed || !is_ours {
        // Another leader has started a term since.
        return Err(ProposeError::NotLeader { leader: None });
    }
    Ok(records)
}

/// Adds the preconditions to a transaction. `records` contain all earlier ones.
pub(crate) fn tie(records: &Records, transaction: &mut Transaction) {
    let as_it_is = |id| match records.get(KIND_EPOCH, id) {
        Some(found) => Precondition::VersionIs(RecordKey::new(KIND_EPOCH, id), found.version),
        None => Precondition::Absent(RecordKey::new(KIND_EPOCH, id)),
    };
    transaction.preconditions = vec![as_it_is(LEADER), as_it_is(LAST)];
    transaction.writes.push(put(LAST, b"null".to_vec()));
}

fn put(id: &str, json: Vec<u8>) -> Write {
    Write::Put { key: RecordKey::new(KIND_EPOCH, id), json }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use api::Secret;
    use api::config::{CoordinatorSection, TlsSection};

    use super::*;
    use crate::raft_node::{RaftNode, RaftOptions};

    #[tokio::test]
    async fn late_transactions_and_those_after_a_lost_one_change_nothing() {
        let folder = tempfile::tempdir().expect("a folder");
        let options = RaftOptions {
            section: CoordinatorSection::default(),
            dir: folder.path().to_owned(),
            cluster_id: "test".into(),
            seed: 7,
            tls: TlsSection::default(),
            keys: store::SigningKeys::of_token(Secret::new("token")),
        };
        let (raft, _service) = RaftNode::start(options).expect("starts");
        raft.watch_status().wait_for(|status| status.is_leader).await.expect("leads");
        let decide = |records: &mut Records, id: &str| {
            let write = Write::Put { key: RecordKey::new("job", id), json: b"{}".to_vec() };
            let mut decided = Transaction { writes: vec![write], ..Transaction::default() };
            tie(records, &mut decided);
            assert_eq!(records.apply(records.applied() + 1, &decided), Outcome::Committed);
            decided
        };
        let wait = Duration::from_secs(60);
        let mut records = begin_epoch(&raft, "first").await.expect("a new epoch");
        for id in ["a", "b"] {
            let decided = decide(&mut records, id);
            assert_eq!(raft.propose(decided, wait).await, Ok(Outcome::Committed));
        }
        decide(&mut records, "lost");
        let next = raft.propose(decide(&mut records, "c"), wait).await;
        assert!(matches!(next, Ok(Outcome::Conflict { .. })), "{next:?}");

        let mut newer = begin_epoch(&raft, "second").await.expect("a new epoch");
        assert!(newer.get("job", "b").is_some(), "the changes of the earlier term are there");
        let late = raft.propose(decide(&mut records, "d"), wait).await;
        assert!(matches!(late, Ok(Outcome::Conflict { .. })), "{late:?}");
        let done = raft.propose(decide(&mut newer, "e"), wait).await;
        assert_eq!(done, Ok(Outcome::Committed));
        assert_eq!(raft.records().count("job"), 3);
        raft.stop().await;
    }
}
