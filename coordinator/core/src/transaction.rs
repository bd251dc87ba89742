//! Transactions: lists of record changes, with preconditions and a request id.
//!
//! Every Raft log entry is a transaction. The leader makes all decisions before it proposes one,
//! and a transaction never contains a secret.

use std::fmt;
use std::ops::RangeInclusive;

use api::records::RecordRef;
use bincode::{Decode, Encode};

/// Maximum size of an encoded transaction. The largest item that a transaction holds is a job file,
/// of at most 1 MiB.
pub const MAX_TRANSACTION_BYTES: usize = 4 << 20;

/// Longest request id, in bytes.
pub const MAX_REQUEST_ID_BYTES: usize = 128;

/// First byte of an encoded transaction, and of a snapshot.
pub const ENCODING_VERSION: u8 = 3;
/// The versions that can be decoded. Versions 2 and 3 have the same encoding. The number was raised
/// so that older releases, which cannot see archived records, reject our data.
pub const SUPPORTED_VERSIONS: RangeInclusive<u8> = 2..=ENCODING_VERSION;

/// The key of a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RecordKey {
    /// The record kind, from `api::records::KIND_…`.
    pub kind: String,
    /// The id, unique within the kind.
    pub id: String,
}

impl RecordKey {
    /// Returns the key of the record with this `kind` and `id`.
    pub fn new(kind: impl Into<String>, id: impl Into<String>) -> Self {
        Self { kind: kind.into(), id: id.into() }
    }
}

impl From<&RecordRef> for RecordKey {
    fn from(reference: &RecordRef) -> Self {
        Self::new(&reference.kind, &reference.id)
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.id)
    }
}

/// A condition that must hold for a transaction to commit.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Precondition {
    /// There is no such record.
    Absent(RecordKey),
    /// The record exists and was last written at this version.
    VersionIs(RecordKey, u64),
}

/// A change to one record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RecordWrite {
    /// Creates or replaces a record.
    Put {
        /// The record.
        key: RecordKey,
        /// The new content, as JSON. Empty content deletes the record and leaves a tombstone.
        json: Vec<u8>,
    },
    /// Deletes a record, if it exists.
    Delete {
        /// The record.
        key: RecordKey,
    },
    /// Removes an already archived record or tombstone from Raft. Readers see no change.
    Evict {
        /// The record.
        key: RecordKey,
    },
}

impl RecordWrite {
    /// Returns whether this write deletes the record.
    pub fn is_delete(&self) -> bool {
        match self {
            Self::Put { json, .. } => json.is_empty(),
            Self::Delete { .. } => true,
            Self::Evict { .. } => false,
        }
    }

    /// Returns the approximate encoded size, in bytes.
    pub fn approximate_size(&self) -> usize {
        let json_bytes = if let Self::Put { json, .. } = self { json.len() } else { 0 };
        self.key().kind.len() + self.key().id.len() + json_bytes
    }

    /// Returns the key of the changed record.
    pub fn key(&self) -> &RecordKey {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Evict { key } => key,
        }
    }
}

/// Changes that are made together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Transaction {
    /// The request id. A second transaction with the same id changes nothing and gets the result of
    /// the first. An empty id is not remembered.
    pub request_id: String,
    /// The record to return in response to the request.
    pub subject: Option<RecordKey>,
    /// All conditions must hold.
    pub preconditions: Vec<Precondition>,
    /// The changes, in order.
    pub writes: Vec<RecordWrite>,
}

/// An error from decoding stored data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// There is no data.
    #[error("the {data_name} is empty")]
    Empty {
        /// The type of data being decoded.
        data_name: &'static str,
    },
    /// The data has an unsupported format version.
    #[error(
        "the {data_name} has format version {found}, expected {expected}: run a newer `cluster`"
    )]
    Version {
        /// The type of data being decoded.
        data_name: &'static str,
        /// The version of the data.
        found: u8,
        /// The version that this binary can read.
        expected: u8,
    },
    /// The data exceeds the size limit.
    #[error("the {data_name} has {found} bytes, expected at most {expected}")]
    TooLarge {
        /// The type of data being decoded.
        data_name: &'static str,
        /// The size of the data, in bytes.
        found: usize,
        /// The limit.
        expected: usize,
    },
    /// The data is corrupt.
    #[error("the {data_name} is damaged: {message}")]
    Malformed {
        /// The type of data being decoded.
        data_name: &'static str,
        /// The decoder's error message.
        message: String,
    },
}

/// Returns the bincode configuration. The size limit turns a corrupt length into an error instead
/// of a huge allocation.
pub(crate) const fn bincode_config() -> bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<MAX_TRANSACTION_BYTES>,
> {
    bincode::config::standard().with_limit::<MAX_TRANSACTION_BYTES>()
}

