//! The format of shards and models: safetensors, written deterministically.
//!
//! The same tensors always produce the same bytes: names are sorted, and the file contains no job,
//! time or rank. Readers therefore need not parse the header; they compute it from the manifest and
//! compare.

pub(crate) mod crc;
pub(crate) mod manifest;
pub(crate) mod slice;
pub(crate) mod tiles;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::format::slice::Slice;
use crate::format::tiles::CHECKSUM_BYTES;

/// Longest header that the `safetensors` crate accepts.
pub(crate) const MAX_HEADER_BYTES: usize = 100_000_000;
/// Far longer than any real parameter name.
const MAX_NAME_BYTES: usize = 1024;
/// The maximum number of dimensions that tensor libraries support.
pub(crate) const MAX_DIMENSIONS: usize = 16;
/// Name of the last entry in a file, which holds the checksums of the other tensors.
const CHECKSUMS_ENTRY_NAME: &str = "__crc32c__";

// Tensors are copied from memory unchanged, and safetensors is little-endian.
const _: () = assert!(cfg!(target_endian = "little"));

/// A whole tensor in memory.
#[derive(Clone, Copy, Debug)]
pub struct TensorRef<'a> {
    /// Unique within the checkpoint, such as `model.head.weight`.
    pub name: &'a str,
    /// Extent per dimension; empty for a scalar.
    pub shape: &'a [usize],
    /// The elements in row-major order.
    pub data: &'a [f32],
}

/// A part of a tensor in memory.
#[derive(Clone, Debug)]
pub struct TensorPiece<'a> {
    /// The tensor's name, unique within the checkpoint.
    pub name: &'a str,
    /// Type of its elements.
    pub dtype: Dtype,
    /// Extent of the whole tensor per dimension; empty for a scalar.
    pub shape: Vec<u64>,
    /// The position of the part.
    pub slice: Slice,
    /// The part's elements, row-major, little-endian.
    pub data: &'a [u8],
}

impl<'a> From<&TensorRef<'a>> for TensorPiece<'a> {
    fn from(tensor: &TensorRef<'a>) -> Self {
        let shape: Vec<u64> = tensor.shape.iter().map(|extent| *extent as u64).collect();
        let slice = Slice::whole(&shape);
        let data = bytemuck::cast_slice(tensor.data);
        Self { name: tensor.name, dtype: Dtype::F32, shape, slice, data }
    }
}

/// A tensor's element type, little-endian. The names match safetensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dtype {
    /// IEEE 754 double precision.
    F64,
    /// IEEE 754 single precision.
    F32,
    /// IEEE 754 half precision.
    F16,
    /// bfloat16.
    BF16,
    /// Signed 64 bits.
    I64,
    /// Signed 32 bits.
    I32,
    /// Unsigned 8 bits.
    U8,
    /// Signed 16 bits.
    I16,
    /// Signed 8 bits.
    I8,
    /// Unsigned 64 bits.
    U64,
    /// Unsigned 32 bits.
    U32,
    /// Unsigned 16 bits.
    U16,
    /// A byte that is 0 or 1.
    #[serde(rename = "BOOL")]
    Bool,
    /// 8 bits, of which 4 are the exponent.
    #[serde(rename = "F8_E4M3")]
    F8E4M3,
    /// 8 bits, of which 5 are the exponent.
    #[serde(rename = "F8_E5M2")]
    F8E5M2,
    /// AMD's variant of `F8E4M3`.
    #[serde(rename = "F8_E4M3FNUZ")]
    F8E4M3Fnuz,
    /// AMD's variant of `F8E5M2`.
    #[serde(rename = "F8_E5M2FNUZ")]
    F8E5M2Fnuz,
    /// A power of two.
    #[serde(rename = "F8_E8M0")]
    F8E8M0,
    /// A complex number of two `F32`.
    C64,
    /// A complex number of two `F64`. Other safetensors readers do not support it.
    C128,
}

