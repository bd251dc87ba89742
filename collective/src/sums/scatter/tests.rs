//! Simulates the schedules of all ranks on symbolic values, and compares them with the plain tree.

use std::collections::{BTreeSet, VecDeque};

use chaos::Random;

use super::*;
use crate::sums::traffic::{self, Traffic};

/// The content of a slot: one shard of the sum of a subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Shard {
    owner: usize,
    subtree: Subtree,
}

struct SimulatedRank {
    schedule: ScatterSchedule,
    slots: Vec<Option<Shard>>,
}

impl SimulatedRank {
    fn new(schedule: ScatterSchedule, subtrees: &[Subtree]) -> Self {
        let mut slots = Vec::new();
        for &subtree in subtrees {
            slots.extend(schedule.shard_order.iter().map(|&owner| Some(Shard { owner, subtree })));
        }
        slots.resize(schedule.slot_count, None);
        Self { schedule, slots }
    }

    /// Runs a stage's sums. Each addition must be one of the tree's, which proves equal bits.
    fn add_rows(&mut self, tree: &LaneTree, stage: usize) {
        for sum in &self.schedule.stages[stage].sums {
            let row_len = sum.first_row.len();
            for &(left_row, right_row) in &sum.additions {
                for column in sum.first_row.clone() {
                    let right = self.slots[column + right_row * row_len].take().unwrap();
                    let left = self.slots[column + left_row * row_len].as_mut().unwrap();
                    assert_eq!(left.owner, right.owner);
                    left.subtree = tree.parent_of(left.subtree, right.subtree).expect("siblings");
                }
            }
        }
    }
}

/// Checks every rank's results and byte count, with shards of one element.
fn simulate(tree: &LaneTree, subtrees_by_rank: &[Vec<Subtree>], host_ids: &[u32]) {
    let mut ranks = Vec::new();
    for (rank, subtrees) in subtrees_by_rank.iter().enumerate() {
        let schedule = ScatterSchedule::new(tree, subtrees_by_rank, host_ids, rank).unwrap();
        ranks.push(SimulatedRank::new(schedule, subtrees));
    }
    let mut sent = vec![Traffic::default(); ranks.len()];

    let stage_count = ranks[0].schedule.stages.len();
    for stage in 0..stage_count {
        let mut links: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        for (sender, rank) in ranks.iter().enumerate() {
            for Message { peer, slots } in &rank.schedule.stages[stage].sends {
                let payload = rank.slots[slots.clone()].to_vec();
                links.entry((sender, *peer)).or_default().push_back(payload);
                if host_ids[sender] != host_ids[*peer] {
                    sent[sender].between_hosts += 4 * slots.len() as u64;
                } else if sender != *peer {
                    sent[sender].inside_hosts += 4 * slots.len() as u64;
                }
            }
        }

        for (receiver, rank) in ranks.iter_mut().enumerate() {
            for Message { peer, slots } in &rank.schedule.stages[stage].receives {
                let payload = links.get_mut(&(*peer, receiver)).unwrap().pop_front().unwrap();
                assert!(rank.slots[slots.clone()].iter().all(Option::is_none));
                rank.slots[slots.clone()].copy_from_slice(&payload);
            }
            rank.add_rows(tree, stage);
        }
        assert!(links.values().all(VecDeque::is_empty), "every message is received");
    }

    let roots = tree.merge_subtrees(subtrees_by_rank.iter().flatten());
    for (owner, rank) in ranks.iter().enumerate() {
        let results = rank.schedule.result_slots().into_iter().map(|slot| rank.slots[slot]);
        assert!(results.eq(roots.iter().map(|&subtree| Some(Shard { owner, subtree }))));
    }
    assert_eq!(sent, traffic::scatter_lanes(tree, subtrees_by_rank, host_ids, 1));
}

fn equal_hosts(hosts: u32, ranks_per_host: u32) -> Vec<u32> {
    (0..hosts * ranks_per_host).map(|rank| rank / ranks_per_host).collect()
}

