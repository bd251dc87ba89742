//! A checkpoint that was written by any mesh of ranks can be read by any other. The values are exactly
//! the same, and little more is read than needed.

use std::fs;
use std::sync::Arc;

use crate::support::failing::{FailurePlan, InjectedFailure};
use crate::support::{XorShiftRng, flip_bit, folder_store, manifest_info, runtime, saver_options};
use api::job::Compression;
use api::{Rank, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, Dtype, PieceTarget, ReadOptions, ReadStats, RestoreError,
    Slice, TensorPiece,
};
use object_store::local::LocalFileSystem;
use safetensors::tensor::{Dtype as TheirDtype, TensorView};
use store::StoreError;

const DTYPES: [Dtype; 7] =
    [Dtype::F64, Dtype::F32, Dtype::F16, Dtype::BF16, Dtype::I64, Dtype::I32, Dtype::U8];
const MAX_RANKS: u64 = 16;

struct Tensor {
    name: String,
    dtype: Dtype,
    shape: Vec<u64>,
    data: Vec<u8>,
}

impl Tensor {
    fn rng(random: &mut XorShiftRng, index: usize) -> Self {
        let dims = random.next() % 5;
        // The first three tensors are large, as in a model. The rest are small, and some are empty.
        let extent = |rng: &mut XorShiftRng| match (index < 3, rng.next() % 8) {
            // The base extent for 1 to 4 dimensions, chosen to give roughly 100,000 elements.
            (true, _) => [100_000, 400, 50, 18][dims.max(1) as usize - 1] + rng.next() % 40,
            (false, 0) => 0,
            (false, 1 | 2) => 1,
            (false, _) => 1 + rng.next() % 12,
        };
        let shape: Vec<u64> = match (index < 3, dims) {
            (true, 0) => vec![extent(random)],
            _ => (0..dims).map(|_| extent(random)).collect(),
        };

        let dtype = DTYPES[(random.next() % 7) as usize];
        let bytes = shape.iter().product::<u64>() * dtype.bytes();
        let data = (0..bytes.div_ceil(8)).flat_map(|_| random.next().to_le_bytes());
        let data = data.take(bytes as usize).collect();
        Self { name: format!("t{index}"), dtype, shape, data }
    }

    /// Returns the bytes within `slice`.
    fn slice_bytes(&self, slice: &Slice) -> Vec<u8> {
        let runs = checkpoint::StridedCopy::between(slice, &Slice::whole(&self.shape), slice);
        let element_bytes = self.dtype.bytes();
        let length = (runs.length * element_bytes) as usize;
        let run = |(offset, _): (u64, u64)| {
            self.data[(offset * element_bytes) as usize..][..length].to_vec()
        };
        runs.iter().flat_map(run).collect()
    }
}

/// The pieces that each rank holds, as `(tensor index, slice)` pairs.
type PiecesByRank = Vec<Vec<(usize, Slice)>>;

/// A device mesh with four axes: `data` replicates, `zero` shards flattened tensors (ZeRO),
/// `tensor` shards each tensor along one dimension, and `pipeline` distributes tensors over stages.
#[derive(Debug)]
struct Mesh {
    data: u64,
    zero: u64,
    tensor: u64,
    pipeline: u64,
    /// Whether ZeRO shards one flat buffer of all a stage's tensors, instead of each tensor
    /// separately.
    is_one_buffer: bool,
}

impl Mesh {
    fn rng(random: &mut XorShiftRng) -> Self {
        loop {
            let mut random_axis_size =
                || 1 + random.next() % [1, 2, 4, 16][(random.next() % 4) as usize];
            let mesh = Self {
                data: random_axis_size(),
                zero: random_axis_size(),
                tensor: random_axis_size(),
                pipeline: random_axis_size(),
                is_one_buffer: random.next().is_multiple_of(2),
            };
            if mesh.data * mesh.zero * mesh.tensor * mesh.pipeline <= MAX_RANKS {
                return mesh;
            }
        }
    }