impl Dtype {
    /// Returns the size of one element.
    pub fn bytes(self) -> u64 {
        match self {
            Self::C128 => 16,
            Self::F64 | Self::I64 | Self::U64 | Self::C64 => 8,
            Self::F32 | Self::I32 | Self::U32 => 4,
            Self::F16 | Self::BF16 | Self::I16 | Self::U16 => 2,
            Self::U8 | Self::I8 | Self::Bool => 1,
            Self::F8E4M3 | Self::F8E5M2 | Self::F8E4M3Fnuz | Self::F8E5M2Fnuz | Self::F8E8M0 => 1,
        }
    }
}

/// A tensor, or a part of one, in a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TensorEntry {
    /// The tensor's name.
    pub name: String,
    /// Extent of the whole tensor per dimension; empty for a scalar.
    pub shape: Vec<u64>,
    /// The part that the shard holds. Absent if it holds the whole tensor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slice: Option<Slice>,
    /// Type of its elements.
    pub dtype: Dtype,
    /// Position of the first byte in the uncompressed file.
    pub offset: u64,
    /// Length in bytes.
    pub bytes: u64,
    /// BLAKE3 of the bytes, hex. Incremental checkpoints compare it to find out what has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blake3: Option<String>,
    /// Checksums for verifying partial reads, one set per tiling of the tensor. Without them, only
    /// the whole shard can be verified.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "checks")]
    pub tilings: Vec<TileChecksums>,
}

/// One way of splitting a stored tensor into equal boxes (tiles), each with its own checksum. The
/// checksums are stored at the end of the shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TileChecksums {
    /// Extent of a tile per dimension.
    pub tile: Vec<u64>,
    /// The CRC32C of the list of tile checksums.
    pub crc32c: u32,
}

impl TileChecksums {
    /// Returns the size of the checksums for a stored tensor with these extents.
    pub(crate) fn bytes(&self, extents: &[u64]) -> u64 {
        tiles::tile_count(extents, &self.tile)
            .map_or(u64::MAX, |n| n.saturating_mul(CHECKSUM_BYTES))
    }
}

impl TensorEntry {
    /// Creates an entry whose position in the file is not yet known.
    pub(crate) fn new(name: &str, dtype: Dtype, shape: &[u64], slice: Option<Slice>) -> Self {
        let name = name.to_owned();
        let shape = shape.to_vec();
        Self { name, shape, slice, dtype, offset: 0, bytes: 0, blake3: None, tilings: Vec::new() }
    }

    /// Returns the part of the tensor that the shard holds.
    pub fn stored_slice(&self) -> Slice {
        self.slice.clone().unwrap_or_else(|| Slice::whole(&self.shape))
    }

    /// Returns the total size of the entry's tile checksums.
    pub(crate) fn checksum_bytes(&self) -> u64 {
        let extents = self.stored_slice().length;
        self.tilings.iter().fold(0, |sum, tiling| sum.saturating_add(tiling.bytes(&extents)))
    }

    /// Returns the key that orders entries within a file.
    fn sort_key(&self) -> (&str, &Option<Slice>) {
        (&self.name, &self.slice)
    }

    /// Returns the name in the file header. It includes the slice, since a file may hold several
    /// parts of a tensor.
    fn name_in_file(&self) -> String {
        match &self.slice {
            Some(slice) => format!("{}{slice}", self.name),
            None => self.name.clone(),
        }
    }

    /// Returns the length in bytes, or `None` if the entry is inconsistent or too large.
    fn count_bytes(&self) -> Option<u64> {
        if self.shape.len() > MAX_DIMENSIONS {
            return None;
        }

        let full_bytes = element_count(&self.shape)?.checked_mul(self.dtype.bytes())?;
        let is_valid_tile = |tile: &[u64]| tile.len() == self.shape.len() && !tile.contains(&0);
        self.tilings.iter().all(|tiling| is_valid_tile(&tiling.tile)).then_some(())?;
        match &self.slice {
            Some(slice) => slice.fits(&self.shape).then(|| slice.elements() * self.dtype.bytes()),
            None => Some(full_bytes),
        }
    }
}

/// The tensors cannot be serialized.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FormatError(pub(crate) String);

/// Returns the number of elements, or `None` on overflow.
pub(crate) fn element_count(shape: &[u64]) -> Option<u64> {
    shape.iter().try_fold(1u64, |product, extent| product.checked_mul(*extent))
}

