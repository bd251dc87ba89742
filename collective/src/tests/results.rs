//! Every operation must have the bits of a simple reference.

use api_job::Rank;
use chaos::Random;
use half::{bf16, f16};

use super::{error, group};
use crate::buffer::ElementType;
use crate::sums::element::{Element, with_element};
use crate::{
    Buffer, BufferMut, CollectiveError, Communicator, LaneTree, Operation, Partial, ProcessGroup,
    ReduceOp, Subtree, chunk_range,
};

const POWERS: [f64; 13] = [1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1.0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6];
/// Empty, shorter than the world, not divisible, near a block, and too long for a small reduction.
const LENGTHS: [usize; 6] = [0, 1, 5, 1000, 4097, 33_001];
pub(super) const SEED: u64 = 20_260_801;

/// The reduction of the leaves in the order of the tree.
fn tree_reduce<T: Element>(node: Subtree, leaves: &[T], op: ReduceOp) -> T {
    let Some((left, right)) = node.children() else { return leaves[node.start as usize] };
    let (a, b) = (tree_reduce(left, leaves, op), tree_reduce(right, leaves, op));
    match op {
        ReduceOp::Sum | ReduceOp::Avg => a.sum(b),
        ReduceOp::Max => a.largest(b),
        ReduceOp::Min => a.smallest(b),
    }
}

/// [`tree_reduce`] of every element of several buffers.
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

