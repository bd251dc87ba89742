//! Compares two checkpoints tensor by tensor.
//!
//! Two tensors are in memory at a time. For each tensor in a compressed shard, the whole shard is read.

use std::collections::{BTreeMap, BTreeSet};

use api::Rank;
use api::protocol::events::CheckpointFact;
use half::{bf16, f16};
use serde::{Deserialize, Serialize};

use crate::format::manifest::Manifest;
use crate::format::slice::Slice;
use crate::format::{Dtype, TensorEntry};
use crate::restore::read::{PieceTarget, ReadOptions, read};
use crate::restore::{RestoreError, read_recorded};
use store::{Store, StoreError};

/// How two checkpoints differ.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DiffReport {
    /// Tensors whose bytes are equal.
    pub same: u64,
    /// The others, by name.
    pub differing: Vec<TensorDiff>,
}

/// How one tensor differs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TensorDiff {
    /// Its name.
    pub name: String,
    /// The difference.
    #[serde(flatten)]
    pub difference: Difference,
}

/// A difference between two tensors.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "difference", rename_all = "kebab-case")]
pub enum Difference {
    /// The second checkpoint lacks it.
    OnlyFirst,
    /// The first checkpoint lacks it.
    OnlySecond,
    /// The type or shape differs.
    Kind {
        /// Such as `F32 [2, 3]`.
        first: String,
        /// The same of the second.
        second: String,
    },
    /// Values differ.
    Values {
        /// Elements of the tensor.
        elements: u64,
        /// Elements whose bytes differ.
        differing: u64,
        /// The largest difference. Absent if a differing element is NaN or infinite.
        #[serde(skip_serializing_if = "Option::is_none")]
        largest: Option<f64>,
    },
}

/// Compares two recorded checkpoints. Every byte is checked first.
///
/// # Errors
/// As for a restore.
pub async fn diff(
    store: &Store,
    first: &CheckpointFact,
    second: &CheckpointFact,
) -> Result<DiffReport, RestoreError> {
    let (first, second) = (read_recorded(store, first).await?, read_recorded(store, second).await?);
    let (ones, twos) = (by_name(&first), by_name(&second));
    let names: BTreeSet<&str> = ones.keys().chain(twos.keys()).copied().collect();
    let mut report = DiffReport::default();
    for name in names {
        let difference = match (ones.get(name), twos.get(name)) {
            (Some(_), None) => Some(Difference::OnlyFirst),
            (None, _) => Some(Difference::OnlySecond),
            (Some(one), Some(two)) if (one.dtype, &one.shape) != (two.dtype, &two.shape) => {
                let kind = |tensor: &TensorEntry| format!("{:?} {:?}", tensor.dtype, tensor.shape);
                Some(Difference::Kind { first: kind(one), second: kind(two) })
            }
            (Some(one), Some(two)) => {
                let one_bytes = read_tensor(store, &first, one).await?;
                values(one.dtype, &one_bytes, &read_tensor(store, &second, two).await?)
            }
        };
        match difference {
            Some(difference) => {
                report.differing.push(TensorDiff { name: name.to_owned(), difference });
            }
            None => report.same += 1,
        }
    }
    Ok(report)
}

fn by_name(manifest: &Manifest) -> BTreeMap<&str, &TensorEntry> {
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
    let mut out = vec![0; usize::try_from(bytes).map_err(|_| too_large())?];
    let (name, dtype, shape) = (tensor.name.as_str(), tensor.dtype, tensor.shape.clone());
    let mut targets = [PieceTarget { name, dtype, shape, slice, out: &mut out }];
    read(store, manifest, &mut targets, &ReadOptions::of(Rank(0)), false).await?;
    Ok(out)
}

