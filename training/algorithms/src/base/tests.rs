//! Tests that a base model keeps its digest, is read in slices, and cannot change unnoticed.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use data::{InMemoryFiles, PendingRead, StreamedFile};
use inference::{Matrix, WeightFormat};
use ops::{FlatBuffer, Quantisation, StoredMatrix};
use safetensors::Dtype;
use safetensors::tensor::TensorView;
use tempfile::TempDir;

use super::checksums::MIN_TASK_BYTES;
use super::*;
use crate::block::Sharding;
use crate::parameters::ParamTable;
use crate::weights::tests::{
    assert_damaged_shards_are_named, mixed_format_file, param_spec, write_sharded_model,
};
use crate::weights::{MatrixPacking, TensorContent, write_packed};

const URI: &str = "s3://models/base";

/// Counts the bytes that are requested from a stream.
#[derive(Debug)]
struct CountingFiles {
    files: Arc<dyn StreamedFiles>,
    bytes_read: Arc<AtomicU64>,
}

impl StreamedFiles for CountingFiles {
    fn file_count(&self) -> usize {
        self.files.file_count()
    }

    fn file(&self, file: usize) -> StreamedFile {
        self.files.file(file)
    }

    fn start_read(&self, file: usize, range: Range<u64>) -> PendingRead {
        self.bytes_read.fetch_add(range.end - range.start, Ordering::Relaxed);
        self.files.start_read(file, range)
    }
}

fn folder_with_descriptor() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let descriptor = ModelDescriptor::new("transformer", &serde_json::json!({}));
    fs::write(folder.path().join("model.json"), serde_json::to_vec(&descriptor).unwrap()).unwrap();
    folder
}

fn stream_folder(folder: &Path) -> Arc<dyn StreamedFiles> {
    let entries = fs::read_dir(folder).unwrap().map(Result::unwrap);
    InMemoryFiles::shared(entries.map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap())))
}

fn counting_stream(folder: &Path) -> (Arc<dyn StreamedFiles>, Arc<AtomicU64>) {
    let bytes_read = Arc::new(AtomicU64::new(0));
    let stream =
        CountingFiles { files: stream_folder(folder), bytes_read: Arc::clone(&bytes_read) };
    (Arc::new(stream), bytes_read)
}

/// Writes a model with one f32 tensor, `w`, whose value at each position is `position % 251`.
fn write_plain_model(folder: &Path, shape: &[usize]) -> ParamEntry {
    let spec = param_spec("w", shape);
    let period = Vec::from_iter((0..251_u8).map(f32::from).flat_map(f32::to_le_bytes));
    let mut bytes = period.repeat(spec.element_count().div_ceil(251));
    bytes.truncate(4 * spec.element_count());

    let tensor = TensorView::new(Dtype::F32, shape.to_vec(), &bytes).unwrap();
    let file = safetensors::serialize([("w", tensor)], None).unwrap();
    fs::write(folder.join(SINGLE_FILE), file).unwrap();
    ParamTable::new([vec![spec]]).entries.remove(0)
}

#[test]
fn the_digest_is_the_hash_of_the_whole_file() {
    // Checkpoints record this digest.
    for length in [0, 1, MIN_TASK_BYTES, MIN_TASK_BYTES + 1, 4 * MIN_TASK_BYTES + 1025] {
        let bytes = vec![7; length];
        let expected = blake3::hash(&bytes).to_hex().to_string();
        let stream = InMemoryFiles::shared([(SINGLE_FILE, bytes)]);
        let folder = ModelFolder::new(Path::new(URI), Some(stream));
        assert_eq!(hash_single_file(&folder).unwrap().0, expected, "{length}");
    }
}

#[test]
fn a_range_equals_that_part_of_the_shard() {
    let ([fused, table, _], weights) = mixed_format_file();
    let folder = folder_with_descriptor();
    fs::write(folder.path().join(SINGLE_FILE), weights.single_file().unwrap()).unwrap();
    let base = BaseModel::open(folder.path(), None).unwrap();
    let gpu = cuda::testing::mock_gpu();

    for spec in [fused, table] {
        let full_tensor = weights.read_values(&spec).unwrap();
        for sharding in [Sharding::Replicated, Sharding::Rows, Sharding::Columns(vec![20, 6, 6])] {
            let params = ParamTable::new([vec![ParamSpec { sharding, ..spec.clone() }]]).sharded(2);
            let entry = &params.entries[0];
            let shard = entry.extract_shard(&full_tensor, 1);

            for end in (0..=shard.len()).rev().step_by(97) {
                for start in (0..=end).step_by(83) {
                    let values = base.read_shard_range(entry, 1, start..end).unwrap();
                    assert_eq!(values, shard[start..end]);
                }
            }

            for range in
                [0..shard.len(), 3..shard.len() - 5, shard.len() / 2 + 1..shard.len(), 9..9]
            {
                let out = gpu.alloc_uninit(range.len());
                base.upload_shard_range(entry, 1, range.clone(), &out).unwrap();
                assert_eq!(out.read(), shard[range]);
            }
        }
    }
}

