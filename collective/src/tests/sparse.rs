//! Tests groups that are large enough to connect on demand.

use std::sync::{Arc, Barrier};
use std::time::Duration;

use api_job::Rank;

use super::connections::{generate_tls_material, set_tcp_options};
use super::results::{
    as_partials, assert_bitwise_eq, check_operation, compute_partials, rank_data, tree_reduce_all,
};
use super::transfers::check_all_to_all;
use super::{HOSTS, TRANSPORT, expect_error, group_options, run_group, run_ranks};
use crate::tcp::sparse::MAX_FULL_MESH_RANKS;
use crate::{
    Communicator, GroupOptions, LaneTree, Operation, ProcessGroup, Protocol, ReduceOp,
    SubgroupSpec, Transport,
};

const WORLD_SIZE: u32 = MAX_FULL_MESH_RANKS + 1;
/// The ranks at distances 1, 2, 4 and 8 in both directions.
const NEIGHBOUR_COUNT: usize = 8;
/// Not a neighbour of rank 0.
const DISTANT_RANK: u32 = 6;

fn count_links(group: &mut ProcessGroup) -> usize {
    group.transport_parts().0.links.iter().flatten().count()
}

fn check_operations(group: &mut ProcessGroup, operations: &[Operation], len: usize) {
    let inputs: Vec<Vec<f32>> = (0..WORLD_SIZE).map(|rank| rank_data(rank, len)).collect();
    for operation in operations {
        check_operation::<f32>(group, *operation, ReduceOp::Sum, DISTANT_RANK, &inputs);
    }
}

fn check_small_collectives(rank: u32, group: &mut ProcessGroup) {
    for len in [0, 5] {
        check_operations(
            group,
            &[Operation::Barrier, Operation::GatherBytes, Operation::Broadcast],
            len,
        );
    }

    // With this many lanes, the ranks contribute different numbers of partial sums.
    let tree = LaneTree::new(45);
    let lanes: Vec<Vec<f32>> = (0..tree.lanes()).map(|lane| rank_data(lane, 7)).collect();
    let partials = compute_partials(&tree, &lanes, rank, WORLD_SIZE);
    let mut sum = vec![f32::NAN; 7];
    group.reduce_lanes(&tree, &as_partials(&partials), (&mut sum).into()).unwrap();
    assert_bitwise_eq(&sum, &tree_reduce_all(tree.root(), &lanes, ReduceOp::Sum), "lane sums");
}

fn check_all_collectives(rank: u32, group: &mut ProcessGroup) {
    check_small_collectives(rank, group);
    for len in [5, 2500] {
        check_operations(
            group,
            &[Operation::AllReduce, Operation::AllGather, Operation::Send],
            len,
        );
    }
    check_all_to_all::<u8>(rank, group);
}

#[test]
fn small_collectives_and_subgroups_need_only_the_neighbours() {
    run_group(WORLD_SIZE, |rank, group| {
        check_small_collectives(rank, group);

        let ranks = (0..WORLD_SIZE).filter(|other| other / 3 == rank / 3).collect();
        let spec = SubgroupSpec { name: "tensor".to_owned(), ranks };
        group.subgroup(&spec).unwrap().barrier().unwrap();
        assert_eq!(count_links(group), NEIGHBOUR_COUNT);
    });
}

#[test]
fn the_flat_protocol_connects_every_pair() {
    run_ranks(WORLD_SIZE, |rank, listener, peers| {
        let options = GroupOptions { protocol: Protocol::Flat, ..group_options(rank, WORLD_SIZE) };
        let mut group = listener.connect(options, &peers).unwrap();
        assert_eq!(count_links(&mut group), peers.len() - 1);
        check_small_collectives(rank, &mut group);
    });
}

#[test]
fn collectives_match_the_reference_over_tcp() {
    run_group(WORLD_SIZE, check_all_collectives);
}

#[test]
fn collectives_match_the_reference_over_shared_memory() {
    TRANSPORT.set(Transport::Shared);
    run_group(WORLD_SIZE, check_all_collectives);
}

#[test]
fn collectives_match_the_reference_on_unequal_hosts() {
    const HOST_NAMES: &str = "aaaabbcccddeeefff";
    TRANSPORT.set(Transport::Auto);
    HOSTS.set(HOST_NAMES);

    run_group(WORLD_SIZE, |rank, group| {
        let expected: Vec<u32> = HOST_NAMES.bytes().map(|name| u32::from(name - b'a')).collect();
        assert_eq!(group.host_ids(), expected);
        check_all_collectives(rank, group);
    });
}

