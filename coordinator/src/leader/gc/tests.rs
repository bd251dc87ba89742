//! Tests when garbage collection runs and which files it keeps, using a store on disk.
//!
//! A *generation* is one start of a job's ranks. Pairs such as `(20, 2)` identify a checkpoint by
//! step and generation.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use api::config::StoreSection;
use api::protocol::events::CheckpointInfo;
use api::records::{CheckpointRecord, JobRecord, JobStatus, KIND_CHECKPOINT, Phase, Placement};
use api::{JobSpec, Rank, Step};
use coordinator_core::{RecordKey, RecordWrite, Transaction};
use store::keys;

use super::*;

/// Only a hanging test reaches this limit.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn job_name() -> Name {
    "digits".parse().expect("a name")
}

fn open_store(folder: &Path) -> Store {
    let uri = format!("file://{}", folder.display());
    Store::open(&StoreSection::default(), &uri).expect("opens")
}

/// Creates a checkpoint folder, with a manifest if `is_complete`.
fn write_checkpoint(root: &Path, job: &Name, step: u64, generation: u64, is_complete: bool) {
    let folder = root.join(keys::checkpoint(job, Step(step), Generation(generation)));
    std::fs::create_dir_all(&folder).expect("made");
    std::fs::write(folder.join("rank-00000-ab.safetensors"), "shard").expect("written");
    if is_complete {
        std::fs::write(folder.join(keys::MANIFEST), "manifest").expect("written");
    }
}

/// Returns the step and generation of each checkpoint folder on disk.
fn checkpoints_on_disk(root: &Path, job: &Name) -> Vec<(u64, u64)> {
    let parse = |entry: std::io::Result<std::fs::DirEntry>| {
        let name = entry.expect("an entry").file_name().into_string().expect("text");
        let (step, generation) = name.split_once("-g").expect("a checkpoint's folder");
        (step.parse().expect("a step"), generation.parse().expect("a generation"))
    };

    let entries = std::fs::read_dir(root.join(keys::checkpoints(job))).expect("a folder");
    let mut checkpoints: Vec<(u64, u64)> = entries.map(parse).collect();
    checkpoints.sort();
    checkpoints
}

/// Returns the recorded metadata for the checkpoint at this step and generation.
fn checkpoint_info(job: &Name, step: u64, generation: u64) -> CheckpointInfo {
    let step = Step(step);
    let generation = Generation(generation);
    let manifest_key = keys::manifest(job, step, generation);
    let manifest_digest = "ab".into();
    CheckpointInfo {
        step,
        generation,
        manifest_key,
        manifest_digest,
        bytes: 1,
        ..Default::default()
    }
}

/// Builds the records of one job. `recorded` lists its checkpoints by step and generation.
fn job_records(
    job: &Name,
    phase: Phase,
    generation: u64,
    has_placed_ranks: bool,
    recorded: &[(u64, u64)],
) -> Records {
    let info_at = |(step, generation)| checkpoint_info(job, step, generation);
    let text = format!("name = \"{job}\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 9\n");
    let spec = JobSpec::parse(&text, "job.toml", Path::new("/"), &[]).expect("a job");
    let worker = "w1".parse().expect("a name");
    let status = JobStatus {
        phase,
        generation: Generation(generation),
        gang: has_placed_ranks.then_some(Placement::new(Rank(0), worker, 0)).into_iter().collect(),
        checkpoint: recorded.last().copied().map(info_at),
        ended_ms: phase.is_terminal().then_some(1),
        ..JobStatus::default()
    };

    let put = |key, json: serde_json::Result<Vec<u8>>| {
        let json = json.expect("serialises");
        RecordWrite::Put { key, json }
    };
    let key = RecordKey::new(KIND_JOB, job.as_str());
    let mut writes = vec![put(key, serde_json::to_vec(&JobRecord::new(spec, status)))];
    for info in recorded.iter().copied().map(info_at) {
        let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(job, info.step));
        let record =
            CheckpointRecord { job: job.clone(), fact: info, committed_ms: 1, damage_reason: None };
        writes.push(put(key, serde_json::to_vec(&record)));
    }

    let mut records = Records::default();
    records.apply(1, &Transaction { writes, ..Transaction::default() });
    records
}

