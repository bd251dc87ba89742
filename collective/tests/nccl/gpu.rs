//! The same checks over a real GPU and a real NCCL.
//!
//! `cargo test -p cohort-collective --test nccl -- --ignored` runs them on a machine that has both. With
//! one GPU, tests of two ranks need `NCCL_MULTI_RANK_GPU_ENABLE=1 NCCL_NVLS_ENABLE=0` and NCCL
//! 2.30; if they cannot run, they say so and pass.

use std::time::{Duration, Instant};

use collective::nccl::{Compute, Device, Libraries, LibraryPaths, NcclGroup, NcclVersion};
use collective::{Communicator, ElementType};

use crate::elements::{assert_holds, sum, upload};
use crate::fake::Fake;
use crate::ranks::{groups, options};
use crate::{operations, ordered};

fn libraries() -> Libraries {
    Libraries::open(&LibraryPaths::from_environment()).unwrap()
}

/// How many GPUs two ranks can use; none, with a message, if they cannot run.
fn two_ranks(libraries: &Libraries, test: &str) -> Option<u32> {
    if Device::new(libraries, 1).is_ok() {
        return Some(2);
    }
    let enabled = std::env::var("NCCL_MULTI_RANK_GPU_ENABLE").is_ok_and(|value| value == "1");
    let found = libraries.nccl_version();
    if enabled && found >= NcclVersion::new(2, 30, 0) {
        return Some(1);
    }
    eprintln!(
        "SKIPPED {test}: one GPU, NCCL {found}, NCCL_MULTI_RANK_GPU_ENABLE=1 set: {enabled}; two \
         ranks on a GPU need NCCL 2.30 and the variable"
    );
    None
}

#[test]
#[ignore = "needs libnccl, named by COHORT_NCCL_LIBRARY; no GPU"]
fn the_real_library_has_every_symbol() {
    let Some(fake) = Fake::build("real-nccl", &[]) else { return };
    let paths = LibraryPaths { cuda: fake.paths().cuda, ..LibraryPaths::from_environment() };
    let libraries = Libraries::open(&paths).unwrap();
    eprintln!("NCCL {}", libraries.nccl_version());
}

fn check_everything(libraries: &Libraries, world: u32, gpus: u32) {
    groups(libraries, (world, gpus), &options(), |mut group, control| {
        operations::check_all(&mut group);
        ordered::check_all(&mut group, control);
    });
}

#[test]
#[ignore = "needs a GPU and libnccl"]
fn everything_on_one_rank() {
    check_everything(&libraries(), 1, 1);
}

#[test]
#[ignore = "needs a GPU and libnccl"]
fn everything_on_two_ranks() {
    let libraries = libraries();
    let Some(gpus) = two_ranks(&libraries, "everything_on_two_ranks") else { return };
    check_everything(&libraries, 2, gpus);
}

#[test]
#[ignore = "needs a GPU and libnccl"]
fn an_abort_ends_an_all_reduce_that_the_peer_never_joins() {
    let libraries = libraries();
    let Some(gpus) = two_ranks(&libraries, "an_abort") else { return };
    groups(&libraries, (2, gpus), &options(), move |mut group, control| {
        if group.rank().0 == 0 {
            let data = upload(&mut group, ElementType::F32, &vec![1; 1 << 20]);
            let pending = sum(&mut group, &data);
            assert!(pending.wait_timeout(Duration::from_millis(500)).is_none());
            let pushed = Instant::now();
            group.abort_handle().abort("the peer is gone");
            let error = pending.wait().unwrap_err();
            assert!(error.is_aborted() && pushed.elapsed() < Duration::from_secs(1), "{error}");
            control.barrier().unwrap();
        } else {
            control.barrier().unwrap();
            group.abort_handle().abort("the peer has aborted");
        }
        drop(group);
        // The process goes on: it forms the next generation's group.
        control.barrier().unwrap();
        let device = Device::new(&self::libraries(), control.rank().0 % gpus);
        let mut next = NcclGroup::connect(device, options(), control).unwrap();
        next.barrier().unwrap().wait().unwrap();
    });
}

#[test]
#[ignore = "needs two GPUs and libnccl"]
fn all_streams_of_a_gpu_are_ordered_against_communication() {
    let libraries = libraries();
    // Ranks that share a GPU and a process share its context: they would wait for each other.
    if two_ranks(&libraries, "all_streams_of_a_gpu") != Some(2) {
        return;
    }
    groups(&libraries, (2, 2), &options(), |mut group, _| {
        let data = upload(&mut group, ElementType::F32, &[1; 1024]);
        group.wait_for(Compute::Context).unwrap();
        let pending = sum(&mut group, &data);
        group.release(Compute::Context).unwrap();
        pending.wait().unwrap();
        assert_holds(&mut group, &data, &[2; 1024], "all_reduce");
    });
}
