//! The wire format between ranks: each frame is a 64-byte header followed by a payload.
//!
//! ```text
//!  0 magic  4 version  5 kind  6 phase          8 generation  16 group  24 call number
//! 32 call (operation, element, reduction, zero, detail, count)   48 payload bytes   56 checksum
//! ```
//! Integers are little-endian, and the payload is the raw bytes of the elements. The receiver
//! checks the payload length before it allocates. The checksum covers only the header, so that a
//! misaligned header, or bytes from an unrelated process, are detected before any field is used.

use api_job::{Generation, Name, Rank};

use crate::call::{CALL_BYTES, CallSignature, NumberedCall, Operation};

pub(crate) const HEADER_BYTES: usize = 64;
/// Payload limit of a data frame: 16 times the largest expected gradient chunk, and small enough
/// that `usize` arithmetic cannot overflow.
pub(crate) const MAX_DATA_BYTES: u64 = 1 << 40;
/// Payload limit of a control frame. The largest such payload is an error message.
pub(crate) const MAX_CONTROL_BYTES: usize = 1024;
const MAGIC: [u8; 4] = *b"CHRT";
const VERSION: u8 = 2;

/// The frame type, stored in byte 5 of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum FrameKind {
    /// Carries the elements of a call.
    Data = 1,
    /// A failure notice: the two ranks made different calls. The payload is the receiver's call.
    Mismatch = 2,
    /// A failure notice. The payload is the rank that caused the failure, and the error message.
    Failed = 3,
    /// The sender is blocked in this call; the payload says which data frame it waits for.
    Waiting = 4,
    /// The sender leaves the group; no frame follows.
    Leave = 5,
    /// Carries part of a data frame's payload, when that payload is split across several TCP
    /// connections.
    Stripe = 6,
}

/// A decoded header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub kind: FrameKind,
    /// The index of the exchange within the call.
    pub phase: u16,
    pub site: NumberedCall,
    pub payload_bytes: u64,
}

/// Encodes and validates the frames of one group and generation (launch of the job).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameCodec {
    pub generation: Generation,
    pub group_id: u64,
}

/// The reason why received bytes are not a valid frame for this group.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("found `{found:02x?}` where a frame begins, expected `{expected:02x?}`", expected = MAGIC)]
    Magic { found: [u8; 4] },
    #[error(
        "found protocol version {found}, expected {expected}: all ranks must run the same release",
        expected = VERSION
    )]
    Version { found: u8 },
    #[error("the header's checksum is wrong")]
    Checksum,
    #[error("generation {found}, expected {expected}")]
    Generation { found: Generation, expected: Generation },
    #[error("the frame belongs to another group")]
    Group,
    #[error("unknown frame kind {0}")]
    Kind(u8),
    #[error("the header refers to an unknown call")]
    Call,
    #[error("a part of a payload does not belong to the frame on the first stream")]
    Stripe,
    #[error("a payload of {found} bytes was announced, at most {max_bytes} are allowed")]
    Payload { found: u64, max_bytes: u64 },
}

/// Computes an ID that all ranks of a group agree on, and that differs between groups.
pub(crate) fn compute_group_id(job: &Name, group: &str, world_size: u32) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for text in [job.as_str(), group] {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    }
    hasher.update(&world_size.to_le_bytes());
    hash_prefix_u64(hasher.finalize())
}

/// Reads the first eight bytes of a hash as a little-endian integer.
pub(crate) fn hash_prefix_u64(hash: blake3::Hash) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *hash.as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

fn read_u64_at(bytes: &[u8; HEADER_BYTES], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(number)
}

impl FrameCodec {
    pub(crate) fn encode(&self, header: &FrameHeader) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = header.kind as u8;
        bytes[6..8].copy_from_slice(&header.phase.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.generation.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.group_id.to_le_bytes());
        bytes[24..32].copy_from_slice(&header.site.number.to_le_bytes());
        bytes[32..48].copy_from_slice(&header.site.call.encode());
        bytes[48..56].copy_from_slice(&header.payload_bytes.to_le_bytes());

