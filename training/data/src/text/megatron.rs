//! Megatron-LM's indexed datasets. `NAME.bin` holds nothing but the tokens of all sequences, and
//! `NAME.idx` describes them:
//!
//! ```text
//! magic       9 bytes  "MMIDIDX" 00 00
//! version     u64      1
//! type        u8       the type of a token
//! sequences   u64      how many
//! documents   u64      how many
//! each sequence's length in tokens (i32), then each one's byte offset (i64), then each document's
//! first sequence (i64)
//! ```
//! Numbers are little-endian. Source: `megatron/core/datasets/indexed_dataset.py`.

use std::ops::Range;

pub(crate) const MAGIC: [u8; 9] = *b"MMIDIDX\0\0";
const HEADER_BYTES: u64 = 34;
const VERSION: u64 = 1;

/// The header of an `.idx` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexHeader {
    pub(crate) token_bytes: usize,
    /// At least 1.
    sequences: u64,
}

impl IndexHeader {
    /// Parses the first bytes of an index whose total size is `file_bytes`.
    pub(crate) fn parse(head: &[u8], file_bytes: u64) -> Result<Self, String> {
        if !head.starts_with(&MAGIC) || (head.len() as u64) < HEADER_BYTES {
            return Err("is not a complete Megatron index: copy or create it again".into());
        }

        let version = little_endian(&head[9..17]);
        if version != VERSION {
            return Err(format!("Megatron index version {version}, expected {VERSION}"));
        }
        let token_bytes = match head[17] {
            // uint8 and int8
            1 | 2 => 1,
            // int16 and uint16
            3 | 8 => 2,
            // int32
            4 => 4,
            // int64
            5 => 8,
            code => return Err(format!("has values of type {code}, expected integer tokens")),
        };

        let sequences = little_endian(&head[18..26]);
        let documents = little_endian(&head[26..34]);
        let expected_bytes =
            u128::from(HEADER_BYTES) + 12 * u128::from(sequences) + 8 * u128::from(documents);
        if u128::from(file_bytes) < expected_bytes {
            return Err(format!(
                "has {file_bytes} bytes, but its header declares {expected_bytes}: is the copy complete?"
            ));
        }
        if sequences == 0 {
            return Err("lists no sequences: remove it and its .bin file".into());
        }
        Ok(Self { token_bytes, sequences })
    }

    /// Returns where the index stores the length and the offset of the last sequence.
    pub(crate) fn last_sequence_fields(&self) -> [Range<u64>; 2] {
        let lengths_end = HEADER_BYTES + 4 * self.sequences;
        let offsets_end = lengths_end + 8 * self.sequences;
        [lengths_end - 4..lengths_end, offsets_end - 8..offsets_end]
    }

    /// Returns the size of the `.bin` file, given the contents of [`Self::last_sequence_fields`].
    pub(crate) fn data_bytes(&self, length: &[u8], offset: &[u8]) -> u64 {
        little_endian(offset).saturating_add(little_endian(length) * self.token_bytes as u64)
    }
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}
