//! Tests checkpoints of sliced tensors: partial reads, validation, export and format version 1.

use std::fs;

use crate::support::mesh::{Tensor, save_pieces};
use crate::support::{XorShiftRng, flip_bit, folder_store, manifest_info, runtime, saver_options};
use api::job::Compression;
use api::{Rank, Step};
use checkpoint::{
    CheckpointReader, CheckpointSaver, Dtype, PieceTarget, ReadOptions, RestoreError, Slice,
    TensorPiece,
};
use safetensors::tensor::{Dtype as TheirDtype, TensorView};
use store::StoreError;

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
        let record = save_pieces(&store, &tensors, &pieces_by_rank, true, Compression::None);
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