#[test]
fn a_first_send_over_tls_does_not_wait_for_the_receiver() {
    set_tcp_options(2, Some(generate_tls_material()));
    let all_sent = Arc::new(Barrier::new(WORLD_SIZE as usize));

    run_group(WORLD_SIZE, move |rank, group| {
        // Some ranks send to a higher rank, and others to a lower one.
        let to = (rank + DISTANT_RANK) % WORLD_SIZE;
        let from = (rank + WORLD_SIZE - DISTANT_RANK) % WORLD_SIZE;
        group.send((&[rank as u8]).into(), Rank(to)).unwrap();
        all_sent.wait();

        let mut message = [u8::MAX];
        group.recv((&mut message).into(), Rank(from)).unwrap();
        assert_eq!(message, [from as u8]);
        assert_eq!(count_links(group), NEIGHBOUR_COUNT + 2);
    });
}

#[test]
fn every_rank_names_a_dead_rank() {
    let all_connected = Arc::new(Barrier::new(WORLD_SIZE as usize));
    run_ranks(WORLD_SIZE, move |rank, listener, peers| {
        let mut group = listener.connect(group_options(rank, WORLD_SIZE), &peers).unwrap();
        all_connected.wait();
        if rank == DISTANT_RANK {
            group.simulate_crash();
            return;
        }

        let error = expect_error(match rank {
            0 => group.recv((&mut [0u8]).into(), Rank(DISTANT_RANK)),
            _ => group.barrier(),
        });
        assert_eq!(error.peer(), Some(Rank(DISTANT_RANK)), "{error}");
        assert!(error.to_string().contains("lost r6"), "{error}");
    });
}

#[test]
fn a_first_recv_from_a_departed_rank_fails() {
    let has_left = Arc::new(Barrier::new(2));
    run_ranks(WORLD_SIZE, move |rank, listener, peers| {
        let mut group = listener.connect(group_options(rank, WORLD_SIZE), &peers).unwrap();
        if rank == DISTANT_RANK {
            drop(group);
            has_left.wait();
        } else if rank == 0 {
            has_left.wait();
            let error = expect_error(group.recv((&mut [0u8]).into(), Rank(DISTANT_RANK)));
            assert_eq!(error.peer(), Some(Rank(DISTANT_RANK)), "{error}");
        }
    });
}

#[test]
fn a_first_send_arrives_after_its_sender_has_left() {
    for (sender, receiver) in [(0, DISTANT_RANK), (DISTANT_RANK, 0)] {
        let has_left = Arc::new(Barrier::new(2));
        run_ranks(WORLD_SIZE, move |rank, listener, peers| {
            let mut group = listener.connect(group_options(rank, WORLD_SIZE), &peers).unwrap();
            if rank == sender {
                group.send((&[7u8]).into(), Rank(receiver)).unwrap();
                drop(group);
                has_left.wait();
            } else if rank == receiver {
                has_left.wait();
                let mut message = [0u8];
                group.recv((&mut message).into(), Rank(sender)).unwrap();
                assert_eq!(message, [7]);
            }
        });
    }
}

#[test]
fn an_abort_reaches_every_rank() {
    run_group(WORLD_SIZE, |rank, group| {
        if rank == 0 {
            group.abort_handle().abort("superseded");
        }
        let error = expect_error(group.barrier());
        assert!(error.to_string().contains("aborted: superseded"), "{error}");
    });
}

#[test]
fn mismatched_calls_fail_every_rank() {
    for uses_recv in [false, true] {
        run_group(WORLD_SIZE, move |rank, group| {
            let error = expect_error(match rank {
                0 if uses_recv => group.recv((&mut [0u8]).into(), Rank(DISTANT_RANK)),
                0 => group.broadcast((&mut [0u8]).into(), Rank(0)),
                _ => group.barrier(),
            });
            assert!(error.to_string().contains("the same calls"), "{error}");
        });
    }
}

#[test]
fn a_distant_rank_learns_who_did_not_join() {
    let messages = run_ranks(WORLD_SIZE, |rank, listener, peers| {
        let mut options = group_options(rank, WORLD_SIZE);
        options.connect_timeout = Duration::from_secs(2);
        (rank != DISTANT_RANK).then(|| expect_error(listener.connect(options, &peers)).to_string())
    });
    assert!(messages[0].as_ref().is_some_and(|message| message.contains("r6 at")), "{messages:?}");
}
