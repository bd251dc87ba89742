//! Gradients in buckets, each reduced over the ranks as soon as the backward pass has filled it.
//!
//! A bucket is a run of whole blocks of the model. The backward pass goes from the last block to
//! the first, so the last bucket is full first, and its reduction runs while the blocks before it
//! are still computed. Every element is summed by itself, so buckets change no bit of the result.

use std::ops::Range;
use std::time::Duration;

use algorithms::Table;
use collective::{CollectiveError, LaneFold};
use planner::BUCKET_BYTES;

use super::data::{Lanes, OwnLane};
use super::gradients::Gradients;
use super::peers::{Begun, Exchange, Peers};
use super::pieces::Pieces;

/// A gradient of at least this many elements is reduced by itself. Joining it to others would copy it.
const LARGE: usize = 1 << 18;

/// One bucket.
struct Bucket {
    /// Its first block: when this block's gradients are there, the bucket is full.
    first_block: usize,
    fold: LaneFold<Pieces>,
    /// The gradients of the lane that is being computed.
    lane: Pieces,
    work: Vec<Reduction>,
}

/// A reduction that has begun: its ranges of the flat buffer, and their sums.
type Reduction = (Vec<Range<usize>>, Begun);

/// The gradients of a step.
pub struct Buckets {
    buckets: Vec<Bucket>,
    /// The bucket of each block.
    of_block: Vec<usize>,
}

impl Buckets {
    /// Buckets for runs of blocks of a model.
    pub fn new(table: &Table, runs: &[Range<usize>], lanes: &Lanes) -> Self {
        let mut buckets: Vec<Bucket> = Vec::new();
        let mut of_block = vec![0; table.blocks.len()];
        for blocks in runs {
            let mut last = blocks.end;
            let mut bytes = 0;
            for block in blocks.clone().rev() {
                bytes += table.range_of(block).len() * size_of::<f32>();
                if bytes < BUCKET_BYTES && block > blocks.start {
                    continue;
                }
                of_block[block..last].fill(buckets.len());
                buckets.push(Bucket {
                    first_block: block,
                    fold: LaneFold::new(*lanes.tree(), Pieces::accumulate),
                    lane: Pieces::default(),
                    work: Vec::new(),
                });
                (last, bytes) = (block, 0);
            }
        }
        Self { buckets, of_block }
    }
}

impl Gradients for Buckets {
    /// If this completes the bucket, it is added to those of the lanes before; after the rank's last lane,
    /// the reduction begins.
    fn push(
        &mut self,
        (block, gradient): (usize, Pieces),
        turn: OwnLane,
        lanes: &Lanes,
        peers: &Peers,
    ) -> Result<(), CollectiveError> {
        let bucket = &mut self.buckets[self.of_block[block]];
        bucket.lane.extend(gradient);
        if bucket.first_block != block {
            return Ok(());
        }
        let mut lane = std::mem::take(&mut bucket.lane);
        if peers.device.gpu().is_some() && lanes.tree().lanes() > 1 {
            // Then each sum of lanes is one launch, and the exchange needs no copy.
            lane = lane.joined();
        }
        bucket.fold.push(turn.lane, lane);
        let has_all = lanes.turns().len() == lanes.tree().lanes() as usize;
        if lanes.turns().last() == Some(&turn) && !has_all {
            let (subtrees, sums): (Vec<_>, Vec<_>) = bucket.fold.finish().into_iter().unzip();
            // The sums of all subtrees have the same pieces.
            let mut sums: Vec<_> =
                sums.into_iter().map(|sum| sum.grouped(LARGE).into_iter()).collect();
            while let Some((ranges, first)) = sums[0].next() {
                let others = sums[1..].iter_mut().filter_map(|sum| sum.next().map(|group| group.1));
                let exchange = Exchange::SumLanes(*lanes.tree(), subtrees.clone());
                let work = peers.begin(exchange, [first].into_iter().chain(others).collect())?;
                bucket.work.push((ranges, work));
            }
        }
        Ok(())
    }

    fn collect(&mut self) -> Result<(Pieces, Duration), CollectiveError> {
        let (mut all, mut ran) = (Pieces::default(), Duration::ZERO);
        for bucket in &mut self.buckets {
            // What is still there needed no other rank.
            bucket.fold.finish().into_iter().for_each(|(_, sums)| all.extend(sums));
            for (ranges, work) in bucket.work.drain(..) {
                let (sums, time) = work.wait()?;
                all.extend(Pieces::ungrouped(&ranges, &sums[0]));
                ran += time;
            }
        }
        Ok((all, ran))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use algorithms::{Init, ParamSpec};

    use super::*;
    use crate::parallel::Mesh;

    fn table(lengths: &[&[usize]]) -> Table {
        let param = |length: &usize| ParamSpec::vector(format!("{length}"), *length, Init::Zeros);
        Table::new(lengths.iter().map(|lengths| lengths.iter().map(param).collect()))
    }

    #[test]
    fn buckets_tile_the_parameters_from_the_back_in_runs_of_blocks() {
        let one = NonZeroU32::MIN;
        let batch = api::job::Batch { global: one, lanes: one, ..Default::default() };
        let lanes = Lanes::new(&batch, &Mesh::of_data(1, 0), 0);
        for (lengths, expected) in [
            (vec![&[10][..]], vec![0]),
            (vec![&[3 << 20, 5][..], &[7], &[], &[2 << 20], &[9]], vec![1, 1, 1, 0, 0]),
            (vec![&[][..], &[2 << 20], &[1 << 20]], vec![2, 1, 0]),
            // Parameters with the same name are tied, so the last block has no elements of its own.
            (vec![&[][..], &[1 << 20], &[1 << 20]], vec![1, 0, 0]),
            (vec![&[][..], &[10]], vec![0, 0]),
        ] {
            let table = table(&lengths);
            let all = 0..table.blocks.len();
            let buckets = Buckets::new(&table, std::slice::from_ref(&all), &lanes);
            assert_eq!(buckets.of_block, expected);
            for (index, bucket) in buckets.buckets.iter().enumerate() {
                assert_eq!(expected.iter().position(|&of| of == index), Some(bucket.first_block));
            }
        }
    }
}
