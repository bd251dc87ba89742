//! Fencing: ensures that only the current leader can change records, and only in order.
//!
//! An *epoch* is one leader's term. Every transaction requires two records to be unchanged: the
//! record that names the epoch, and a record that the previous transaction wrote. A transaction
//! therefore applies only directly after its predecessor. It changes nothing if it arrives late
//! from a previous leader, or if its predecessor was lost.

use coordinator_core::{
    Precondition, RecordKey, RecordWrite, Records, Transaction, TransactionOutcome,
};

use crate::raft_node::{ProposeError, RaftHandle};

/// The kind of the two fencing records. The string is persisted, so it cannot change.
const KIND_EPOCH: &str = "office";
/// Id of the record that names the current epoch.
const LEADER_RECORD_ID: &str = "leader";
/// Id of the record that every transaction writes.
const LAST_WRITE_RECORD_ID: &str = "last";

/// Starts an epoch, whose name must be unique. Returns the records, including all changes from
/// earlier epochs.
pub(crate) async fn start_epoch(
    raft: &RaftHandle,
    epoch_name: &str,
) -> Result<Records, ProposeError> {
    let json = format!("\"{epoch_name}\"").into_bytes();
    let transaction = Transaction {
        request_id: epoch_name.to_owned(),
        writes: vec![
            put_epoch_record(LEADER_RECORD_ID, json.clone()),
            put_epoch_record(LAST_WRITE_RECORD_ID, b"null".to_vec()),
        ],
        ..Transaction::default()
    };
    let outcome = raft.start_proposal(&transaction)?.await.unwrap_or(Err(ProposeError::Stopped))?;

    let records = Records::clone(&raft.records());
    let is_current_leader =
        records.get(KIND_EPOCH, LEADER_RECORD_ID).is_some_and(|record| *record.json == *json);
    if outcome != TransactionOutcome::Committed || !is_current_leader {
        // Another leader has started an epoch in the meantime.
        return Err(ProposeError::NotLeader { leader: None });
    }
    Ok(records)
}

/// Adds the fencing preconditions to a transaction. `records` must include all earlier
/// transactions.
pub(crate) fn add_fencing_preconditions(records: &Records, transaction: &mut Transaction) {
    let unchanged = |id| match records.get(KIND_EPOCH, id) {
        Some(record) => Precondition::VersionIs(RecordKey::new(KIND_EPOCH, id), record.version),
        None => Precondition::Absent(RecordKey::new(KIND_EPOCH, id)),
    };
    transaction.preconditions = vec![unchanged(LEADER_RECORD_ID), unchanged(LAST_WRITE_RECORD_ID)];
    transaction.writes.push(put_epoch_record(LAST_WRITE_RECORD_ID, b"null".to_vec()));
}

fn put_epoch_record(id: &str, json: Vec<u8>) -> RecordWrite {
    RecordWrite::Put { key: RecordKey::new(KIND_EPOCH, id), json }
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
            keys: store::SigningKeys::from_token(Secret::new("token")),
        };
        let (raft, _service) = RaftNode::start(options).expect("starts");
        raft.watch_status().wait_for(|status| status.is_leader).await.expect("leads");

        let prepare_transaction = |records: &mut Records, id: &str| {
            let write = RecordWrite::Put { key: RecordKey::new("job", id), json: b"{}".to_vec() };
            let mut transaction = Transaction { writes: vec![write], ..Transaction::default() };
            add_fencing_preconditions(records, &mut transaction);
            assert_eq!(
                records.apply(records.applied_index() + 1, &transaction),
                TransactionOutcome::Committed
            );
            transaction
        };
        let timeout = Duration::from_secs(60);

        let mut records = start_epoch(&raft, "first").await.expect("a new epoch");
        for id in ["a", "b"] {
            let transaction = prepare_transaction(&mut records, id);
            assert_eq!(raft.propose(transaction, timeout).await, Ok(TransactionOutcome::Committed));
        }

        // This transaction is never proposed, as if it had been lost.
        prepare_transaction(&mut records, "lost");
        let outcome_after_lost =
            raft.propose(prepare_transaction(&mut records, "c"), timeout).await;
        assert!(
            matches!(outcome_after_lost, Ok(TransactionOutcome::Conflict { .. })),
            "{outcome_after_lost:?}"
        );

        let mut new_term_records = start_epoch(&raft, "second").await.expect("a new epoch");
        assert!(
            new_term_records.get("job", "b").is_some(),
            "the changes of the earlier term are there"
        );
        let late_outcome = raft.propose(prepare_transaction(&mut records, "d"), timeout).await;
        assert!(
            matches!(late_outcome, Ok(TransactionOutcome::Conflict { .. })),
            "{late_outcome:?}"
        );
        let outcome = raft.propose(prepare_transaction(&mut new_term_records, "e"), timeout).await;
        assert_eq!(outcome, Ok(TransactionOutcome::Committed));
        assert_eq!(raft.records().count("job"), 3);
        raft.stop().await;
    }
}
