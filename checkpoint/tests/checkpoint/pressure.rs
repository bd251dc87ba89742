//! Tests backpressure from a slow store: at most two staged copies are in memory, and further
//! staging blocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::{TrainingState, saver_options};
use api::Step;
use api::job::Compression;
use checkpoint::{CheckpointSaver, SaveError};
use object_store::memory::InMemory;
use tokio::sync::Semaphore;

/// Creates a saver whose writes each wait for a permit from the returned semaphore.
fn throttled_saver() -> (CheckpointSaver, Arc<Semaphore>) {
    let permits = Arc::new(Semaphore::new(0));
    let mut plan = FailurePlan::new(InjectedFailure::None, 0, false);
    plan.permits = Some(permits.clone());
    let store = plan.wrap_store(Arc::new(InMemory::new()));
    (
        CheckpointSaver::with_store(store, saver_options(0, 1, Compression::None)).expect("starts"),
        permits,
    )
}

#[test]
fn staging_waits_while_two_copies_are_being_written() {
    let (mut saver, permits) = throttled_saver();
    // The arguments are a seed and an approximate element count.
    let state = TrainingState::new(3, 4000);

    // Nothing is written yet. The first two copies need not wait.
    for step in 1..=2 {
        let wait_time = saver.stage(Step(step), &state.tensor_refs()).expect("stages");
        assert!(
            wait_time < Duration::from_secs(5),
            "step {step} waited {wait_time:?} for a free arena"
        );
    }
    assert_eq!(saver.poll_shards().expect("no error"), []);

    // The third copy must wait until one of the first two is written.
    let permit_thread = std::thread::spawn({
        let permits = permits.clone();
        move || permits.add_permits(1)
    });
    saver.stage(Step(3), &state.tensor_refs()).expect("stages");
    permit_thread.join().expect("no panic");
    let written_shards = saver.poll_shards().expect("no error");
    assert_eq!(written_shards.len(), 1, "there were three copies in memory");

    permits.add_permits(2);
    assert!(saver.wait_shard(Step(3)).is_ok());
    saver.finish().expect("finishes");
}

#[test]
fn a_wait_for_the_store_can_be_abandoned() {
    let (mut saver, permits) = throttled_saver();
    let should_abandon = Arc::new(AtomicBool::new(true));
    let abandon_flag = should_abandon.clone();
    saver.abandon_when(move |_| abandon_flag.load(Ordering::Relaxed));

    let state = TrainingState::new(3, 4000);
    saver.stage(Step(1), &state.tensor_refs()).expect("stages");
    assert_eq!(saver.wait_shard(Step(1)), Err(SaveError::Abandoned));

    // The write itself continues.
    should_abandon.store(false, Ordering::Relaxed);
    permits.add_permits(1);
    assert!(saver.wait_shard(Step(1)).is_ok());
    saver.finish().expect("finishes");
}
