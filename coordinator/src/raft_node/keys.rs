//! The record with the tokens and signing keys. It is of no kind that clients can read, and only a token opens it.

use coordinator_core::{RecordKey, Records, Transaction, Versioned, Write};

const KIND: &str = "signing-keys";
const ID: &str = "ring";

/// What a coordinator says if its token does not open the record.
pub(crate) const KEYS_LOCKED: &str = "the token in cluster.token_file does not open the signing keys, so users' keys and \
     stored secrets do not work: put the cluster's present token there, or after a restore that of the backup, and start \
     the coordinator again; if it is lost, give them up with `cluster signing-key retire --force`";

/// Why a coordinator does not run with a retired token: it would take its holders for administrators.
pub(crate) const TOKEN_RETIRED: &str = "the token in cluster.token_file was retired: copy the cluster's present token there, \
     and start the coordinator again";

/// Replaces the record.
pub(crate) fn store_keys(json: Vec<u8>) -> Transaction {
    let writes = vec![Write::Put { key: RecordKey::new(KIND, ID), json }];
    Transaction { writes, ..Transaction::default() }
}

/// The record. There is none until the first renewal or restore.
pub(crate) fn stored_keys(records: &Records) -> Option<&Versioned> {
    records.get_live(KIND, ID)
}
