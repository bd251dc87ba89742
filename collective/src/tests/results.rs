//! Checks that every operation is bitwise identical to a simple reference implementation.
//!
//! *Lanes* are the leaves of a fixed reduction tree. Summing along that tree gives the same result
//! for any number of ranks.

use api_job::Rank;
use chaos::Random;
use half::{bf16, f16};

use super::{expect_error, run_group};
use crate::buffer::ElementType;
use crate::sums::element::{Element, with_element};
use crate::{
    Buffer, BufferMut, CollectiveError, Communicator, LaneTree, Operation, PartialSum,
    ProcessGroup, ReduceOp, Subtree, chunk_range,
};

const POWERS_OF_TEN: [f64; 13] =
    [1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
/// Covers empty buffers, fewer elements than ranks, uneven chunks, one element more than 4,096, and
/// a buffer too large for a single-step reduction.
const LENGTHS: [usize; 6] = [0, 1, 5, 1000, 4097, 33_001];
pub(super) const SEED: u64 = 20_260_801;

/// Reduces the leaves in tree order.
fn tree_reduce<T: Element>(node: Subtree, leaves: &[T], op: ReduceOp) -> T {
    let Some((left, right)) = node.children() else { return leaves[node.start as usize] };
    let a = tree_reduce(left, leaves, op);
    let b = tree_reduce(right, leaves, op);
    match op {
        ReduceOp::Sum | ReduceOp::Avg => a.sum(b),
        ReduceOp::Max => a.largest(b),
        ReduceOp::Min => a.smallest(b),
    }
}

/// Applies [`tree_reduce`] element-wise across the buffers.
pub(super) fn tree_reduce_all<T: Element>(
    node: Subtree,
    buffers: &[Vec<T>],
    op: ReduceOp,
) -> Vec<T> {
    let mut leaves = vec![T::zeroed(); buffers.len()];
    (0..buffers[0].len())
        .map(|i| {
            leaves.iter_mut().zip(buffers).for_each(|(leaf, buffer)| *leaf = buffer[i]);
            tree_reduce(node, &leaves, op)
        })
        .collect()
}

/// Generates a rank's input deterministically, so that any rank can compute it.
pub(super) fn rank_data<T: Element>(rank: u32, len: usize) -> Vec<T> {
    let mut rng = Random::new(SEED ^ (u64::from(rank) << 32) ^ len as u64);
    (0..len)
        .map(|_| {
            // Magnitudes range from 1e-6 to 1e6, so that a different summation order changes the
            // result.
            let float = (rng.fraction() - 0.5) * rng.pick(&POWERS_OF_TEN);
            let bits = rng.next_u64();
            let mut bytes = bits.to_le_bytes();
            match T::TYPE {
                ElementType::F32 => bytes[..4].copy_from_slice(&(float as f32).to_le_bytes()),
                ElementType::F64 => bytes = float.to_le_bytes(),
                ElementType::Bf16 => {
                    bytes[..2].copy_from_slice(&bf16::from_f64(float).to_le_bytes());
                }
                ElementType::F16 => {
                    bytes[..2].copy_from_slice(&f16::from_f64(float).to_le_bytes());
                }
                ElementType::I64 | ElementType::I32 | ElementType::U8 => {}
            }
            bytemuck::pod_read_unaligned(&bytes[..size_of::<T>()])
        })
        .collect()
}

pub(super) fn assert_bitwise_eq<T: Element>(actual: &[T], expected: &[T], case: &str) {
    let actual: &[u8] = bytemuck::cast_slice(actual);
    let expected: &[u8] = bytemuck::cast_slice(expected);
    assert!(actual == expected, "{case}: the bits differ (seed {SEED})");
}

/// Runs an operation and compares its result with the reference. `AllReduce` also checks
/// `reduce_scatter`.
pub(super) fn check_operation<T: Element + Send>(
    communicator: &mut ProcessGroup,
    operation: Operation,
    op: ReduceOp,
    root: u32,
    inputs_by_rank: &[Vec<T>],
) where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let rank = communicator.rank().0;
    let world_size = communicator.world_size();
    let len = inputs_by_rank[0].len();
    let case = format!("{operation:?} {op:?} of {} × {len}, root {root}", T::TYPE);
    let local_range = chunk_range(len, world_size, rank);
    let local_input = &inputs_by_rank[rank as usize];
    let mut buffer = local_input.clone();

    // The rank whose input `buffer` must hold afterwards.
    let source_rank = match operation {
        Operation::AllReduce => {
            let mut expected =
                tree_reduce_all(LaneTree::new(world_size).root(), inputs_by_rank, op);
            if op == ReduceOp::Avg {
                expected.iter_mut().for_each(|value| *value = value.divided(world_size));
            }
            communicator.all_reduce((&mut buffer).into(), op).unwrap();
            assert_bitwise_eq(&buffer, &expected, &case);

            let mut chunk = vec![T::zeroed(); local_range.len()];
            communicator.reduce_scatter(local_input.into(), (&mut chunk).into(), op).unwrap();
            return assert_bitwise_eq(&chunk, &expected[local_range], &case);
        }
        Operation::AllGather => {
            let input = inputs_by_rank[root as usize][local_range].to_vec();
            buffer.fill(T::zeroed());
            communicator.all_gather((&input).into(), (&mut buffer).into()).unwrap();
            root
        }
        Operation::Broadcast => {
            communicator.broadcast((&mut buffer).into(), Rank(root)).unwrap();
            root
        }
        // In a ring: each sends to the next rank before it receives from the previous one.
        Operation::Send if world_size > 1 => {
            let next = (rank + 1) % world_size;
            let previous = (rank + world_size - 1) % world_size;
            communicator.send(local_input.into(), Rank(next)).unwrap();
            communicator.recv((&mut buffer).into(), Rank(previous)).unwrap();

            // Only two ranks exchange this message. The others begin the next operation.
            if rank == root {
                communicator.send(local_input.into(), Rank(next)).unwrap();
            } else if previous == root {
                buffer.fill(T::zeroed());
                communicator.recv((&mut buffer).into(), Rank(previous)).unwrap();
            }
            previous
        }
        Operation::GatherBytes => {
            let actual = communicator.gather_bytes(bytemuck::cast_slice(local_input)).unwrap();
            let expected =
                inputs_by_rank.iter().map(|part| bytemuck::cast_slice::<T, u8>(part).to_vec());
            return assert!(actual.into_iter().eq(expected), "{case} (seed {SEED})");
        }
        _ => return communicator.barrier().unwrap(),
    };

    assert_bitwise_eq(&buffer, &inputs_by_rank[source_rank as usize], &case);
}

