//! Runs random call sequences in groups of random size, and compares them with the reference.
//!
//! The test prints its seeds. Set `COLLECTIVE_SEED` to rerun one of them.

use chaos::Random;

use super::results::{SEED, check_operation, rank_data};
use super::run_group;
use crate::sums::element::{Element, with_element};
use crate::{Buffer, BufferMut, Communicator, ElementType, Operation, ProcessGroup, ReduceOp};

const SEQUENCE_COUNT: u64 = 4;
const CALLS_PER_SEQUENCE: usize = 30;
const OPERATIONS: [Operation; 6] = [
    Operation::AllReduce,
    Operation::AllGather,
    Operation::Broadcast,
    Operation::Send,
    Operation::GatherBytes,
    Operation::Barrier,
];

fn check_random_call<T: Element + Send>(rng: &mut Random, communicator: &mut ProcessGroup)
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let world_size = communicator.world_size();
    // Most buffers are small. Some are large enough to be reduced in several segments.
    let max_len = [20, 3000, 40_000, 150_000][rng.below(4) as usize];
    let len = rng.below(max_len) as usize;
    let seed_offset = rng.below(1000) as u32 * 16;
    let operation = OPERATIONS[rng.below(6) as usize];
    let op = [ReduceOp::Sum, ReduceOp::Max, ReduceOp::Min][rng.below(3) as usize];
    let root = rng.below(u64::from(world_size)) as u32;

    let inputs_by_rank: Vec<Vec<T>> =
        (0..world_size).map(|rank| rank_data(seed_offset + rank, len)).collect();
    check_operation(communicator, operation, op, root, &inputs_by_rank);
}

fn run_random_sequence(seed: u64) {
    println!("COLLECTIVE_SEED={seed}");
    let world_size = 1 + Random::new(seed).below(8) as u32;
    run_group(world_size, move |_, communicator| {
        let mut rng = Random::new(seed);
        for _ in 0..CALLS_PER_SEQUENCE {
            let element_type = ElementType::ALL[rng.below(7) as usize];
            with_element!(element_type, T => check_random_call::<T>(&mut rng, communicator));
        }
    });
}

#[test]
pub(super) fn random_call_sequences_match_the_reference() {
    match std::env::var("COLLECTIVE_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => run_random_sequence(seed),
        None => (0..SEQUENCE_COUNT).for_each(|index| run_random_sequence(SEED + index)),
    }
}

#[test]
pub(super) fn random_call_sequences_in_more_rounds() {
    (SEQUENCE_COUNT..3 * SEQUENCE_COUNT).for_each(|index| run_random_sequence(SEED + index));
}

super::also_over_memory_and_hosts!(
    random_call_sequences_match_the_reference,
    random_call_sequences_in_more_rounds,
);