    /// Shards every tensor at random, and returns each rank's pieces.
    fn shard_tensors(&self, tensors: &[Tensor], rng: &mut XorShiftRng) -> PiecesByRank {
        // For each tensor: its pipeline stage, the dimension to shard (if any), and the shard
        // boundaries.
        let cuts: Vec<(u64, Option<usize>, Vec<u64>)> = tensors
            .iter()
            .map(|tensor| {
                let stage = rng.next() % self.pipeline;
                let dims = tensor.shape.len() as u64;
                let dim =
                    (dims > 0 && !rng.next().is_multiple_of(4)).then(|| rng.next() % dims.max(1));
                let extent = dim.map_or(0, |dim| tensor.shape[dim as usize]);
                (stage, dim.map(|dim| dim as usize), cut_points(extent, self.tensor, rng))
            })
            .collect();

        let mut pieces_by_rank = PiecesByRank::new();
        for _ in 0..self.data {
            for zero_rank in 0..self.zero {
                for tensor_rank in 0..self.tensor {
                    for stage in 0..self.pipeline {
                        let local_pieces = tensors.iter().zip(&cuts).enumerate();
                        let local_pieces = local_pieces
                            .filter(|(_, (_, (tensor_stage, ..)))| *tensor_stage == stage);
                        let local_pieces =
                            local_pieces.map(|(index, (t, (_, dim, points)))| match dim {
                                Some(dim) => {
                                    let points = &points[tensor_rank as usize..];
                                    (
                                        index,
                                        Slice::along_dimension(
                                            &t.shape,
                                            *dim,
                                            points[0]..points[1],
                                        ),
                                    )
                                }
                                None => (index, Slice::whole(&t.shape)),
                            });
                        pieces_by_rank
                            .push(self.zero_shard(&local_pieces.collect::<Vec<_>>(), zero_rank));
                    }
                }
            }
        }
        pieces_by_rank
    }

    /// Returns one rank's shard along the ZeRO axis.
    fn zero_shard(&self, local_pieces: &[(usize, Slice)], zero_rank: u64) -> Vec<(usize, Slice)> {
        if self.zero == 1 {
            return local_pieces.to_vec();
        }

        let total: u64 = local_pieces.iter().map(|(_, slice)| slice.elements()).sum();
        let mut offset = 0;
        let mut share = Vec::new();
        for (index, slice) in local_pieces {
            let elements = slice.elements();
            let (start, end) = if self.is_one_buffer {
                let boundary = |rank: u64| {
                    (total * rank / self.zero).clamp(offset, offset + elements) - offset
                };
                (boundary(zero_rank), boundary(zero_rank + 1))
            } else {
                (elements * zero_rank / self.zero, elements * (zero_rank + 1) / self.zero)
            };
            offset += elements;
            if elements == 0 {
                share.push((*index, slice.clone()));
            }
            for mut piece in Slice::from_flat_range(&slice.length, start..end) {
                piece
                    .offset
                    .iter_mut()
                    .zip(&slice.offset)
                    .for_each(|(piece_offset, base)| *piece_offset += base);
                share.push((*index, piece));
            }
        }
        share
    }
}

/// Returns boundaries that split `extent` into equal or random parts.
fn cut_points(extent: u64, parts: u64, rng: &mut XorShiftRng) -> Vec<u64> {
    let mut points: Vec<u64> = match rng.next() % 2 {
        0 => (1..parts).map(|part| extent * part / parts).collect(),
        _ => (1..parts).map(|_| rng.next() % (extent + 1)).collect(),
    };
    points.extend([0, extent]);
    points.sort_unstable();
    points
}