fn check_every_operation<T: Element + Send>(communicator: &mut ProcessGroup)
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let world_size = communicator.world_size();
    for len in LENGTHS {
        let inputs_by_rank: Vec<Vec<T>> =
            (0..world_size).map(|rank| rank_data(rank, len)).collect();
        for op in ReduceOp::ALL {
            if op != ReduceOp::Avg || T::TYPE.is_float() {
                // The root (0) is ignored by operations that have none, as is the reduce op below.
                check_operation(communicator, Operation::AllReduce, op, 0, &inputs_by_rank);
            }
        }
        for root in 0..world_size {
            check_operation(
                communicator,
                Operation::Broadcast,
                ReduceOp::Sum,
                root,
                &inputs_by_rank,
            );
        }
        for operation in [Operation::AllGather, Operation::Send, Operation::Barrier] {
            check_operation(communicator, operation, ReduceOp::Sum, 0, &inputs_by_rank);
        }
    }
}

#[test]
pub(super) fn all_operations_match_the_reference() {
    // Groups of up to 3 ranks test every element type.
    check_every_world_size(3);
}

#[test]
pub(super) fn all_operations_match_the_reference_in_more_rounds() {
    check_every_world_size(8);
}

fn check_every_world_size(max_world_size_for_all_types: u32) {
    for world_size in 1..=8 {
        run_group(world_size, move |_, communicator| {
            // Summation order does not depend on the element type, so large groups test one type
            // each.
            let single_type = [ElementType::ALL[(world_size as usize) % 4]];
            for element in if world_size <= max_world_size_for_all_types {
                &ElementType::ALL[..]
            } else {
                &single_type
            } {
                with_element!(*element, T => check_every_operation::<T>(communicator));
            }
        });
    }
}

