//! Tests the reduce-scatter of lanes over shared memory, TCP, and both.

use half::bf16;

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
        let shards = scatter_lanes(
            &mut *group,
            &tree,
            &subtrees,
            &partials,
            shard_len,
            crate::SumFormat::F32,
        )
        .unwrap();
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
fn bf16_scatters_round_every_addition_on_any_hosts() {
    const SHARD_LEN: usize = 6;
    let lane_value =
        |lane: u32, index: usize| bf16::from_f32((lane as f32 * 7.3 + index as f32).sin());

    for hosts in ["aaaa", "abcd", "aabb"] {
        HOSTS.set(hosts);
        run_group(4, move |rank, group| {
            let tree = LaneTree::new(4);
            let mut words = vec![0f32; 4 * SHARD_LEN];
            let values: &mut [bf16] = bytemuck::cast_slice_mut(&mut words);
            values.iter_mut().enumerate().for_each(|(index, it)| *it = lane_value(rank, index));

            let subtrees = tree.subtrees_by_rank(4);
            let format = crate::SumFormat::Bf16Pairs;
            let shards = scatter_lanes(&mut *group, &tree, &subtrees, &[&words], SHARD_LEN, format);
            group.barrier().unwrap();

            let first_index = rank as usize * 2 * SHARD_LEN;
            let expected = (first_index..first_index + 2 * SHARD_LEN).map(|index| {
                let [a, b, c, d] = [0, 1, 2, 3].map(|lane| lane_value(lane, index));
                (a + b) + (c + d)
            });
            let shard = &shards.unwrap()[0];
            assert_eq!(
                bytemuck::cast_slice::<f32, bf16>(shard),
                Vec::from_iter(expected),
                "{hosts}"
            );
        });
    }
}

#[test]
fn long_scatters_are_reduced_in_pieces() {
    check_scatter("aaaa", 270_000);
    check_scatter("aaab", 270_000);
}
