//! Index arithmetic for parts of a tensor.
//!
//! A part is always a box: an offset and a length per dimension. A range of the flattened tensor,
//! as used by ZeRO, is a list of boxes ([`Slice::from_flat_range`]).

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A rectangular region (box) of a tensor. Slices are ordered by position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Slice {
    /// First index along each dimension.
    pub offset: Vec<u64>,
    /// Extent along each dimension.
    pub length: Vec<u64>,
}

impl fmt::Display for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        for (dim, range) in self.ranges().enumerate() {
            let comma = if dim == 0 { "" } else { "," };
            write!(f, "{comma}{}:{}", range.start, range.end)?;
        }
        f.write_str("]")
    }
}

impl Slice {
    /// Returns the slice that covers the whole tensor.
    pub fn whole(shape: &[u64]) -> Self {
        Self { offset: vec![0; shape.len()], length: shape.to_vec() }
    }

    /// Returns the slice that covers `range` of dimension `dim`, and all of the other dimensions.
    pub fn along_dimension(shape: &[u64], dim: usize, range: Range<u64>) -> Self {
        let mut slice = Self::whole(shape);
        if let (Some(offset), Some(length)) = (slice.offset.get_mut(dim), slice.length.get_mut(dim))
        {
            *offset = range.start;
            *length = range.end.saturating_sub(range.start);
        }
        slice
    }

    /// Splits a range of the flattened (row-major) tensor into boxes, in order. Ignores elements
    /// past the tensor's end.
    pub fn from_flat_range(shape: &[u64], range: Range<u64>) -> Vec<Self> {
        let whole = Self::whole(shape);
        let end = range.end.min(whole.elements());
        let mut boxes = Vec::new();
        let mut start = range.start;
        while start < end {
            let slice = largest_contiguous_box(&whole, start, end);
            start += slice.elements();
            boxes.push(slice);
        }
        boxes
    }

    /// Returns the number of elements.
    pub fn elements(&self) -> u64 {
        self.length.iter().product()
    }

    /// Returns whether the slice has no elements.
    pub fn is_empty(&self) -> bool {
        self.length.contains(&0)
    }

    /// Returns whether the slice has the same number of dimensions as `shape` and lies within it.
    pub fn fits(&self, shape: &[u64]) -> bool {
        self.offset.len() == shape.len()
            && self.length.len() == shape.len()
            && self.offset.iter().zip(&self.length).zip(shape).all(|((offset, length), extent)| {
                offset.checked_add(*length).is_some_and(|end| end <= *extent)
            })
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.offset.iter().zip(&self.length).map(|(offset, length)| *offset..offset + length)
    }

    /// Returns the overlap of two boxes, if any.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let mut common = self.clone();
        for (dim, (self_range, other_range)) in self.ranges().zip(other.ranges()).enumerate() {
            let range =
                self_range.start.max(other_range.start)..self_range.end.min(other_range.end);
            if range.is_empty() {
                return None;
            }
            (common.offset[dim], common.length[dim]) = (range.start, range.end - range.start);
        }
        Some(common)
    }

    /// Returns the elements that are not in `other`, as disjoint boxes.
    pub fn subtract(&self, other: &Self) -> Vec<Self> {
        let Some(common) = self.intersection(other) else {
            return if self.is_empty() { Vec::new() } else { vec![self.clone()] };
        };

        let mut rest = self.clone();
        let mut pieces = Vec::new();
        for (dim, (self_range, overlap)) in self.ranges().zip(common.ranges()).enumerate() {
            for range in [self_range.start..overlap.start, overlap.end..self_range.end] {
                if !range.is_empty() {
                    let mut piece = rest.clone();
                    (piece.offset[dim], piece.length[dim]) = (range.start, range.end - range.start);
                    pieces.push(piece);
                }
            }
            (rest.offset[dim], rest.length[dim]) = (overlap.start, overlap.end - overlap.start);
        }
        pieces
    }
}

