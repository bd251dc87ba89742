//! The format of shards and models: safetensors, written deterministically.
//!
//! The same tensors always give the same bytes: names are sorted, and a file does not mention job, time
//! or rank. So readers need not parse a header: they compute it from the manifest and compare.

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
pub(crate) const HEADER_BYTES_MAX: usize = 100_000_000;
/// Longest tensor name. Names of parameters are far shorter.
const NAME_BYTES_MAX: usize = 1024;
/// Most dimensions of a tensor that tensor libraries support.
pub(crate) const DIMENSIONS_MAX: usize = 16;
/// Name of the last entry in a file, which holds the checksums of the other tensors.
const CHECKS_NAME: &str = "__crc32c__";

// Tensors are copied from memory unchanged, and safetensors is little-endian.
const _: () = assert!(cfg!(target_endian = "little"));

/// A whole tensor in memory.
#[derive(Clone, Copy, Debug)]
pub struct TensorSlice<'a> {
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

impl<'a> From<&TensorSlice<'a>> for TensorPiece<'a> {
    fn from(tensor: &TensorSlice<'a>) -> Self {
        let shape: Vec<u64> = tensor.shape.iter().map(|extent| *extent as u64).collect();
        let (slice, data) = (Slice::whole(&shape), bytemuck::cast_slice(tensor.data));
        Self { name: tensor.name, dtype: Dtype::F32, shape, slice, data }
    }
}

/// Type of a tensor's elements, little-endian. Names are those of safetensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dtype {
    /// IEEE 754 double precision.
    F64,
    /// IEEE 754 single precision.
    F32,
    /// IEEE 754 half precision.
    F16,
    /// The upper half of single precision.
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
    /// A complex number of two `F64`. Other readers of safetensors do not know it.
    C128,
}

impl Dtype {
    /// Bytes of one element.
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
    /// Checksums for reading parts, for several ways to divide the tensor into tiles. Without them only
    /// the whole shard can be checked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Checks>,
}

/// One way to divide a stored tensor into tiles. The tiles' checksums are at the end of the shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checks {
    /// Extent of a tile per dimension.
    pub tile: Vec<u64>,
    /// CRC32C of these checksums.
    pub crc32c: u32,
}

impl Checks {
    /// Size of the checksums of a stored tensor with this many elements along each dimension.
    pub(crate) fn bytes(&self, length: &[u64]) -> u64 {
        tiles::count(length, &self.tile).map_or(u64::MAX, |n| n.saturating_mul(CHECKSUM_BYTES))
    }
}

impl TensorEntry {
    /// An entry whose position in the file is not known yet.
    pub(crate) fn new(name: &str, dtype: Dtype, shape: &[u64], slice: Option<Slice>) -> Self {
        let (name, shape) = (name.to_owned(), shape.to_vec());
        Self { name, shape, slice, dtype, offset: 0, bytes: 0, blake3: None, checks: Vec::new() }
    }

    /// The part of the tensor that the shard holds.
    pub fn place(&self) -> Slice {
        self.slice.clone().unwrap_or_else(|| Slice::whole(&self.shape))
    }

    /// Size of all its checksums.
    pub(crate) fn check_bytes(&self) -> u64 {
        let length = self.place().length;
        self.checks.iter().fold(0, |sum, checks| sum.saturating_add(checks.bytes(&length)))
    }

    /// Entries of a file are sorted by this.
    fn key(&self) -> (&str, &Option<Slice>) {
        (&self.name, &self.slice)
    }

    /// The name in the file, which may hold several parts of a tensor.
    fn file_name(&self) -> String {
        match &self.slice {
            Some(slice) => format!("{}{slice}", self.name),
            None => self.name.clone(),
        }
    }

