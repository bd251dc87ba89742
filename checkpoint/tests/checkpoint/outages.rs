//! Injects failures into every store call of a save and a restore.
//!
//! Each store call of a save is made to fail in every failure mode, both once and persistently. In
//! a separate test, the writer is killed before, during and after each call. Afterwards, every
//! manifest must be complete, acknowledged checkpoints must exist, and the next save must succeed.
//! A restore must return either the saved data or a store error.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use crate::support::failing::{CrashPoint, FailurePlan, InjectedFailure};
use crate::support::{
    TrainingState, job_name, manifest_info, restore, runtime, save, saver_options,
};
use api::job::Compression;
use api::protocol::events::CheckpointInfo;
use api::{Generation, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, RestoreError, SaveError, SaverOptions, find_complete, verify,
};
use object_store::ObjectStore;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use store::{Store, StoreError, StoreKey, keys};

const FAILURES: [InjectedFailure; 5] = [
    InjectedFailure::TimeOut,
    InjectedFailure::SlowDown,
    InjectedFailure::Truncated,
    InjectedFailure::Expired,
    InjectedFailure::DiskFull,
];

/// How checkpoints are written.
#[derive(Clone, Copy, Debug)]
struct SaveMode {
    incremental: bool,
    encrypted: bool,
    compression: Compression,
}

impl SaveMode {
    fn store(self, inner: Arc<dyn ObjectStore>) -> Store {
        self.encrypt(Store::with_inner(inner, "a store"))
    }

    fn encrypt(self, store: Store) -> Store {
        match self.encrypted {
            true => store.with_encryption(&StoreKey::from_bytes([3; 32])),
            false => store,
        }
    }

    /// Saves a two-rank checkpoint, as if the job had been restored from `base`.
    fn save(
        self,
        store: &Store,
        state: &TrainingState,
        step: u64,
        base: Option<&CheckpointInfo>,
    ) -> Result<CheckpointInfo, SaveError> {
        let tensors = state.tensor_refs();
        let halves = tensors.split_at(tensors.len() / 2);
        let mut savers = Vec::new();
        for (rank, half) in [halves.0, halves.1].into_iter().enumerate() {
            let options = SaverOptions {
                incremental: self.incremental,
                // Each save uses a new generation (launch of the job), as it would after a writer
                // was killed.
                generation: Generation(step),
                ..saver_options(rank as u32, 2, self.compression)
            };
            let mut saver = CheckpointSaver::with_store(store.clone(), options)?;
            if let Some(base) = base {
                let reader = CheckpointReader::with_store(store.clone(), base);
                let reader = reader.map_err(|error| match error {
                    RestoreError::Store(error) => SaveError::Store(error),
                    other => panic!("{other}"),
                })?;
                saver.set_base_checkpoint(reader.manifest());
            }
            saver.stage(Step(step), half)?;
            savers.push(saver);
        }

        let shards: Result<Vec<_>, _> =
            savers.iter_mut().map(|saver| saver.wait_shard(Step(step))).collect();
        savers[0].commit(Step(step), shards?, manifest_info());
        let record = savers[0].wait_committed(Step(step))?;
        savers.into_iter().try_for_each(CheckpointSaver::finish)?;
        Ok(record)
    }
}

/// Returns the state at `step`. Only two values change between steps.
fn state_at_step(step: u64) -> TrainingState {
    let mut state = TrainingState::new(11, 4000);
    // Each tensor is (name, shape, data). Change one tensor in each rank's half.
    state.0[1].2[0] = step as f32;
    state.0[9].2[1] = step as f32;
    state
}

/// Asserts that every manifest is complete, and that the acknowledged checkpoints restore exactly.
fn assert_checkpoints_intact(
    store: &Store,
    acknowledged: &[(CheckpointInfo, TrainingState)],
    context: &str,
) {
    let runtime = runtime();
    let objects = runtime.block_on(store.list(&keys::checkpoints(&job_name()))).expect("lists");
    let manifests = objects.iter().filter(|object| keys::parse_manifest(&object.key).is_some());
    let manifests: Vec<_> = manifests.collect();
    for manifest in &manifests {
        let report = runtime.block_on(verify(store, &manifest.key, None)).expect("verifies");
        assert!(report.ok, "{context}: {report:?}");
    }

    let complete = runtime.block_on(find_complete(store, &job_name(), None)).expect("lists");
    assert_eq!(complete.len(), manifests.len(), "{context}");
    for (record, state) in acknowledged {
        assert!(complete.contains(record), "{context}: step {} is lost", record.step.0);
        assert_eq!(restore(store, record, state).as_ref(), Ok(state), "{context}");
    }
}

