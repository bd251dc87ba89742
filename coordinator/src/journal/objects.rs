//! The keys and encoding of metrics journal objects.
//!
//! An object holds a format version, a checksum and a `LogPointsRequest`, and its name starts with
//! the Raft term. The folder has a random name, so clusters that share a store do not see each
//! other's journals. The name is recorded just before the first write, so a cluster without that
//! record has no journal and need not query the store.

use api::pb;
use coordinator_core::{RecordKey, RecordWrite, Records, Transaction};
use prost::Message;
use store::keys;

/// The kind of the record that holds the folder name.
const KIND_JOURNAL: &str = "journal";
const FOLDER_RECORD_ID: &str = "folder";
/// The first bytes of every object. The last byte is the format version.
const MAGIC: &[u8] = b"CJRN\x01";

/// Returns the journal's folder, if one has been assigned.
pub(super) fn folder(records: &Records) -> Option<String> {
    folder_name(records).map(|name| keys::journal(&name))
}

/// Returns the random folder name, which the cluster's queues use too.
pub(crate) fn folder_name(records: &Records) -> Option<String> {
    serde_json::from_slice(&records.get_live(KIND_JOURNAL, FOLDER_RECORD_ID)?.json).ok()
}

/// Returns the transaction that assigns the journal a folder, unless it has one.
pub(crate) fn assign_folder(records: &Records) -> Option<Transaction> {
    let json = format!("\"{}\"", store::nonce()).into_bytes();
    let writes =
        vec![RecordWrite::Put { key: RecordKey::new(KIND_JOURNAL, FOLDER_RECORD_ID), json }];
    folder(records).is_none().then(|| Transaction { writes, ..Transaction::default() })
}

pub(super) fn new_key(folder: &str, term: u64) -> String {
    format!("{folder}/{term:012}-{}", store::nonce())
}

/// Returns the term in which an object was written.
pub(super) fn parse_term(key: &str) -> Option<u64> {
    key.rsplit('/').next()?.split_once('-')?.0.parse().ok()
}

pub(super) fn encode(points: &pb::LogPointsRequest) -> Vec<u8> {
    let content = points.encode_to_vec();
    [MAGIC, blake3::hash(&content).as_bytes(), &content].concat()
}

/// Decodes an object. Returns `None` if it is damaged or has another format.
pub(super) fn decode(bytes: &[u8]) -> Option<pb::LogPointsRequest> {
    let (checksum, content) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    if blake3::hash(content).as_bytes() != checksum {
        return None;
    }
    pb::LogPointsRequest::decode(content).ok()
}