    /// The length in bytes, or `None` if the entry is inconsistent or too large.
    fn count_bytes(&self) -> Option<u64> {
        if self.shape.len() > DIMENSIONS_MAX {
            return None;
        }
        let whole = elements(&self.shape)?.checked_mul(self.dtype.bytes())?;
        let is_tile = |tile: &[u64]| tile.len() == self.shape.len() && !tile.contains(&0);
        self.checks.iter().all(|checks| is_tile(&checks.tile)).then_some(())?;
        match &self.slice {
            Some(slice) => slice.fits(&self.shape).then(|| slice.elements() * self.dtype.bytes()),
            None => Some(whole),
        }
    }
}

/// Why tensors cannot be written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FormatError(pub(crate) String);

/// The number of elements, or `None` if it is too large.
pub(crate) fn elements(shape: &[u64]) -> Option<u64> {
    shape.iter().try_fold(1u64, |product, extent| product.checked_mul(*extent))
}

/// The header of a file with these tensors, and the entries with offset and length filled in.
///
/// Entries must be sorted by name and part. In the file the data follows in the same order, and then
/// the checksums.
pub(crate) fn layout(
    mut entries: Vec<TensorEntry>,
) -> Result<(Vec<u8>, Vec<TensorEntry>), FormatError> {
    if let Some(twins) = entries.windows(2).find(|pair| pair[0].key() >= pair[1].key()) {
        return Err(FormatError(format!("tensor `{}` is given twice", twins[1].file_name())));
    }
    let too_many = FormatError(format!("{} tensors do not fit into one file", entries.len()));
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
        (entry.offset, entry.bytes) = (offset, end - offset);
        let length = entry.slice.as_ref().map_or(&entry.shape, |slice| &slice.length);
        push_info(&mut header, &entry.file_name(), json!(entry.dtype), length, offset..end);
        offset = end;
    }
    let checks = entries.iter().try_fold(0u64, |sum, entry| sum.checked_add(entry.check_bytes()));
    let Some(end) = checks.and_then(|checks| offset.checked_add(checks)) else {
        return Err(too_many);
    };
    if end > offset {
        push_info(
            &mut header,
            CHECKS_NAME,
            json!("U32"),
            &[(end - offset) / CHECKSUM_BYTES],
            offset..end,
        );
    }
    header.push(b'}');
    header.resize(header.len().next_multiple_of(8), b' ');
    if header.len() > HEADER_BYTES_MAX || end.checked_add(header.len() as u64).is_none() {
        return Err(too_many);
    }
    let length = (header.len() - 8) as u64;
    header[..8].copy_from_slice(&length.to_le_bytes());
    for entry in &mut entries {
        entry.offset += header.len() as u64;
    }
    Ok((header, entries))
}