/// Saves the pieces that the ranks hold. With `with_replicas`, a replicated piece is written by
/// every rank that holds it. Otherwise it is written once.
fn save(
    store: &store::Store,
    tensors: &[Tensor],
    pieces_by_rank: &PiecesByRank,
    with_replicas: bool,
    compression: Compression,
) -> api::protocol::events::CheckpointInfo {
    let mut writers_by_tensor: Vec<Vec<(Rank, Slice)>> = vec![Vec::new(); tensors.len()];
    for (rank, pieces) in pieces_by_rank.iter().enumerate() {
        for (tensor, slice) in pieces {
            writers_by_tensor[*tensor].push((Rank(rank as u32), slice.clone()));
        }
    }

    // A manifest allows identical pieces, but no partial overlaps. Overlapping elements are
    // therefore assigned to one writer.
    let may_be_replicated = |pieces: &[(Rank, Slice)]| {
        pieces
            .iter()
            .all(|(_, a)| pieces.iter().all(|(_, b)| a == b || a.intersection(b).is_none()))
    };
    for share in
        writers_by_tensor.iter_mut().filter(|share| !with_replicas || !may_be_replicated(share))
    {
        for (rank, slice) in std::mem::take(share) {
            // Subtract the parts that already have a writer. For an empty tensor, this leaves only
            // the first piece.
            let mut unwritten = vec![slice];
            for (_, assigned) in share.iter() {
                unwritten = unwritten.iter().flat_map(|rest| rest.subtract(assigned)).collect();
            }
            share.extend(unwritten.into_iter().map(|part| (rank, part)));
        }
    }

    let world_size = pieces_by_rank.len() as u32;
    let mut savers: Vec<CheckpointSaver> = Vec::new();
    for rank in 0..world_size {
        let rank_pieces = tensors.iter().zip(&writers_by_tensor).flat_map(|(tensor, share)| {
            let rank_pieces = share.iter().filter(|(writer, _)| *writer == Rank(rank));
            rank_pieces.map(move |(_, slice)| (tensor, slice, tensor.slice_bytes(slice)))
        });
        let rank_pieces: Vec<(&Tensor, &Slice, Vec<u8>)> = rank_pieces.collect();
        let pieces: Vec<TensorPiece<'_>> = rank_pieces
            .iter()
            .map(|(tensor, slice, data)| {
                let Tensor { name, dtype, shape, .. } = tensor;
                let shape = shape.clone();
                let slice = (*slice).clone();
                TensorPiece { name, dtype: *dtype, shape, slice, data }
            })
            .collect();

        let options = saver_options(rank, world_size, compression);
        let mut saver = CheckpointSaver::with_store(store.clone(), options).expect("up");
        saver.stage_pieces(Step(1), &pieces).expect("stages");
        savers.push(saver);
    }

    let shards: Result<Vec<_>, _> = savers.iter_mut().map(|s| s.wait_shard(Step(1))).collect();
    savers[0].commit(Step(1), shards.expect("written"), manifest_info());
    savers[0].wait_committed(Step(1)).expect("committed")
}

/// Reads one rank's pieces, compares them with the originals, and returns the read statistics.
fn read_and_compare(
    reader: &mut CheckpointReader,
    tensors: &[Tensor],
    pieces: &[(usize, Slice)],
    rank: u32,
    context: &str,
) -> Result<ReadStats, RestoreError> {
    let length =
        |(tensor, slice): &(usize, Slice)| slice.elements() * tensors[*tensor].dtype.bytes();
    let mut buffers: Vec<Vec<u8>> = pieces.iter().map(|p| vec![0xaa; length(p) as usize]).collect();
    let mut targets: Vec<PieceTarget<'_>> = pieces
        .iter()
        .zip(&mut buffers)
        .map(|((tensor, slice), out)| {
            let Tensor { name, dtype, shape, .. } = &tensors[*tensor];
            PieceTarget { name, dtype: *dtype, shape: shape.clone(), slice: slice.clone(), out }
        })
        .collect();

    let stats = reader.read(&mut targets, &ReadOptions::for_rank(Rank(rank)))?;
    for ((tensor, slice), out) in pieces.iter().zip(buffers) {
        assert!(
            out == tensors[*tensor].slice_bytes(slice),
            "{context}: {slice} of tensor {tensor} differs"
        );
    }
    Ok(stats)
}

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
        (0..4 + rng.next() as usize % 8).map(|i| Tensor::rng(&mut rng, i)).collect();
    let writer_mesh = Mesh::rng(&mut rng);
    let reader_mesh = Mesh::rng(&mut rng);
    let saved_pieces = writer_mesh.shard_tensors(&tensors, &mut rng);
    let requested_pieces = reader_mesh.shard_tensors(&tensors, &mut rng);
    let with_replicas = rng.next().is_multiple_of(4);
    let compression =
        [Compression::None, Compression::Zstd][usize::from(rng.next().is_multiple_of(8))];
    let context = format!("seed {seed}: {writer_mesh:?} to {reader_mesh:?}");

    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let record = save(&store, &tensors, &saved_pieces, with_replicas, compression);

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
            let record = save(&store, &tensors, &pieces_by_rank, false, compression);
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

/// A checkpoint with a large tensor split between two ranks, and a small replicated tensor.
struct TwoRankFixture {
    dir: tempfile::TempDir,
    store: store::Store,
    tensors: Vec<Tensor>,
    record: api::protocol::events::CheckpointInfo,
}