/// Returns the values that a matrix has after an import in the same format.
fn imported_values(values: &[f32], columns: usize, quantisation: Quantisation) -> Vec<f32> {
    let format = match quantisation.format {
        QuantisedFormat::Int4 => WeightFormat::Q4_0,
        QuantisedFormat::Int8 => WeightFormat::Q8_0,
    };
    let round = |values: &[f32]| format.decode(&format.encode(values).unwrap());
    if quantisation.is_table {
        return round(values);
    }

    let rounded_columns =
        Vec::from_iter((0..columns).map(|column| {
            round(&Vec::from_iter(values[column..].iter().step_by(columns).copied()))
        }));
    (0..values.len()).map(|index| rounded_columns[index % columns][index / columns]).collect()
}

#[test]
fn quantised_shards_have_the_values_of_an_import() {
    // The last two matrices are read in several parts.
    for (shape, sharding, is_table, format) in [
        ([96, 7], Sharding::Replicated, false, QuantisedFormat::Int4),
        ([192, 40], Sharding::Rows, false, QuantisedFormat::Int8),
        ([160, 30], Sharding::Columns(vec![18, 6, 6]), false, QuantisedFormat::Int4),
        ([150, 96], Sharding::Rows, true, QuantisedFormat::Int8),
        ([1056, 1050], Sharding::Replicated, false, QuantisedFormat::Int4),
        ([1030, 1056], Sharding::Replicated, true, QuantisedFormat::Int4),
    ] {
        let folder = folder_with_descriptor();
        let spec = ParamSpec { sharding, ..write_plain_model(folder.path(), &shape).spec };
        let base = BaseModel::open(folder.path(), None).unwrap();
        let shard_entry = |quantisation| {
            let spec = ParamSpec { quantisation, ..spec.clone() };
            ParamTable::new([vec![spec]]).sharded(2).entries.remove(0)
        };

        let quantisation = Quantisation { format, is_table };
        let values = Vec::from_iter((0..shape[0] * shape[1]).map(|index| (index % 251) as f32));
        let plain = shard_entry(None);
        let expected = plain.extract_shard(&imported_values(&values, shape[1], quantisation), 1);
        let expected = FlatBuffer::from(plain.to_tensor(expected.into()));

        let entry = shard_entry(Some(quantisation));
        let len = entry.range.len();
        let read =
            |range: Range<usize>| base.read_quantised(&entry, quantisation, 1, range).unwrap();
        let words = [0..5, 5..3 * len / 4, 3 * len / 4..len].map(read).concat();
        let inputs = match &spec.sharding {
            _ if is_table => shape[1],
            Sharding::Rows => shape[0] / 2,
            _ => shape[0],
        };
        let values = entry.to_tensor(words.into());
        let actual = StoredMatrix { values, quantisation: Some(quantisation) }.widen(inputs);
        assert!(FlatBuffer::from(actual).read() == expected.read(), "{shape:?}");
    }
}

#[test]
fn threads_upload_a_large_matrix_in_blocks_and_notice_damage() {
    let [rows, columns] = [1030, 1050];
    let weight = |row: usize, column: usize| ((row * 7 + column) % 251) as f32;
    let by_columns = (0..columns).flat_map(|column| (0..rows).map(move |row| weight(row, column)));
    let bytes = WeightFormat::Bf16.encode(&Vec::from_iter(by_columns)).unwrap();

    let spec = param_spec("w", &[rows, columns]);
    let packing = MatrixPacking::new(rows, &[(WeightFormat::Bf16, columns)], false);
    let packed_folder = folder_with_descriptor();
    let mut file = fs::File::create(packed_folder.path().join(SINGLE_FILE)).unwrap();
    let write_result = write_packed(None, vec![(&spec, Some(packing))], &mut file, |_| {
        let matrix = Matrix::from_rows(WeightFormat::Bf16, [columns, rows], &bytes).unwrap();
        Ok(TensorContent::Matrices(vec![matrix]))
    });
    write_result.unwrap();
    let plain_folder = folder_with_descriptor();
    let entry = write_plain_model(plain_folder.path(), &[rows, columns]);

    let range = 5..rows * columns - 3;
    let packed_values = range.clone().map(|index| weight(index / columns, index % columns));
    let plain_values = range.clone().map(|index| (index % 251) as f32);
    let out = cuda::testing::mock_gpu().alloc_uninit(range.len());
    for (folder, expected) in [
        (packed_folder, Vec::from_iter(packed_values)),
        (plain_folder, Vec::from_iter(plain_values)),
    ] {
        let base = BaseModel::open(folder.path(), None).unwrap();
        assert_eq!(base.tensors["w"].split_into_blocks(0..rows, 0..columns).len(), 2);
        base.upload_shard_range(&entry, 0, range.clone(), &out).unwrap();
        assert!(out.read() == expected);

        let path = folder.path().join(SINGLE_FILE);
        let mut content = fs::read(&path).unwrap();
        *content.last_mut().unwrap() ^= 1;
        fs::write(path, content).unwrap();
        let error = base.upload_shard_range(&entry, 0, range.clone(), &out).unwrap_err();
        assert!(error.to_string().contains("have changed during the job"), "{error}");
    }
}

