//! Decides whether the remaining ranks still hold a job's complete state when others leave.
//!
//! Only the ranks know their exact mesh, so this relies on what
//! `training/trainer/src/parallel/mesh.rs` guarantees for every mesh.

use std::collections::BTreeSet;

use api::job::ParallelConfig;

/// Returns whether the state survives without `leaving_ranks`, which must be sorted. `hosts` gives
/// each rank's host.
pub(crate) fn state_survives(
    parallel: &ParallelConfig,
    hosts: &[&str],
    leaving_ranks: &[usize],
) -> bool {
    let is_sharded = parallel.pipeline.get() > 1 || parallel.tensor.get() > 1 || parallel.zero > 0;
    let Some(&first_rank) = leaving_ranks.first().filter(|_| is_sharded) else { return true };
    if replicas_cover_state(parallel, hosts.len() as u32, leaving_ranks) {
        return true;
    }

    // A shard's backup copy is N ranks further on, where N is the number of ranks on the largest
    // host. The copies of consecutive ranks on one host are therefore elsewhere, provided that the
    // host has at most half of all ranks.
    let are_consecutive_on_one_host = leaving_ranks
        .iter()
        .enumerate()
        .all(|(offset, &rank)| rank == first_rank + offset && hosts[rank] == hosts[first_rank]);
    let ranks_on_host = hosts.iter().filter(|host| **host == hosts[first_rank]).count();
    let has_copies_elsewhere = are_consecutive_on_one_host && 2 * ranks_on_host <= hosts.len();
    parallel.copies && (leaving_ranks.len() == 1 || has_copies_elsewhere)
}

/// Returns whether the job has shard groups, and every shard remains in at least one of them.
fn replicas_cover_state(parallel: &ParallelConfig, ranks: u32, leaving_ranks: &[usize]) -> bool {
    let model_parallel_size = parallel.model_parallel_size();
    // If the ranks do not divide into the requested stages, their mesh depends on the model.
    if parallel.shard_group.is_none() || !ranks.is_multiple_of(model_parallel_size) {
        return false;
    }

    let tensor_size = parallel.tensor.get();
    let data_size = ranks / model_parallel_size;
    let shards = parallel.shard_count(data_size);
    let part_of = |rank: u32| {
        let (data_rank, stage) = ParallelConfig::mesh_position(rank, data_size, tensor_size);
        (data_rank % shards, stage, rank % tensor_size)
    };

    let remaining_ranks = (0..ranks).filter(|rank| !leaving_ranks.contains(&(*rank as usize)));
    let remaining_parts: BTreeSet<_> = remaining_ranks.map(part_of).collect();
    remaining_parts.len() as u32 == shards * model_parallel_size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_groups_replace_copies() {
        let shard_group = std::num::NonZeroU32::new(2);
        let hybrid = ParallelConfig { zero: 3, shard_group, copies: false, ..Default::default() };
        let hosts = ["a", "a", "b", "b", "c", "c"];
        assert!(state_survives(&hybrid, &hosts, &[0, 1, 2, 3]));
        assert!(state_survives(&hybrid, &hosts, &[0, 3, 4, 5]));

        assert!(!state_survives(&hybrid, &hosts, &[0, 2, 4]));
        // Five ranks form a single group.
        assert!(!state_survives(&hybrid, &hosts[..5], &[0]));
    }

    #[test]
    fn sharded_state_survives_losing_only_one_rank_or_one_host() {
        let sharded = ParallelConfig { zero: 3, ..ParallelConfig::default() };
        let two_hosts = ["a", "a", "b", "b"];
        assert!(state_survives(&ParallelConfig::default(), &two_hosts, &[0, 1, 2]));
        assert!(state_survives(&sharded, &two_hosts, &[2, 3]));
        assert!(state_survives(&sharded, &["a"; 4], &[1]));

        assert!(!state_survives(&sharded, &["a"; 4], &[0, 1]));
        assert!(!state_survives(&sharded, &["a", "b", "c", "d"], &[0, 1]));
        assert!(!state_survives(&ParallelConfig { copies: false, ..sharded }, &two_hosts, &[0]));
    }
}
