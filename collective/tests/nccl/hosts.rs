//! Checks the bits and the traffic of sums on several hosts.

use std::num::NonZeroUsize;
use std::process::Command;

use collective::traffic::{self, Traffic};
use collective::{Communicator, LaneTree, Protocol, Subtree};
use cuda::{Buffer, Gpu};

use crate::operations::{read_result, test_values};
use crate::ranks::{HANG_TIMEOUT, run_ranks_on_hosts};

const TRACE_ENV_VAR: &str = "STANDIN_TRACE";
const GPUS_PER_HOST_ENV_VAR: &str = "STANDIN_GPUS_PER_HOST";
const GPUS_PER_HOST: u32 = 4;

/// Sums a subtree's lanes by direct recursion.
fn plain_sum(node: Subtree, len: usize) -> Vec<f32> {
    let Some((left, right)) = node.children() else { return test_values(node.start, len) };
    plain_sum(left, len).iter().zip(plain_sum(right, len)).map(|(a, b)| a + b).collect()
}

fn upload_partials(gpu: Gpu, subtrees: &[Subtree], len: usize) -> Vec<Buffer> {
    subtrees.iter().map(|subtree| gpu.upload(&plain_sum(*subtree, len))).collect()
}

#[test]
fn sums_have_the_bits_of_the_plain_tree_on_any_hosts() {
    for (host_ids, lanes) in [(vec![0, 0, 1, 1], 4), (vec![0, 1, 0, 2, 0, 1], 17), (vec![0, 1], 5)]
    {
        run_ranks_on_hosts(&host_ids, Protocol::Hierarchical, move |mut member| {
            let nccl = member.open_nccl(HANG_TIMEOUT);
            let group = nccl.connect(&mut member.cpu_group).unwrap();
            let group = group.with_piece_len(NonZeroUsize::new(100).unwrap());
            let tree = LaneTree::new(lanes);
            let subtrees = tree.owned_subtrees(tree.lanes_of(member.rank, group.world_size()));

            // All sums are pending at once. 240 elements need no padding.
            let pending_sums = [1, 0, 240, 251].map(|len| {
                let partials = upload_partials(member.gpu, &subtrees, len);
                (len, group.reduce_lanes(&tree, partials).unwrap())
            });
            for (len, pending) in pending_sums {
                assert_eq!(read_result(pending), plain_sum(tree.root(), len));
            }
            nccl.confirm(&mut member.cpu_group).unwrap();
        });
    }
}

#[test]
fn a_scatter_of_part_of_the_tree_returns_a_shard_for_each_subtree() {
    const SHARD_LEN: usize = 37;
    const LEN: usize = 4 * SHARD_LEN;

    for host_ids in [[0, 0, 0, 0], [0, 1, 0, 0], [0, 0, 1, 2]] {
        run_ranks_on_hosts(&host_ids, Protocol::Hierarchical, |mut member| {
            let rank = member.rank as usize;
            let tree = LaneTree::new(16);
            let subtrees = [3..6, 6..9, 9..13, 13..13].map(|lanes| tree.owned_subtrees(lanes));
            let shard_of = |root| plain_sum(root, LEN)[rank * SHARD_LEN..][..SHARD_LEN].to_vec();
            let expected: Vec<_> = tree.owned_subtrees(3..13).into_iter().map(shard_of).collect();

            let nccl = member.open_nccl(HANG_TIMEOUT);
            let group = nccl.connect(&mut member.cpu_group).unwrap();
            let group = group.with_piece_len(NonZeroUsize::new(100).unwrap());
            let partials = upload_partials(member.gpu, &subtrees[rank], LEN);
            let values: Vec<Vec<f32>> = partials.iter().map(Buffer::read).collect();
            let on_gpu = group.scatter_lanes(&tree, &subtrees, partials, SHARD_LEN).unwrap();
            assert_eq!(read_result(on_gpu), expected.concat());

            let cpu_group = &mut member.cpu_group;
            let partials: Vec<&[f32]> = values.iter().map(Vec::as_slice).collect();
            let on_cpu = collective::scatter_lanes(
                cpu_group,
                &tree,
                &subtrees,
                &partials,
                SHARD_LEN,
                collective::SumFormat::F32,
            );
            assert_eq!(on_cpu.unwrap(), expected);
            nccl.confirm(cpu_group).unwrap();
        });
    }
}

#[test]
fn a_long_scatter_on_cpus_is_reduced_in_pieces() {
    const SHARD_LEN: usize = 360_000;

    run_ranks_on_hosts(&[0, 0, 1], Protocol::Hierarchical, |mut member| {
        let tree = LaneTree::new(3);
        let subtrees = tree.subtrees_by_rank(3);
        let values: Vec<f32> = (0..3 * SHARD_LEN).map(|index| index as f32).collect();
        let partials = [values.as_slice()];
        let shards = collective::scatter_lanes(
            &mut member.cpu_group,
            &tree,
            &subtrees,
            &partials,
            SHARD_LEN,
            collective::SumFormat::F32,
        );

        let own_values = &values[member.rank as usize * SHARD_LEN..][..SHARD_LEN];
        let expected: Vec<f32> = own_values.iter().map(|value| 3.0 * value).collect();
        assert!(shards.unwrap() == [expected]);
        member.cpu_group.barrier().unwrap();
    });
}

