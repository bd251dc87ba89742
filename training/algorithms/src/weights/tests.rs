//! Tests for weight files that mix several number formats.

use super::*;
use crate::block::Init;

fn param_spec(name: &str, shape: &[usize]) -> ParamSpec {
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
fn mixed_format_file() -> ([ParamSpec; 3], WeightFile) {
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

    for part in file.read_matrices(&fused).expect("there") {
        let start = part.panels().as_ptr() as usize - file.as_ptr() as usize;
        assert!(start < file.len() && start.is_multiple_of(64), "not copied, and aligned");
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
    // Flip one bit in each byte of the header.
    for offset in
        0..intact_file.len() - intact_file.tensors.values().map(|it| it.bytes.len()).sum::<usize>()
    {
        let mut bytes = intact_file.to_vec();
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
