//! Decides which of a channel's files a process gets, and in which order. This implements
//! SageMaker's `ShardedByS3Key` and `ShuffleConfig`.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Selects every `count`-th file, starting at `index`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::exec) struct FileShard {
    pub(in crate::exec) index: usize,
    pub(in crate::exec) count: usize,
}

/// By default, a process gets all files, sorted by path.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(in crate::exec) struct FileOrder {
    pub(in crate::exec) shuffle_seed: Option<i64>,
    pub(in crate::exec) shard: Option<FileShard>,
}

impl FileOrder {
    /// Returns the files of one epoch, as positions in the channel's sorted listing.
    pub(in crate::exec) fn positions(&self, file_count: usize, epoch: u64) -> Vec<usize> {
        let mut positions = Vec::from_iter(0..file_count);
        if let Some(seed) = self.shuffle_seed {
            // All hosts must compute the same order, even if they run different releases.
            positions.sort_by_cached_key(|position| {
                <[u8; 32]>::from(Sha256::digest(format!("{seed} {epoch} {position}")))
            });
        }

        let Some(FileShard { index, count }) = self.shard else { return positions };
        positions.into_iter().skip(index).step_by(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_of_an_epoch_hold_every_file_once() {
        for shuffle_seed in [None, Some(-1), Some(7)] {
            for file_count in 0..20 {
                for count in 1..6 {
                    let shard_positions = |index| {
                        let shard = Some(FileShard { index, count });
                        FileOrder { shuffle_seed, shard }.positions(file_count, 3)
                    };
                    let mut positions = Vec::from_iter((0..count).flat_map(shard_positions));

                    positions.sort_unstable();
                    assert_eq!(positions, Vec::from_iter(0..file_count));
                }
            }
        }
    }

    #[test]
    fn files_are_shuffled_in_each_epoch_before_they_are_sharded() {
        let sorted =
            FileOrder { shuffle_seed: None, shard: Some(FileShard { index: 1, count: 2 }) };
        let shuffled = FileOrder { shuffle_seed: Some(7), ..sorted };

        assert_eq!(sorted.positions(8, 1), [1, 3, 5, 7]);
        assert_eq!(shuffled.positions(8, 0), [6, 7, 4, 1]);
        assert_eq!(shuffled.positions(8, 1), [0, 1, 5, 2]);
    }
}
