//! Shards model parameters across a tensor-parallel group (Shoeybi et al. 2019).
//!
//! Each parameter declares how it is sharded. A rank holds one slice of the tensor. If the tensor
//! fuses several segments, such as queries, keys and values, the rank holds one slice of each.
//!
//! A shard has two layouts. In *flat buffer order*, whole slices follow one another, so that each
//! is contiguous for checkpointing. In the layout that the model's blocks use, each row holds its
//! part of every segment, as in the full tensor.

use std::ops::Range;

use burn::tensor::Tensor;

use crate::block::Sharding;
use crate::parameters::{ParamEntry, ParamTable};
use ops::FlatBuffer;

/// A dimension and a range along it. The slice spans all other dimensions fully.
type TensorSlice = (usize, Range<usize>);

impl ParamTable {
    /// Returns the parameter table for one rank in a tensor-parallel group of size `ranks`.
    pub fn sharded(mut self, ranks: usize) -> Self {
        self.len = 0;
        self.frozen = self.frozen.map(|frozen| frozen.sharded(ranks).into());
        for entry in &mut self.entries {
            if let Sharding::ByHeads(heads, sharding) = &entry.spec.sharding {
                entry.spec.sharding = if heads.is_multiple_of(ranks) {
                    (**sharding).clone()
                } else {
                    Sharding::Replicated
                };
            }
            entry.ranks = if entry.spec.sharding == Sharding::Replicated { 1 } else { ranks };
            entry.range = self.len..self.len + entry.spec.stored_len(entry.ranks);
            self.len = entry.range.end;
        }
        self
    }

    /// Returns whether this table covers every element of the model.
    pub fn is_unsharded(&self) -> bool {
        self.entries.iter().all(|entry| entry.ranks == 1)
    }
}

impl ParamEntry {
    /// Returns the slices of the full tensor that `tensor_rank` holds, in flat buffer order.
    pub fn slices(&self, tensor_rank: usize) -> Vec<TensorSlice> {
        let shape = &self.spec.shape;
        match &self.spec.sharding {
            Sharding::Columns(widths) if self.ranks > 1 => {
                segment_slices(shape, widths, tensor_rank, self.ranks).collect()
            }
            Sharding::Rows => vec![(0, shard_range(0, shape[0], tensor_rank, self.ranks))],
            _ => vec![(0, 0..shape[0])],
        }
    }

    /// Returns the ranges of the flattened full tensor that a rank holds, in flat buffer order.
    pub(crate) fn element_ranges(&self, tensor_rank: usize) -> impl Iterator<Item = Range<usize>> {
        flatten_slices(self.spec.shape.clone(), self.slices(tensor_rank))
    }

    /// Copies `values` to their positions in the full tensor. `values` is the part of the rank's
    /// shard that starts at `offset`, in flat buffer order.
    pub fn scatter_into(
        &self,
        full_tensor: &mut [f32],
        tensor_rank: usize,
        offset: usize,
        values: &[f32],
    ) {
        let mut end = 0;
        for run in self.element_ranges(tensor_rank) {
            let start = end;
            end += run.len();
            let overlap_start = start.max(offset);
            let overlap_end = end.min(offset + values.len());
            if overlap_start < overlap_end {
                let target = run.start + overlap_start - start..run.start + overlap_end - start;
                full_tensor[target]
                    .copy_from_slice(&values[overlap_start - offset..overlap_end - offset]);
            }
        }
    }

    /// Converts a tensor from the layout that blocks use to flat buffer order.
    pub(crate) fn to_flat(&self, tensor: Tensor<1>) -> FlatBuffer {
        let flat = FlatBuffer::from(tensor);
        self.local_segment_widths().map(|widths| flat.to_segments(&widths)).unwrap_or(flat)
    }

    /// Converts elements in flat buffer order to the layout that blocks use.
    pub fn to_tensor(&self, flat: FlatBuffer) -> Tensor<1> {
        self.local_segment_widths()
            .map(|widths| flat.to_matrix(&widths))
            .unwrap_or(flat)
            .into_tensor()
    }

