//! Groups gradients into buckets, and reduces each across the ranks as soon as the backward pass
//! has filled it.
//!
//! A bucket is a range of whole model blocks. The backward pass runs from the last block to the
//! first, so the last bucket fills first and its reduction overlaps with the computation of earlier
//! blocks. Elements are summed independently, so bucketing does not change the result. A *lane* is
//! a fixed group of microbatches (see `data.rs`).

use std::ops::Range;
use std::time::Duration;

use algorithms::ParamTable;
use api::job::GradientPrecision;
use collective::{CollectiveError, Subtree};
use planner::BUCKET_BYTES;

use super::data::{CompletedLanes, LanePlan};
use super::gradients::GradientReducer;
use super::groups::DataGroups;
use super::peers::{Exchange, PendingExchange};
use super::pieces::FlatSegments;
use super::precision::GradientFold;

/// A gradient with at least this many elements is reduced on its own, because concatenating it
/// would copy it.
const MIN_STANDALONE_LEN: usize = 1 << 18;

struct Bucket {
    /// The bucket is full once this block's gradients arrive.
    first_block: usize,
    /// For each of the bucket's blocks, sums this rank's completed lanes in a fixed tree order.
    block_sums: Vec<GradientFold<FlatSegments>>,
    reductions: Vec<PendingReduction>,
}

impl Bucket {
    /// Takes the sums of all blocks, for each subtree of this rank's lanes.
    fn take_sums(&mut self) -> Vec<(Subtree, FlatSegments)> {
        let mut block_sums = self.block_sums.iter_mut().map(GradientFold::finish);
        let mut sums = block_sums.next().unwrap_or_default();
        for other_sums in block_sums {
            for ((_, sum), (_, other_sum)) in sums.iter_mut().zip(other_sums) {
                sum.extend(other_sum);
            }
        }
        sums
    }
}

/// A reduction in flight: its ranges in the flat buffer, and the exchange that yields their sums.
type PendingReduction = (Vec<Range<usize>>, PendingExchange);

/// The gradients of a step.
pub struct GradientBuckets {
    buckets: Vec<Bucket>,
    /// The bucket of each block.
    bucket_of_block: Vec<usize>,
    precision: GradientPrecision,
}

impl GradientBuckets {
    /// Creates the buckets for `chunks`, the block ranges that this rank computes.
    pub fn new(
        table: &ParamTable,
        chunks: &[Range<usize>],
        lanes: &LanePlan,
        precision: GradientPrecision,
    ) -> Self {
        let new_fold = |_block| GradientFold::new(*lanes.tree(), precision);
        let mut buckets: Vec<Bucket> = Vec::new();
        let mut bucket_of_block = vec![0; table.blocks.len()];
        for blocks in chunks {
            let mut bucket_end = blocks.end;
            let mut bytes = 0;
            for block in blocks.clone().rev() {
                bytes += table.block_range(block).len() * size_of::<f32>();
                if bytes < BUCKET_BYTES && block > blocks.start {
                    continue;
                }

                bucket_of_block[block..bucket_end].fill(buckets.len());
                buckets.push(Bucket {
                    first_block: block,
                    block_sums: (block..bucket_end).map(new_fold).collect(),
                    reductions: Vec::new(),
                });
                bucket_end = block;
                bytes = 0;
            }
        }
        Self { buckets, bucket_of_block, precision }
    }

    /// Returns the index of the bucket that holds a block's gradients.
    pub fn bucket_of(&self, block: usize) -> usize {
        self.bucket_of_block[block]
    }
}