/// Returns the file header for these tensors, and the entries with their offsets and lengths filled
/// in.
///
/// Entries must be sorted by name and part. In the file the data follows in the same order, and then
/// the checksums.
pub(crate) fn compute_layout(
    mut entries: Vec<TensorEntry>,
) -> Result<(Vec<u8>, Vec<TensorEntry>), FormatError> {
    if let Some(duplicates) =
        entries.windows(2).find(|pair| pair[0].sort_key() >= pair[1].sort_key())
    {
        return Err(FormatError(format!(
            "tensor `{}` appears twice",
            duplicates[1].name_in_file()
        )));
    }

    let too_large_error =
        FormatError(format!("{} tensors do not fit into one file", entries.len()));
    // The first 8 bytes will hold the length of the JSON that follows.
    let mut header = vec![0; 8];
    header.push(b'{');
    let mut offset = 0u64;
    for entry in &mut entries {
        check_name(&entry.name)?;
        let end = entry.count_bytes().and_then(|bytes| offset.checked_add(bytes));
        let Some(end) = end else {
            let TensorEntry { name, shape, .. } = entry;
            return Err(FormatError(format!("tensor `{name}` cannot have shape {shape:?}")));
        };
        entry.offset = offset;
        entry.bytes = end - offset;
        let stored_shape = entry.slice.as_ref().map_or(&entry.shape, |slice| &slice.length);
        push_header_entry(
            &mut header,
            &entry.name_in_file(),
            json!(entry.dtype),
            stored_shape,
            offset..end,
        );
        offset = end;
    }

    let checksum_size =
        entries.iter().try_fold(0u64, |sum, entry| sum.checked_add(entry.checksum_bytes()));
    let Some(end) = checksum_size.and_then(|checksum_size| offset.checked_add(checksum_size))
    else {
        return Err(too_large_error);
    };
    if end > offset {
        push_header_entry(
            &mut header,
            CHECKSUMS_ENTRY_NAME,
            json!("U32"),
            &[(end - offset) / CHECKSUM_BYTES],
            offset..end,
        );
    }

    header.push(b'}');
    header.resize(header.len().next_multiple_of(8), b' ');
    if header.len() > MAX_HEADER_BYTES || end.checked_add(header.len() as u64).is_none() {
        return Err(too_large_error);
    }

    let json_length = (header.len() - 8) as u64;
    header[..8].copy_from_slice(&json_length.to_le_bytes());
    for entry in &mut entries {
        entry.offset += header.len() as u64;
    }
    Ok((header, entries))
}

