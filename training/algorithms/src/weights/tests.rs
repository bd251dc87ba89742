//! Tests for weight files that mix several number formats, or are sharded.

use api_job::weight_index::{ShardInfo, shard_name};
use safetensors::tensor::TensorView;

use super::*;
use crate::block::Init;

pub(crate) fn param_spec(name: &str, shape: &[usize]) -> ParamSpec {
    ParamSpec { shape: shape.to_vec(), ..ParamSpec::vector(name.into(), 0, Init::Zeros) }
}

/// Builds a matrix whose values every format represents exactly.
fn test_matrix(format: WeightFormat, outputs: usize) -> Matrix {
    // The first value of each block is the format's extreme, which pins the block's scale to 1.
    let value_at = |index: usize| match (format, index % 32) {
        (WeightFormat::Q8_0, 0) => 127.0,
        (_, 0) => -8.0,
        _ => (index * 5 % 13) as f32 - 6.0,
    };
    let rows = format.encode(&Vec::from_iter((0..32 * outputs).map(value_at))).expect("fits");
    Matrix::from_rows(format, [outputs, 32], &rows).expect("whole")
}

const FUSED_PARTS: [(WeightFormat, usize); 3] =
    [(WeightFormat::Q4_0, 3), (WeightFormat::Bf16, 17), (WeightFormat::Q8_0, 12)];

/// Builds a file with a square fused layer, a square embedding table and a vector.
pub(crate) fn mixed_format_file() -> ([ParamSpec; 3], WeightFile) {
    let specs =
        [param_spec("fused", &[32, 32]), param_spec("table", &[32, 32]), param_spec("bias", &[3])];
    let is_table = true;
    let table = MatrixPacking::new(32, &[(WeightFormat::F16, 32)], is_table);
    let packings = [Some(MatrixPacking::new(32, &FUSED_PARTS, false)), Some(table), None];

    let mut bytes = Vec::new();
    let write_result =
        write_packed(None, specs.iter().zip(packings).collect(), &mut bytes, |spec| {
            Ok(match &*spec.name {
                "fused" => TensorContent::Matrices(
                    FUSED_PARTS.map(|(format, rows)| test_matrix(format, rows)).into(),
                ),
                "table" => TensorContent::Matrices(vec![test_matrix(WeightFormat::F16, 32)]),
                _ => TensorContent::Values(vec![1.0, 2.0, 3.0]),
            })
        });
    write_result.expect("written");
    (specs, WeightFile::new(bytes.into()).expect("valid"))
}

#[test]
fn adding_an_adapter_preserves_matrix_formats() {
    let ([fused, table, bias], base_file) = mixed_format_file();
    let adapter_spec = param_spec("adapters.a", &[1]);
    let mut bytes = Vec::new();
    // Retain every tensor of the base file.
    write_weights(Some((&base_file, &|_| true)), &[&adapter_spec], &mut bytes, |_| Ok(vec![7.0]))
        .expect("written");
    let file = WeightFile::new(bytes.into()).expect("valid");

    assert_eq!(file.base_digest(), base_file.base_digest());
    assert_eq!(file.read_values(&adapter_spec).expect("there"), [7.0]);
    assert_eq!(
        file.formats(),
        [WeightFormat::F16, WeightFormat::Bf16, WeightFormat::Q8_0, WeightFormat::Q4_0]
    );

    let rows = FUSED_PARTS.map(|(format, rows)| test_matrix(format, rows).to_f32_vec()).concat();
    let transposed = Vec::from_iter((0..32 * 32).map(|index| rows[index % 32 * 32 + index / 32]));
    assert_eq!(file.read_values(&fused).expect("there"), transposed);
    assert_eq!(
        file.read_values(&table).expect("there"),
        test_matrix(WeightFormat::F16, 32).to_f32_vec()
    );

    let bytes = file.single_file().unwrap();
    for part in file.read_matrices(&fused).expect("there") {
        let start = part.panels().as_ptr() as usize - bytes.as_ptr() as usize;
        assert!(start < bytes.len() && start.is_multiple_of(64), "not copied, and aligned");
    }

    assert!(file.read_embedding_table(&fused).is_err() && file.read_matrices(&table).is_err());
    assert!(
        file.reject_unknown_tensors([&fused, &table, &bias]).is_ok()
            && file.reject_unknown_tensors([&fused, &table]).is_err()
    );
}

#[test]
fn corrupt_file_is_rejected() {
    let ([fused, table, bias], intact_file) = mixed_format_file();
    let intact_bytes = intact_file.single_file().unwrap();
    // Flip one bit in each byte of the header.
    for offset in
        0..intact_bytes.len() - intact_file.tensors.values().map(|it| it.bytes.len()).sum::<usize>()
    {
        let mut bytes = intact_bytes.to_vec();
        bytes[offset] ^= 1;
        let Ok(file) = WeightFile::new(bytes.into()) else { continue };
        let is_same = |spec| {
            file.read_values(spec).is_ok_and(|it| Some(it) == intact_file.read_values(spec).ok())
        };
        let is_readable =
            file.read_matrices(&fused).is_ok() && file.read_embedding_table(&table).is_ok();
        // The flip can turn `Q4_0` into `Q4_1`, which may take up the same space. Only the file's
        // hash would detect that, so a changed format is accepted here.
        assert!(
            !is_readable
                || file.formats() != intact_file.formats()
                || file.read_values(&bias).is_err()
                || [&fused, &table, &bias].into_iter().all(is_same),
            "{offset}"
        );
    }

    // In every format, 0xff bytes decode to a NaN scale or value.
    for format in WeightFormat::ALL {
        let (block_elements, block_bytes) = format.block_layout();
        let mut rows = vec![0; 20 * 256 / block_elements * block_bytes];
        assert_eq!(
            check_finite(&Matrix::from_rows(format, [20, 256], &rows).expect("whole")),
            Ok(())
        );

        let last_block = rows.len() - block_bytes;
        rows[last_block..].fill(0xff);
        let matrix = Matrix::from_rows(format, [20, 256], &rows).expect("whole");
        assert_eq!(check_finite(&matrix), Err("contains NaN".into()), "{format}");
    }
}

