//! The archive format for finished records, such as jobs. A segment is an immutable file of JSON
//! lines, compressed with zstd and protected by its checksum.
//!
//! The first line holds the format version, the segment's own key and the record count, so an
//! object that was truncated, modified or copied from another key is rejected.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The format that this release writes and reads.
const FORMAT_VERSION: u32 = 1;
/// Maximum segment size, both before and after compression. Writers stay far below this limit.
pub const MAX_SEGMENT_BYTES: u64 = 128 << 20;

/// An archived record.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordEntry {
    /// The record kind, such as `job`.
    pub kind: String,
    /// The record's ID.
    pub id: String,
    /// The record's version in the Raft state.
    #[serde(default)]
    pub version: u64,
    /// The JSON document, or `None` if the record was deleted.
    pub record: Option<Box<RawValue>>,
}

impl RecordEntry {
    /// Returns the approximate length of the entry's JSON line.
    pub fn estimated_bytes(&self) -> u64 {
        let record_bytes = self.record.as_ref().map_or(0, |record_bytes| record_bytes.get().len());
        (self.kind.len() + self.id.len() + record_bytes + 64) as u64
    }
}

#[derive(Serialize, Deserialize)]
struct SegmentHeader {
    format: u32,
    #[serde(default)]
    key: String,
    #[serde(default)]
    records: usize,
}

/// Why a segment cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// The segment was written by a newer release.
    #[error("it has format {0}, expected {FORMAT_VERSION}: run a newer `cluster`")]
    Format(u32),
    /// The segment is corrupt.
    #[error("it is damaged ({0})")]
    Damaged(String),
}

/// Returns the folder that holds a cluster's segments.
pub fn segment_folder(cluster: &str) -> String {
    format!("records/{cluster}")
}

/// Returns a segment's key. Records are archived in numbered batches, and `last_batch` is the
/// newest batch in the segment.
pub fn segment_key(cluster: &str, last_batch: u64, nonce: &str) -> String {
    format!("{}/{last_batch:012}-{nonce}.jsonl.zst", segment_folder(cluster))
}

/// Extracts the batch number from a segment key.
pub fn parse_last_batch(key: &str) -> Option<u64> {
    key.rsplit_once('/')?.1.split_once('-')?.0.parse().ok()
}

/// Returns the key of the object that a coordinator writes to prove to the others that they share a
/// store.
pub fn witness_key(node: api::NodeId) -> String {
    format!("records/coordinators/{node}")
}

/// Encodes `entries` as the segment to be stored at `key`.
///
/// # Errors
/// Fails only when out of memory.
pub fn encode(key: &str, entries: &[RecordEntry]) -> io::Result<Vec<u8>> {
    let mut uncompressed = serde_json::to_vec(&SegmentHeader {
        format: FORMAT_VERSION,
        key: key.into(),
        records: entries.len(),
    })?;
    for entry in entries {
        uncompressed.push(b'\n');
        serde_json::to_writer(&mut uncompressed, entry)?;
    }
    uncompressed.push(b'\n');

    let mut encoder = zstd::Encoder::new(Vec::new(), 0)?;
    encoder.include_checksum(true)?;
    encoder.write_all(&uncompressed)?;
    encoder.finish()
}

/// Decodes a segment written by [`encode`].
///
/// # Errors
/// Fails if the segment is corrupt, has another format version or was written for another key.
pub fn decode(key: &str, bytes: &[u8]) -> Result<Vec<RecordEntry>, SegmentError> {
    fn corruption_error(cause: impl ToString) -> SegmentError {
        SegmentError::Damaged(cause.to_string())
    }

    let mut uncompressed = Vec::new();
    let decoder = zstd::Decoder::new(bytes).map_err(corruption_error)?;
    decoder.take(MAX_SEGMENT_BYTES).read_to_end(&mut uncompressed).map_err(corruption_error)?;

    let (header, lines) =
        uncompressed.split_at(uncompressed.iter().take_while(|byte| **byte != b'\n').count());
    let header: SegmentHeader = serde_json::from_slice(header).map_err(corruption_error)?;
    if header.format != FORMAT_VERSION {
        return Err(SegmentError::Format(header.format));
    }
    if header.key != key {
        return Err(corruption_error(format!(
            "it was written as `{:.200}`",
            header.key.escape_debug()
        )));
    }

    let entries = serde_json::Deserializer::from_slice(lines).into_iter();
    let entries: Vec<RecordEntry> = entries.collect::<Result<_, _>>().map_err(corruption_error)?;
    if entries.len() != header.records {
        return Err(corruption_error(format!(
            "{} records, expected {}",
            entries.len(),
            header.records
        )));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_round_trips_and_corruption_never_yields_wrong_records() {
        let entry = |(version, json): (u64, &str)| RecordEntry {
            kind: "job".into(),
            id: format!("a\n\"{version}"),
            version,
            record: RawValue::from_string(json.into()).ok(),
        };
        let entries = [(1, r#"{"loss":1e-7,"text":"\n"}"#), (2, ""), (3, "{\n}")].map(entry);
        let key = segment_key("c", 7, "ab");
        assert_eq!(parse_last_batch(&key), Some(7));

        let bytes = encode(&key, &entries).expect("encodes");
        let read = |bytes: &[u8]| decode(&key, bytes).map(|entries| format!("{entries:?}"));
        let expected = format!("{entries:?}");
        assert_eq!(read(&bytes).expect("intact"), expected);

        for index in 0..bytes.len() {
            assert!(read(&bytes[..index]).is_err(), "accepted {index} bytes");
            for bit in 0..8 {
                let mut corrupted_bytes = bytes.clone();
                corrupted_bytes[index] ^= 1 << bit;
                assert!(
                    read(&corrupted_bytes).ok().is_none_or(|decoded| decoded == expected),
                    "{index}"
                );
            }
        }

        let wrong_key_error = decode("records/c/other", &bytes).expect_err("another key");
        assert!(wrong_key_error.to_string().contains("it was written as"), "{wrong_key_error}");

        let newer_segment = zstd::encode_all(&b"{\"format\":2}\n"[..], 0).expect("compresses");
        assert!(matches!(read(&newer_segment), Err(SegmentError::Format(2))));
    }
}
