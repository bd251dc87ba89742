//! The format of a snapshot: a version byte and the compressed records.
//!
//! A snapshot is sent in one Raft message. This is possible because records are small (a few KiB per job).

use std::io::Read;

use coordinator_core::Records;

/// The limit on a compressed snapshot, enough for a few hundred thousand records.
pub(super) const MAX_SNAPSHOT_BYTES: usize = 64 << 20;
const MAX_UNCOMPRESSED_BYTES: usize = 512 << 20;
/// zstd's default level.
const COMPRESSION_LEVEL: i32 = 3;
/// The format version, stored in the first byte.
const VERSION: u8 = 1;

/// A snapshot cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotError {
    /// The snapshot exceeds a size limit.
    #[error("the {what} snapshot has {found} bytes, expected at most {expected}")]
    TooLarge { what: &'static str, found: usize, expected: usize },
    /// The snapshot has a different format version.
    #[error("snapshot has format version {found:?}, expected {VERSION}: run a newer `cluster`")]
    Version { found: Option<u8> },
    /// The compressor or decompressor failed.
    #[error("snapshot is damaged: {0}")]
    Compression(#[from] std::io::Error),
    /// The records inside do not decode.
    #[error(transparent)]
    Records(#[from] coordinator_core::DecodeError),
}

fn check_size(what: &'static str, found: usize, expected: usize) -> Result<(), SnapshotError> {
    (found <= expected).then_some(()).ok_or(SnapshotError::TooLarge { what, found, expected })
}

/// Compresses the records.
pub(super) fn pack(records: &Records) -> Result<Vec<u8>, SnapshotError> {
    let encoded_records = records.snapshot();
    check_size("uncompressed", encoded_records.len(), MAX_UNCOMPRESSED_BYTES)?;
    let mut snapshot_bytes = vec![VERSION];
    zstd::stream::copy_encode(encoded_records.as_slice(), &mut snapshot_bytes, COMPRESSION_LEVEL)?;
    check_size("compressed", snapshot_bytes.len(), MAX_SNAPSHOT_BYTES)?;
    Ok(snapshot_bytes)
}

/// Decodes the output of [`pack`].
pub(super) fn unpack(snapshot_bytes: &[u8]) -> Result<Records, SnapshotError> {
    Ok(Records::restore(&decompress(snapshot_bytes)?)?)
}

/// Returns the encoded records in a snapshot.
pub(super) fn decompress(snapshot_bytes: &[u8]) -> Result<Vec<u8>, SnapshotError> {
    check_size("compressed", snapshot_bytes.len(), MAX_SNAPSHOT_BYTES)?;
    let Some((&VERSION, compressed)) = snapshot_bytes.split_first() else {
        return Err(SnapshotError::Version { found: snapshot_bytes.first().copied() });
    };

    let mut encoded_records = Vec::new();
    let decoder = zstd::stream::Decoder::new(compressed)?;
    decoder.take(MAX_UNCOMPRESSED_BYTES as u64 + 1).read_to_end(&mut encoded_records)?;
    check_size("uncompressed", encoded_records.len(), MAX_UNCOMPRESSED_BYTES)?;
    Ok(encoded_records)
}

#[cfg(test)]
mod tests {
    use coordinator_core::{RecordKey, RecordWrite, Transaction};

    use super::*;

    #[test]
    fn snapshot_round_trips_and_corruption_is_an_error() {
        let mut records = Records::default();
        for index in 1..=50_u64 {
            let key = RecordKey { kind: "job".into(), id: format!("j{index}") };
            let json = format!("{{\"n\":{index}}}").into_bytes();
            let transaction = Transaction {
                request_id: format!("r{index}"),
                writes: vec![RecordWrite::Put { key, json }],
                ..Transaction::default()
            };
            records.apply(index, &transaction);
        }

        let snapshot_bytes = pack(&records).expect("small");
        assert_eq!(unpack(&snapshot_bytes).expect("intact").snapshot(), records.snapshot());

        for truncated_len in [0, 1, snapshot_bytes.len() / 2, snapshot_bytes.len() - 1] {
            assert!(
                unpack(&snapshot_bytes[..truncated_len]).is_err(),
                "accepted {truncated_len} of {} bytes",
                snapshot_bytes.len()
            );
        }

        let mut newer_snapshot = snapshot_bytes.clone();
        newer_snapshot[0] = 9;
        let text = unpack(&newer_snapshot).expect_err("another version").to_string();
        assert!(text.contains('9') && text.contains("newer"), "{text}");
    }
}