/// Adds a tensor to the header.
fn push_info(header: &mut Vec<u8>, name: &str, dtype: Value, shape: &[u64], place: Range<u64>) {
    if header.last() == Some(&b'}') {
        header.push(b',');
    }
    let (name, shape) = (json!(name), json!(shape));
    let (start, end) = (place.start, place.end);
    let info =
        format!(r#"{name}:{{"dtype":{dtype},"shape":{shape},"data_offsets":[{start},{end}]}}"#);
    header.extend_from_slice(info.as_bytes());
}

fn check_name(name: &str) -> Result<(), FormatError> {
    let problem = if name.is_empty() {
        "it is empty"
    } else if name == "__metadata__" {
        "it is reserved by safetensors"
    } else if name == CHECKS_NAME {
        "it is reserved for checksums"
    } else if name.len() > NAME_BYTES_MAX {
        "it is longer than 1024 bytes"
    } else {
        return Ok(());
    };
    let name: String = name.chars().take(80).collect();
    Err(FormatError(format!("tensor name `{name}` cannot be written: {problem}")))
}

/// The order in which pieces are written, as indices, with their entries. Leaves out pieces without
/// elements, unless the whole tensor has none.
pub(crate) fn order(pieces: &[TensorPiece<'_>]) -> Result<Vec<(usize, TensorEntry)>, FormatError> {
    let mut order = Vec::with_capacity(pieces.len());
    for (index, piece) in pieces.iter().enumerate() {
        let TensorPiece { name, dtype, shape, slice, data } = piece;
        let wrong = |problem: String| {
            FormatError(format!("{slice} of tensor `{name}` of shape {shape:?} {problem}"))
        };
        let Some(elements) = elements(shape).filter(|_| slice.fits(shape)) else {
            return Err(wrong("does not lie inside it".into()));
        };
        let (found, expected) = (data.len(), slice.elements().saturating_mul(dtype.bytes()));
        if found as u64 != expected {
            return Err(wrong(format!("has {found} bytes of data, expected {expected}")));
        }
        if elements > 0 && slice.is_empty() {
            continue;
        }
        // Every part of a tensor without elements is the whole tensor.
        let part = (elements > 0 && *slice != Slice::whole(shape)).then(|| slice.clone());
        order.push((index, TensorEntry::new(name, *dtype, shape, part)));
    }
    order.sort_by(|(_, a), (_, b)| a.key().cmp(&b.key()));
    order.dedup_by(|(_, a), (_, b)| a == b && elements(&a.shape) == Some(0));
    Ok(order)
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bytes::BytesMut;
    use safetensors::tensor::{Dtype as TheirDtype, TensorView};

    use super::*;
    use crate::save::staging::Staged;

    fn file(tensors: &[TensorSlice<'_>]) -> Result<Vec<u8>, FormatError> {
        let pieces: Vec<TensorPiece<'_>> = tensors.iter().map(TensorPiece::from).collect();
        Ok(Staged::copy(&pieces, BytesMut::new(), false)?.pieces().concat())
    }

    #[test]
    fn the_bytes_are_those_of_the_safetensors_crate() {
        let weight: Vec<f32> = (0..6).map(|i| i as f32 * 0.5).collect();
        let ours = [
            TensorSlice { name: "model.w \"ä\"\n", shape: &[2, 3], data: &weight },
            TensorSlice { name: "model.b", shape: &[], data: &[7.0] },
            TensorSlice { name: "model.empty", shape: &[0, 4], data: &[] },
        ];
        let bytes = file(&ours).expect("writes");
        let mut theirs = HashMap::new();
        for tensor in &ours {
            let data = bytemuck::cast_slice(tensor.data);
            let view = TensorView::new(TheirDtype::F32, tensor.shape.to_vec(), data);
            theirs.insert(tensor.name, view.expect("a tensor"));
        }
        assert_eq!(bytes, safetensors::serialize(theirs, None).expect("writes"));
        let mut reversed = ours;
        reversed.reverse();
        assert_eq!(bytes, file(&reversed).expect("writes"), "order of arguments");
    }

    #[test]
    fn what_cannot_be_read_back_is_not_written() {
        let long = "x".repeat(2000);
        let tensor = |name, shape, data| TensorSlice { name, shape, data };
        let twin = tensor("a", &[1], &[0.0]);
        for (tensors, problem) in [
            (&[tensor("", &[1], &[0.0])][..], "it is empty"),
            (&[tensor("__metadata__", &[1], &[0.0])], "reserved"),
            (&[tensor(&long, &[1], &[0.0])], "longer than"),
            (&[tensor("a", &[2], &[0.0])], "has 4 bytes of data, expected 8"),
            (&[tensor("a", &[usize::MAX, 2], &[])], "does not lie inside"),
            (&[twin, twin], "given twice"),
        ] {
            let text = file(tensors).expect_err("refused").to_string();
            assert!(text.contains(problem), "{text}");
        }
    }

    #[test]
    fn a_tensor_that_would_end_beyond_the_largest_offset_is_refused() {
        let entry = |bytes| vec![TensorEntry::new("a", Dtype::U8, &[bytes], None)];
        assert!(layout(entry(u64::MAX - 1_000)).is_ok());
        assert!(layout(entry(u64::MAX)).is_err());
    }
}
