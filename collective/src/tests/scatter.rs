//! Tests the reduce-scatter of lanes over shared memory, TCP, and both.

use super::results::{assert_bitwise_eq, rank_data, tree_reduce_all};
use super::{HOSTS, TRANSPORT, run_group};
use crate::{Communicator, LaneTree, ReduceOp, Subtree, Transport, scatter_lanes};

/// A lane's values repeat with this prime period, which keeps the reference sums cheap.
const PERIOD: usize = 101;

fn subtree_sum(subtree: Subtree, len: usize) -> Vec<f32> {
    let lanes: Vec<Vec<f32>> = (0..subtree.end()).map(|lane| rank_data(lane, PERIOD)).collect();
    let mut sum = tree_reduce_all(subtree, &lanes, ReduceOp::Sum).repeat(len.div_ceil(PERIOD));
    sum.truncate(len);
    sum
}

/// Sums part of a tree on one rank for each letter of `hosts`. Ranks hold zero to two subtrees.
fn check_scatter(hosts: &'static str, shard_len: usize) {
    TRANSPORT.set(Transport::Auto);
    HOSTS.set(hosts);

    run_group(hosts.len() as u32, move |rank, group| {
        let rank = rank as usize;
        let len = hosts.len() * shard_len;
        let tree = LaneTree::new(16);
        let mut subtrees = [3..6, 6..7, 7..9].map(|lanes| tree.owned_subtrees(lanes)).to_vec();
        subtrees.resize(hosts.len(), Vec::new());

        let values: Vec<Vec<f32>> =
            subtrees[rank].iter().map(|subtree| subtree_sum(*subtree, len)).collect();
        let partials: Vec<&[f32]> = values.iter().map(Vec::as_slice).collect();
        let shards = scatter_lanes(&mut *group, &tree, &subtrees, &partials, shard_len).unwrap();
        group.barrier().unwrap();

        let roots = tree.owned_subtrees(3..9);
        assert_eq!(shards.len(), roots.len());
        for (shard, root) in shards.iter().zip(roots) {
            let total = subtree_sum(root, len);
            assert_bitwise_eq(shard, &total[rank * shard_len..][..shard_len], hosts);
        }
    });
}

#[test]
fn scatters_have_the_bits_of_the_plain_tree_on_any_hosts() {
    for hosts in ["aaaa", "abcd", "aabb", "abab", "aabbbccccddddeeee"] {
        check_scatter(hosts, 0);
        check_scatter(hosts, 37);
    }
}

#[test]
fn long_scatters_are_reduced_in_pieces() {
    check_scatter("aaaa", 270_000);
    check_scatter("aaab", 270_000);
}