/// Checks a save under `plan`. Returns whether the save made enough calls to reach the failure.
fn save_with_failure(mode: SaveMode, inner: Arc<dyn ObjectStore>, plan: &FailurePlan) -> bool {
    let context = format!(
        "{mode:?}, {:?} at {}, stays: {}",
        plan.failure, plan.failing_call, plan.is_persistent
    );
    let reliable_store = mode.store(inner.clone());
    let first = mode.save(&reliable_store, &state_at_step(1), 1, None).expect("saves");

    let failing_store = mode.encrypt(plan.wrap_store(inner));
    let second = mode.save(&failing_store, &state_at_step(2), 2, Some(&first));
    let failure_triggered = plan.calls() > plan.failing_call;

    let mut acknowledged = vec![(first, state_at_step(1))];
    match second {
        Ok(record) => acknowledged.push((record, state_at_step(2))),
        Err(error) => {
            assert!(failure_triggered, "{context}: {error}");
            // A single transient failure must be retried, so it cannot fail the save.
            let is_transient = !plan.is_persistent && plan.failure != InjectedFailure::Expired;
            assert!(!is_transient, "{context}: {error}");
        }
    }
    assert_checkpoints_intact(&reliable_store, &acknowledged, &context);

    let base = acknowledged.last().map(|(record, _)| record.clone());
    let third = mode.save(&reliable_store, &state_at_step(3), 3, base.as_ref());
    let third = third.unwrap_or_else(|error| panic!("{context}: the next save: {error}"));
    acknowledged.push((third, state_at_step(3)));
    assert_checkpoints_intact(&reliable_store, &acknowledged, &context);
    failure_triggered
}

fn fail_every_call(mode: SaveMode, create_store: impl Fn() -> Arc<dyn ObjectStore> + Sync) {
    // The cases spend most of their time in retry backoff, so run them in parallel.
    std::thread::scope(|scope| {
        for failure in FAILURES {
            for is_persistent in [false, true] {
                let create_store = &create_store;
                scope.spawn(move || {
                    let mut call_index = 0;
                    while save_with_failure(
                        mode,
                        create_store(),
                        &FailurePlan::new(failure, call_index, is_persistent),
                    ) {
                        call_index += 1;
                    }
                    assert!(
                        call_index >= 8,
                        "{mode:?} {failure:?}: a save makes more than {call_index} calls"
                    );
                });
            }
        }
    });
}

#[test]
fn checkpoints_survive_any_failed_call() {
    let mode = SaveMode { incremental: false, encrypted: false, compression: Compression::Zstd };
    fail_every_call(mode, || Arc::new(InMemory::new()));
}

#[test]
fn incremental_encrypted_checkpoints_survive_any_failed_call() {
    let mode = SaveMode { incremental: true, encrypted: true, compression: Compression::None };
    let folder = tempfile::tempdir().expect("a folder");
    let next_folder_index = std::sync::atomic::AtomicUsize::new(0);
    fail_every_call(mode, || {
        let name = next_folder_index.fetch_add(1, std::sync::atomic::Ordering::SeqCst).to_string();
        let root = folder.path().join(name);
        std::fs::create_dir(&root).expect("made");
        Arc::new(LocalFileSystem::new_with_prefix(root).expect("a folder"))
    });
}