impl TwoRankFixture {
    fn new() -> Self {
        let mut rng = XorShiftRng(7);
        let mut tensor = |name: &str, shape: &[u64]| {
            let bytes = shape.iter().product::<u64>() * 4;
            let data = (0..bytes).map(|_| rng.next() as u8).collect();
            Tensor { name: name.to_owned(), dtype: Dtype::F32, shape: shape.to_vec(), data }
        };
        let tensors = vec![tensor("model.w", &[512, 256]), tensor("model.b", &[256])];
        let pieces_by_rank = vec![
            vec![(0, Slice::along_dimension(&[512, 256], 0, 0..256)), (1, Slice::whole(&[256]))],
            vec![(0, Slice::along_dimension(&[512, 256], 0, 256..512)), (1, Slice::whole(&[256]))],
        ];

        let dir = tempfile::tempdir().expect("a folder");
        let store = folder_store(dir.path());
        let record = save(&store, &tensors, &pieces_by_rank, true, Compression::None);
        Self { dir, store, tensors, record }
    }

    fn shard(&self, rank: usize) -> (checkpoint::ShardEntry, std::path::PathBuf) {
        let reader = CheckpointReader::with_store(self.store.clone(), &self.record).expect("opens");
        let entry = reader.manifest().shards[rank].clone();
        let path = self.dir.path().join(&entry.key);
        (entry, path)
    }

    /// Reads a part of the large tensor.
    fn read_slice(&self, slice: Slice) -> Result<Vec<u8>, RestoreError> {
        let mut reader = CheckpointReader::with_store(self.store.clone(), &self.record)?;
        let mut out = vec![0; slice.elements() as usize * 4];
        let name = "model.w";
        let dtype = Dtype::F32;
        let shape = vec![512, 256];
        let piece = PieceTarget { name, dtype, shape, slice, out: &mut out };
        reader.read(&mut [piece], &ReadOptions::for_rank(Rank(0)))?;
        Ok(out)
    }
}

#[test]
fn corrupt_byte_is_detected_only_when_read() {
    let fixture = TwoRankFixture::new();
    let (entry, path) = fixture.shard(1);
    let weight = entry.tensors.iter().find(|t| t.name == "model.w").expect("there").clone();
    // Column 10 of row 300. The shard starts at row 256, so this is its row 44.
    let corrupt_offset = weight.offset + (44 * 256 + 10) * 4 + 1;
    let rows = |range| Slice::along_dimension(&[512, 256], 0, range);
    let columns = |range| Slice::along_dimension(&[512, 256], 1, range);
    let original_bytes = fixture.read_slice(rows(0..512)).expect("reads");

    flip_bit(&path, corrupt_offset);
    for slice in [rows(300..301), rows(256..400), columns(10..11), columns(0..128), rows(0..512)] {
        let error = fixture.read_slice(slice.clone()).expect_err("damaged");
        let message = error.to_string();
        assert!(matches!(error, RestoreError::Store(StoreError::Corrupt { .. })), "{message}");
        assert!(message.contains(&entry.key) && message.contains("r1"), "{slice}: {message}");
        assert!(message.contains("not those that were written"), "{slice}: {message}");
    }

    for slice in [rows(0..256), rows(301..320), columns(11..20), rows(260..300)] {
        let actual = fixture.read_slice(slice.clone()).expect("another part");
        assert!(actual == fixture.tensors[0].slice_bytes(&slice), "{slice}");
    }

    flip_bit(&path, corrupt_offset);
    assert!(fixture.read_slice(rows(0..512)).expect("whole again") == original_bytes);

    // Corruption of the checksums themselves is detected too.
    flip_bit(&path, entry.bytes - 1);
    flip_bit(&path, weight.offset + weight.bytes + 5);
    let message = fixture.read_slice(columns(3..9)).expect_err("damaged").to_string();
    assert!(message.contains("the checksums of tensor `model.w`"), "{message}");
}

#[test]
fn missing_or_resized_shard_is_rejected() {
    let fixture = TwoRankFixture::new();
    let (entry, path) = fixture.shard(1);
    let rows = |range| Slice::along_dimension(&[512, 256], 0, range);
    let original_bytes = fs::read(&path).expect("a file");

    for bytes in [
        &original_bytes[..original_bytes.len() - 1],
        &original_bytes[..4000],
        &[&original_bytes[..], b"x"].concat(),
        b"",
    ] {
        fs::write(&path, bytes).expect("writes");
        let error = fixture.read_slice(rows(300..310)).expect_err("refused");
        assert!(matches!(error, RestoreError::Store(StoreError::Corrupt { .. })), "{error}");
        assert!(error.to_string().contains(&entry.key), "{error}");
        fixture.read_slice(rows(3..250)).expect("the other shard's");
    }

    fs::remove_file(&path).expect("removes");
    let error = fixture.read_slice(rows(300..310)).expect_err("refused");
    assert!(matches!(error, RestoreError::Store(StoreError::NotFound { .. })), "{error}");
}