/// Updates the recorded digests to match the manifests on disk.
fn with_digests_from_disk(root: &Path, mut records: Records) -> Records {
    let with_digest = |info: CheckpointInfo| match std::fs::read(root.join(&info.manifest_key)) {
        Ok(bytes) => {
            CheckpointInfo { manifest_digest: blake3::hash(&bytes).to_hex().to_string(), ..info }
        }
        Err(_) => info,
    };

    let mut writes = Vec::new();
    let prefix = format!("{}/", job_name());
    let keys: Vec<_> = records.list(KIND_CHECKPOINT, &prefix).map(|(key, _)| key.clone()).collect();
    for key in keys {
        let result = records.read::<CheckpointRecord>(KIND_CHECKPOINT, &key.id);
        let Ok(Some((_, record))) = result else { continue };
        let record = CheckpointRecord { fact: with_digest(record.fact.clone()), ..record };
        writes
            .push(RecordWrite::Put { key, json: serde_json::to_vec(&record).expect("serialises") });
    }

    if let Ok(Some((_, mut record))) = records.read::<JobRecord>(KIND_JOB, job_name().as_str()) {
        record.status.checkpoint = record.status.checkpoint.map(with_digest);
        let key = RecordKey::new(KIND_JOB, job_name().as_str());
        writes
            .push(RecordWrite::Put { key, json: serde_json::to_vec(&record).expect("serialises") });
    }

    records.apply(records.applied_index() + 1, &Transaction { writes, ..Transaction::default() });
    records
}

async fn collect_garbage(folder: &Path, records: Records, ended_generation: Option<u64>) {
    let records = Arc::new(with_digests_from_disk(folder, records));
    let gc = GarbageCollector::new(open_store(folder), move || Arc::clone(&records));
    gc.request_collection(job_name(), ended_generation.map(Generation));
    gc.finish(TEST_TIMEOUT).await;
}

/// Each entry has a step, a generation, whether a manifest exists, and the letters of the test
/// cases below that keep the checkpoint. The records hold step 20 of generation 2 and step 30 of
/// the current generation 3.
const CHECKPOINT_CASES: [(u64, u64, bool, &str); 14] = [
    // From previous generations, only recorded checkpoints are kept.
    (5, 1, false, ""),
    (10, 1, true, ""),
    (20, 1, true, ""),
    (20, 2, true, "abcde"),
    (25, 2, true, ""),
    (26, 2, false, ""),
    (60, 2, true, ""),
    // Previously recorded, but older than every kept checkpoint.
    (15, 3, true, ""),
    // Reported after a newer checkpoint.
    (25, 3, true, "ab"),
    (30, 3, true, "abcde"),
    // Being written, or just written and not recorded yet.
    (35, 3, false, "ab"),
    (40, 3, true, "abd"),
    // From a generation that is not in these records yet.
    (45, 4, false, "abcde"),
    (50, 4, true, "abcde"),
];

#[tokio::test]
async fn deletes_only_unneeded_checkpoints() {
    for (letter, phase, has_placed_ranks, ended_generation) in [
        ('a', Phase::Running, true, None),
        // The previous ranks are stopping. The store will then be searched for checkpoints they
        // completed.
        ('b', Phase::Queued, true, None),
        // The store search has finished.
        ('c', Phase::Queued, false, None),
        // The job has ended and its ranks have exited, but it can be resumed.
        ('d', Phase::Failed, true, Some(3)),
        // The job has ended and cannot be resumed.
        ('e', Phase::Succeeded, false, Some(3)),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        for (step, generation, is_complete, _) in CHECKPOINT_CASES {
            write_checkpoint(folder.path(), &job_name(), step, generation, is_complete);
        }

        let records = job_records(&job_name(), phase, 3, has_placed_ranks, &[(20, 2), (30, 3)]);
        collect_garbage(folder.path(), records, ended_generation).await;

        let retained_checkpoints = CHECKPOINT_CASES
            .into_iter()
            .filter(|(_, _, _, retaining_cases)| retaining_cases.contains(letter));
        let expected: Vec<(u64, u64)> =
            retained_checkpoints.map(|(step, generation, _, _)| (step, generation)).collect();
        assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), expected, "situation {letter}");
    }
}