/// Writes two shards, with the `[5, 20]` bf16 matrices `a` and `b`, which both count from 0.
pub(crate) fn write_sharded_model(folder: &Path) -> WeightIndex {
    let values = WeightFormat::Bf16.encode(&Vec::from_iter((0..100_u8).map(f32::from))).unwrap();
    let mut index = WeightIndex::default();
    for (position, name) in ["a", "b"].into_iter().enumerate() {
        let tensor = TensorView::new(Dtype::BF16, vec![5, 20], &values).unwrap();
        let bytes = safetensors::serialize([(name, tensor)], None).unwrap();
        let sha256 = shards::hex_digest(Sha256::new_with_prefix(&bytes));

        let shard = shard_name(position, 2);
        std::fs::write(folder.join(&shard), &bytes).unwrap();
        index.weight_map.insert(name.into(), shard.clone());
        index.metadata.shards.insert(shard, ShardInfo { bytes: bytes.len() as u64, sha256 });
    }
    std::fs::write(folder.join(INDEX_FILE), index.to_json()).unwrap();
    index
}

#[test]
fn a_block_equals_that_part_of_the_whole_matrix() {
    let ([fused, table, _], file) = mixed_format_file();
    let ranges = [0..32, 0..1, 2..4, 3..20, 15..17, 19..21, 31..32, 7..7];
    for spec in [fused, table] {
        let whole = file.read_values(&spec).unwrap();
        for rows in ranges.clone() {
            for columns in ranges.clone() {
                let expected = rows.clone().map(|row| &whole[32 * row..][columns.clone()]);
                let expected = Vec::from_iter(expected).concat();
                assert_eq!(file.read_block(&spec, rows.clone(), columns).unwrap(), expected);
            }
        }
    }
}

#[test]
fn bf16_shards_are_served_as_bf16() {
    let folder = tempfile::tempdir().unwrap();
    let index = write_sharded_model(folder.path());
    let file = WeightFile::open_folder(folder.path()).unwrap();
    assert_eq!(file.byte_len(), index.file_bytes());
    assert_eq!(file.sha256().unwrap(), shards::index_digest(&index));
    assert_eq!(file.formats(), [WeightFormat::Bf16]);

    let spec = param_spec("b", &[5, 20]);
    assert_eq!(file.read_block(&spec, 1..3, 18..20).unwrap(), [38.0, 39.0, 58.0, 59.0]);

    let matrix = file.read_matrices(&spec).unwrap().remove(0);
    assert_eq!(matrix.format(), WeightFormat::Bf16);
    assert_eq!(matrix.to_f32_vec()[17 * 5..18 * 5], [17.0, 37.0, 57.0, 77.0, 97.0]);

    let table = file.read_embedding_table(&spec).unwrap();
    assert_eq!(table.format(), WeightFormat::Bf16);
    assert_eq!(table.to_f32_vec(), file.read_values(&spec).unwrap());
}

/// Damages a sharded model in `folder` in several ways, and checks the error that `open` returns.
pub(crate) fn assert_damaged_shards_are_named(folder: &Path, open: impl Fn() -> AlgorithmError) {
    let mut index = write_sharded_model(folder);
    let name = shard_name(0, 2);
    let path = folder.join(&name);
    let assert_error_and_repair = |expected: &str| {
        let message = open().to_string();
        assert!(message.contains(&name) && message.contains(expected), "{message}");
        write_sharded_model(folder);
    };

    std::fs::remove_file(&path).unwrap();
    assert_error_and_repair("the shard is missing");

    std::fs::write(&path, "cut").unwrap();
    assert_error_and_repair("the shard has 3 bytes");

    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert_error_and_repair("the shard has the SHA-256");

    index.weight_map.remove("a");
    std::fs::write(folder.join(INDEX_FILE), index.to_json()).unwrap();
    assert_error_and_repair("the shard has tensor \"a\"");

    index.weight_map.insert("b".into(), name.clone());
    std::fs::write(folder.join(INDEX_FILE), index.to_json()).unwrap();
    assert_error_and_repair("the shard lacks tensor \"b\"");
}

#[test]
fn a_shard_that_disagrees_with_the_index_is_named() {
    let folder = tempfile::tempdir().unwrap();
    assert_damaged_shards_are_named(folder.path(), || {
        WeightFile::open_folder(folder.path()).and_then(|file| file.sha256()).unwrap_err()
    });
}
