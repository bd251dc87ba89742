//! Segments of records that have ended: JSON lines, compressed with zstd and its checksum.
//!
//! The first line has the format, the segment's own key and the number of records. So an object that was cut, changed or
//! copied from another key is refused. A segment is never changed.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The format that this release writes and reads.
const FORMAT: u32 = 1;
/// Largest segment, before and after compression. Writers stay far below.
pub const SEGMENT_BYTES_MAX: u64 = 128 << 20;

/// One record.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// Its kind.
    pub kind: String,
    /// Its id.
    pub id: String,
    /// The version that it had in Raft.
    #[serde(default)]
    pub version: u64,
    /// The document; absent: the record was deleted.
    pub record: Option<Box<RawValue>>,
}

impl Entry {
    /// About the length of its line.
    pub fn bytes(&self) -> u64 {
        let record = self.record.as_ref().map_or(0, |record| record.get().len());
        (self.kind.len() + self.id.len() + record + 64) as u64
    }
}

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    #[serde(default)]
    key: String,
    #[serde(default)]
    records: usize,
}

/// Why a segment cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SegmentError {
    /// A newer release wrote it.
    #[error("it has format {0}, expected {FORMAT}: run a newer `cluster`")]
    Format(u32),
    /// It is not what was written.
    #[error("it is damaged ({0})")]
    Damaged(String),
}

/// The folder of one cluster's segments.
pub fn folder(cluster: &str) -> String {
    format!("records/{cluster}")
}

/// The key of a segment whose newest batch has the number `last`.
pub fn key(cluster: &str, last: u64, nonce: &str) -> String {
    format!("{}/{last:012}-{nonce}.jsonl.zst", folder(cluster))
}

/// The number in the key of a segment.
pub fn last_of(key: &str) -> Option<u64> {
    key.rsplit_once('/')?.1.split_once('-')?.0.parse().ok()
}

/// The object with which a coordinator shows the others that it has the same store.
pub fn witness(node: api::NodeId) -> String {
    format!("records/coordinators/{node}")
}

/// The content of the object `key`.
///
/// # Errors
/// Only if memory is lacking.
pub fn encode(key: &str, entries: &[Entry]) -> io::Result<Vec<u8>> {
    let mut plain =
        serde_json::to_vec(&Header { format: FORMAT, key: key.into(), records: entries.len() })?;
    for entry in entries {
        plain.push(b'\n');
        serde_json::to_writer(&mut plain, entry)?;
    }
    plain.push(b'\n');
    let mut encoder = zstd::Encoder::new(Vec::new(), 0)?;
    encoder.include_checksum(true)?;
    encoder.write_all(&plain)?;
    encoder.finish()
}

/// Reads what [`encode`] wrote.
///
/// # Errors
/// If it is anything else.
pub fn decode(key: &str, bytes: &[u8]) -> Result<Vec<Entry>, SegmentError> {
    fn damaged(cause: impl ToString) -> SegmentError {
        SegmentError::Damaged(cause.to_string())
    }
    let mut plain = Vec::new();
    let decoder = zstd::Decoder::new(bytes).map_err(damaged)?;
    decoder.take(SEGMENT_BYTES_MAX).read_to_end(&mut plain).map_err(damaged)?;
    let (header, lines) = plain.split_at(plain.iter().take_while(|byte| **byte != b'\n').count());
    let header: Header = serde_json::from_slice(header).map_err(damaged)?;
    if header.format != FORMAT {
        return Err(SegmentError::Format(header.format));
    }
    if header.key != key {
        return Err(damaged(format!("it was written as `{:.200}`", header.key.escape_debug())));
    }
    let entries = serde_json::Deserializer::from_slice(lines).into_iter();
    let entries: Vec<Entry> = entries.collect::<Result<_, _>>().map_err(damaged)?;
    if entries.len() != header.records {
        return Err(damaged(format!("{} records, expected {}", entries.len(), header.records)));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_reads_back_and_no_damage_gives_other_records() {
        let entry = |(version, json): (u64, &str)| Entry {
            kind: "job".into(),
            id: format!("a\n\"{version}"),
            version,
            record: RawValue::from_string(json.into()).ok(),
        };
        let entries = [(1, r#"{"loss":1e-7,"text":"\n"}"#), (2, ""), (3, "{\n}")].map(entry);
        let key = key("c", 7, "ab");
        assert_eq!(last_of(&key), Some(7));
        let bytes = encode(&key, &entries).expect("encodes");
        let read = |bytes: &[u8]| decode(&key, bytes).map(|entries| format!("{entries:?}"));
        let expected = format!("{entries:?}");
        assert_eq!(read(&bytes).expect("intact"), expected);
        for index in 0..bytes.len() {
            assert!(read(&bytes[..index]).is_err(), "accepted {index} bytes");
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[index] ^= 1 << bit;
                assert!(read(&damaged).ok().is_none_or(|found| found == expected), "{index}");
            }
        }
        let moved = decode("records/c/other", &bytes).expect_err("another key");
        assert!(moved.to_string().contains("it was written as"), "{moved}");
        let newer = zstd::encode_all(&b"{\"format\":2}\n"[..], 0).expect("compresses");
        assert!(matches!(read(&newer), Err(SegmentError::Format(2))));
    }
}
