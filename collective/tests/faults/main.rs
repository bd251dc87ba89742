//! Fault injection tests for every operation, with one process per rank.
//!
//! A test starts this binary once for each rank, and communicates with the ranks over their
//! standard input and output. While all ranks repeat one operation, one of them is killed, stopped
//! or disconnected at a random time. A killed rank breaks its connections. A stopped rank or a cut
//! link does not, so the test sends an abort, as the coordinator would. Every other rank must get
//! an error that names the cause, free everything that the group used, and form the next group. A
//! rank that comes back must notice by itself that it is outdated, and must not disturb the others.
//!
//! By default, a few random cases run, and the only time limit is that nothing hangs.
//! `COHORT_FAULTS=100` runs 100 cases per fault and transport, and enforces limits on the timings
//! in the printed table. Run that mode alone and in a release build, as `benches/faults/faults.sh` does.
//! The tests print their seeds, and `COHORT_FAULTS_SEED` sets the first one.

#![allow(clippy::unwrap_used, reason = "a test panics where it fails")]

mod case;
mod gang;
mod message;
mod mismatch;
mod network;
mod plan;
mod process;
mod rank;
mod resources;
mod test_call;

use std::time::Duration;

use case::{Fault, FaultCase};
use collective::Transport;
use mismatch::MismatchCase;
use network::VirtualNetwork;
use plan::{FAULT_LIMIT, MISMATCH_LIMIT, TestPlan, Timings};

/// Runs a fault's cases over each transport. `Auto` simulates two ranks per host.
fn run_on_all_transports(
    fault_name: &str,
    time_limit: Duration,
    run_case: impl Fn(u64, Transport) -> Timings,
) {
    for transport in [Transport::Shared, Transport::Tcp, Transport::Auto] {
        TestPlan::from_environment()
            .run(fault_name, transport, time_limit, |seed| run_case(seed, transport));
    }
}

#[test]
fn survivors_report_a_killed_rank_and_regroup() {
    run_on_all_transports("kill -9", FAULT_LIMIT, |seed, transport| {
        FaultCase::from_seed(seed).run(&Fault::Kill, transport)
    });
}

#[test]
fn abort_unblocks_peers_of_a_stopped_rank() {
    run_on_all_transports("SIGSTOP", FAULT_LIMIT, |seed, transport| {
        FaultCase::from_seed(seed).run(&Fault::Stop, transport)
    });
}

#[test]
fn abort_unblocks_peers_of_a_disconnected_rank() {
    let network = match VirtualNetwork::new(test_call::MAX_WORLD_SIZE) {
        Ok(network) => network,
        Err(reason) => {
            eprintln!("SKIPPED: cut links: needs root and iproute2: {reason}");
            return;
        }
    };
    let fault = Fault::CutLink(network);
    let transport = Transport::Tcp;
    TestPlan::from_environment().run("cut link", transport, FAULT_LIMIT, |seed| {
        FaultCase::from_seed(seed).run(&fault, transport)
    });
}

#[test]
fn mismatched_calls_are_reported_on_all_ranks() {
    run_on_all_transports("mismatch", MISMATCH_LIMIT, |seed, transport| {
        MismatchCase::from_seed(seed).run(transport)
    });
}
