//! Random calls in random groups, with the results of the reference.
//!
//! The test prints its seeds; `COLLECTIVE_SEED` runs one of them alone.

use chaos::Random;

use super::group;
use super::results::{SEED, check, data};
use crate::sums::element::{Element, with_element};
use crate::{Buffer, BufferMut, Communicator, ElementType, Operation, ProcessGroup, ReduceOp};

const SCRIPTS: u64 = 4;
const CALLS: usize = 30;
const OPERATIONS: [Operation; 6] = [
    Operation::AllReduce,
    Operation::AllGather,
    Operation::Broadcast,
    Operation::Send,
    Operation::GatherBytes,
    Operation::Barrier,
];

fn call<T: Element + Send>(random: &mut Random, communicator: &mut ProcessGroup)
where
    for<'a> Buffer<'a>: From<&'a Vec<T>>,
    for<'a> BufferMut<'a>: From<&'a mut Vec<T>>,
{
    let world = communicator.world_size();
    // Mostly small, sometimes of several segments.
    let most = [20, 3000, 40_000, 150_000][random.below(4) as usize];
    let len = random.below(most) as usize;
    let salt = random.below(1000) as u32 * 16;
    let operation = OPERATIONS[random.below(6) as usize];
    let op = [ReduceOp::Sum, ReduceOp::Max, ReduceOp::Min][random.below(3) as usize];
    let root = random.below(u64::from(world)) as u32;
    let all: Vec<Vec<T>> = (0..world).map(|rank| data(salt + rank, len)).collect();
    check(communicator, (operation, op, root), &all);
}

fn script(seed: u64) {
    println!("COLLECTIVE_SEED={seed}");
    let world = 1 + Random::new(seed).below(8) as u32;
    group(world, move |_, communicator| {
        let mut random = Random::new(seed);
        for _ in 0..CALLS {
            let element = ElementType::ALL[random.below(7) as usize];
            with_element!(element, T => call::<T>(&mut random, communicator));
        }
    });
}

#[test]
pub(super) fn random_scripts_have_the_results_of_the_reference() {
    match std::env::var("COLLECTIVE_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => script(seed),
        None => (0..SCRIPTS).for_each(|index| script(SEED + index)),
    }
}

#[test]
pub(super) fn random_scripts_in_more_rounds() {
    (SCRIPTS..3 * SCRIPTS).for_each(|index| script(SEED + index));
}

super::also_over_memory_and_hosts!(
    random_scripts_have_the_results_of_the_reference,
    random_scripts_in_more_rounds,
);