/// Appends the encoded value to `bytes`.
pub(crate) fn encode_into<T: Encode>(value: &T, bytes: &mut Vec<u8>) {
    let encoded = bincode::encode_to_vec(value, bincode_config());
    bytes.extend(encoded.expect("strings, numbers and lists of them always encode into memory"));
}

/// Reads one value from the front of `bytes` and moves past it.
pub(crate) fn decode_from<T: Decode<()>>(
    bytes: &mut &[u8],
    data_name: &'static str,
) -> Result<T, DecodeError> {
    let malformed = |error: bincode::error::DecodeError| DecodeError::Malformed {
        data_name,
        message: error.to_string(),
    };
    let (value, bytes_read) =
        bincode::decode_from_slice(bytes, bincode_config()).map_err(malformed)?;
    *bytes = &bytes[bytes_read..];
    Ok(value)
}

/// Checks the version byte and moves past it.
pub(crate) fn expect_version(
    bytes: &mut &[u8],
    data_name: &'static str,
    expected: RangeInclusive<u8>,
) -> Result<(), DecodeError> {
    let (&found, rest) = bytes.split_first().ok_or(DecodeError::Empty { data_name })?;
    if !expected.contains(&found) {
        return Err(DecodeError::Version { data_name, found, expected: *expected.end() });
    }
    *bytes = rest;
    Ok(())
}

/// Rejects trailing data after the last value.
pub(crate) fn expect_end(bytes: &[u8], data_name: &'static str) -> Result<(), DecodeError> {
    if bytes.is_empty() {
        return Ok(());
    }
    let message = format!("{} unexpected trailing bytes", bytes.len());
    Err(DecodeError::Malformed { data_name, message })
}

impl Transaction {
    /// Encodes the transaction, prefixed with the format version.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![ENCODING_VERSION];
        encode_into(self, &mut bytes);
        bytes
    }

    /// Decodes the output of [`Transaction::encode`].
    ///
    /// # Errors
    /// If the data is empty, too large, damaged or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const DATA_NAME: &str = "transaction";
        if bytes.len() > MAX_TRANSACTION_BYTES {
            let found = bytes.len();
            let expected = MAX_TRANSACTION_BYTES;
            return Err(DecodeError::TooLarge { data_name: DATA_NAME, found, expected });
        }

        let mut rest = bytes;
        expect_version(&mut rest, DATA_NAME, SUPPORTED_VERSIONS)?;
        let transaction = decode_from(&mut rest, DATA_NAME)?;
        expect_end(rest, DATA_NAME)?;
        Ok(transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_transaction() -> Transaction {
        let key = RecordKey::new("job", "digits");
        Transaction {
            request_id: "r1".into(),
            subject: Some(key.clone()),
            preconditions: vec![
                Precondition::Absent(key.clone()),
                Precondition::VersionIs(RecordKey::new("model", "m"), 300),
            ],
            writes: vec![
                RecordWrite::Put { key: key.clone(), json: b"{}".to_vec() },
                RecordWrite::Delete { key },
            ],
        }
    }

    #[test]
    fn encoding_round_trips() {
        let bytes = sample_transaction().encode();
        assert_eq!(Transaction::decode(&bytes), Ok(sample_transaction()));
        // Version 2 is accepted too.
        assert_eq!(Transaction::decode(&[&[2], &bytes[1..]].concat()), Ok(sample_transaction()));
    }

    #[test]
    fn truncation_is_rejected_and_bit_flips_do_not_panic() {
        let bytes = sample_transaction().encode();
        for length in 0..bytes.len() {
            assert!(Transaction::decode(&bytes[..length]).is_err(), "accepted {length} bytes");
        }

        for index in 0..bytes.len() {
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[index] ^= 1 << bit;
                // Some flips give another valid transaction; none may panic or allocate wildly.
                let _ = Transaction::decode(&damaged);
            }
        }

        let mut with_trailing_byte = bytes.clone();
        with_trailing_byte.push(0);
        let error = Transaction::decode(&with_trailing_byte).expect_err("accepted a byte too many");
        assert_eq!(error.to_string(), "the transaction is damaged: 1 unexpected trailing bytes");
    }

    #[test]
    fn a_wrong_length_is_an_error() {
        // Version, empty request id, no subject, then a precondition count of 2^63. 253 is
        // bincode's prefix for a 64-bit integer.
        let mut bytes = vec![ENCODING_VERSION, 0, 0, 253];
        bytes.extend((1u64 << 63).to_le_bytes());
        assert!(matches!(Transaction::decode(&bytes), Err(DecodeError::Malformed { .. })));

        let version_error = Transaction::decode(&[9, 0, 0, 0]).expect_err("another version");
        assert!(
            version_error.to_string().contains("format version 9, expected 3"),
            "{version_error}"
        );
        assert!(matches!(Transaction::decode(&[]), Err(DecodeError::Empty { .. })));
    }
}
