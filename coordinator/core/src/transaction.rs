//! Transactions: lists of record changes, with preconditions and a request id.
//!
//! Every Raft log entry is a transaction. The leader makes all decisions before it proposes one,
//! and a transaction never contains a secret.

use std::fmt;
use std::ops::RangeInclusive;

use api::records::Reference;
use bincode::{Decode, Encode};

/// Largest encoded transaction. Its largest part is a job file, which has at most 1 MiB.
pub const TRANSACTION_BYTES_MAX: usize = 4 << 20;

/// Longest request id, in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 128;

/// First byte of an encoded transaction, and of a snapshot.
pub const VERSION: u8 = 3;
/// Version 2 has the same encoding. The version was raised so that the older release, which would
/// miss archived records, rejects our data.
pub const VERSIONS_READ: RangeInclusive<u8> = 2..=VERSION;

/// The key of a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct RecordKey {
    /// One of `api::records::KIND_…`.
    pub kind: String,
    /// Unique within the kind.
    pub id: String,
}

impl RecordKey {
    /// Returns the key of the record with this `kind` and `id`.
    pub fn new(kind: impl Into<String>, id: impl Into<String>) -> Self {
        Self { kind: kind.into(), id: id.into() }
    }
}

impl From<&Reference> for RecordKey {
    fn from(reference: &Reference) -> Self {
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
pub enum Write {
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

impl Write {
    /// Returns whether this write deletes the record.
    pub fn deletes(&self) -> bool {
        match self {
            Self::Put { json, .. } => json.is_empty(),
            Self::Delete { .. } => true,
            Self::Evict { .. } => false,
        }
    }

    /// Returns the approximate encoded size, in bytes.
    pub fn bytes(&self) -> usize {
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
    pub writes: Vec<Write>,
}

/// An error from decoding stored data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// There is no data.
    #[error("the {what} is empty")]
    Empty {
        /// The type of data being decoded.
        what: &'static str,
    },
    /// The data has an unsupported format version.
    #[error("the {what} has format version {found}, expected {expected}: run a newer `cluster`")]
    Version {
        /// The type of data being decoded.
        what: &'static str,
        /// The version of the data.
        found: u8,
        /// The version that this binary can read.
        expected: u8,
    },
    /// The data exceeds the size limit.
    #[error("the {what} has {found} bytes, expected at most {expected}")]
    TooLarge {
        /// The type of data being decoded.
        what: &'static str,
        /// The size of the data, in bytes.
        found: usize,
        /// The limit.
        expected: usize,
    },
    /// The data is corrupt.
    #[error("the {what} is damaged: {message}")]
    Malformed {
        /// The type of data being decoded.
        what: &'static str,
        /// The decoder's error message.
        message: String,
    },
}

/// Returns the bincode configuration. The size limit turns a corrupt length into an error instead
/// of a huge allocation.
pub(crate) const fn encoding() -> bincode::config::Configuration<
    bincode::config::LittleEndian,
    bincode::config::Varint,
    bincode::config::Limit<TRANSACTION_BYTES_MAX>,
> {
    bincode::config::standard().with_limit::<TRANSACTION_BYTES_MAX>()
}

/// Appends the encoded value to `bytes`.
pub(crate) fn encode_into<T: Encode>(value: &T, bytes: &mut Vec<u8>) {
    let encoded = bincode::encode_to_vec(value, encoding());
    bytes.extend(encoded.expect("strings, numbers and lists of them always encode into memory"));
}

/// Reads one value from the front of `bytes` and moves past it.
pub(crate) fn decode_from<T: Decode<()>>(
    bytes: &mut &[u8],
    what: &'static str,
) -> Result<T, DecodeError> {
    let malformed =
        |e: bincode::error::DecodeError| DecodeError::Malformed { what, message: e.to_string() };
    let (value, used) = bincode::decode_from_slice(bytes, encoding()).map_err(malformed)?;
    *bytes = &bytes[used..];
    Ok(value)
}

/// Checks the version byte and moves past it.
pub(crate) fn expect_version(
    bytes: &mut &[u8],
    what: &'static str,
    expected: RangeInclusive<u8>,
) -> Result<(), DecodeError> {
    let (&found, rest) = bytes.split_first().ok_or(DecodeError::Empty { what })?;
    if !expected.contains(&found) {
        return Err(DecodeError::Version { what, found, expected: *expected.end() });
    }
    *bytes = rest;
    Ok(())
}

/// Refuses data after the last value.
pub(crate) fn expect_end(bytes: &[u8], what: &'static str) -> Result<(), DecodeError> {
    if bytes.is_empty() {
        return Ok(());
    }
    let message = format!("{} bytes follow its end", bytes.len());
    Err(DecodeError::Malformed { what, message })
}

impl Transaction {
    /// Encodes the transaction, prefixed with the format version.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        encode_into(self, &mut bytes);
        bytes
    }

    /// Decodes the output of [`Transaction::encode`].
    ///
    /// # Errors
    /// If the data is empty, too large, damaged or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "transaction";
        if bytes.len() > TRANSACTION_BYTES_MAX {
            let (found, expected) = (bytes.len(), TRANSACTION_BYTES_MAX);
            return Err(DecodeError::TooLarge { what: WHAT, found, expected });
        }

        let mut rest = bytes;
        expect_version(&mut rest, WHAT, VERSIONS_READ)?;
        let transaction = decode_from(&mut rest, WHAT)?;
        expect_end(rest, WHAT)?;
        Ok(transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Transaction {
        let key = RecordKey::new("job", "digits");
        Transaction {
            request_id: "r1".into(),
            subject: Some(key.clone()),
            preconditions: vec![
                Precondition::Absent(key.clone()),
                Precondition::VersionIs(RecordKey::new("model", "m"), 300),
            ],
            writes: vec![
                Write::Put { key: key.clone(), json: b"{}".to_vec() },
                Write::Delete { key },
            ],
        }
    }

    #[test]
    fn what_is_encoded_reads_back() {
        let bytes = sample().encode();
        assert_eq!(Transaction::decode(&bytes), Ok(sample()));
        assert_eq!(Transaction::decode(&[&[2], &bytes[1..]].concat()), Ok(sample()));
    }

    #[test]
    fn no_cut_or_flipped_byte_panics_and_no_cut_is_accepted() {
        let bytes = sample().encode();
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

        let mut longer = bytes.clone();
        longer.push(0);
        let error = Transaction::decode(&longer).expect_err("accepted a byte too many");
        assert_eq!(error.to_string(), "the transaction is damaged: 1 bytes follow its end");
    }

    #[test]
    fn a_wrong_length_is_an_error() {
        // Version, empty request id, no subject, then "2^63 preconditions".
        let mut bytes = vec![VERSION, 0, 0, 253];
        bytes.extend((1u64 << 63).to_le_bytes());
        assert!(matches!(Transaction::decode(&bytes), Err(DecodeError::Malformed { .. })));

        let newer = Transaction::decode(&[9, 0, 0, 0]).expect_err("another version");
        assert!(newer.to_string().contains("format version 9, expected 3"), "{newer}");
        assert!(matches!(Transaction::decode(&[]), Err(DecodeError::Empty { .. })));
    }
}