    /// Returns whether the flat buffers hold the elements in the order that blocks use.
    pub(crate) fn has_block_layout(&self) -> bool {
        self.local_segment_widths().is_none()
    }

    /// Returns this rank's width for each segment, or `None` if the block and flat layouts are
    /// identical.
    fn local_segment_widths(&self) -> Option<Vec<usize>> {
        let widths: Vec<usize> = self.slices(0).iter().map(|(_, range)| range.len()).collect();
        // The layouts differ only if there are several segments and more than one row. A quantised
        // matrix is loaded in the block layout.
        let has_segments = widths.len() > 1 && self.spec.quantisation.is_none();
        (has_segments && self.range.len() > widths.iter().sum()).then_some(widths)
    }
}

/// Returns a rank's equal share of `offset..offset + length`.
fn shard_range(offset: usize, length: usize, tensor_rank: usize, ranks: usize) -> Range<usize> {
    let shard_len = length / ranks;
    offset + tensor_rank * shard_len..offset + (tensor_rank + 1) * shard_len
}

/// Returns a rank's slice of each segment in the last dimension.
fn segment_slices(
    shape: &[usize],
    widths: &[usize],
    tensor_rank: usize,
    ranks: usize,
) -> impl Iterator<Item = TensorSlice> {
    let last_dim = shape.len() - 1;
    widths.iter().scan(0, move |offset, width| {
        *offset += width;
        Some((last_dim, shard_range(*offset - width, *width, tensor_rank, ranks)))
    })
}

/// Converts slices to element ranges of the flattened tensor.
fn flatten_slices(
    shape: Vec<usize>,
    slices: Vec<TensorSlice>,
) -> impl Iterator<Item = Range<usize>> {
    slices.into_iter().flat_map(move |(dimension, range)| {
        let inner: usize = shape[dimension + 1..].iter().product();
        let rows = shape[..dimension].iter().product();
        let row_stride = shape[dimension] * inner;
        (0..rows).map(move |index: usize| {
            index * row_stride + range.start * inner..index * row_stride + range.end * inner
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::{Init, ParamSpec};

    #[test]
    fn shards_reassemble_into_the_full_tensor() {
        let spec = |name: &str, shape: &[usize], sharding| ParamSpec {
            sharding,
            shape: shape.to_vec(),
            ..ParamSpec::vector(name.into(), 0, Init::Normal { std: 1.0 })
        };
        let table = ParamTable::new([vec![
            spec("norm", &[6], Sharding::Replicated),
            spec("bias", &[16], Sharding::Columns(vec![8, 4, 4])),
            spec("qkv", &[3, 16], Sharding::Columns(vec![8, 4, 4])),
            spec("output", &[8, 3], Sharding::Rows),
        ]]);

        for ranks in [1, 2, 4] {
            let sharded_table = table.clone().sharded(ranks);
            for (full_entry, entry) in table.entries.iter().zip(&sharded_table.entries) {
                let expected = full_entry.initial_shard(1, 0);
                let mut joined = vec![f32::NAN; expected.len()];
                for tensor_rank in 0..ranks {
                    let flat = entry.initial_shard(1, tensor_rank);
                    assert_eq!(flat.len(), entry.range.len());
                    let tensor = entry.to_tensor(flat.clone().into());
                    assert_eq!(entry.to_flat(tensor).read(), flat);
                    for (index, values) in flat.chunks(5).enumerate() {
                        entry.scatter_into(&mut joined, tensor_rank, 5 * index, values);
                    }
                }
                assert_eq!(joined, expected, "{} over {ranks} ranks", full_entry.spec.name);
            }
        }

        // On the second of two ranks, the first row holds that rank's queries, keys and values side
        // by side.
        let qkv = &table.clone().sharded(2).entries[2];
        let full_tensor = table.entries[2].initial_shard(1, 0);
        let tensor = ops::tensor_into_vec(qkv.to_tensor(qkv.initial_shard(1, 1).into()));
        assert_eq!(
            tensor[..8],
            [&full_tensor[4..8], &full_tensor[10..12], &full_tensor[14..16]].concat()
        );
    }
}