/// Works like `save_with_failure`, for a shard that needs a multipart upload.
fn multipart_save_with_failure(
    small: &TrainingState,
    large: &TrainingState,
    plan: &FailurePlan,
) -> bool {
    let context = format!("{:?} at {}", plan.failure, plan.failing_call);
    let inner = Arc::new(InMemory::new());
    let reliable_store = Store::with_inner(inner.clone(), "a store");
    let first_record = save(&reliable_store, small, 1, 1, Compression::None).expect("saves");

    let result = save(&plan.wrap_store(inner), large, 2, 1, Compression::None);
    let failure_triggered = plan.calls() > plan.failing_call;

    assert_checkpoints_intact(&reliable_store, &[(first_record, small.clone())], &context);

    match result {
        Ok(record) => {
            let job = job_name();
            let complete =
                runtime().block_on(find_complete(&reliable_store, &job, None)).expect("lists");
            assert!(complete.contains(&record), "{context}: step 2 is lost");
        }
        Err(error) => {
            let is_permanent = plan.is_persistent || plan.failure == InjectedFailure::Expired;
            assert!(failure_triggered && is_permanent, "{context}: {error}");
        }
    }
    failure_triggered
}

/// Covers only some failure modes, because every save writes 35 MB.
#[test]
fn checkpoints_survive_any_failed_multipart_call() {
    let small = TrainingState::new(12, 4000);
    let large = TrainingState::new(13, 8_600_000);
    std::thread::scope(|scope| {
        for (failure, is_persistent) in [
            (InjectedFailure::TimeOut, false),
            (InjectedFailure::SlowDown, false),
            (InjectedFailure::SlowDown, true),
            (InjectedFailure::Expired, false),
            (InjectedFailure::DiskFull, false),
        ] {
            let small = &small;
            let large = &large;
            scope.spawn(move || {
                let mut call_index = 0;
                while multipart_save_with_failure(
                    small,
                    large,
                    &FailurePlan::new(failure, call_index, is_persistent),
                ) {
                    call_index += 1;
                }
                // The calls are: start the upload, send three parts, complete it, and write the
                // manifest.
                assert!(
                    call_index >= 6,
                    "{failure:?}: {call_index} calls: the shard was not uploaded in parts"
                );
            });
        }
    });
}

/// Checks a restore under `plan`. Returns whether the restore made enough calls to reach the
/// failure.
fn restore_with_failure(
    mode: SaveMode,
    inner: &Arc<dyn ObjectStore>,
    record: &CheckpointInfo,
    plan: &FailurePlan,
) -> bool {
    let context = format!(
        "{mode:?}, {:?} at {}, stays: {}",
        plan.failure, plan.failing_call, plan.is_persistent
    );
    let failing_store = mode.encrypt(plan.wrap_store(inner.clone()));
    let restored = restore(&failing_store, record, &state_at_step(2));
    let failure_triggered = plan.calls() > plan.failing_call;

    match restored {
        Ok(restored) => {
            assert!(restored == state_at_step(2), "{context}: it is not what was saved")
        }
        Err(error) => {
            assert!(failure_triggered, "{context}: {error}");
            let is_denied = matches!(&error, RestoreError::Store(StoreError::Denied { .. }));
            match plan.failure {
                InjectedFailure::Expired => assert!(is_denied, "{context}: {error}"),
                // A store failure must not be reported as corruption.
                _ => assert!(plan.is_persistent && error.is_retryable(), "{context}: {error}"),
            }
        }
    }
    failure_triggered
}

fn fail_every_call_of_a_restore(mode: SaveMode) {
    let inner: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let store = mode.store(inner.clone());
    let first = mode.save(&store, &state_at_step(1), 1, None).expect("saves");
    let second = mode.save(&store, &state_at_step(2), 2, Some(&first)).expect("saves");

    std::thread::scope(|scope| {
        for failure in [
            InjectedFailure::TimeOut,
            InjectedFailure::SlowDown,
            InjectedFailure::Truncated,
            InjectedFailure::Expired,
        ] {
            for is_persistent in [false, true] {
                let inner = &inner;
                let record = &second;
                scope.spawn(move || {
                    let mut call_index = 0;
                    while restore_with_failure(
                        mode,
                        inner,
                        record,
                        &FailurePlan::new(failure, call_index, is_persistent),
                    ) {
                        call_index += 1;
                    }
                    assert!(
                        call_index >= 5,
                        "{mode:?} {failure:?}: a restore makes more than {call_index} calls"
                    );
                });
            }
        }
    });

    assert_eq!(restore(&store, &second, &state_at_step(2)).as_ref(), Ok(&state_at_step(2)));
}

