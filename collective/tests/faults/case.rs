//! Injects one fault during one operation, and checks that the group recovers.

use std::thread;
use std::time::Duration;

use chaos::Random;
use collective::{Operation, Transport};

use crate::gang::TestGang;
use crate::message::{CallFailure, RankCommand, RankReport};
use crate::network::VirtualNetwork;
use crate::plan::Timings;
use crate::process::RankProcess;
use crate::resources::find_mapping_processes;
use crate::test_call::{MAX_WORLD_SIZE, OPERATIONS};

/// The longest delay before a fault: enough for many small calls or a few large ones.
const MAX_FAULT_DELAY_US: u64 = 30_000;
const ABORT_REASON: &str = "superseded by g2";

/// The fault to inject into the victim rank.
pub enum Fault {
    Kill,
    /// Suspends the process with `SIGSTOP`.
    Stop,
    CutLink(VirtualNetwork),
}

/// A test case, fully determined by its seed.
pub struct FaultCase {
    pub seed: u64,
    pub world_size: u32,
    pub operation: Operation,
    /// If set, random operations run through a queue, and `operation` is ignored.
    pub is_queued: bool,
    victim_rank: u32,
    fault_delay: Duration,
}

impl FaultCase {
    /// Generates a case. Consecutive seeds cycle through the operations.
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Random::new(seed);
        let world_size = 2 + rng.below(u64::from(MAX_WORLD_SIZE) - 1) as u32;
        // One extra index, past the last operation, selects the queued case.
        let operation_index = (seed % (OPERATIONS.len() as u64 + 1)) as usize;
        Self {
            seed,
            world_size,
            operation: OPERATIONS.get(operation_index).copied().unwrap_or(Operation::AllReduce),
            is_queued: operation_index == OPERATIONS.len(),
            victim_rank: rng.below(world_size.into()) as u32,
            fault_delay: Duration::from_micros(rng.below(MAX_FAULT_DELAY_US)),
        }
    }

    /// Runs and checks the case. Returns the timings for the caller to check.
    pub fn run(&self, fault: &Fault, transport: Transport) -> Timings {
        println!("{self}");
        let mut timings = Timings::default();
        let mut gang = TestGang::start(self.world_size, transport, fault.network());
        // The argument is the generation, which increases each time the ranks form a new group.
        gang.form_group(1);

        gang.members
            .iter_mut()
            .for_each(|rank| rank.send(&RankCommand::Repeat { seed: self.seed }));
        for rank in &gang.members {
            let report = rank.receive();
            assert!(matches!(report, RankReport::Running), "{report:?}");
        }

        // This sleep only randomizes when the fault occurs.
        thread::sleep(self.fault_delay);
        let mut victim = gang.members.remove(self.victim_rank as usize);
        let fault_time = fault.inject(self.victim_rank, &mut victim, &mut gang);

        for rank in &mut gang.members {
            let failure = rank.receive_failure();
            assert!(failure.failed_at >= fault_time, "failed before the fault: {}", failure.error);
            self.assert_expected_error(fault, &failure);
            timings.error_latencies.push(failure.failed_at - fault_time);
            rank.assert_no_leaks();
        }

        timings.formation_times = gang.form_group(2);
        gang.check_all_reduce();

        if fault.undo(self.victim_rank, &victim) {
            // The restored victim must detect that its group no longer exists, without affecting
            // the other ranks.
            let failure = victim.receive_failure();
            println!("  r{} came back to `{}`", self.victim_rank, failure.error);
            victim.assert_no_leaks();
            gang.check_all_reduce();
            if gang.members.len() > 1 {
                gang.leave();
                // Generation 3 forms while the victim still claims generation 1.
                gang.form_group_rejecting_stale_rank(&mut victim, 3, 1);
                gang.check_all_reduce();
                victim.assert_no_leaks();
            }
        }

        gang.leave();
        let segments = std::mem::take(&mut gang.segment_inodes);
        drop((victim, gang));
        let mapping_processes = find_mapping_processes(&segments);
        assert!(
            mapping_processes.is_empty(),
            "shared memory of the groups is still mapped by {mapping_processes:?}"
        );
        timings
    }

    fn assert_expected_error(&self, fault: &Fault, failure: &CallFailure) {
        let error = &failure.error;
        let victim = self.victim_rank;
        match fault {
            Fault::Kill => {
                assert_eq!(failure.peer, Some(victim), "r{victim} was killed: {error}");
                let names_victim = error.contains(&format!("r{victim} at `"));
                assert!(names_victim, "r{victim} was killed: {error}");
            }
            // The error comes from the rank's own abort or from a faster peer's.
            Fault::Stop | Fault::CutLink(_) => {
                assert!(error.contains(&format!("aborted: {ABORT_REASON}")), "{error}");
            }
        }
    }
}

impl std::fmt::Display for FaultCase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { seed, world_size, victim_rank: victim, fault_delay, .. } = self;
        let calls = if self.is_queued { "queued calls" } else { self.operation.name() };
        write!(f, "seed {seed}: {calls} of {world_size} ranks, r{victim} after {fault_delay:?}")
    }
}

impl Fault {
    fn network(&self) -> Option<&VirtualNetwork> {
        match self {
            Self::CutLink(network) => Some(network),
            Self::Kill | Self::Stop => None,
        }
    }

    /// Injects the fault, and sends an abort if the fault breaks no connection. Returns the time
    /// from which ranks are expected to fail.
    fn inject(&self, victim_rank: u32, victim: &mut RankProcess, gang: &mut TestGang) -> Duration {
        match self {
            Self::Kill => return victim.kill(),
            Self::Stop => victim.stop(),
            Self::CutLink(network) => network.cut_link(victim_rank),
        }
        gang.abort(ABORT_REASON)
    }

    /// Reverses the fault. Returns `false` for a kill, which cannot be undone.
    fn undo(&self, victim_rank: u32, victim: &RankProcess) -> bool {
        match self {
            Self::Kill => return false,
            Self::Stop => victim.resume(),
            Self::CutLink(network) => network.restore_link(victim_rank),
        }
        true
    }
}