#[tokio::test]
async fn legacy_job_keeps_its_files_while_the_store_is_shared() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    let store = open_store(root);
    // This marker shows that a second cluster uses the store.
    store.put("clusters/bbbbbbbb", "".into()).await.expect("written");
    write_checkpoint(root, &job_name(), 10, 1, true);
    write_checkpoint(root, &job_name(), 30, 3, true);

    let ownership = StoreOwnership {
        marker: "aaaaaaaa".into(),
        has_unowned_objects: true,
        ..StoreOwnership::default()
    };
    let mut records = job_records(&job_name(), Phase::Succeeded, 3, false, &[(30, 3)]);
    records.apply(2, &Transaction { writes: vec![ownership.to_write()], ..Transaction::default() });
    let shared_records = Arc::new(records.clone());
    let gc = GarbageCollector::new(store.clone(), move || Arc::clone(&shared_records));

    collect_garbage(root, records.clone(), Some(3)).await;
    delete_folder(&gc.0, &keys::checkpoints(&job_name())).await.expect("skipped");
    assert_eq!(checkpoints_on_disk(root, &job_name()), [(10, 1), (30, 3)]);

    // If two clusters predate ownership markers, the first learns of the second only once the
    // second is upgraded.
    let first_cluster =
        StoreOwnership { is_first_cluster: true, has_unowned_objects: false, ..ownership };
    assert!(!is_contested(&store, Some(&first_cluster), "digits").await.expect("answered"));
    store::ownership::mark_upgraded(&store, "bbbbbbbb").await.expect("written");
    assert!(is_contested(&store, Some(&first_cluster), "digits").await.expect("answered"));

    store::ownership::forget_cluster(&store, "bbbbbbbb").await.expect("deleted");
    collect_garbage(root, records, Some(3)).await;
    assert_eq!(checkpoints_on_disk(root, &job_name()), [(30, 3)]);
}

#[tokio::test]
async fn a_running_job_deletes_only_its_own_checkpoints_from_a_folder_that_may_be_shared() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    let store = open_store(root);
    let foreign_model =
        format!("{}/{}", keys::model(&job_name(), Generation(1)), keys::MODEL_WEIGHTS);
    store.put("clusters/bbbbbbbb", "".into()).await.expect("written");
    store.put(&foreign_model, "weights".into()).await.expect("written");
    write_checkpoint(root, &job_name(), 10, 1, true);
    write_checkpoint(root, &job_name(), 25, 3, true);

    let ownership = StoreOwnership {
        marker: "aaaaaaaa".into(),
        has_unowned_objects: true,
        ..StoreOwnership::default()
    };
    let (records_tx, records_rx) = tokio::sync::watch::channel(Arc::<Records>::default());
    let gc = GarbageCollector::new(store, move || Arc::clone(&records_rx.borrow()));

    // Step 40 refers to the shard of step 30, which thus outlives its manifest.
    for (step, referenced_steps) in [(30, &[][..]), (40, &[30]), (50, &[])] {
        write_checkpoint_with_references(root, step, referenced_steps);
        let mut records = job_records(&job_name(), Phase::Running, 3, true, &[(step, 3)]);
        records.apply(
            2,
            &Transaction { writes: vec![ownership.to_write()], ..Transaction::default() },
        );
        records_tx.send_replace(Arc::new(with_digests_from_disk(root, records)));

        gc.0.collect_garbage(&job_name(), None).await.expect("collected");
        assert_eq!(steps_with_shards(root), [&[10, 25][..], referenced_steps, &[step]].concat());
    }

    // The other cluster writes its own step 40, after this cluster has deleted that step.
    write_checkpoint(root, &job_name(), 40, 3, true);
    gc.0.collect_garbage(&job_name(), None).await.expect("collected");
    assert_eq!(steps_with_shards(root), [10, 25, 40, 50]);
    assert!(root.join(foreign_model).exists());
}

/// Writes a checkpoint whose manifest refers to the shards of the checkpoints at
/// `referenced_steps`.
fn write_checkpoint_with_references(root: &Path, step: u64, referenced_steps: &[u64]) {
    write_checkpoint(root, &job_name(), step, 3, true);
    let shard = |step: &u64| keys::shard(&job_name(), Step(*step), Generation(3), Rank(0), "ab");
    let referenced_shards: Vec<_> =
        referenced_steps.iter().map(|step| serde_json::json!({ "key": shard(step) })).collect();
    let manifest = serde_json::json!({ "version": 3, "shards": [{ "former": referenced_shards }] });
    let path = root.join(keys::manifest(&job_name(), Step(step), Generation(3)));
    std::fs::write(path, manifest.to_string()).expect("written");
}

