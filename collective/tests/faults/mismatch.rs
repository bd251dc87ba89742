//! Test cases in which one rank's calls differ from the other ranks' calls.

use chaos::Random;
use collective::{ElementType, Operation, ReduceOp, Transport};

use crate::gang::TestGang;
use crate::message::{CallFailure, RankCommand};
use crate::plan::Timings;
use crate::test_call::{MAX_WORLD_SIZE, TestCall};

/// Operations that take an element type and a length.
const SIZED_OPERATIONS: [Operation; 6] = [
    Operation::AllReduce,
    Operation::ReduceScatter,
    Operation::Broadcast,
    Operation::AllGather,
    Operation::AllToAll,
    Operation::ReduceLanes,
];
/// Number of leading `SIZED_OPERATIONS` that also take a reduce op or a root.
const OPERATIONS_WITH_OP_OR_ROOT: usize = 3;
const UNSIZED_OPERATIONS: [Operation; 2] = [Operation::Barrier, Operation::GatherBytes];

#[derive(Clone, Copy, Debug)]
enum MismatchKind {
    Operation,
    Order,
    Length,
    Element,
    /// A different reduce op or root.
    OpOrRoot,
    /// The deviating rank sends a message to the next rank, which expects a different length. The
    /// other ranks make no call.
    Message,
}

pub struct MismatchCase {
    seed: u64,
    world_size: u32,
    kind: MismatchKind,
    deviating_rank: u32,
    deviating_calls: Vec<TestCall>,
    /// The calls of all other ranks or, for `Message`, of the next rank only.
    regular_calls: Vec<TestCall>,
}

impl MismatchCase {
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Random::new(seed);
        let world_size = 2 + rng.below(u64::from(MAX_WORLD_SIZE) - 1) as u32;
        let deviating_rank = rng.below(world_size.into()) as u32;
        let kind = rng.pick(&[
            MismatchKind::Operation,
            MismatchKind::Order,
            MismatchKind::Length,
            MismatchKind::Element,
            MismatchKind::OpOrRoot,
            MismatchKind::Message,
        ]);

        let candidates = match kind {
            MismatchKind::OpOrRoot => &SIZED_OPERATIONS[..OPERATIONS_WITH_OP_OR_ROOT],
            _ => &SIZED_OPERATIONS,
        };
        let mut call = TestCall::generate(rng.pick(candidates), world_size, &mut rng);
        let altered_call = match kind {
            MismatchKind::Operation | MismatchKind::Order => {
                let all_operations = [&SIZED_OPERATIONS[..], &UNSIZED_OPERATIONS].concat();
                let other = all_operations.into_iter().filter(|other| *other != call.operation);
                TestCall::generate(rng.pick(&other.collect::<Vec<_>>()), world_size, &mut rng)
            }
            // The length stays a multiple of the world size.
            MismatchKind::Length | MismatchKind::Message => {
                TestCall { len: call.len + world_size as usize, ..call }
            }
            MismatchKind::Element => {
                // Pick a different type that is no larger, so that the elements fit the buffers.
                while call.element == ElementType::U8 {
                    call = TestCall::generate(call.operation, world_size, &mut rng);
                }
                let fits = |other: &ElementType| {
                    *other != call.element && other.bytes() <= call.element.bytes()
                };
                let candidate_types: Vec<_> = ElementType::ALL.into_iter().filter(fits).collect();
                TestCall { element: rng.pick(&candidate_types), ..call }
            }
            MismatchKind::OpOrRoot => TestCall {
                reduce: if call.reduce == ReduceOp::Sum { ReduceOp::Max } else { ReduceOp::Sum },
                root: (call.root + 1) % world_size,
                ..call
            },
        };

        let next_rank = (deviating_rank + 1) % world_size;
        let (deviating_calls, regular_calls) = match kind {
            MismatchKind::Order => (vec![altered_call, call], vec![call, altered_call]),
            MismatchKind::Message => (
                vec![TestCall { operation: Operation::Send, root: next_rank, ..call }],
                vec![TestCall { operation: Operation::Recv, root: deviating_rank, ..altered_call }],
            ),
            _ => (vec![altered_call], vec![call]),
        };
        Self { seed, world_size, kind, deviating_rank, deviating_calls, regular_calls }
    }

    /// Returns the calls that `rank` makes in this case.
    pub fn calls_for_rank(&self, rank: u32) -> &[TestCall] {
        let next_rank = (self.deviating_rank + 1) % self.world_size;
        match self.kind {
            _ if rank == self.deviating_rank => &self.deviating_calls,
            MismatchKind::Message if rank != next_rank => &[],
            _ => &self.regular_calls,
        }
    }

    /// Runs and checks the case. Returns the timings for the caller to check.
    pub fn run(&self, transport: Transport) -> Timings {
        let call_descriptions =
            [self.deviating_calls[0].describe(), self.regular_calls[0].describe()];
        let Self { seed, world_size, kind, deviating_rank, .. } = self;
        println!(
            "seed {seed}: {kind:?} of r{deviating_rank} of {world_size} ranks: {}",
            call_descriptions.join(", ")
        );

        let mut gang = TestGang::start(*world_size, transport, None);
        gang.form_group(1);
        gang.members
            .iter_mut()
            .for_each(|rank| rank.send(&RankCommand::RunMismatch { seed: *seed }));
        let failures: Vec<CallFailure> =
            gang.members.iter().map(|rank| rank.receive_failure()).collect();

        // Latencies count from the moment when the last rank started its calls.
        let last_started_at =
            failures.iter().map(|failure| failure.started_at).max().unwrap_or_default();
        for (rank, failure) in failures.iter().enumerate() {
            for name in &call_descriptions {
                let mentions_call = failure.error.contains(&format!("`{name}`"));
                assert!(mentions_call, "r{rank} does not name `{name}`: {}", failure.error);
            }
        }

        gang.members.iter_mut().for_each(|rank| rank.assert_no_leaks());
        let error_latencies =
            failures.iter().map(|failure| failure.failed_at.saturating_sub(last_started_at));
        Timings { error_latencies: error_latencies.collect(), formation_times: Vec::new() }
    }
}
