//! The record that holds the cluster's tokens and signing keys. Clients cannot read this record
//! kind, and only a cluster token decrypts it.

use coordinator_core::{RecordKey, RecordWrite, Records, Transaction, VersionedRecord};

const RECORD_KIND: &str = "signing-keys";
const RECORD_ID: &str = "ring";

/// The error message for a token that cannot decrypt the record.
pub(crate) const KEYS_LOCKED_MESSAGE: &str = "the token in cluster.token_file cannot decrypt the signing keys, so users' keys and stored \
     secrets do not work: put the cluster's current token there, or after a restore the token \
     from the backup, and restart the coordinator; if the token is lost, discard the keys with \
     `cluster signing-key retire --force`";

/// The error message for a retired token. A coordinator must not run with such a token, because the
/// coordinator would treat anyone who still holds it as an administrator.
pub(crate) const TOKEN_RETIRED_MESSAGE: &str = "the token in cluster.token_file was retired: copy the cluster's current token there, and \
     restart the coordinator";

/// Returns a transaction that replaces the record.
pub(crate) fn replace_keys_transaction(json: Vec<u8>) -> Transaction {
    let writes = vec![RecordWrite::Put { key: RecordKey::new(RECORD_KIND, RECORD_ID), json }];
    Transaction { writes, ..Transaction::default() }
}

/// Returns the record, which does not exist until the first key renewal or restore.
pub(crate) fn keys_record(records: &Records) -> Option<&VersionedRecord> {
    records.get_live(RECORD_KIND, RECORD_ID)
}