/// Returns the steps whose shards are still on disk.
fn steps_with_shards(root: &Path) -> Vec<u64> {
    let has_shard = |(step, generation): &(u64, u64)| {
        let key = keys::shard(&job_name(), Step(*step), Generation(*generation), Rank(0), "ab");
        root.join(key).exists()
    };
    checkpoints_on_disk(root, &job_name())
        .iter()
        .filter(|folder| has_shard(folder))
        .map(|(step, _)| *step)
        .collect()
}

#[tokio::test]
async fn keeps_shards_referenced_by_retained_checkpoints() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    // Step 40, not yet recorded, refers to 10 and 20. Step 30 refers to 15, but is deleted.
    for (step, referenced_steps) in
        [(10, &[][..]), (15, &[]), (20, &[10]), (30, &[15]), (40, &[10, 20])]
    {
        write_checkpoint_with_references(root, step, referenced_steps);
    }

    let running_job_records =
        |recorded: &[(u64, u64)]| job_records(&job_name(), Phase::Running, 3, true, recorded);
    // The records hold the job's 3 retained checkpoints. Pretend that steps 10 to 30 were recorded
    // earlier and have since been dropped.
    collect_garbage(root, running_job_records(&[(31, 3), (32, 3), (33, 3)]), None).await;
    assert_eq!(steps_with_shards(root), [10, 20, 40]);

    // Already deleted files cause no error, and step 10 is still referenced.
    collect_garbage(root, running_job_records(&[(32, 3), (33, 3), (40, 3)]), None).await;
    assert_eq!(steps_with_shards(root), [10, 20, 40]);

    write_checkpoint_with_references(root, 50, &[]);
    collect_garbage(root, running_job_records(&[(41, 3), (42, 3), (50, 3)]), None).await;
    assert_eq!(checkpoints_on_disk(root, &job_name()), [(50, 3)]);
}

#[tokio::test]
async fn deletes_nothing_if_a_retained_manifest_is_unreadable() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    write_checkpoint_with_references(root, 10, &[]);
    write_checkpoint_with_references(root, 40, &[10]);
    let future_format_manifest = root.join(keys::manifest(&job_name(), Step(40), Generation(3)));
    std::fs::write(future_format_manifest, r#"{"version": 4, "somewhere": "else"}"#)
        .expect("written");

    let recorded = [(38, 3), (39, 3), (40, 3)];
    collect_garbage(root, job_records(&job_name(), Phase::Running, 3, true, &recorded), None).await;
    assert_eq!(steps_with_shards(root), [10, 40]);
}

#[tokio::test]
async fn deletes_nothing_if_a_manifest_digest_mismatches() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    write_checkpoint_with_references(root, 10, &[]);
    write_checkpoint_with_references(root, 40, &[10]);
    let recorded = [(38, 3), (39, 3), (40, 3)];
    let records =
        with_digests_from_disk(root, job_records(&job_name(), Phase::Running, 3, true, &recorded));
    let records = Arc::new(records);

    let manifest = root.join(keys::manifest(&job_name(), Step(40), Generation(3)));
    let original_bytes = std::fs::read(&manifest).expect("reads");
    let gc = GarbageCollector::new(open_store(root), move || Arc::clone(&records));

    // Neither garbage nor a different manifest shows which shards the recorded checkpoint needs.
    for wrong_content in ["garbage", r#"{ "version": 3, "shards": [] }"#] {
        std::fs::write(&manifest, wrong_content).expect("written");
        let error = gc.0.collect_garbage(&job_name(), None).await.expect_err("it is another");
        assert!(error.to_string().contains("not the manifest that was recorded"), "{error}");
        assert_eq!(steps_with_shards(root), [10, 40], "{wrong_content}");
    }

    // The wrong content was not cached.
    std::fs::write(&manifest, original_bytes).expect("written");
    gc.0.collect_garbage(&job_name(), None).await.expect("it reads right");
    assert_eq!(
        (checkpoints_on_disk(root, &job_name()), steps_with_shards(root)),
        (vec![(10, 3), (40, 3)], vec![10, 40])
    );
    let deleted_manifest = root.join(keys::manifest(&job_name(), Step(10), Generation(3)));
    assert!(!deleted_manifest.exists(), "what was refused before is made up for");
}

