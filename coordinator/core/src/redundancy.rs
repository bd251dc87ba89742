//! Whether the ranks that stay still have a job's whole state when others leave.
//!
//! Only the ranks know their exact mesh. This is what `training/trainer/src/parallel/mesh.rs` guarantees for any.

use api::job::Parallel;

/// `hosts` has the host of each rank, and `leaving` the ranks that leave, in order.
pub(crate) fn state_survives(parallel: &Parallel, hosts: &[&str], leaving: &[usize]) -> bool {
    let is_divided = parallel.pipeline.get() > 1 || parallel.tensor.get() > 1 || parallel.zero > 0;
    let Some(&first) = leaving.first().filter(|_| is_divided) else { return true };

    // A copy is as many ranks away as the largest host has.
    let is_one_host = leaving
        .iter()
        .enumerate()
        .all(|(offset, &rank)| rank == first + offset && hosts[rank] == hosts[first]);
    let ranks_on_host = hosts.iter().filter(|host| **host == hosts[first]).count();
    let has_copies_elsewhere = is_one_host && 2 * ranks_on_host <= hosts.len();
    parallel.copies && (leaving.len() == 1 || has_copies_elsewhere)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_divided_state_survives_only_one_rank_or_one_host() {
        let sharded = Parallel { zero: 3, ..Parallel::default() };
        let two_hosts = ["a", "a", "b", "b"];
        assert!(state_survives(&Parallel::default(), &two_hosts, &[0, 1, 2]));
        assert!(state_survives(&sharded, &two_hosts, &[2, 3]));
        assert!(state_survives(&sharded, &["a"; 4], &[1]));

        assert!(!state_survives(&sharded, &["a"; 4], &[0, 1]));
        assert!(!state_survives(&sharded, &["a", "b", "c", "d"], &[0, 1]));
        assert!(!state_survives(&Parallel { copies: false, ..sharded }, &two_hosts, &[0]));
    }
}
