//! Files with matrices of several types.

use super::*;
use crate::block::Init;

fn spec(name: &str, shape: &[usize]) -> ParamSpec {
    ParamSpec { shape: shape.to_vec(), ..ParamSpec::vector(name.into(), 0, Init::Zeros) }
}

/// Every type holds these numbers exactly.
fn matrix(format: Format, outputs: usize) -> Matrix {
    let number = |at: usize| match (format, at % 32) {
        (Format::Q8_0, 0) => 127.0,
        (_, 0) => -8.0,
        _ => (at * 5 % 13) as f32 - 6.0,
    };
    let rows = format.encode(&Vec::from_iter((0..32 * outputs).map(number))).expect("fits");
    Matrix::from_rows(format, [outputs, 32], &rows).expect("whole")
}

const PARTS: [(Format, usize); 3] = [(Format::Q4_0, 3), (Format::Bf16, 17), (Format::Q8_0, 12)];

/// A square fused layer, a square table and a vector.
fn file() -> ([ParamSpec; 3], WeightFile) {
    let specs = [spec("fused", &[32, 32]), spec("table", &[32, 32]), spec("bias", &[3])];
    let table = Packing::new(32, &[(Format::F16, 32)], true);
    let packings = [Some(Packing::new(32, &PARTS, false)), Some(table), None];
    let mut bytes = Vec::new();
    let written = write_packed(None, specs.iter().zip(packings).collect(), &mut bytes, |spec| {
        Ok(match &*spec.name {
            "fused" => Content::Matrices(PARTS.map(|(format, rows)| matrix(format, rows)).into()),
            "table" => Content::Matrices(vec![matrix(Format::F16, 32)]),
            _ => Content::Values(vec![1.0, 2.0, 3.0]),
        })
    });
    written.expect("written");
    (specs, WeightFile::new(bytes.into()).expect("valid"))
}

#[test]
fn matrices_keep_their_types_also_beside_an_adapter() {
    let ([fused, table, bias], first) = file();
    let (added, mut bytes) = (spec("adapters.a", &[1]), Vec::new());
    write_weights(Some((&first, &|_| true)), &[&added], &mut bytes, |_| Ok(vec![7.0]))
        .expect("written");
    let file = WeightFile::new(bytes.into()).expect("valid");
    assert_eq!(file.base_digest(), first.base_digest());
    assert_eq!(file.values(&added).expect("there"), [7.0]);
    assert_eq!(file.formats(), [Format::F16, Format::Bf16, Format::Q8_0, Format::Q4_0]);
    let rows = PARTS.map(|(format, rows)| matrix(format, rows).values()).concat();
    let transposed = Vec::from_iter((0..32 * 32).map(|at| rows[at % 32 * 32 + at / 32]));
    assert_eq!(file.values(&fused).expect("there"), transposed);
    assert_eq!(file.values(&table).expect("there"), matrix(Format::F16, 32).values());
    for part in file.matrices(&fused).expect("there") {
        let start = part.panels().as_ptr() as usize - file.as_ptr() as usize;
        assert!(start < file.len() && start.is_multiple_of(64), "not copied, and aligned");
    }
    assert!(file.table(&fused).is_err() && file.matrices(&table).is_err());
    assert!(file.only([&fused, &table, &bias]).is_ok() && file.only([&fused, &table]).is_err());
}

#[test]
fn a_damaged_file_is_an_error() {
    let ([fused, table, bias], whole) = file();
    for place in 0..whole.len() - whole.tensors.values().map(|it| it.bytes.len()).sum::<usize>() {
        let mut bytes = whole.to_vec();
        bytes[place] ^= 1;
        let Ok(file) = WeightFile::new(bytes.into()) else { continue };
        let is_same = |spec| file.values(spec).is_ok_and(|it| Some(it) == whole.values(spec).ok());
        let is_read = file.matrices(&fused).is_ok() && file.table(&table).is_ok();
        // Q4_0 and Q4_1 can need the same room. Only the hash of the file tells them apart.
        assert!(
            !is_read
                || file.formats() != whole.formats()
                || file.values(&bias).is_err()
                || [&fused, &table, &bias].into_iter().all(is_same),
            "{place}"
        );
    }
    // Every scale and every float of these bytes is NaN.
    for format in Format::ALL {
        let (numbers, size) = format.block();
        let mut rows = vec![0; 20 * 256 / numbers * size];
        assert_eq!(
            check_finite(&Matrix::from_rows(format, [20, 256], &rows).expect("whole")),
            Ok(())
        );
        let last = rows.len() - size;
        rows[last..].fill(0xff);
        let matrix = Matrix::from_rows(format, [20, 256], &rows).expect("whole");
        assert_eq!(check_finite(&matrix), Err("holds NaN".into()), "{format}");
    }
}