#[test]
fn targets_must_match_the_checkpoint() {
    let fixture = TwoRankFixture::new();
    let mut reader =
        CheckpointReader::with_store(fixture.store.clone(), &fixture.record).expect("opens");
    let mut read_error = |name: &str, dtype: Dtype, shape: &[u64], slice: Slice, bytes: usize| {
        let mut out = vec![0; bytes];
        let target = PieceTarget { name, dtype, shape: shape.to_vec(), slice, out: &mut out };
        let error =
            reader.read(&mut [target], &ReadOptions::for_rank(Rank(0))).expect_err("refused");
        assert!(!error.is_retryable());
        let message = error.to_string();
        assert!(message.contains(name), "{message}");
        (error, message)
    };

    let slice = Slice::along_dimension(&[512, 256], 0, 0..2);
    let (_, message) = read_error("model.v", Dtype::F32, &[512, 256], slice.clone(), 2048);
    assert!(message.contains("tensor `model.v` is in no shard"), "{message}");
    let (_, message) = read_error("model.w", Dtype::F32, &[256, 256], slice.clone(), 2048);
    assert!(message.contains("F32 [512, 256], expected F32 [256, 256]"), "{message}");
    let (_, message) = read_error("model.w", Dtype::BF16, &[512, 256], slice.clone(), 1024);
    assert!(message.contains("F32 [512, 256], expected BF16 [512, 256]"), "{message}");
    let out_of_bounds = Slice::along_dimension(&[512, 256], 0, 511..513);
    let (_, message) = read_error("model.w", Dtype::F32, &[512, 256], out_of_bounds, 2048);
    assert!(message.contains("[511:513,0:256] does not lie inside"), "{message}");
    let (error, _) = read_error("model.w", Dtype::F32, &[512, 256], slice, 2047);
    assert!(matches!(error, RestoreError::Target { .. }), "{error}");
}

#[test]
fn incomplete_tensors_are_not_committed() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let shape = [4, 6];
    let mut step = 0;
    let mut commit_error = |shape_of_second: &[u64], dtype: Dtype, first: Slice, second: Slice| {
        step += 1;
        let mut savers = Vec::new();
        let mut shards = Vec::new();
        let pieces = [(&shape[..], Dtype::F32, first), (shape_of_second, dtype, second)];
        for (rank, (shape, dtype, slice)) in pieces.into_iter().enumerate() {
            let data = vec![1; (slice.elements() * dtype.bytes()) as usize];
            let options = saver_options(rank as u32, 2, Compression::None);
            let mut saver = CheckpointSaver::with_store(store.clone(), options).expect("up");
            let shape = shape.to_vec();
            let piece = TensorPiece { name: "w", dtype, shape, slice, data: &data };
            saver.stage_pieces(Step(step), &[piece]).expect("stages");
            shards.push(saver.wait_shard(Step(step)).expect("written"));
            savers.push(saver);
        }

        savers[0].commit(Step(step), shards, manifest_info());
        savers[0].wait_committed(Step(step)).expect_err("refused").to_string()
    };

    let rows = |range| Slice::along_dimension(&shape, 0, range);
    let message = commit_error(&shape, Dtype::F32, rows(0..2), rows(3..4));
    assert!(message.contains("[2:3,0:6] of tensor `w` is in no shard"), "{message}");
    let message = commit_error(&shape, Dtype::F32, rows(0..3), rows(2..4));
    assert!(message.contains("[0:3,0:6] and [2:4,0:6] of tensor `w` overlap"), "{message}");
    let message = commit_error(&[4, 7], Dtype::F32, rows(0..2), rows(2..4));
    assert!(message.contains("tensor `w` has type and shape"), "{message}");
    let message = commit_error(&shape, Dtype::I32, rows(0..2), rows(2..4));
    assert!(message.contains("I32 [4, 6], expected F32 [4, 6]"), "{message}");

    let mut saver =
        CheckpointSaver::with_store(store, saver_options(0, 1, Compression::None)).expect("up");
    let data = [0; 96];
    let piece = |slice, length: usize| TensorPiece {
        name: "w",
        dtype: Dtype::F32,
        shape: shape.to_vec(),
        slice,
        data: &data[..length],
    };
    let mut stage_error =
        |piece| saver.stage_pieces(Step(1), &[piece]).expect_err("refused").to_string();

    let message = stage_error(piece(Slice::along_dimension(&shape, 0, 3..5), 48));
    assert!(message.contains("`w`") && message.contains("does not lie inside"), "{message}");
    let message = stage_error(piece(rows(0..1), 20));
    assert!(message.contains("[0:1,0:6]") && message.contains("20 bytes"), "{message}");
}

