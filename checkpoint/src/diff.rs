//! Compares two checkpoints tensor by tensor.
//!
//! Only two tensors are in memory at a time. A compressed shard cannot be read in part, so it is
//! read in full for each of its tensors.

use std::collections::{BTreeMap, BTreeSet};

use api::Rank;
use api::protocol::events::CheckpointInfo;
use half::{bf16, f16};
use serde::{Deserialize, Serialize};

use crate::format::manifest::Manifest;
use crate::format::slice::Slice;
use crate::format::{Dtype, TensorEntry};
use crate::restore::read::{PieceTarget, ReadOptions, read_targets};
use crate::restore::{RestoreError, read_committed_manifest};
use store::{Store, StoreError};

/// How two checkpoints differ.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DiffReport {
    /// The number of tensors whose bytes are equal.
    #[serde(rename = "same")]
    pub identical_tensors: u64,
    /// The tensors that differ, sorted by name.
    pub differing: Vec<TensorDiff>,
}

/// How one tensor differs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TensorDiff {
    /// The tensor's name.
    pub name: String,
    /// The difference.
    #[serde(flatten)]
    pub difference: Difference,
}

/// A difference between two tensors.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "difference", rename_all = "kebab-case")]
pub enum Difference {
    /// The tensor exists only in the first checkpoint.
    OnlyFirst,
    /// The tensor exists only in the second checkpoint.
    OnlySecond,
    /// The type or shape differs.
    Kind {
        /// The type and shape in the first checkpoint, such as `F32 [2, 3]`.
        first: String,
        /// The type and shape in the second checkpoint.
        second: String,
    },
    /// Values differ.
    Values {
        /// The number of elements in the tensor.
        elements: u64,
        /// The number of elements whose bytes differ.
        differing: u64,
        /// The largest difference. Absent if a differing element is NaN or infinite.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[serde(rename = "largest")]
        max_difference: Option<f64>,
    },
}

/// Compares two committed checkpoints, verifying every byte before it is compared.
///
/// # Errors
/// Fails for the same reasons as a restore.
pub async fn diff(
    store: &Store,
    first: &CheckpointInfo,
    second: &CheckpointInfo,
) -> Result<DiffReport, RestoreError> {
    let first = read_committed_manifest(store, first).await?;
    let second = read_committed_manifest(store, second).await?;
    let first_tensors = tensors_by_name(&first);
    let second_tensors = tensors_by_name(&second);
    let names: BTreeSet<&str> =
        first_tensors.keys().chain(second_tensors.keys()).copied().collect();

    let mut report = DiffReport::default();
    for name in names {
        let difference = match (first_tensors.get(name), second_tensors.get(name)) {
            (Some(_), None) => Some(Difference::OnlyFirst),
            (None, _) => Some(Difference::OnlySecond),
            (Some(left), Some(right))
                if (left.dtype, &left.shape) != (right.dtype, &right.shape) =>
            {
                let describe_type =
                    |tensor: &TensorEntry| format!("{:?} {:?}", tensor.dtype, tensor.shape);
                Some(Difference::Kind { first: describe_type(left), second: describe_type(right) })
            }
            (Some(left), Some(right)) => {
                let left_bytes = read_tensor(store, &first, left).await?;
                compare_values(left.dtype, &left_bytes, &read_tensor(store, &second, right).await?)
            }
        };

        match difference {
            Some(difference) => {
                report.differing.push(TensorDiff { name: name.to_owned(), difference });
            }
            None => report.identical_tensors += 1,
        }
    }
    Ok(report)
}

fn tensors_by_name(manifest: &Manifest) -> BTreeMap<&str, &TensorEntry> {
    manifest.tensors().map(|tensor| (tensor.name.as_str(), tensor)).collect()
}

async fn read_tensor(
    store: &Store,
    manifest: &Manifest,
    tensor: &TensorEntry,
) -> Result<Vec<u8>, RestoreError> {
    let slice = Slice::whole(&tensor.shape);
    let bytes = slice.elements() * tensor.dtype.bytes();
    let too_large = || StoreError::Host {
        path: manifest.key(),
        problem: format!("`{}` has {bytes} bytes, too many for this host", tensor.name),
    };

    let mut buffer = vec![0; usize::try_from(bytes).map_err(|_| too_large())?];
    let name = tensor.name.as_str();
    let dtype = tensor.dtype;
    let shape = tensor.shape.clone();
    let mut targets = [PieceTarget { name, dtype, shape, slice, out: &mut buffer }];
    // `false` allows partial reads, instead of forcing whole shards to be read.
    read_targets(store, manifest, &mut targets, &ReadOptions::for_rank(Rank(0)), false).await?;
    Ok(buffer)
}

/// Compares the bytes of two tensors of one type.
fn compare_values(dtype: Dtype, left: &[u8], right: &[u8]) -> Option<Difference> {
    if left == right {
        return None;
    }

    let element_bytes = dtype.bytes() as usize;
    let mut differing = 0;
    let mut max_difference = Some(0.0f64);
    for (a, b) in left.chunks_exact(element_bytes).zip(right.chunks_exact(element_bytes)) {
        if a != b {
            differing += 1;
            let distance = element_distance(dtype, a, b);
            max_difference = max_difference
                .filter(|_| distance.is_finite())
                .map(|current_max| current_max.max(distance));
        }
    }
    Some(Difference::Values {
        elements: (left.len() / element_bytes) as u64,
        differing,
        max_difference,
    })
}