#[test]
fn store_failures_during_restore_never_look_like_corruption() {
    for compression in [Compression::None, Compression::Zstd] {
        fail_every_call_of_a_restore(SaveMode {
            incremental: false,
            encrypted: false,
            compression,
        });
    }
}

#[test]
fn restore_from_reused_encrypted_shards_handles_any_failed_call() {
    let mode = SaveMode { incremental: true, encrypted: true, compression: Compression::None };
    fail_every_call_of_a_restore(mode);
}

const DIR_ENV_VAR: &str = "COHORT_TEST_CRASH_FOLDER";
const CRASH_POINT_ENV_VAR: &str = "COHORT_TEST_CRASH_AT";
const CRASH_MODE: SaveMode =
    SaveMode { incremental: true, encrypted: true, compression: Compression::None };

fn local_store(root: &Path) -> Arc<dyn ObjectStore> {
    Arc::new(LocalFileSystem::new_with_prefix(root).expect("a folder"))
}

/// Saves step 2 and kills itself at a given point.
#[test]
#[ignore = "the process that `a_writer_killed_at_any_point_leaves_only_complete_checkpoints` starts"]
fn crashing_writer() {
    let (Ok(root), Ok(crash_point)) =
        (std::env::var(DIR_ENV_VAR), std::env::var(CRASH_POINT_ENV_VAR))
    else {
        return;
    };
    let crash_point: usize = crash_point.parse().expect("a number");
    // There are three crash points per store call.
    let moment = [CrashPoint::Before, CrashPoint::Halfway, CrashPoint::After][crash_point % 3];
    let plan = FailurePlan::new(InjectedFailure::Crash(moment), crash_point / 3, false);

    let reliable_store = CRASH_MODE.store(local_store(Path::new(&root)));
    let complete =
        runtime().block_on(find_complete(&reliable_store, &job_name(), None)).expect("lists");
    let store = CRASH_MODE.encrypt(plan.wrap_store(local_store(Path::new(&root))));
    CRASH_MODE.save(&store, &state_at_step(2), 2, complete.first()).expect("saves");
}

#[test]
fn a_writer_killed_at_any_point_leaves_only_complete_checkpoints() {
    let mut committed_count = 0;
    for crash_point in 0.. {
        let root = tempfile::tempdir().expect("a folder");
        let reliable_store = CRASH_MODE.store(local_store(root.path()));
        let first = CRASH_MODE.save(&reliable_store, &state_at_step(1), 1, None).expect("saves");

        let exit_status = Command::new(std::env::current_exe().expect("this binary"))
            .args(["--exact", "outages::crashing_writer", "--ignored"])
            .env(DIR_ENV_VAR, root.path())
            .env(CRASH_POINT_ENV_VAR, crash_point.to_string())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .expect("starts");

        let complete =
            runtime().block_on(find_complete(&reliable_store, &job_name(), None)).expect("lists");
        committed_count += usize::from(complete.len() == 2);
        let mut acknowledged = vec![(first, state_at_step(1))];
        acknowledged.extend(complete.get(1).map(|record| (record.clone(), state_at_step(2))));
        let context = format!("killed at point {crash_point}");
        assert_checkpoints_intact(&reliable_store, &acknowledged, &context);

        let base = acknowledged.last().map(|(record, _)| record.clone());
        let third =
            CRASH_MODE.save(&reliable_store, &state_at_step(3), 3, base.as_ref()).expect("saves");
        acknowledged.push((third, state_at_step(3)));
        assert_checkpoints_intact(&reliable_store, &acknowledged, &context);

        if exit_status.success() {
            // A save makes at least 9 calls, with three crash points each.
            assert!(crash_point >= 27, "a save passes more than {crash_point} points");
            break;
        }
        assert_eq!(exit_status.code(), None, "{context}: it exited unexpectedly");
    }

    // Step 2 is committed in two runs: the one killed after writing the manifest, and the one not
    // killed.
    assert_eq!(committed_count, 2, "complete checkpoints of step 2");
}
