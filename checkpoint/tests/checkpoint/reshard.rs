//! A checkpoint that was written by any mesh of ranks can be read by any other. The values are exactly
//! the same, and little more is read than needed.

use std::fs;
use std::sync::Arc;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::mesh::{Mesh, Tensor, read_and_compare, save_pieces};
use crate::support::{XorShiftRng, flip_bit, folder_store, runtime};
use api::job::Compression;
use checkpoint::{CheckpointReader, Dtype, ReadStats, RestoreError, Slice};
use object_store::local::LocalFileSystem;

fn accumulate(total: &mut ReadStats, stats: ReadStats) {
    total.needed_bytes += stats.needed_bytes;
    total.fetched_bytes += stats.fetched_bytes;
    total.checksum_bytes += stats.checksum_bytes;
    total.requests += stats.requests;
}

/// Saves with one mesh and reads with another one.
fn check_case(seed: u64, total: &mut ReadStats) {
    let mut rng = XorShiftRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let tensors: Vec<Tensor> =
        (0..4 + rng.next() as usize % 8).map(|i| Tensor::random(&mut rng, i)).collect();
    let writer_mesh = Mesh::random(&mut rng);
    let reader_mesh = Mesh::random(&mut rng);
    let saved_pieces = writer_mesh.shard_tensors(&tensors, &mut rng);
    let requested_pieces = reader_mesh.shard_tensors(&tensors, &mut rng);
    let with_replicas = rng.next().is_multiple_of(4);
    let compression =
        [Compression::None, Compression::Zstd][usize::from(rng.next().is_multiple_of(8))];
    let context = format!("seed {seed}: {writer_mesh:?} to {reader_mesh:?}");

    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let record = save_pieces(&store, &tensors, &saved_pieces, with_replicas, compression);

    let read_counter = FailurePlan::new(InjectedFailure::None, 0, false);
    let file_system = LocalFileSystem::new_with_prefix(dir.path()).expect("a folder");
    let mut case_stats = ReadStats::default();
    let mut reader =
        CheckpointReader::with_store(read_counter.wrap_store(Arc::new(file_system)), &record)
            .expect("opens");
    for (rank, pieces) in requested_pieces.iter().enumerate() {
        read_counter.take_bytes_read();
        let stats = read_and_compare(&mut reader, &tensors, pieces, rank as u32, &context);
        let stats = stats.unwrap_or_else(|error| panic!("{context}: {error}"));
        let bytes: u64 = pieces.iter().map(|(t, s)| s.elements() * tensors[*t].dtype.bytes()).sum();
        assert_eq!(stats.needed_bytes, bytes, "{context}");
        assert_eq!(
            read_counter.take_bytes_read(),
            stats.fetched_bytes + stats.checksum_bytes,
            "{context}"
        );
        accumulate(&mut case_stats, stats);
    }

    if compression == Compression::None {
        // At most 10 % more is fetched than is needed.
        assert!(
            case_stats.fetched_bytes * 10 <= case_stats.needed_bytes * 11,
            "{context}: {case_stats:?}"
        );
        accumulate(total, case_stats);
    }

    let report = runtime().block_on(checkpoint::verify(&store, &record.manifest_key, None));
    let report = report.expect("verifies");
    assert!(report.ok && report.tensors == tensors.len() as u64, "{context}: {report:?}");
}

#[test]
fn any_mesh_reads_what_any_other_wrote() {
    check_cases(1..11);
}

#[test]
fn any_mesh_reads_what_any_other_wrote_in_more_rounds() {
    check_cases(1..33);
}

/// Checks one case per seed. To reproduce a failure, pass its printed seed to
/// [`check_case`].
fn check_cases(seeds: std::ops::Range<u64>) {
    let mut total = ReadStats::default();
    for seed in seeds {
        check_case(seed, &mut total);
    }
    assert!(
        (total.fetched_bytes + total.checksum_bytes) * 10 <= total.needed_bytes * 11,
        "{total:?}"
    );
    println!("{total:?}");
}