        let checksum = hash_prefix_u64(blake3::hash(&bytes[..56]));
        bytes[56..64].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(&self, bytes: &[u8; HEADER_BYTES]) -> Result<FrameHeader, FrameError> {
        let [a, b, c, d, version, kind, phase_low, phase_high, ..] = *bytes;
        if [a, b, c, d] != MAGIC {
            return Err(FrameError::Magic { found: [a, b, c, d] });
        }
        if version != VERSION {
            return Err(FrameError::Version { found: version });
        }
        if read_u64_at(bytes, 56) != hash_prefix_u64(blake3::hash(&bytes[..56])) {
            return Err(FrameError::Checksum);
        }

        let generation = Generation(read_u64_at(bytes, 8));
        if generation != self.generation {
            let expected = self.generation;
            return Err(FrameError::Generation { found: generation, expected });
        }
        if read_u64_at(bytes, 16) != self.group_id {
            return Err(FrameError::Group);
        }

        let kind = [
            FrameKind::Data,
            FrameKind::Mismatch,
            FrameKind::Failed,
            FrameKind::Waiting,
            FrameKind::Leave,
            FrameKind::Stripe,
        ]
        .into_iter()
        .find(|candidate| *candidate as u8 == kind)
        .ok_or(FrameError::Kind(kind))?;

        let mut call = [0; CALL_BYTES];
        call.copy_from_slice(&bytes[32..48]);
        let call = CallSignature::decode(&call).ok_or(FrameError::Call)?;

        let payload_bytes = read_u64_at(bytes, 48);
        let max_bytes = match kind {
            FrameKind::Data | FrameKind::Stripe => MAX_DATA_BYTES,
            _ => MAX_CONTROL_BYTES as u64,
        };
        if payload_bytes > max_bytes {
            return Err(FrameError::Payload { found: payload_bytes, max_bytes });
        }

        let numbered_call = NumberedCall { call, number: read_u64_at(bytes, 24) };
        let phase = u16::from_le_bytes([phase_low, phase_high]);
        Ok(FrameHeader { kind, phase, site: numbered_call, payload_bytes })
    }

    /// Encodes a control frame, truncating the payload to the size limit.
    pub(crate) fn encode_control(
        &self,
        kind: FrameKind,
        numbered_call: NumberedCall,
        payload: &[u8],
    ) -> Vec<u8> {
        let payload = &payload[..payload.len().min(MAX_CONTROL_BYTES)];
        let header = FrameHeader {
            kind,
            phase: 0,
            site: numbered_call,
            payload_bytes: payload.len() as u64,
        };
        let mut frame = self.encode(&header).to_vec();
        frame.extend_from_slice(payload);
        frame
    }
}

/// Encodes a failure notice. `culprit` is `None` if the sender itself caused the failure.
pub(crate) fn encode_failure_notice(
    codec: &FrameCodec,
    culprit: Option<Rank>,
    text: &str,
) -> Vec<u8> {
    // `u32::MAX` encodes `None`.
    let mut payload = culprit.map_or(u32::MAX, |rank| rank.0).to_le_bytes().to_vec();
    payload.extend_from_slice(text.as_bytes());
    // A failure notice belongs to no call, so the header gets a placeholder.
    let numbered_call =
        NumberedCall { call: CallSignature::without_data(Operation::Leave), number: 0 };
    codec.encode_control(FrameKind::Failed, numbered_call, &payload)
}

/// Decodes the payload written by [`encode_failure_notice`].
pub(crate) fn decode_failure_notice(payload: &[u8]) -> (Option<Rank>, String) {
    let Some((culprit, text)) = payload.split_first_chunk::<4>() else {
        return (None, "it gave no reason".to_owned());
    };
    let culprit = Some(u32::from_le_bytes(*culprit)).filter(|rank| *rank != u32::MAX);
    (culprit.map(Rank), String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips_and_detects_every_bit_flip() {
        let codec = FrameCodec { generation: Generation(7), group_id: 99 };
        let numbered_call =
            NumberedCall { call: CallSignature::without_data(Operation::Barrier), number: 12 };
        let header =
            FrameHeader { kind: FrameKind::Data, phase: 1, site: numbered_call, payload_bytes: 0 };
        let bytes = codec.encode(&header);
        assert_eq!(codec.decode(&bytes), Ok(header));

        for bit in 0..HEADER_BYTES * 8 {
            let mut corrupted_bytes = bytes;
            corrupted_bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(codec.decode(&corrupted_bytes).is_err(), "bit {bit} was not noticed");
        }
    }

    #[test]
    fn rejects_foreign_frames_and_oversized_payloads() {
        let codec = FrameCodec { generation: Generation(7), group_id: 99 };
        let numbered_call =
            NumberedCall { call: CallSignature::without_data(Operation::Barrier), number: 0 };
        let header = |kind, payload_bytes| FrameHeader {
            kind,
            phase: 0,
            site: numbered_call,
            payload_bytes,
        };

        let stale_codec = FrameCodec { generation: Generation(6), ..codec };
        assert_eq!(
            codec.decode(&stale_codec.encode(&header(FrameKind::Data, 0))),
            Err(FrameError::Generation { found: Generation(6), expected: Generation(7) })
        );

        let other_group_codec = FrameCodec { group_id: 98, ..codec };
        assert_eq!(
            codec.decode(&other_group_codec.encode(&header(FrameKind::Data, 0))),
            Err(FrameError::Group)
        );

        for (kind, max_bytes) in
            [(FrameKind::Data, MAX_DATA_BYTES), (FrameKind::Failed, MAX_CONTROL_BYTES as u64)]
        {
            for found in [max_bytes + 1, u64::MAX] {
                let bytes = codec.encode(&header(kind, found));
                assert_eq!(codec.decode(&bytes), Err(FrameError::Payload { found, max_bytes }));
            }
        }
    }
}