/// Computes the partial sums of the subtrees that `rank` owns.
pub(super) fn compute_partials<T: Element>(
    tree: &LaneTree,
    lanes: &[Vec<T>],
    rank: u32,
    world_size: u32,
) -> Vec<(Subtree, Vec<T>)> {
    tree.owned_subtrees(tree.lanes_of(rank, world_size))
        .into_iter()
        .map(|node| (node, tree_reduce_all(node, lanes, ReduceOp::Sum)))
        .collect()
}

/// Borrows partial sums in the form that `reduce_lanes` takes.
pub(super) fn as_partials<T>(local_partials: &[(Subtree, Vec<T>)]) -> Vec<PartialSum<'_>>
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
{
    local_partials
        .iter()
        .map(|(subtree, data)| PartialSum { subtree: *subtree, data: data.into() })
        .collect()
}

#[test]
fn lane_sums_are_identical_for_any_world_size() {
    // `false`: test long buffers for only a few world sizes.
    check_lanes(false);
}

#[test]
fn lane_sums_are_identical_in_more_rounds() {
    check_lanes(true);
}

fn check_lanes(always_test_long_buffers: bool) {
    const LANES: [u32; 6] = [1, 2, 3, 6, 8, 11];
    const LENGTHS: [usize; 5] = [0, 1, 7, 4099, 70_001];
    for lane_count in LANES {
        for world_size in 1..=lane_count {
            run_group(world_size, move |rank, communicator| {
                let tree = LaneTree::new(lane_count);
                let test_long_buffers = always_test_long_buffers || [2, 3, 5].contains(&world_size);
                for len in LENGTHS.into_iter().filter(|len| test_long_buffers || *len < 5000) {
                    let lanes: Vec<Vec<f32>> =
                        (0..lane_count).map(|lane| rank_data(lane, len)).collect();
                    let local_partials = compute_partials(&tree, &lanes, rank, world_size);
                    let local_partials = as_partials(&local_partials);
                    let mut output = vec![f32::NAN; len];
                    communicator
                        .reduce_lanes(&tree, &local_partials, (&mut output).into())
                        .unwrap();
                    let expected = tree_reduce_all(tree.root(), &lanes, ReduceOp::Sum);
                    let case = format!("{lane_count} lanes × {len} on {rank} of {world_size}");
                    assert_bitwise_eq(&output, &expected, &case);
                }

                // Also check `f64`, in which training metrics are summed.
                let lanes: Vec<Vec<f64>> = (0..lane_count).map(|lane| rank_data(lane, 3)).collect();
                let local_partials = compute_partials(&tree, &lanes, rank, world_size);
                let local_partials = as_partials(&local_partials);
                let mut output = [0.0f64; 3];
                communicator.reduce_lanes(&tree, &local_partials, (&mut output).into()).unwrap();
                // Rank 0 of a single-rank group owns the whole tree, so its only partial is the
                // total.
                let expected = compute_partials(&tree, &lanes, 0, 1).remove(0).1;
                assert_bitwise_eq(&output, &expected, "f64 lanes");
            });
        }
    }
}

#[test]
fn reductions_preserve_negative_zero_and_nan() {
    for world_size in [1, 2, 3] {
        run_group(world_size, |rank, communicator| {
            let mut buffer = [-0.0f32, if rank == 0 { f32::NAN } else { 1.0 }];
            communicator.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
            assert_eq!(buffer[0].to_bits(), (-0.0f32).to_bits());

            let mut buffer = [if rank == 0 { f32::NAN } else { 1.0 }];
            communicator.all_reduce((&mut buffer).into(), ReduceOp::Max).unwrap();
            assert!(buffer[0].is_nan());
        });
    }
}