#[tokio::test]
async fn failed_collection_still_caches_references() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    write_checkpoint_with_references(root, 10, &[]);
    write_checkpoint_with_references(root, 39, &[10]);
    write_checkpoint(root, &job_name(), 40, 3, true);
    let future_format_manifest = root.join(keys::manifest(&job_name(), Step(40), Generation(3)));
    std::fs::write(future_format_manifest, r#"{"version": 4, "somewhere": "else"}"#)
        .expect("written");

    let recorded = [(38, 3), (39, 3), (40, 3)];
    let records =
        with_digests_from_disk(root, job_records(&job_name(), Phase::Running, 3, true, &recorded));
    let records = Arc::new(records);

    let gc = GarbageCollector::new(open_store(root), move || Arc::clone(&records));
    gc.request_collection(job_name(), None);
    gc.finish(TEST_TIMEOUT).await;

    assert_eq!(steps_with_shards(root), [10, 39, 40]);
    let cache = lock(&gc.0.reference_cache);
    let shard = keys::shard(&job_name(), Step(10), Generation(3), Rank(0), "ab");
    assert!(cache.get(&job_name()).is_some_and(|references| references.contains(&shard)));
}

#[tokio::test]
async fn deletes_nothing_if_records_are_missing_or_unreadable() {
    let with_unreadable_record = |kind| {
        let mut records = job_records(&job_name(), Phase::Succeeded, 3, false, &[(30, 3)]);
        let id = match kind {
            KIND_JOB => job_name().to_string(),
            _ => CheckpointRecord::id(&job_name(), Step(30)),
        };
        let write = RecordWrite::Put { key: RecordKey::new(kind, id), json: b"{}".to_vec() };
        records.apply(2, &Transaction { writes: vec![write], ..Transaction::default() });
        records
    };

    let without_checkpoint = job_records(&job_name(), Phase::Running, 1, true, &[]);
    for (case, records) in [
        ("no such job", Records::default()),
        ("its first checkpoint is being written", without_checkpoint),
        ("the job cannot be read", with_unreadable_record(KIND_JOB)),
        ("a checkpoint's record cannot be read", with_unreadable_record(KIND_CHECKPOINT)),
    ] {
        let folder = tempfile::tempdir().expect("a folder");
        write_checkpoint(folder.path(), &job_name(), 10, 1, true);
        write_checkpoint(folder.path(), &job_name(), 20, 1, false);

        collect_garbage(folder.path(), records, None).await;
        assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), [(10, 1), (20, 1)], "{case}");
    }
}

#[tokio::test]
async fn damaged_checkpoint_does_not_supersede_those_saved_after_rollback() {
    let folder = tempfile::tempdir().expect("a folder");
    // The job rolled back from step 60 to step 20, then saved step 50 and stopped before that was
    // recorded.
    let mut records = job_records(&job_name(), Phase::Stopped, 4, true, &[(20, 2)]);
    let damage_reason = Some("a shard is gone".to_owned());
    let record = CheckpointRecord {
        job: job_name(),
        fact: checkpoint_info(&job_name(), 60, 3),
        committed_ms: 1,
        damage_reason,
    };
    let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(&job_name(), Step(60)));
    let json = serde_json::to_vec(&record).expect("serialises");
    let writes = vec![RecordWrite::Put { key, json }];
    records.apply(2, &Transaction { writes, ..Transaction::default() });

    for (step, generation, is_complete) in
        [(20, 2, true), (40, 4, false), (50, 4, true), (60, 3, true)]
    {
        write_checkpoint(folder.path(), &job_name(), step, generation, is_complete);
    }

    collect_garbage(folder.path(), records, Some(4)).await;
    assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), [(20, 2), (50, 4), (60, 3)]);
}

#[tokio::test]
async fn requests_during_a_collection_trigger_one_more() {
    let folder = tempfile::tempdir().expect("a folder");
    write_checkpoint(folder.path(), &job_name(), 35, 3, false);
    let records = Arc::new(job_records(&job_name(), Phase::Failed, 3, true, &[]));

    let collector_cell = Arc::new(OnceLock::<GarbageCollector>::new());
    let read_count = Arc::new(AtomicUsize::new(0));
    let gc = GarbageCollector::new(open_store(folder.path()), {
        let collector_cell = Arc::clone(&collector_cell);
        let read_count = Arc::clone(&read_count);
        move || {
            // The last rank exits in the middle of the first collection.
            if read_count.fetch_add(1, Ordering::SeqCst) == 0 {
                let gc: &GarbageCollector = collector_cell.wait();
                (0..3).for_each(|_| gc.request_collection(job_name(), Some(Generation(3))));
            }
            Arc::clone(&records)
        }
    });
    assert!(collector_cell.set(gc.clone()).is_ok());

    gc.request_collection(job_name(), None);
    gc.finish(TEST_TIMEOUT).await;

    assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), []);
    assert_eq!(
        read_count.load(Ordering::SeqCst),
        2,
        "one more collection, however often it was asked for"
    );
}

