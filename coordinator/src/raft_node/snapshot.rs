//! The format of a snapshot: a version byte and the compressed records.
//!
//! A snapshot is sent in one Raft message. This is possible because records are small (a few KiB per job).

use std::io::Read;

use coordinator_core::Records;

/// The limit on a compressed snapshot, enough for a few hundred thousand records.
pub(super) const SNAPSHOT_BYTES_MAX: usize = 64 << 20;
const RECORDS_BYTES_MAX: usize = 512 << 20;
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
    let plain = records.snapshot();
    check_size("uncompressed", plain.len(), RECORDS_BYTES_MAX)?;
    let mut packed = vec![VERSION];
    zstd::stream::copy_encode(plain.as_slice(), &mut packed, COMPRESSION_LEVEL)?;
    check_size("compressed", packed.len(), SNAPSHOT_BYTES_MAX)?;
    Ok(packed)
}

/// Decodes the output of [`pack`].
pub(super) fn unpack(packed: &[u8]) -> Result<Records, SnapshotError> {
    Ok(Records::restore(&decompress(packed)?)?)
}

/// Returns the encoded records in a snapshot.
pub(super) fn decompress(packed: &[u8]) -> Result<Vec<u8>, SnapshotError> {
    check_size("compressed", packed.len(), SNAPSHOT_BYTES_MAX)?;
    let Some((&VERSION, compressed)) = packed.split_first() else {
        return Err(SnapshotError::Version { found: packed.first().copied() });
    };

    let mut plain = Vec::new();
    let decoder = zstd::stream::Decoder::new(compressed)?;
    decoder.take(RECORDS_BYTES_MAX as u64 + 1).read_to_end(&mut plain)?;
    check_size("uncompressed", plain.len(), RECORDS_BYTES_MAX)?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use coordinator_core::{RecordKey, Transaction, Write};

    use super::*;

    #[test]
    fn what_is_packed_unpacks_and_damage_is_an_error() {
        let mut records = Records::default();
        for index in 1..=50_u64 {
            let key = RecordKey { kind: "job".into(), id: format!("j{index}") };
            let json = format!("{{\"n\":{index}}}").into_bytes();
            let transaction = Transaction {
                request_id: format!("r{index}"),
                writes: vec![Write::Put { key, json }],
                ..Transaction::default()
            };
            records.apply(index, &transaction);
        }

        let packed = pack(&records).expect("small");
        assert_eq!(unpack(&packed).expect("intact").snapshot(), records.snapshot());

        for cut in [0, 1, packed.len() / 2, packed.len() - 1] {
            assert!(unpack(&packed[..cut]).is_err(), "accepted {cut} of {} bytes", packed.len());
        }

        let mut newer = packed.clone();
        newer[0] = 9;
        let text = unpack(&newer).expect_err("another version").to_string();
        assert!(text.contains('9') && text.contains("newer"), "{text}");
    }
}