impl GradientReducer for GradientBuckets {
    /// Adds the gradient to those of the earlier lanes. Once a bucket has all lanes of all its
    /// blocks, starts its reduction.
    fn push(
        &mut self,
        block: usize,
        gradient: FlatSegments,
        completed: CompletedLanes,
        lanes: &LanePlan,
        DataGroups { peers, .. }: DataGroups<'_>,
    ) -> Result<(), CollectiveError> {
        let bucket = &mut self.buckets[self.bucket_of_block[block]];
        bucket.block_sums[block - bucket.first_block].push(completed.subtree(), gradient);

        let is_full =
            block == bucket.first_block && lanes.assigned_lanes().last() == Some(&completed.last);
        let has_all_lanes = lanes.assigned_lanes().len() == lanes.tree().lanes() as usize;
        if !is_full || has_all_lanes {
            return Ok(());
        }

        let (subtrees, sums): (Vec<_>, Vec<_>) = bucket.take_sums().into_iter().unzip();
        // With one contiguous buffer, a GPU sends a bucket in a single exchange.
        let joins_segments = peers.device.gpu().is_some() && lanes.tree().lanes() > 1;
        let split_into_groups = |sum: FlatSegments| {
            let sum = if joins_segments { sum.into_contiguous() } else { sum };
            sum.into_groups(MIN_STANDALONE_LEN).into_iter()
        };
        // The sums of all subtrees have the same segments.
        let mut sums: Vec<_> = sums.into_iter().map(split_into_groups).collect();
        while let Some((ranges, first)) = sums[0].next() {
            let others = sums[1..].iter_mut().filter_map(|sum| sum.next().map(|group| group.1));
            let inputs = [first].into_iter().chain(others).collect();
            let exchange = Exchange::SumLanes(*lanes.tree(), subtrees.clone());
            let pending = peers.start_gradient_exchange(exchange, inputs, self.precision)?;
            bucket.reductions.push((ranges, pending));
        }
        Ok(())
    }

    fn collect(
        &mut self,
        _groups: DataGroups<'_>,
    ) -> Result<(FlatSegments, Duration), CollectiveError> {
        let mut gradients = FlatSegments::default();
        let mut total_time = Duration::ZERO;
        for bucket in &mut self.buckets {
            // The bucket still holds sums only if this rank computed every lane, so that no exchange
            // was needed.
            bucket.take_sums().into_iter().for_each(|(_, sums)| gradients.extend(sums));
            for (ranges, pending) in bucket.reductions.drain(..) {
                let (sums, time) = pending.wait()?;
                gradients.extend(FlatSegments::from_group(&ranges, &sums[0]));
                total_time += time;
            }
        }
        Ok((gradients, total_time))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use algorithms::{Init, ParamSpec};

    use super::*;
    use crate::parallel::Mesh;

    fn table(lengths: &[&[usize]]) -> ParamTable {
        let param = |length: &usize| ParamSpec::vector(format!("{length}"), *length, Init::Zeros);
        ParamTable::new(lengths.iter().map(|lengths| lengths.iter().map(param).collect()))
    }

    #[test]
    fn buckets_cover_consecutive_blocks_from_the_back() {
        let one = NonZeroU32::MIN;
        let batch = api::job::BatchConfig { global: one, lanes: one, ..Default::default() };
        let lanes = LanePlan::new(&batch, &Mesh::data_parallel(1, 0), 0);
        for (lengths, expected) in [
            (vec![&[10][..]], vec![0]),
            (vec![&[3 << 20, 5][..], &[7], &[], &[2 << 20], &[9]], vec![1, 1, 1, 0, 0]),
            (vec![&[][..], &[2 << 20], &[1 << 20]], vec![2, 1, 0]),
            // Parameters with the same name are tied, so the last block has no elements of its own.
            (vec![&[][..], &[1 << 20], &[1 << 20]], vec![1, 0, 0]),
            (vec![&[][..], &[10]], vec![0, 0]),
        ] {
            let table = table(&lengths);
            let all_blocks = 0..table.blocks.len();
            let buckets = GradientBuckets::new(
                &table,
                std::slice::from_ref(&all_blocks),
                &lanes,
                GradientPrecision::F32,
            );
            assert_eq!(buckets.bucket_of_block, expected);
            for (index, bucket) in buckets.buckets.iter().enumerate() {
                assert_eq!(
                    expected.iter().position(|&bucket_index| bucket_index == index),
                    Some(bucket.first_block)
                );
            }
        }
    }
}