#[test]
fn the_unordered_reduce_scatter_returns_this_ranks_shard() {
    let shards = run_ranks_on_hosts(&[0, 1], Protocol::Hierarchical, |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        let input = member.gpu.upload(&test_values(member.rank, 6));
        assert!(group.reduce_scatter(input.view(0..5)).is_err());

        let shard = read_result(group.reduce_scatter(input).unwrap());
        nccl.confirm(&mut member.cpu_group).unwrap();
        shard
    });
    assert_eq!(shards.concat(), plain_sum(LaneTree::new(2).root(), 6));
}

/// Adds up the traffic that the mock has traced in this process so far.
fn traced_traffic() -> Traffic {
    let path = format!("{}/{}.tsv", std::env::var(TRACE_ENV_VAR).unwrap(), std::process::id());
    let trace = std::fs::read_to_string(path).unwrap_or_default();

    let mut total = Traffic::default();
    for line in trace.lines().filter(|line| line.starts_with("traffic")) {
        let columns: Vec<&str> = line.split('\t').collect();
        let bytes: u64 = columns[4].parse().unwrap();
        match columns[1] {
            "inside_hosts" => total.inside_hosts += bytes,
            _ => total.between_hosts += bytes,
        }
    }
    total
}

/// Runs one ordered sum, and returns the traffic that the mock saw.
fn measure_sum(host_ids: &[u32], protocol: Protocol, tree: LaneTree, len: usize) -> Traffic {
    let before = traced_traffic();
    let sums = run_ranks_on_hosts(host_ids, protocol, move |mut member| {
        let nccl = member.open_nccl(HANG_TIMEOUT);
        let group = nccl.connect(&mut member.cpu_group).unwrap();
        let subtrees = tree.owned_subtrees(tree.lanes_of(member.rank, group.world_size()));
        let partials = upload_partials(member.gpu, &subtrees, len);

        let sum = read_result(group.reduce_lanes(&tree, partials).unwrap());
        nccl.confirm(&mut member.cpu_group).unwrap();
        sum
    });
    assert!(sums == vec![plain_sum(tree.root(), len); host_ids.len()]);

    let after = traced_traffic();
    Traffic {
        inside_hosts: after.inside_hosts - before.inside_hosts,
        between_hosts: after.between_hosts - before.between_hosts,
    }
}

/// Reruns a test in a process of its own, because the mock reads its settings from the environment.
fn rerun_with_trace(test_name: &str) {
    let folder = format!("{}/nccl-trace-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::create_dir_all(&folder).unwrap();

    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", test_name, "--nocapture"]);
    command.env(TRACE_ENV_VAR, &folder).env("STANDIN_GPUS", "16");
    let output = command.env(GPUS_PER_HOST_ENV_VAR, GPUS_PER_HOST.to_string()).output().unwrap();
    let has_trace = std::fs::read_dir(&folder).unwrap().next().is_some();
    std::fs::remove_dir_all(&folder).unwrap();

    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && has_trace);
}

#[test]
fn traffic_between_hosts_is_close_to_a_ring() {
    const LEN: usize = 16_501;
    if std::env::var_os(GPUS_PER_HOST_ENV_VAR).is_none() {
        rerun_with_trace("hosts::traffic_between_hosts_is_close_to_a_ring");
        return;
    }

    for (hosts, lanes, max_ratio) in [(2, 16, 1.1), (4, 16, 1.1), (3, 32, 1.2)] {
        let host_ids: Vec<u32> =
            (0..hosts * GPUS_PER_HOST).map(|gpu| gpu / GPUS_PER_HOST).collect();
        let tree = LaneTree::new(lanes);
        let measured = measure_sum(&host_ids, Protocol::Hierarchical, tree, LEN);
        let counted: Traffic = traffic::reduce_lanes(&tree, &host_ids, LEN).into_iter().sum();
        assert_eq!(measured, counted);

        let ring: Traffic = traffic::all_reduce(&host_ids, LEN).into_iter().sum();
        let ratio = measured.between_hosts as f64 / ring.between_hosts as f64;
        eprintln!("{hosts} hosts, {lanes} lanes: {ratio:.2} times a ring's bytes");
        assert!(ratio <= max_ratio);
    }

    // The flat protocol sends what it would send on one host.
    let tree = LaneTree::new(8);
    let flat = measure_sum(&[0, 0, 0, 0, 1, 1], Protocol::Flat, tree, LEN);
    let on_one_host: Traffic = traffic::reduce_lanes(&tree, &[0; 6], LEN).into_iter().sum();
    assert_eq!(flat.inside_hosts + flat.between_hosts, on_one_host.inside_hosts);
}