/// Over shared memory, a buffer passes in pieces through each rank's window (its region of the
/// memory). Two ranks swap windows after every second piece, so the piece count matters.
#[test]
pub(super) fn two_rank_all_reduce_handles_any_piece_count_between_other_calls() {
    const PIECE_LEN: usize = 24 << 10;
    run_group(2, |rank, communicator| {
        for len in [
            PIECE_LEN,
            2 * PIECE_LEN,
            2 * PIECE_LEN + 5,
            4 * PIECE_LEN - 1,
            4 * PIECE_LEN + 21,
            7 * PIECE_LEN,
        ] {
            let inputs_by_rank = [0, 1].map(|rank| rank_data::<f32>(rank, len));
            for operation in [Operation::AllReduce, Operation::Broadcast, Operation::AllReduce] {
                check_operation(communicator, operation, ReduceOp::Sum, 1, &inputs_by_rank);
            }
        }

        // The ranks contribute NaNs with different bits, and must still get identical results.
        let mut sums = vec![f32::from_bits(f32::NAN.to_bits() + rank); 3 * PIECE_LEN + 3];
        communicator.all_reduce((&mut sums).into(), ReduceOp::Sum).unwrap();
        let sums_by_rank = communicator.gather_bytes(bytemuck::cast_slice(&sums)).unwrap();
        assert!(sums_by_rank[0] == sums_by_rank[1], "the ranks have different NaN");
    });
}

#[test]
pub(super) fn gather_bytes_accepts_uneven_lengths_and_rejects_oversized_input() {
    run_group(4, |rank, communicator| {
        for round in 0..3usize {
            let bytes = |rank: u32| vec![rank as u8; rank as usize * 100_000 * round];
            let bytes_by_rank = communicator.gather_bytes(&bytes(rank)).unwrap();
            assert_eq!(bytes_by_rank, (0..4).map(bytes).collect::<Vec<_>>());
        }
    });

    let results = run_group(4, |rank, communicator| {
        // Rank 2 exceeds the 4 MiB limit by one byte.
        let input = vec![0; if rank == 2 { (4 << 20) + 1 } else { 1 }];
        expect_error(communicator.gather_bytes(&input))
    });
    for (rank, error) in results.iter().enumerate() {
        if rank == 2 {
            assert!(matches!(error, CollectiveError::InvalidCall { .. }), "{error}");
        } else {
            assert_eq!(error.peer(), Some(Rank(2)), "{error}");
            assert!(error.to_string().contains("4194305 bytes"), "{error}");
        }
    }
}

#[test]
pub(super) fn simultaneous_large_sends_do_not_deadlock() {
    // Much more than the sockets hold.
    const LEN: usize = 3 << 20;
    run_group(3, |rank, communicator| {
        for round in 0..2 {
            let peers = (0..3).filter(|peer| *peer != rank);
            for peer in peers.clone() {
                let buffer = vec![(rank * 10 + peer) as i64 + round; LEN];
                communicator.send((&buffer).into(), Rank(peer)).unwrap();
            }

            for peer in peers {
                let mut buffer = vec![0i64; LEN];
                communicator.recv((&mut buffer).into(), Rank(peer)).unwrap();
                assert!(buffer.iter().all(|value| *value == (peer * 10 + rank) as i64 + round));
            }
        }
    });
}

#[test]
pub(super) fn rank_blocked_in_send_buffers_incoming_messages() {
    // Rank 2 waits for rank 0, which sends to rank 1, which sends to rank 2.
    const LEN: usize = 2 << 20;
    run_group(3, |rank, communicator| {
        let message = |from: u32| vec![i64::from(from); LEN];
        let send = |communicator: &mut ProcessGroup, to| {
            communicator.send((&message(rank)).into(), Rank(to)).unwrap();
        };
        let receive = |communicator: &mut ProcessGroup, from| {
            let mut buffer = vec![-1; LEN];
            communicator.recv((&mut buffer).into(), Rank(from)).unwrap();
            assert_eq!(buffer, message(from));
        };

        match rank {
            0 => [1, 2].into_iter().for_each(|to| send(communicator, to)),
            1 => {
                send(communicator, 2);
                receive(communicator, 0);
            }
            _ => [0, 1].into_iter().for_each(|from| receive(communicator, from)),
        }
    });
}

super::also_over_memory_and_hosts!(
    all_operations_match_the_reference,
    all_operations_match_the_reference_in_more_rounds,
    lane_sums_are_identical_for_any_world_size,
    lane_sums_are_identical_in_more_rounds,
    reductions_preserve_negative_zero_and_nan,
    two_rank_all_reduce_handles_any_piece_count_between_other_calls,
    gather_bytes_accepts_uneven_lengths_and_rejects_oversized_input,
    simultaneous_large_sends_do_not_deadlock,
    rank_blocked_in_send_buffers_incoming_messages,
);