#[test]
fn sharded_tensors_are_exported_and_verified() {
    let fixture = TwoRankFixture::new();
    let path = fixture.dir.path().join("model.safetensors");
    let report =
        runtime().block_on(checkpoint::export_weights(&fixture.store, &fixture.record, &path));
    assert_eq!(report.expect("exports").bytes, fs::metadata(&path).expect("a file").len());

    let bytes = fs::read(&path).expect("a file");
    let exported = safetensors::SafeTensors::deserialize(&bytes).expect("a safetensors file");
    assert_eq!(exported.len(), 2);
    let weight = exported.tensor("w").expect("there");
    assert_eq!(weight.shape(), [512, 256]);
    assert!(weight.data() == fixture.tensors[0].data && exported.tensor("b").is_ok());

    let verify = || {
        let key = &fixture.record.manifest_key;
        runtime().block_on(checkpoint::verify(&fixture.store, key, None)).expect("verifies")
    };

    let report = verify();
    assert!(report.ok && (report.shards, report.tensors) == (2, 2), "{report:?}");

    let (entry, path) = fixture.shard(0);
    flip_bit(&path, entry.bytes - 1);
    assert!(!verify().ok, "damaged checksums");
}

#[test]
fn a_checkpoint_of_version_1_is_read() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = folder_store(dir.path());
    let state = crate::support::TrainingState::new(11, 20_000);
    let record = crate::support::save(&store, &state, 5, 2, Compression::None).expect("saves");

    // Rewrite the checkpoint as version 1, which has no checksums for partial reads.
    let path = dir.path().join(&record.manifest_key);
    let mut manifest: checkpoint::Manifest =
        serde_json::from_slice(&fs::read(&path).expect("a manifest")).expect("a manifest");
    manifest.version = 1;
    for shard in &mut manifest.shards {
        let is_in_shard =
            |t: &&(String, Vec<usize>, Vec<f32>)| shard.tensors.iter().any(|o| o.name == t.0);
        let views = state.0.iter().filter(is_in_shard).map(|(name, shape, data)| {
            let data = bytemuck::cast_slice(data);
            (name, TensorView::new(TheirDtype::F32, shape.clone(), data).expect("a tensor"))
        });
        let bytes = safetensors::serialize(views, None).expect("a file");

        let data: u64 = shard.tensors.iter().map(|tensor| tensor.bytes).sum();
        let mut offset = bytes.len() as u64 - data;
        for tensor in &mut shard.tensors {
            tensor.tilings = Vec::new();
            tensor.offset = offset;
            offset += tensor.bytes;
        }
        shard.bytes = bytes.len() as u64;
        shard.stored_bytes = bytes.len() as u64;
        shard.blake3 = blake3::hash(&bytes).to_hex().to_string();
        fs::write(dir.path().join(&shard.key), bytes).expect("writes");
    }

    let bytes = serde_json::to_vec(&manifest).expect("bytes");
    let json = String::from_utf8(bytes.clone()).expect("text");
    assert!(!json.contains("checks") && !json.contains("slice"), "{json}");
    fs::write(&path, &bytes).expect("writes");
    let manifest_digest = blake3::hash(&bytes).to_hex().to_string();
    let record = api::protocol::events::CheckpointInfo { manifest_digest, ..record };
    assert_eq!(crate::support::restore(&store, &record, &state).expect("restores"), state);

    let (name, shape, data) = &state.0[0];
    let shape: Vec<u64> = shape.iter().map(|extent| *extent as u64).collect();
    // Two rows of four f32 values.
    let mut out = vec![0; 2 * 4 * 4];
    let slice = Slice::along_dimension(&shape, 0, 3..5);
    let mut reader = CheckpointReader::with_store(store, &record).expect("opens");
    let target = PieceTarget { name, dtype: Dtype::F32, shape, slice, out: &mut out };
    let stats = reader.read(&mut [target], &ReadOptions::for_rank(Rank(1))).expect("reads");
    let expected: Vec<u8> = data[12..20].iter().flat_map(|value| value.to_le_bytes()).collect();
    assert_eq!(out, expected);
    assert!(stats.fetched_bytes > 100 * stats.needed_bytes, "only the whole shard can be checked");
}