/// Adds a tensor to the header.
fn push_header_entry(
    header: &mut Vec<u8>,
    name: &str,
    dtype: Value,
    shape: &[u64],
    byte_range: Range<u64>,
) {
    if header.last() == Some(&b'}') {
        header.push(b',');
    }
    let name = json!(name);
    let shape = json!(shape);
    let start = byte_range.start;
    let end = byte_range.end;
    let info =
        format!(r#"{name}:{{"dtype":{dtype},"shape":{shape},"data_offsets":[{start},{end}]}}"#);
    header.extend_from_slice(info.as_bytes());
}

fn check_name(name: &str) -> Result<(), FormatError> {
    let problem = if name.is_empty() {
        "it is empty"
    } else if name == "__metadata__" {
        "it is reserved by safetensors"
    } else if name == CHECKSUMS_ENTRY_NAME {
        "it is reserved for checksums"
    } else if name.len() > MAX_NAME_BYTES {
        "it is longer than 1024 bytes"
    } else {
        return Ok(());
    };

    let name: String = name.chars().take(80).collect();
    Err(FormatError(format!("tensor name `{name}` cannot be written: {problem}")))
}

/// Returns each piece's index and entry, in write order. Skips empty pieces unless the whole tensor
/// is empty.
pub(crate) fn sorted_entries(
    pieces: &[TensorPiece<'_>],
) -> Result<Vec<(usize, TensorEntry)>, FormatError> {
    let mut entries = Vec::with_capacity(pieces.len());
    for (index, piece) in pieces.iter().enumerate() {
        let TensorPiece { name, dtype, shape, slice, data } = piece;
        let invalid_piece = |problem: String| {
            FormatError(format!("{slice} of tensor `{name}` of shape {shape:?} {problem}"))
        };
        let Some(elements) = element_count(shape).filter(|_| slice.fits(shape)) else {
            return Err(invalid_piece("does not lie inside it".into()));
        };
        let actual = data.len();
        let expected = slice.elements().saturating_mul(dtype.bytes());
        if actual as u64 != expected {
            return Err(invalid_piece(format!("has {actual} bytes of data, expected {expected}")));
        }

        if elements > 0 && slice.is_empty() {
            continue;
        }
        // `None` means the whole tensor. An empty tensor is always stored whole.
        let part = (elements > 0 && *slice != Slice::whole(shape)).then(|| slice.clone());
        entries.push((index, TensorEntry::new(name, *dtype, shape, part)));
    }

    entries.sort_by(|(_, a), (_, b)| a.sort_key().cmp(&b.sort_key()));
    // Several parts of an empty tensor have become identical entries. Keep one.
    entries.dedup_by(|(_, a), (_, b)| a == b && element_count(&a.shape) == Some(0));
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bytes::BytesMut;
    use safetensors::tensor::{Dtype as TheirDtype, TensorView};

    use super::*;
    use crate::save::staging::StagedShard;

    fn serialize_tensors(tensors: &[TensorRef<'_>]) -> Result<Vec<u8>, FormatError> {
        let pieces: Vec<TensorPiece<'_>> = tensors.iter().map(TensorPiece::from).collect();
        // `false` omits the tile checksums.
        Ok(StagedShard::copy(&pieces, BytesMut::new(), false)?.file_segments().concat())
    }

    #[test]
    fn output_matches_the_safetensors_crate() {
        let weight: Vec<f32> = (0..6).map(|i| i as f32 * 0.5).collect();
        let tensors = [
            TensorRef { name: "model.w \"ä\"\n", shape: &[2, 3], data: &weight },
            TensorRef { name: "model.b", shape: &[], data: &[7.0] },
            TensorRef { name: "model.empty", shape: &[0, 4], data: &[] },
        ];
        let bytes = serialize_tensors(&tensors).expect("writes");

        let mut reference_views = HashMap::new();
        for tensor in &tensors {
            let data = bytemuck::cast_slice(tensor.data);
            let view = TensorView::new(TheirDtype::F32, tensor.shape.to_vec(), data);
            reference_views.insert(tensor.name, view.expect("a tensor"));
        }
        assert_eq!(bytes, safetensors::serialize(reference_views, None).expect("writes"));

        let mut reversed = tensors;
        reversed.reverse();
        assert_eq!(bytes, serialize_tensors(&reversed).expect("writes"), "order of arguments");
    }

    #[test]
    fn invalid_tensors_are_rejected() {
        let long_name = "x".repeat(2000);
        let tensor = |name, shape, data| TensorRef { name, shape, data };
        let duplicate = tensor("a", &[1], &[0.0]);
        for (tensors, problem) in [
            (&[tensor("", &[1], &[0.0])][..], "it is empty"),
            (&[tensor("__metadata__", &[1], &[0.0])], "reserved"),
            (&[tensor(&long_name, &[1], &[0.0])], "longer than"),
            (&[tensor("a", &[2], &[0.0])], "has 4 bytes of data, expected 8"),
            (&[tensor("a", &[usize::MAX, 2], &[])], "does not lie inside"),
            (&[duplicate, duplicate], "appears twice"),
        ] {
            let message = serialize_tensors(tensors).expect_err("refused").to_string();
            assert!(message.contains(problem), "{message}");
        }
    }

    #[test]
    fn offset_overflow_is_rejected() {
        let entry = |bytes| vec![TensorEntry::new("a", Dtype::U8, &[bytes], None)];
        assert!(compute_layout(entry(u64::MAX - 1_000)).is_ok());
        assert!(compute_layout(entry(u64::MAX)).is_err());
    }
}