#[tokio::test]
async fn new_leader_collects_recently_finished_jobs() {
    let folder = tempfile::tempdir().expect("a folder");
    write_checkpoint(folder.path(), &job_name(), 10, 1, true);
    write_checkpoint(folder.path(), &job_name(), 20, 1, true);
    let records = job_records(&job_name(), Phase::Succeeded, 1, false, &[(20, 1)]);
    let records = Arc::new(with_digests_from_disk(folder.path(), records));

    let gc = GarbageCollector::new(open_store(folder.path()), move || Arc::clone(&records));
    gc.catch_up_after_election();
    gc.finish(TEST_TIMEOUT).await;
    assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), [(20, 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_collection_does_not_block_shutdown() {
    let folder = tempfile::tempdir().expect("a folder");
    write_checkpoint(folder.path(), &job_name(), 10, 1, true);
    let (unblock_tx, unblock_rx) = mpsc::channel::<()>();
    let unblock_rx = Mutex::new(unblock_rx);
    let gc = GarbageCollector::new(open_store(folder.path()), move || {
        let _ = unblock_rx.lock().expect("not poisoned").recv();
        Arc::default()
    });

    gc.request_collection(job_name(), None);
    gc.finish(Duration::from_millis(1)).await;
    drop(unblock_tx);
    assert_eq!(checkpoints_on_disk(folder.path(), &job_name()), [(10, 1)]);
}

#[tokio::test]
async fn models_of_earlier_generations_are_deleted() {
    let folder = tempfile::tempdir().expect("a folder");
    let weights_path = |generation| {
        let model = folder.path().join(keys::model(&job_name(), Generation(generation)));
        model.join(keys::MODEL_WEIGHTS)
    };
    for generation in 1..=3 {
        std::fs::create_dir_all(weights_path(generation).parent().expect("a folder"))
            .expect("made");
        std::fs::write(weights_path(generation), "weights").expect("written");
    }

    collect_garbage(folder.path(), job_records(&job_name(), Phase::Running, 3, true, &[]), None)
        .await;
    assert_eq!([1, 2, 3].map(|generation| weights_path(generation).exists()), [false, false, true]);
}

#[tokio::test]
async fn partial_shards_of_earlier_generations_are_deleted() {
    let folder = tempfile::tempdir().expect("a folder");
    let models = [1, 2].map(|it| folder.path().join(keys::model(&job_name(), Generation(it))));
    for model in &models {
        std::fs::create_dir_all(model).expect("made");
        std::fs::write(model.join("model-00001-of-00002.safetensors#1"), "half").expect("written");
    }

    let records = job_records(&job_name(), Phase::Running, 2, true, &[]);
    collect_garbage(folder.path(), records, None).await;
    assert_eq!(models.map(|model| model.exists()), [false, true]);
}

#[tokio::test]
async fn keeps_imported_files_used_by_another_model() {
    let folder = tempfile::tempdir().expect("a folder");
    let artifact =
        api::protocol::events::ModelArtifact { key: "imported/ab".into(), ..Default::default() };
    let files = Some(model::ModelFiles { algorithm: String::new(), artifact });
    let spec = model::ModelSpec { files, ..Default::default() };
    let other_model = api::records::Record::from_parts(
        "digits:2",
        job_name(),
        spec,
        model::ModelStatus::default(),
    );
    let json = serde_json::to_vec(&other_model).expect("JSON");
    let writes = vec![RecordWrite::Put { key: RecordKey::new(KIND_MODEL, other_model.id), json }];
    let mut records = Records::default();
    records.apply(1, &Transaction { writes, ..Transaction::default() });

    let store = open_store(folder.path());
    let records = Arc::new(records);
    let gc = GarbageCollector::new(store.clone(), move || Arc::clone(&records));
    for key in ["imported/ab", "imported/cd"] {
        store.put(&format!("{key}/model.json"), "{}".into()).await.expect("written");
        gc.delete_objects(RecordKey::new(KIND_MODEL, "digits:1"), job_name(), Some(key.into()));
    }
    gc.finish(Duration::from_secs(60)).await;

    let remaining_keys =
        store.list("imported").await.expect("listed").into_iter().map(|object| object.key);
    assert_eq!(remaining_keys.collect::<Vec<_>>(), ["imported/ab/model.json"]);
}