/// Returns the largest box that is contiguous in the flattened tensor, starts at `start` and does
/// not extend past `end`.
fn largest_contiguous_box(whole: &Slice, start: u64, end: u64) -> Slice {
    // Convert the flat index `start` into one index per dimension.
    let mut slice = Slice { offset: Vec::new(), length: vec![1; whole.length.len()] };
    let mut remainder = start;
    let mut stride = whole.elements();
    for extent in &whole.length {
        stride /= extent;
        slice.offset.push(remainder / stride);
        remainder %= stride;
    }

    // Grow the box from the innermost dimension outwards. To keep it contiguous, stop at the first
    // dimension that it does not span completely.
    let mut stride = 1;
    for dim in (0..whole.length.len()).rev() {
        let extent = whole.length[dim];
        let count = ((end - start) / stride).min(extent - slice.offset[dim]);
        slice.length[dim] = count;
        if count < extent {
            break;
        }
        stride *= extent;
    }
    slice
}

/// Describes how to copy a box from a source buffer to a destination buffer, as strided runs of
/// contiguous elements. Each buffer is a row-major box that contains the copied box.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StridedCopy {
    /// The number of elements per run.
    pub length: u64,
    /// The number of runs along each outer dimension.
    pub counts: Vec<u64>,
    /// Position of the first run in the source.
    pub source: u64,
    /// Position of the first run in the destination.
    pub destination: u64,
    /// The source stride of each outer dimension.
    pub source_strides: Vec<u64>,
    /// The destination stride of each outer dimension.
    pub destination_strides: Vec<u64>,
}

impl StridedCopy {
    /// Plans the copy of `slice`, which must lie within both `source` and `destination`.
    pub fn between(slice: &Slice, source: &Slice, destination: &Slice) -> Self {
        let mut runs = Self {
            length: 1,
            counts: Vec::new(),
            source: 0,
            destination: 0,
            source_strides: Vec::new(),
            destination_strides: Vec::new(),
        };

        let mut source_stride = 1;
        let mut destination_stride = 1;
        let mut is_contiguous = true;
        for dim in (0..slice.length.len()).rev() {
            let length = slice.length[dim];
            runs.source += (slice.offset[dim] - source.offset[dim]) * source_stride;
            runs.destination += (slice.offset[dim] - destination.offset[dim]) * destination_stride;
            if is_contiguous {
                runs.length *= length;
            } else if length != 1 {
                runs.counts.push(length);
                runs.source_strides.push(source_stride);
                runs.destination_strides.push(destination_stride);
            }
            is_contiguous &= length == source.length[dim] && length == destination.length[dim];
            source_stride *= source.length[dim];
            destination_stride *= destination.length[dim];
        }

        runs.counts.reverse();
        runs.source_strides.reverse();
        runs.destination_strides.reverse();
        runs
    }

    /// Iterates over the source and destination offsets of every run, in row-major order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + use<> {
        let runs = self.clone();
        let count = if runs.length == 0 { 0 } else { runs.counts.iter().product() };
        let mut index = vec![0; runs.counts.len()];
        let mut source = runs.source;
        let mut destination = runs.destination;

