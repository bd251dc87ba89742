//! Gathers some rows of a parameter on one rank, from the ranks that hold parts of them.

use std::ops::Range;

use algorithms::ParamEntry;
use api::Rank;
use checkpoint::{Slice, StridedCopy};
use collective::{CollectiveError, Communicator};
use ops::FlatBuffer;

use crate::parallel::StateLayout;

/// The transfers for a range along the first dimension of a whole tensor.
pub(super) struct RowGather {
    rows: Slice,
    regions: Vec<Region>,
}

/// A part of the rows that is contiguous in one tensor-parallel rank's flat buffer.
struct Region {
    tensor_rank: u32,
    flat_range: Range<usize>,
    /// The position in the whole tensor.
    slice: Slice,
}

impl RowGather {
    pub(super) fn new(entry: &ParamEntry, rows: Range<usize>) -> Self {
        let shape: Vec<u64> = entry.spec.shape.iter().map(|extent| *extent as u64).collect();
        let to_slice = |dimension, range: Range<usize>| {
            Slice::along_dimension(&shape, dimension, range.start as u64..range.end as u64)
        };
        let rows = to_slice(0, rows);

        let mut regions = Vec::new();
        for tensor_rank in 0..entry.ranks as u32 {
            // A rank stores its segments of the tensor back to back, each in row-major order.
            let mut segment_start = entry.range.start;
            for (dimension, range) in entry.slices(tensor_rank as usize) {
                let segment = to_slice(dimension, range);
                if let Some(slice) = segment.intersection(&rows) {
                    let row_length = segment.elements() / segment.length[0];
                    let skipped_rows = slice.offset[0] - segment.offset[0];
                    let start = segment_start + (skipped_rows * row_length) as usize;
                    let flat_range = start..start + slice.elements() as usize;
                    regions.push(Region { tensor_rank, flat_range, slice });
                }
                segment_start += segment.elements() as usize;
            }
        }
        Self { rows, regions }
    }

    /// Sends this rank's part of the rows, if it has any.
    pub(super) fn send(
        &self,
        communicator: &mut dyn Communicator,
        layout: &StateLayout,
        own_values: &FlatBuffer,
        receiver: Rank,
    ) -> Result<(), CollectiveError> {
        for region in self.regions.iter().filter(|it| it.tensor_rank == layout.tensor_rank) {
            for (_, local_range) in layout.intersect(region.flat_range.clone()) {
                communicator.send((&*own_values.view(local_range).read()).into(), receiver)?;
            }
        }
        Ok(())
    }

    /// Returns the rows. `holders` hold one copy of the model between them, and all of them except
    /// this rank must call [`Self::send`].
    pub(super) fn receive(
        &self,
        communicator: &mut dyn Communicator,
        holders: &[(Rank, StateLayout)],
        own_values: &FlatBuffer,
    ) -> Result<Vec<f32>, CollectiveError> {
        let mut row_values = vec![0.0; self.rows.elements() as usize];
        for region in &self.regions {
            let region_values = region.receive(communicator, holders, own_values)?;
            let runs = StridedCopy::between(&region.slice, &region.slice, &self.rows);
            let length = runs.length as usize;
            for (from, to) in runs.iter() {
                let run = &region_values[from as usize..][..length];
                row_values[to as usize..][..length].copy_from_slice(run);
            }
        }
        Ok(row_values)
    }
}

impl Region {
    fn receive(
        &self,
        communicator: &mut dyn Communicator,
        holders: &[(Rank, StateLayout)],
        own_values: &FlatBuffer,
    ) -> Result<Vec<f32>, CollectiveError> {
        let mut values = vec![0.0_f32; self.flat_range.len()];
        let mut filled_length = 0;
        for (rank, layout) in holders.iter().filter(|(_, it)| it.tensor_rank == self.tensor_rank) {
            for (range, local_range) in layout.intersect(self.flat_range.clone()) {
                let destination = &mut values[range.start - self.flat_range.start..][..range.len()];
                if *rank == communicator.rank() {
                    destination.copy_from_slice(&own_values.view(local_range).read());
                } else {
                    communicator.recv(destination.into(), *rank)?;
                }
                filled_length += range.len();
            }
        }

        assert_eq!(filled_length, values.len(), "the holders have every element once");
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use algorithms::{Init, ParamSpec, ParamTable, Sharding};

    use super::*;
    use crate::testing::run_ranks;

    #[test]
    fn any_rows_are_gathered_from_tensor_and_zero_shards() {
        for sharding in [Sharding::Replicated, Sharding::Rows, Sharding::Columns(vec![4, 2])] {
            let vector = ParamSpec::vector("w".into(), 0, Init::Zeros);
            let spec = ParamSpec { shape: vec![4, 6], sharding, ..vector };
            let table = ParamTable::new([vec![spec]]).sharded(2);
            let entry = &table.entries[0];

            // Each tensor-parallel rank's buffer is split inside a row.
            let held_range = |rank: u32| if rank < 2 { 0..5 } else { 5..table.len };
            let layout = |rank: u32| StateLayout::new(rank % 2, [held_range(rank)]);
            let values = |rank: u32| -> Vec<f32> {
                held_range(rank).map(|index| (100 * rank as usize + index) as f32).collect()
            };

            let holders: Vec<_> = (0..4).map(|rank| (Rank(rank), layout(rank))).collect();
            let mut expected = vec![0.0; 24];
            for rank in (0..4).filter(|rank| layout(*rank).is_first_holder(entry)) {
                let offset = held_range(rank).start;
                entry.scatter_into(&mut expected, rank as usize % 2, offset, &values(rank));
            }

            run_ranks(4, |rank, mut group| {
                let own_values = FlatBuffer::from(values(rank.0));
                for rows in [0..4, 0..1, 1..3, 3..4] {
                    let gather = RowGather::new(entry, rows.clone());
                    if rank == Rank(1) {
                        let actual = gather.receive(&mut group, &holders, &own_values).unwrap();
                        assert_eq!(actual, expected[6 * rows.start..6 * rows.end]);
                    } else {
                        gather.send(&mut group, &layout(rank.0), &own_values, Rank(1)).unwrap();
                    }
                }
                group.barrier().unwrap();
            });
        }
    }
}