fn element_distance(dtype: Dtype, a: &[u8], b: &[u8]) -> f64 {
    let abs_difference =
        |a: &[u8], b: &[u8]| (decode_element(dtype, a) - decode_element(dtype, b)).abs();
    match dtype {
        Dtype::C64 | Dtype::C128 => {
            let half = a.len() / 2;
            abs_difference(&a[..half], &b[..half]).hypot(abs_difference(&a[half..], &b[half..]))
        }
        _ => abs_difference(a, b),
    }
}

/// Decodes an 8-bit float with the given mantissa width and exponent bias.
fn decode_fp8(byte: u8, mantissa_bits: i32, bias: i32) -> f64 {
    let sign = if byte < 0x80 { 1.0 } else { -1.0 };
    let bits = i32::from(byte & 0x7f);
    let implicit_bit = 1 << mantissa_bits;
    let exponent = bits / implicit_bit;
    let mantissa = bits % implicit_bit;
    let mantissa = if exponent == 0 { mantissa } else { mantissa + implicit_bit };
    sign * f64::from(mantissa) * 2f64.powi(exponent.max(1) - bias - mantissa_bits)
}

/// Decodes an element, or one component of a complex element. Large integers are rounded.
fn decode_element(dtype: Dtype, bytes: &[u8]) -> f64 {
    let mut word = [0; 8];
    word[..bytes.len()].copy_from_slice(bytes);
    let word = u64::from_le_bytes(word);

    match dtype {
        Dtype::F64 | Dtype::C128 => f64::from_bits(word),
        Dtype::F32 | Dtype::C64 => f32::from_bits(word as u32).into(),
        Dtype::F16 => f16::from_bits(word as u16).into(),
        Dtype::BF16 => bf16::from_bits(word as u16).into(),
        Dtype::I64 => word as i64 as f64,
        Dtype::I32 => (word as u32 as i32).into(),
        Dtype::I16 => (word as u16 as i16).into(),
        Dtype::I8 => (word as u8 as i8).into(),
        Dtype::U64 | Dtype::U32 | Dtype::U16 | Dtype::U8 | Dtype::Bool => word as f64,
        Dtype::F8E4M3 if word & 0x7f == 0x7f => f64::NAN,
        Dtype::F8E4M3Fnuz | Dtype::F8E5M2Fnuz if word == 0x80 => f64::NAN,
        Dtype::F8E8M0 if word == 0xff => f64::NAN,
        // The arguments are the mantissa width and the exponent bias.
        Dtype::F8E4M3 => decode_fp8(word as u8, 3, 7),
        // E5M2 has the same layout as the upper byte of an f16.
        Dtype::F8E5M2 => f16::from_bits((word as u16) << 8).into(),
        Dtype::F8E4M3Fnuz => decode_fp8(word as u8, 3, 8),
        Dtype::F8E5M2Fnuz => decode_fp8(word as u8, 2, 16),
        Dtype::F8E8M0 => 2f64.powi(word as i32 - 127),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_counts_bitwise_differences_and_finds_the_largest() {
        // Returns (element count, differing elements, largest difference).
        let compare = |dtype, left: &[u8], right: &[u8]| match compare_values(dtype, left, right) {
            Some(Difference::Values { elements, differing, max_difference }) => {
                Some((elements, differing, max_difference))
            }
            _ => None,
        };

        let floats = |values: [f32; 3]| values.map(f32::to_le_bytes).concat();
        let left = floats([1.0, -0.0, 3.0]);
        let right = floats([1.0, 0.0, 5.5]);
        assert_eq!(compare(Dtype::F32, &left, &left), None);
        assert_eq!(compare(Dtype::F32, &left, &right), Some((3, 2, Some(2.5))));
        let nan = floats([1.0, f32::NAN, 3.0]);
        assert_eq!(compare(Dtype::F32, &left, &nan), Some((3, 1, None)));

        let f16_bytes = |value: f32| f16::from_f32(value).to_le_bytes();
        assert_eq!(compare(Dtype::F16, &f16_bytes(1.5), &f16_bytes(1.0)), Some((1, 1, Some(0.5))));
        let bf16_bytes = |value: f32| bf16::from_f32(value).to_le_bytes();
        assert_eq!(
            compare(Dtype::BF16, &bf16_bytes(-2.0), &bf16_bytes(2.0)),
            Some((1, 1, Some(4.0)))
        );

        let low = (-7i32).to_le_bytes();
        let high = 1i32.to_le_bytes();
        assert_eq!(compare(Dtype::I32, &low, &high), Some((1, 1, Some(8.0))));
        let low = (-7i64).to_le_bytes();
        let high = 1i64.to_le_bytes();
        assert_eq!(compare(Dtype::I64, &low, &high), Some((1, 1, Some(8.0))));
        assert_eq!(compare(Dtype::U8, &[1, 2], &[1, 250]), Some((2, 1, Some(248.0))));
        assert_eq!(compare(Dtype::F64, &[], &[]), None);
    }
}