#[test]
fn a_tensor_parallel_rank_reads_zero_shards_with_few_requests() {
    // A fused query, key and value matrix. Each of its two shards is larger than a batch, and the
    // rank needs 69,120 ranges.
    let shape = [23_040, 192];
    let values: Vec<u32> = (0..23_040 * 192).collect();
    let data: Vec<u8> = bytemuck::cast_slice(&values).to_vec();
    let matrix_bytes = data.len() as u64;
    let tensors = [Tensor { name: "qkv".into(), dtype: Dtype::F32, shape: shape.to_vec(), data }];

    let dir = tempfile::tempdir().expect("a folder");
    let mesh = Mesh { data: 1, zero: 2, tensor: 1, pipeline: 1, is_one_buffer: true };
    let saved_pieces = mesh.shard_tensors(&tensors, &mut XorShiftRng(1));
    let record =
        save_pieces(&folder_store(dir.path()), &tensors, &saved_pieces, false, Compression::None);

    let read_counter = FailurePlan::new(InjectedFailure::None, 0, false);
    let file_system = LocalFileSystem::new_with_prefix(dir.path()).expect("a folder");
    let store = read_counter.wrap_store(Arc::new(file_system));
    let mut reader = CheckpointReader::with_store(store, &record).expect("opens");
    let calls_before = read_counter.calls();
    read_counter.take_bytes_read();

    let pieces =
        [0..32, 64..96, 128..160].map(|columns| (0, Slice::along_dimension(&shape, 1, columns)));
    let stats = read_and_compare(&mut reader, &tensors, &pieces, 0, "columns").expect("reads");

    // Each shard takes one request for checksums, and two for data.
    assert_eq!(read_counter.calls() - calls_before, 6, "{stats:?}");
    assert!(read_counter.take_bytes_read() <= matrix_bytes + matrix_bytes / 100, "{stats:?}");
}

/// No rank may get wrong values, and at least one must report corruption, which makes a job fall
/// back to an earlier checkpoint.
#[test]
fn corrupt_or_missing_files_are_detected_for_every_mesh() {
    let mut rng = XorShiftRng(3);
    let mut tensor = |index: usize| {
        let data = (0..16 * 12 * 4).map(|_| rng.next() as u8).collect();
        Tensor { name: format!("t{index}"), dtype: Dtype::F32, shape: vec![16, 12], data }
    };
    let tensors: Vec<Tensor> = (0..4).map(&mut tensor).collect();

    // Returns (ZeRO, tensor, pipeline) axis sizes.
    let axes = |zero| [(1, 1), (2, 1), (1, 2), (2, 2)].map(|(a, b)| (zero, a, b));
    for (zero, tensor, pipeline) in [1, 2].into_iter().flat_map(axes).chain([(5, 1, 1)]) {
        let mesh = Mesh { data: 1, zero, tensor, pipeline, is_one_buffer: true };
        let pieces_by_rank = mesh.shard_tensors(&tensors, &mut rng);
        for compression in [Compression::None, Compression::Zstd] {
            let dir = tempfile::tempdir().expect("a folder");
            let store = folder_store(dir.path());
            let record = save_pieces(&store, &tensors, &pieces_by_rank, false, compression);
            let collect_restore_errors =
                |context: &str| match CheckpointReader::with_store(store.clone(), &record) {
                    Ok(mut reader) => (0..)
                        .zip(&pieces_by_rank)
                        .filter_map(|(rank, rank_pieces)| {
                            read_and_compare(&mut reader, &tensors, rank_pieces, rank, context)
                                .err()
                        })
                        .collect(),
                    Err(error) => vec![error],
                };

            let manifest = CheckpointReader::with_store(store.clone(), &record)
                .expect("opens")
                .manifest()
                .clone();
            // For each shard that has tensor data, pick an offset within that data.
            let shards = manifest.shards.iter().filter_map(|shard| {
                let first = shard.tensors.iter().find(|tensor| tensor.bytes > 0)?.offset;
                let is_uncompressed = compression == Compression::None;
                Some((&shard.key, if is_uncompressed { first } else { shard.stored_bytes / 2 }))
            });

            for (key, offset) in shards.chain([(&record.manifest_key, 10)]) {
                let path = dir.path().join(key);
                let original_bytes = fs::read(&path).expect("a file");
                for corruption in ["changed", "short", "missing"] {
                    match corruption {
                        "changed" => flip_bit(&path, offset),
                        "short" => fs::write(&path, &original_bytes[..original_bytes.len() / 2])
                            .expect("writes"),
                        _ => fs::remove_file(&path).expect("removes"),
                    }

                    let context = format!("{mesh:?}, {compression:?}: `{key}` is {corruption}");
                    let restore_errors: Vec<RestoreError> = collect_restore_errors(&context);
                    assert!(!restore_errors.is_empty(), "{context}");
                    assert!(
                        restore_errors.iter().all(RestoreError::is_corruption),
                        "{context}: {restore_errors:?}"
                    );
                    fs::write(&path, &original_bytes).expect("writes");
                }
            }
        }
    }
}