#[test]
fn a_slice_fetches_only_the_windows_that_it_touches() {
    let folder = folder_with_descriptor();
    let entry = write_plain_model(folder.path(), &[2048, 1000]);
    let (stream, bytes_read) = counting_stream(folder.path());
    let base = BaseModel::open(Path::new(URI), Some(&stream)).unwrap();
    bytes_read.store(0, Ordering::Relaxed);

    // These 0.8 of 8.2 MB lie in two windows.
    let range = 530_001..730_001;
    let expected = Vec::from_iter(range.clone().map(|position: usize| (position % 251) as f32));
    assert_eq!(base.read_shard_range(&entry, 0, range).unwrap(), expected);
    assert_eq!(bytes_read.load(Ordering::Relaxed), 1 << 20);
}

#[test]
fn rows_of_a_packed_matrix_fetch_the_panels_of_their_columns_once() {
    let spec = param_spec("w", &[512, 2048]);
    let packing = MatrixPacking::new(512, &[(WeightFormat::Bf16, 2048)], false);
    let zeros = vec![0_u8; 2 << 20];
    let folder = folder_with_descriptor();
    let mut file = fs::File::create(folder.path().join(SINGLE_FILE)).unwrap();
    let write_result = write_packed(None, vec![(&spec, Some(packing))], &mut file, |_| {
        let matrix = Matrix::from_rows(WeightFormat::Bf16, [2048, 512], &zeros).unwrap();
        Ok(TensorContent::Matrices(vec![matrix]))
    });
    write_result.unwrap();

    let (stream, bytes_read) = counting_stream(folder.path());
    let base = BaseModel::open(Path::new(URI), Some(&stream)).unwrap();
    let cases = [(Sharding::Replicated, 2 << 20), (Sharding::Columns(vec![2048]), 1 << 20)];
    for (sharding, expected_bytes) in cases {
        let params = ParamTable::new([vec![ParamSpec { sharding, ..spec.clone() }]]).sharded(2);
        bytes_read.store(0, Ordering::Relaxed);
        base.read_shard_range(&params.entries[0], 0, 0..8192).unwrap();
        assert_eq!(bytes_read.load(Ordering::Relaxed), expected_bytes);
    }
}

#[test]
fn a_local_model_uses_its_stream_only_to_check_the_version() {
    let folder = folder_with_descriptor();
    write_plain_model(folder.path(), &[100, 1000]);
    let (stream, bytes_read) = counting_stream(folder.path());

    let local = BaseModel::open(folder.path(), Some(&stream)).unwrap();
    assert_eq!(bytes_read.load(Ordering::Relaxed), 1);
    assert_eq!(local.digest, BaseModel::open(Path::new(URI), Some(&stream)).unwrap().digest);
}

#[test]
fn a_local_model_may_be_deleted_but_not_changed() {
    let folder = folder_with_descriptor();
    let entry = write_plain_model(folder.path(), &[100, 1000]);
    let base = BaseModel::open(folder.path(), Some(&stream_folder(folder.path()))).unwrap();

    let path = folder.path().join(SINGLE_FILE);
    let original = fs::read(&path).unwrap();
    let mut changed = original.clone();
    changed[200_000] ^= 1;
    for content in [&changed[..], &original[..200_000]] {
        fs::write(&path, content).unwrap();
        let slice_error = base.read_shard_range(&entry, 0, 49_000..51_000).unwrap_err();
        let copy_error = base.read_stored("w", 0..400_000).unwrap_err();
        for error in [slice_error, copy_error] {
            assert!(error.to_string().contains("have changed during the job"), "{error}");
        }
    }

    fs::write(&path, &original).unwrap();
    drop(folder);
    assert_eq!(base.read_stored("w", 0..400_000).unwrap(), original[original.len() - 400_000..]);
}

#[test]
fn a_sharded_model_is_verified_in_a_folder_and_in_a_stream() {
    let folder = folder_with_descriptor();
    let table = ParamTable::new([vec![param_spec("b", &[5, 20])]]);

    for is_streamed in [false, true] {
        let open = || match is_streamed {
            true => BaseModel::open(Path::new(URI), Some(&stream_folder(folder.path()))),
            false => BaseModel::open(folder.path(), None),
        };
        let index = write_sharded_model(folder.path());
        let base = open().unwrap();
        assert_eq!(base.digest, shards::index_digest(&index));
        assert_eq!(base.read_shard_range(&table.entries[0], 0, 39..41).unwrap(), [39.0, 40.0]);

        assert_damaged_shards_are_named(folder.path(), || open().map(drop).unwrap_err());

        fs::remove_file(folder.path().join(INDEX_FILE)).unwrap();
        let message = open().map(drop).unwrap_err().to_string();
        assert!(message.contains(&format!("00002.safetensors, but not {INDEX_FILE}")), "{message}");
    }
}
