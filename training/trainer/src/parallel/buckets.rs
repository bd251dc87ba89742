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
use collective::{CollectiveError, LaneFold};
use planner::BUCKET_BYTES;

use super::data::{AssignedLane, LanePlan};
use super::gradients::GradientReducer;
use super::groups::DataGroups;
use super::peers::{Exchange, PendingExchange};
use super::pieces::FlatSegments;

/// A gradient with at least this many elements is reduced on its own, because concatenating it
/// would copy it.
const MIN_STANDALONE_LEN: usize = 1 << 18;

struct Bucket {
    /// The bucket is full once this block's gradients arrive.
    first_block: usize,
    /// Sums this rank's completed lanes in a fixed tree order.
    fold: LaneFold<FlatSegments>,
    /// The gradients of the lane that is being computed.
    lane_gradients: FlatSegments,
    reductions: Vec<PendingReduction>,
}

/// A reduction in flight: its ranges in the flat buffer, and the exchange that yields their sums.
type PendingReduction = (Vec<Range<usize>>, PendingExchange);

/// The gradients of a step.
pub struct GradientBuckets {
    buckets: Vec<Bucket>,
    /// The bucket of each block.
    bucket_of_block: Vec<usize>,
}

impl GradientBuckets {
    /// Creates the buckets for `chunks`, the block ranges that this rank computes.
    pub fn new(table: &ParamTable, chunks: &[Range<usize>], lanes: &LanePlan) -> Self {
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
                    fold: LaneFold::new(*lanes.tree(), FlatSegments::accumulate),
                    lane_gradients: FlatSegments::default(),
                    reductions: Vec::new(),
                });
                bucket_end = block;
                bytes = 0;
            }
        }
        Self { buckets, bucket_of_block }
    }

    /// Returns the index of the bucket that holds a block's gradients.
    pub fn bucket_of(&self, block: usize) -> usize {
        self.bucket_of_block[block]
    }
}

impl GradientReducer for GradientBuckets {
    /// Adds a full bucket to the sums of the earlier lanes. After the rank's last lane, starts the
    /// reduction.
    fn push(
        &mut self,
        block: usize,
        gradient: FlatSegments,
        assigned_lane: AssignedLane,
        lanes: &LanePlan,
        DataGroups { peers, .. }: DataGroups<'_>,
    ) -> Result<(), CollectiveError> {
        let bucket = &mut self.buckets[self.bucket_of_block[block]];
        bucket.lane_gradients.extend(gradient);
        if bucket.first_block != block {
            return Ok(());
        }

        let mut lane_gradients = std::mem::take(&mut bucket.lane_gradients);
        if peers.device.gpu().is_some() && lanes.tree().lanes() > 1 {
            // With one contiguous buffer, each lane sum is a single kernel launch and the exchange
            // needs no copy.
            lane_gradients = lane_gradients.into_contiguous();
        }
        bucket.fold.push(assigned_lane.lane, lane_gradients);

        let has_all_lanes = lanes.assigned_lanes().len() == lanes.tree().lanes() as usize;
        if lanes.assigned_lanes().last() == Some(&assigned_lane) && !has_all_lanes {
            let (subtrees, sums): (Vec<_>, Vec<_>) = bucket.fold.finish().into_iter().unzip();
            // The sums of all subtrees have the same segments.
            let mut sums: Vec<_> = sums
                .into_iter()
                .map(|sum| sum.into_groups(MIN_STANDALONE_LEN).into_iter())
                .collect();
            while let Some((ranges, first)) = sums[0].next() {
                let others = sums[1..].iter_mut().filter_map(|sum| sum.next().map(|group| group.1));
                let exchange = Exchange::SumLanes(*lanes.tree(), subtrees.clone());
                let pending =
                    peers.start_exchange(exchange, [first].into_iter().chain(others).collect())?;
                bucket.reductions.push((ranges, pending));
            }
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
            // The fold still holds sums only if this rank computed every lane, so that no exchange
            // was needed.
            bucket.fold.finish().into_iter().for_each(|(_, sums)| gradients.extend(sums));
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
            let buckets = GradientBuckets::new(&table, std::slice::from_ref(&all_blocks), &lanes);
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