/// Compares the bytes of two tensors of one type.
fn values(dtype: Dtype, one: &[u8], two: &[u8]) -> Option<Difference> {
    if one == two {
        return None;
    }
    let size = dtype.bytes() as usize;
    let (mut differing, mut largest) = (0, Some(0.0f64));
    for (a, b) in one.chunks_exact(size).zip(two.chunks_exact(size)) {
        if a != b {
            differing += 1;
            let distance = distance(dtype, a, b);
            largest = largest.filter(|_| distance.is_finite()).map(|known| known.max(distance));
        }
    }
    Some(Difference::Values { elements: (one.len() / size) as u64, differing, largest })
}

fn distance(dtype: Dtype, a: &[u8], b: &[u8]) -> f64 {
    let of = |a: &[u8], b: &[u8]| (number(dtype, a) - number(dtype, b)).abs();
    match dtype {
        Dtype::C64 | Dtype::C128 => {
            let half = a.len() / 2;
            of(&a[..half], &b[..half]).hypot(of(&a[half..], &b[half..]))
        }
        _ => of(a, b),
    }
}

/// The value of a byte with a sign, an exponent with this bias, and so many bits of a mantissa.
fn small_float(byte: u8, mantissa_bits: i32, bias: i32) -> f64 {
    let sign = if byte < 0x80 { 1.0 } else { -1.0 };
    let (bits, one) = (i32::from(byte & 0x7f), 1 << mantissa_bits);
    let (exponent, mantissa) = (bits / one, bits % one);
    let mantissa = if exponent == 0 { mantissa } else { mantissa + one };
    sign * f64::from(mantissa) * 2f64.powi(exponent.max(1) - bias - mantissa_bits)
}

/// The value of an element, or of one half of a complex one. Large integers are rounded.
fn number(dtype: Dtype, bytes: &[u8]) -> f64 {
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
        Dtype::F8E4M3 => small_float(word as u8, 3, 7),
        Dtype::F8E5M2 => f16::from_bits((word as u16) << 8).into(),
        Dtype::F8E4M3Fnuz => small_float(word as u8, 3, 8),
        Dtype::F8E5M2Fnuz => small_float(word as u8, 2, 16),
        Dtype::F8E8M0 => 2f64.powi(word as i32 - 127),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_differ_by_their_bytes_and_by_how_much() {
        let found = |dtype, one: &[u8], two: &[u8]| match values(dtype, one, two) {
            Some(Difference::Values { elements, differing, largest }) => {
                Some((elements, differing, largest))
            }
            _ => None,
        };
        let floats = |values: [f32; 3]| values.map(f32::to_le_bytes).concat();
        let (one, two) = (floats([1.0, -0.0, 3.0]), floats([1.0, 0.0, 5.5]));
        assert_eq!(found(Dtype::F32, &one, &one), None);
        assert_eq!(found(Dtype::F32, &one, &two), Some((3, 2, Some(2.5))));
        let nan = floats([1.0, f32::NAN, 3.0]);
        assert_eq!(found(Dtype::F32, &one, &nan), Some((3, 1, None)));
        let half = |value: f32| f16::from_f32(value).to_le_bytes();
        assert_eq!(found(Dtype::F16, &half(1.5), &half(1.0)), Some((1, 1, Some(0.5))));
        let brain = |value: f32| bf16::from_f32(value).to_le_bytes();
        assert_eq!(found(Dtype::BF16, &brain(-2.0), &brain(2.0)), Some((1, 1, Some(4.0))));
        let (low, high) = ((-7i32).to_le_bytes(), 1i32.to_le_bytes());
        assert_eq!(found(Dtype::I32, &low, &high), Some((1, 1, Some(8.0))));
        let (low, high) = ((-7i64).to_le_bytes(), 1i64.to_le_bytes());
        assert_eq!(found(Dtype::I64, &low, &high), Some((1, 1, Some(8.0))));
        assert_eq!(found(Dtype::U8, &[1, 2], &[1, 250]), Some((2, 1, Some(248.0))));
        assert_eq!(found(Dtype::F64, &[], &[]), None);
    }
}