/// The elements of a rank: all ranks can compute them.
pub(super) fn data<T: Element>(rank: u32, len: usize) -> Vec<T> {
    let mut random = Random::new(SEED ^ (u64::from(rank) << 32) ^ len as u64);
    (0..len)
        .map(|_| {
            // Magnitudes from 1e-6 to 1e6, so that another order of a sum gives other bits.
            let float = (random.fraction() - 0.5) * random.pick(&POWERS);
            let bits = random.bits();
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

pub(super) fn assert_bits<T: Element>(found: &[T], expected: &[T], what: &str) {
    let (found, expected): (&[u8], &[u8]) =
        (bytemuck::cast_slice(found), bytemuck::cast_slice(expected));
    assert!(found == expected, "{what}: the bits differ (seed {SEED})");
}

/// Makes one call on every rank (or two for a reduction) and compares its result with the
/// reference. `all` are the elements of each rank.
pub(super) fn check<T: Element + Send>(
    communicator: &mut ProcessGroup,
    (operation, op, root): (Operation, ReduceOp, u32),
    all: &[Vec<T>],
) where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let (rank, world, len) = (communicator.rank().0, communicator.world_size(), all[0].len());
    let what = format!("{operation:?} {op:?} of {} × {len}, root {root}", T::TYPE);
    let own = chunk_range(len, world, rank);
    let mine = &all[rank as usize];
    let mut buffer = mine.clone();
    let from = match operation {
        Operation::AllReduce => {
            let mut expected = tree_reduce_all(LaneTree::new(world).root(), all, op);
            if op == ReduceOp::Avg {
                expected.iter_mut().for_each(|value| *value = value.divided(world));
            }
            communicator.all_reduce((&mut buffer).into(), op).unwrap();
            assert_bits(&buffer, &expected, &what);
            let mut chunk = vec![T::zeroed(); own.len()];
            communicator.reduce_scatter(mine.into(), (&mut chunk).into(), op).unwrap();
            return assert_bits(&chunk, &expected[own], &what);
        }
        Operation::AllGather => {
            let input = all[root as usize][own].to_vec();
            buffer.fill(T::zeroed());
            communicator.all_gather((&input).into(), (&mut buffer).into()).unwrap();
            root
        }
        Operation::Broadcast => {
            communicator.broadcast((&mut buffer).into(), Rank(root)).unwrap();
            root
        }
        // In a ring: each sends to the next rank before it receives from the previous one.
        Operation::Send if world > 1 => {
            let (next, previous) = ((rank + 1) % world, (rank + world - 1) % world);
            communicator.send(mine.into(), Rank(next)).unwrap();
            communicator.recv((&mut buffer).into(), Rank(previous)).unwrap();
            // Only two ranks exchange this message. The others begin the next operation.
            if rank == root {
                communicator.send(mine.into(), Rank(next)).unwrap();
            } else if previous == root {
                buffer.fill(T::zeroed());
                communicator.recv((&mut buffer).into(), Rank(previous)).unwrap();
            }
            previous
        }
        Operation::GatherBytes => {
            let found = communicator.gather_bytes(bytemuck::cast_slice(mine)).unwrap();
            let expected = all.iter().map(|part| bytemuck::cast_slice::<T, u8>(part).to_vec());
            return assert!(found.into_iter().eq(expected), "{what} (seed {SEED})");
        }
        _ => return communicator.barrier().unwrap(),
    };
    assert_bits(&buffer, &all[from as usize], &what);
}

fn check_every_operation<T: Element + Send>(communicator: &mut ProcessGroup)
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let world = communicator.world_size();
    for len in LENGTHS {
        let all: Vec<Vec<T>> = (0..world).map(|rank| data(rank, len)).collect();
        for op in ReduceOp::ALL {
            if op != ReduceOp::Avg || T::TYPE.is_float() {
                check(communicator, (Operation::AllReduce, op, 0), &all);
            }
        }
        for root in 0..world {
            check(communicator, (Operation::Broadcast, ReduceOp::Sum, root), &all);
        }
        for operation in [Operation::AllGather, Operation::Send, Operation::Barrier] {
            check(communicator, (operation, ReduceOp::Sum, 0), &all);
        }
    }
}

#[test]
pub(super) fn every_operation_on_every_world_has_the_bits_of_the_reference() {
    check_every_world(3);
}

#[test]
pub(super) fn every_operation_has_the_bits_of_the_reference_in_more_rounds() {
    check_every_world(8);
}

fn check_every_world(all_types_up_to: u32) {
    for world in 1..=8 {
        group(world, move |_, communicator| {
            // The order of a sum does not depend on the type, so large worlds take one type each.
            let large = [ElementType::ALL[(world as usize) % 4]];
            for element in if world <= all_types_up_to { &ElementType::ALL[..] } else { &large } {
                with_element!(*element, T => check_every_operation::<T>(communicator));
            }
        });
    }
}

/// A rank's partials of the sum over lanes.
pub(super) fn partials<T: Element>(
    tree: &LaneTree,
    lanes: &[Vec<T>],
    rank: u32,
    world: u32,
) -> Vec<(Subtree, Vec<T>)> {
    tree.owned_subtrees(tree.lanes_of(rank, world))
        .into_iter()
        .map(|node| (node, tree_reduce_all(node, lanes, ReduceOp::Sum)))
        .collect()
}

/// The same as arguments of a call.
pub(super) fn views<T>(own: &[(Subtree, Vec<T>)]) -> Vec<Partial<'_>>
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
{
    own.iter().map(|(subtree, data)| Partial { subtree: *subtree, data: data.into() }).collect()
}

#[test]
fn lanes_have_the_same_bits_on_any_number_of_ranks() {
    check_lanes(false);
}

#[test]
fn lanes_have_the_same_bits_in_more_rounds() {
    check_lanes(true);
}

fn check_lanes(is_always_long: bool) {
    const LANES: [u32; 6] = [1, 2, 3, 6, 8, 11];
    const LENGTHS: [usize; 5] = [0, 1, 7, 4099, 70_001];
    for lane_count in LANES {
        for world in 1..=lane_count {
            group(world, move |rank, communicator| {
                let tree = LaneTree::new(lane_count);
                let takes_long = is_always_long || [2, 3, 5].contains(&world);
                for len in LENGTHS.into_iter().filter(|len| takes_long || *len < 5000) {
                    let lanes: Vec<Vec<f32>> = (0..lane_count).map(|l| data(l, len)).collect();
                    let own = partials(&tree, &lanes, rank, world);
                    let own = views(&own);
                    let mut output = vec![f32::NAN; len];
                    communicator.reduce_lanes(&tree, &own, (&mut output).into()).unwrap();
                    let expected = tree_reduce_all(tree.root(), &lanes, ReduceOp::Sum);
                    let what = format!("{lane_count} lanes × {len} on {rank} of {world}");
                    assert_bits(&output, &expected, &what);
                }
                // Sums of metrics are f64.
                let lanes: Vec<Vec<f64>> = (0..lane_count).map(|l| data(l, 3)).collect();
                let own = partials(&tree, &lanes, rank, world);
                let own = views(&own);
                let mut output = [0.0f64; 3];
                communicator.reduce_lanes(&tree, &own, (&mut output).into()).unwrap();
                let expected = partials(&tree, &lanes, 0, 1).remove(0).1;
                assert_bits(&output, &expected, "f64 lanes");
            });
        }
    }
}

#[test]
fn a_negative_zero_and_nan_survive() {
    for world in [1, 2, 3] {
        group(world, |rank, communicator| {
            let mut buffer = [-0.0f32, if rank == 0 { f32::NAN } else { 1.0 }];
            communicator.all_reduce((&mut buffer).into(), ReduceOp::Sum).unwrap();
            assert_eq!(buffer[0].to_bits(), (-0.0f32).to_bits());
            let mut buffer = [if rank == 0 { f32::NAN } else { 1.0 }];
            communicator.all_reduce((&mut buffer).into(), ReduceOp::Max).unwrap();
            assert!(buffer[0].is_nan());
        });
    }
}

/// Over shared memory, the windows of two ranks change hands every second piece.
#[test]
pub(super) fn two_ranks_add_any_number_of_pieces_between_other_calls() {
    const PIECE: usize = 24 << 10;
    group(2, |rank, communicator| {
        for len in [PIECE, 2 * PIECE, 2 * PIECE + 5, 4 * PIECE - 1, 4 * PIECE + 21, 7 * PIECE] {
            let all = [0, 1].map(|rank| data::<f32>(rank, len));
            for operation in [Operation::AllReduce, Operation::Broadcast, Operation::AllReduce] {
                check(communicator, (operation, ReduceOp::Sum, 1), &all);
            }
        }
        let mut sums = vec![f32::from_bits(f32::NAN.to_bits() + rank); 3 * PIECE + 3];
        communicator.all_reduce((&mut sums).into(), ReduceOp::Sum).unwrap();
        let all = communicator.gather_bytes(bytemuck::cast_slice(&sums)).unwrap();
        assert!(all[0] == all[1], "the ranks have different NaN");
    });
}

#[test]
pub(super) fn bytes_of_different_lengths_reach_every_rank_and_too_many_are_refused() {
    group(4, |rank, communicator| {
        for round in 0..3usize {
            let bytes = |rank: u32| vec![rank as u8; rank as usize * 100_000 * round];
            let all = communicator.gather_bytes(&bytes(rank)).unwrap();
            assert_eq!(all, (0..4).map(bytes).collect::<Vec<_>>());
        }
    });
    let results = group(4, |rank, communicator| {
        let much = vec![0; if rank == 2 { (4 << 20) + 1 } else { 1 }];
        error(communicator.gather_bytes(&much))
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
pub(super) fn two_ranks_may_send_much_to_each_other_at_the_same_time() {
    // Much more than the sockets hold.
    const LEN: usize = 3 << 20;
    group(3, |rank, communicator| {
        for round in 0..2 {
            let peers = (0..3).filter(|peer| *peer != rank);
            for peer in peers.clone() {
                let buffer = vec![(rank * 10 + peer) as i64 + round; LEN];
                communicator.send((&buffer).into(), Rank(peer)).unwrap();
            }
            for peer in peers {
                let mut buffer = vec![0i64; LEN];
                communicator.recv((&mut buffer).into(), Rank(peer)).unwrap();
                assert!(buffer.iter().all(|v| *v == (peer * 10 + rank) as i64 + round));
            }
        }
    });
}

#[test]
pub(super) fn a_rank_that_is_blocked_in_a_send_takes_what_others_send_to_it() {
    // Rank 2 waits for rank 0, which sends to rank 1, which sends to rank 2.
    const LEN: usize = 2 << 20;
    group(3, |rank, communicator| {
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
    every_operation_on_every_world_has_the_bits_of_the_reference,
    every_operation_has_the_bits_of_the_reference_in_more_rounds,
    lanes_have_the_same_bits_on_any_number_of_ranks,
    lanes_have_the_same_bits_in_more_rounds,
    a_negative_zero_and_nan_survive,
    two_ranks_add_any_number_of_pieces_between_other_calls,
    bytes_of_different_lengths_reach_every_rank_and_too_many_are_refused,
    two_ranks_may_send_much_to_each_other_at_the_same_time,
    a_rank_that_is_blocked_in_a_send_takes_what_others_send_to_it,
);