        (0..count).map(move |_| {
            let offsets = (source, destination);
            // Advance `index` like an odometer, carrying into the next outer dimension.
            for dim in (0..index.len()).rev() {
                index[dim] += 1;
                source += runs.source_strides[dim];
                destination += runs.destination_strides[dim];
                if index[dim] < runs.counts[dim] {
                    break;
                }
                index[dim] = 0;
                source -= runs.counts[dim] * runs.source_strides[dim];
                destination -= runs.counts[dim] * runs.destination_strides[dim];
            }
            offsets
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(ranges: &[Range<u64>]) -> Slice {
        Slice {
            offset: ranges.iter().map(|range| range.start).collect(),
            length: ranges.iter().map(|range| range.end - range.start).collect(),
        }
    }

    fn range_slice(range: Range<u64>) -> Slice {
        Slice::along_dimension(&[9], 0, range)
    }

    /// Returns the indices of a box's elements in the flattened tensor.
    fn flat_indices(slice: &Slice, shape: &[u64]) -> Vec<u64> {
        let runs = StridedCopy::between(slice, &Slice::whole(shape), slice);
        runs.iter().flat_map(|(start, _)| start..start + runs.length).collect()
    }

    #[test]
    fn every_flat_range_is_a_list_of_boxes() {
        for shape in [&[][..], &[7], &[3, 4], &[2, 3, 4], &[2, 1, 3, 2], &[1, 1], &[4, 0]] {
            let elements: u64 = shape.iter().product();
            for start in 0..=elements {
                for end in start..=elements {
                    let boxes = Slice::from_flat_range(shape, start..end);
                    let context = format!("{start}..{end} of {shape:?}: {boxes:?}");
                    // A range in n dimensions needs at most 2n - 1 boxes.
                    assert!(boxes.len() < (2 * shape.len()).max(2), "{context}");
                    assert!(boxes.iter().all(|slice| slice.fits(shape)), "{context}");
                    let indices: Vec<u64> =
                        boxes.iter().flat_map(|b| flat_indices(b, shape)).collect();
                    assert_eq!(indices, (start..end).collect::<Vec<_>>(), "{context}");
                }
            }
        }

        assert_eq!(Slice::from_flat_range(&[2], 1..9), [range_slice(1..2)]);
    }

    #[test]
    fn intersection_and_remainder_make_the_whole() {
        let shape = [4, 5, 3];
        let whole = Slice::whole(&shape);
        for other in
            [slice(&[1..3, 0..2, 1..2]), slice(&[0..4, 2..5, 0..3]), slice(&[3..4, 3..4, 2..3])]
        {
            let common = whole.intersection(&other);
            let parts: Vec<Slice> = whole.subtract(&other).into_iter().chain(common).collect();
            let mut indices: Vec<u64> =
                parts.iter().flat_map(|part| flat_indices(part, &shape)).collect();
            indices.sort_unstable();
            assert_eq!(indices, (0..60).collect::<Vec<_>>(), "{other}");
        }

        assert_eq!(whole.subtract(&whole), []);
        assert_eq!(range_slice(0..2).intersection(&range_slice(2..3)), None);
        assert_eq!(range_slice(0..2).subtract(&range_slice(2..3)), [range_slice(0..2)]);
        assert_eq!(Slice::whole(&[]).subtract(&Slice::whole(&[])), [], "a scalar");
    }

    #[test]
    fn runs_are_as_long_as_both_layouts_allow() {
        let shape = [4, 6, 5];
        let whole = Slice::whole(&shape);
        let rows = slice(&[1..3, 0..6, 0..5]);
        let runs = StridedCopy::between(&rows, &whole, &rows);
        assert_eq!((runs.length, runs.source, runs.destination), (60, 30, 0));
        assert_eq!(runs.iter().collect::<Vec<_>>(), [(30, 0)]);

        let columns = slice(&[0..4, 0..6, 2..4]);
        let runs = StridedCopy::between(&columns, &whole, &columns);
        assert_eq!((runs.length, runs.counts.clone()), (2, vec![4, 6]));
        assert_eq!(runs.iter().nth(7), Some((37, 14)));

        let middle = slice(&[1..2, 2..4, 0..5]);
        assert_eq!(
            StridedCopy::between(&middle, &whole, &rows).iter().collect::<Vec<_>>(),
            [(40, 10)]
        );
        assert_eq!(slice(&[1..2, 2..4]).to_string(), "[1:2,2:4]");
        assert!(!range_slice(1..5).fits(&[4]) && !range_slice(1..2).fits(&[4, 4]));
    }
}
