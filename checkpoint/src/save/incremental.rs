//! Finds the tensors that an earlier checkpoint holds already, so that they need not be written again.
//!
//! A piece is reused if its name, position, type and hash are unchanged, subject to two rules.
//!
//! First, a checkpoint references only shards that its predecessor holds or references. The
//! predecessor stays in the store until the new checkpoint is recorded. Some manifest therefore
//! always lists a needed shard, and garbage collection keeps it.
//!
//! Second, a shard is reused only if at least half of it is still needed, so a checkpoint pins at
//! most twice its size in the store.

use std::collections::{BTreeMap, BTreeSet};

use crate::format::TensorEntry;
use crate::format::manifest::ShardEntry;
use crate::format::slice::Slice;
use crate::save::staging::StagedShard;

/// The percentage of an earlier shard's bytes that must still be needed for it to be reused.
const MIN_USED_PERCENT: u64 = 50;

/// An index of the previous checkpoint's pieces, in its own and in reused shards.
#[derive(Debug, Default)]
pub(crate) struct PreviousCheckpoint {
    /// The shards, each with its `reused_shards` list cleared.
    shards: Vec<ShardEntry>,
    /// Maps (name, slice) to the index of the shard and of the tensor within it.
    pieces: BTreeMap<(String, Option<Slice>), (usize, u32)>,
}

impl PreviousCheckpoint {
    /// Indexes the pieces in these shards and in the earlier shards that they reference.
    pub fn from_shards(shards: &[ShardEntry]) -> Self {
        let mut previous = Self::default();
        for shard in shards.iter().flat_map(|shard| shard.reused_shards.iter().chain([shard])) {
            let shard_index = previous.shards.len();
            for (index, piece) in shard.used_tensors() {
                let key = (piece.name.clone(), piece.slice.clone());
                previous.pieces.insert(key, (shard_index, index as u32));
            }
            previous.shards.push(ShardEntry { reused_shards: Vec::new(), ..shard.clone() });
        }
        previous
    }

    /// Removes reusable tensors from a staged shard, and returns the earlier shards that hold them.
    pub fn reuse_unchanged(
        &self,
        staged: &mut StagedShard,
    ) -> Result<Vec<ShardEntry>, crate::FormatError> {
        staged.hash_tensors();
        // For each earlier shard, maps a tensor's index there to its index in `staged`.
        let mut matches_by_shard: BTreeMap<usize, BTreeMap<u32, usize>> = BTreeMap::new();
        for (index, piece) in staged.tensors.iter().enumerate() {
            if let Some((shard_index, tensor)) = self.find_unchanged(piece) {
                matches_by_shard.entry(shard_index).or_default().insert(tensor, index);
            }
        }

        matches_by_shard.retain(|shard_index, used_tensors| {
            self.is_worth_reusing(*shard_index, used_tensors.keys())
        });
        let reused_indices: BTreeSet<usize> =
            matches_by_shard.values().flat_map(BTreeMap::values).copied().collect();
        if reused_indices.is_empty() {
            return Ok(Vec::new());
        }

        staged.retain(|index| !reused_indices.contains(&index))?;
        let to_reference =
            |(shard_index, used_tensors): (usize, BTreeMap<u32, usize>)| ShardEntry {
                used_indices: Some(used_tensors.into_keys().collect()),
                ..self.shards[shard_index].clone()
            };
        Ok(matches_by_shard.into_iter().map(to_reference).collect())
    }

    /// Returns the shard index and tensor index of an identical piece in the previous checkpoint.
    fn find_unchanged(&self, piece: &TensorEntry) -> Option<(usize, u32)> {
        let location = self.pieces.get(&(piece.name.clone(), piece.slice.clone()))?;
        let stored_piece = &self.shards[location.0].tensors[location.1 as usize];
        let is_same = stored_piece.blake3.is_some()
            && (&stored_piece.blake3, stored_piece.dtype, &stored_piece.shape)
                == (&piece.blake3, piece.dtype, &piece.shape);
        is_same.then_some(*location)
    }

    fn is_worth_reusing<'a>(
        &self,
        shard_index: usize,
        used_tensors: impl Iterator<Item = &'a u32>,
    ) -> bool {
        let tensors = &self.shards[shard_index].tensors;
        let total_bytes: u64 = tensors.iter().map(|tensor| tensor.bytes).sum();
        let used_bytes: u64 = used_tensors.map(|index| tensors[*index as usize].bytes).sum();
        used_bytes > 0
            && u128::from(used_bytes) * 100
                >= u128::from(total_bytes) * u128::from(MIN_USED_PERCENT)
    }
}