#[test]
fn random_layouts_add_in_the_order_of_the_tree() {
    for seed in 0..150 {
        eprintln!("seed {seed}");
        let mut random = Random::new(seed);
        let world_size = 1 + random.below(12);
        let host_count = 1 + random.below(5);
        let tree = LaneTree::new(1 + random.below(40) as u32);
        let mut host_ids: Vec<u32> =
            (0..world_size).map(|_| random.below(host_count) as u32).collect();
        if random.below(2) == 0 {
            host_ids.sort_unstable();
        }

        let whole_tree = tree.subtrees_by_rank(world_size as u32);
        assert_eq!(tree.merge_subtrees(whole_tree.iter().flatten()), [tree.root()]);
        simulate(&tree, &whole_tree, &host_ids);

        // Give each subtree to any rank, or to none.
        let mut part_of_tree = vec![Vec::new(); host_ids.len()];
        for subtree in whole_tree.concat() {
            if let Some(owned) = part_of_tree.get_mut(random.below(world_size + 1) as usize) {
                owned.push(subtree);
            }
        }
        simulate(&tree, &part_of_tree, &host_ids);
    }
}

#[test]
fn a_rank_on_one_of_31_hosts_talks_only_to_its_host_and_rail() {
    let host_ids = equal_hosts(31, 4);
    let tree = LaneTree::new(200);
    let subtrees_by_rank = tree.subtrees_by_rank(124);
    simulate(&tree, &subtrees_by_rank, &host_ids);

    let schedule = ScatterSchedule::new(&tree, &subtrees_by_rank, &host_ids, 9).unwrap();
    let stages = schedule.stages.iter();
    let messages = stages.flat_map(|stage| stage.sends.iter().chain(&stage.receives));
    let peers: BTreeSet<usize> = messages.map(|message| message.peer).collect();
    let host_and_rail: BTreeSet<usize> = (8..12).chain((1..124).step_by(4)).collect();
    assert_eq!(peers, host_and_rail);
}

#[test]
fn hosts_that_hold_one_subtree_send_no_more_than_a_ring() {
    const LEN: usize = 25_000_000;
    let between_hosts = |ranks: Vec<Traffic>| ranks.into_iter().sum::<Traffic>().between_hosts;

    // In the last two cases, hosts hold several subtrees.
    for (hosts, lanes, max_ratio) in [
        (2, 16, 1.0),
        (8, 256, 1.0),
        (32, 256, 1.0),
        (3, 24, 1.0),
        (31, 256, 1.0),
        (3, 256, 1.7),
        (31, 1024, 1.1),
    ] {
        let host_ids = equal_hosts(hosts, 8);
        let ordered = between_hosts(traffic::reduce_lanes(&LaneTree::new(lanes), &host_ids, LEN));
        let ring = between_hosts(traffic::all_reduce(&host_ids, LEN));

        let ratio = ordered as f64 / ring as f64;
        eprintln!("{hosts} hosts of 8 GPUs, {lanes} lanes: {ratio:.2} times a ring's bytes");
        assert!(ratio <= max_ratio);
    }
}

#[test]
fn subtrees_that_do_not_fit_the_tree_are_rejected() {
    let node = |start, len| Subtree { start, len };
    for subtrees_by_rank in [
        vec![vec![node(0, 4)]],
        vec![vec![node(0, 2)], vec![node(1, 1)]],
        vec![vec![node(0, 1)], vec![node(1, 2)]],
        vec![vec![node(0, 4)], vec![node(4, 1)]],
        vec![vec![node(2, 1), node(0, 2)], vec![node(3, 1)]],
    ] {
        let result = ScatterSchedule::new(&LaneTree::new(4), &subtrees_by_rank, &[0, 1], 0);
        let message = result.err().unwrap().to_string();
        assert!(message.contains("expected disjoint subtrees of 4 lanes"), "{message}");
    }
}
