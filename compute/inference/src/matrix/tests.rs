use std::slice::from_ref;

use super::product::multiply_with;
use super::*;
use crate::Pool;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    fn numbers(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| self.below(1 << 24) as f32 / (1 << 22) as f32 - 2.0).collect()
    }

    /// Rows in GGUF's layout. Quantised ones have any bytes but for their scales.
    fn rows(&mut self, format: Format, [outputs, inputs]: [usize; 2]) -> Vec<u8> {
        if !format.is_quantised() {
            return format.encode(&self.numbers(outputs * inputs)).unwrap();
        }
        let (numbers, size) = format.block();
        let length = outputs * inputs / numbers * size;
        let mut bytes: Vec<u8> = (0..length).map(|_| self.below(256) as u8).collect();
        bytes.chunks_mut(size).for_each(|block| set_scales(format, block, &self.numbers(2)));
        bytes
    }
}

fn set_scales(format: Format, block: &mut [u8], scales: &[f32]) {
    let place = match format {
        Format::Q8_0 | Format::Q4_0 | Format::Q5_0 => 0..2,
        Format::Q6_K => 208..210,
        _ => 0..4,
    };
    block[place.clone()].copy_from_slice(&Format::F16.encode(scales).unwrap()[..place.len()]);
}

fn product(set: Instructions, pool: &Pool, rows: &[f32], matrices: &[Matrix]) -> Vec<f32> {
    let width: usize = matrices.iter().map(Matrix::outputs).sum();
    let mut out = vec![f32::NAN; rows.len() / matrices[0].inputs * width];
    multiply_with(set, pool, rows, matrices, &mut out);
    out
}

/// Compares the outputs for one row with plain sums.
fn check(matrix: &Matrix, row: &[f32], found: &[f32]) {
    let rounded = row.chunks(32).flat_map(|block| {
        let largest = block.iter().fold(0.0, |largest, value| value.abs().max(largest));
        let integer = move |value| f64::from(f32::round_ties_even(value * (127.0 / largest)));
        block.iter().map(move |&value| integer(value) * f64::from(largest) / 127.0)
    });
    let rounded: Vec<f64> = rounded.collect();
    for (weights, &found) in matrix.values().chunks(row.len()).zip(found) {
        if matrix.format.is_quantised() {
            let terms =
                weights.iter().zip(&rounded).map(|(&weight, value)| f64::from(weight) * value);
            let (sum, size) = (terms.clone().sum::<f64>(), terms.map(f64::abs).sum::<f64>());
            assert!(
                (f64::from(found) - sum).abs() <= 1e-6 * size,
                "{matrix:?}: {found}, not {sum}"
            );
        } else {
            let sum = weights
                .iter()
                .zip(row)
                .fold(0.0, |sum, (weight, &value)| weight.mul_add(value, sum));
            assert_eq!(found, sum, "{matrix:?}");
        }
    }
}

#[test]
fn products_are_right_and_have_the_same_bits_in_any_batch_on_any_threads_and_instructions() {
    let (random, pools) = (&mut Random(1), [1, 2, 5].map(Pool::new));
    for (index, format) in Format::ALL.into_iter().enumerate() {
        // Every height of a tile, several bands, and several passes.
        let long = if format.is_quantised() { 2304 } else { 1000 };
        let sizes = (1..15).map(|count| (count, 600)).chain([(200, 70), (96, long)]);
        for (count, most) in sizes {
            let least = if count == 96 { most } else { 1 + random.below(most) };
            let inputs = least.next_multiple_of(format.block().0);
            let others = Format::ALL.into_iter().cycle().skip(index + count);
            let other = others.into_iter().find(|other| inputs.is_multiple_of(other.block().0));
            let matrices = [format, other.unwrap()].map(|format| {
                let shape = [1 + random.below(if count < 3 { 150 } else { 40 }), inputs];
                Matrix::from_rows(format, shape, &random.rows(format, shape)).unwrap()
            });
            let (rows, mut alone) = (random.numbers(count * inputs), Vec::new());
            for (at, row) in rows.chunks(inputs).enumerate() {
                for matrix in &matrices {
                    let found = product(Instructions::best(), &pools[0], row, from_ref(matrix));
                    if at == 0 {
                        check(matrix, row, &found);
                    }
                    alone.extend(found.into_iter().map(f32::to_bits));
                }
            }
            for set in Instructions::available() {
                let found = product(set, &pools[random.below(3)], &rows, &matrices);
                let is_same = found.into_iter().map(f32::to_bits).eq(alone.iter().copied());
                assert!(is_same, "{set:?}, {count} rows, {matrices:?}");
            }
        }
    }
}

#[test]
fn the_largest_integers_do_not_overflow_and_nan_is_not_lost() {
    let pool = Pool::new(1);
    for format in Format::ALL.into_iter().filter(|format| format.is_quantised()) {
        let (numbers, size) = format.block();
        for (byte, set) in
            Instructions::available().flat_map(|set| [(255, set), (127, set), (128, set)])
        {
            let mut block = vec![byte; size];
            set_scales(format, &mut block, &[1.0, 0.5]);
            let matrix = [Matrix::from_rows(format, [1, numbers], &block).unwrap()];
            for mut row in [vec![1.0; numbers], vec![-1.0; numbers]] {
                check(&matrix[0], &row, &product(set, &pool, &row, &matrix));
                for bad in [f32::NAN, f32::INFINITY] {
                    row[5] = bad;
                    assert!(!product(set, &pool, &row, &matrix)[0].is_finite());
                }
            }
            for tiny in [0.0, 1e-40] {
                assert_eq!(product(set, &pool, &vec![tiny; numbers], &matrix), [0.0]);
            }
            // The import finds damaged scales with a row of zeros.
            block[if format == Format::Q6_K { 208 } else { 0 }..][..2].copy_from_slice(&[0, 0x7c]);
            let damaged = [Matrix::from_rows(format, [1, numbers], &block).unwrap()];
            assert!(product(set, &pool, &vec![0.0; numbers], &damaged)[0].is_nan());
        }
    }
}

/// Stored models depend on these bytes.
#[test]
fn panels_keep_their_layout_and_their_values() {
    let digests = Format::ALL.map(|format| {
        let shape = [19, 512];
        let rows = Random(2).rows(format, shape);
        let (matrix, values) =
            (Matrix::from_rows(format, shape, &rows).unwrap(), format.decode(&rows));
        assert_eq!(matrix.values(), values);
        let mut row = [0.0; 512];
        matrix.row(17, &mut row);
        assert_eq!(row, values[17 * 512..][..512]);
        let digest = |sum: u32, &byte| (sum ^ u32::from(byte)).wrapping_mul(16_777_619);
        matrix.panels().iter().fold(0, digest)
    });
    let expected = [
        0xff895dd2, 0x6def5dfa, 0x0d85619c, 0x4e292876, 0xac0a1c57, 0x65c78a76, 0x1c231d2f,
        0x7cc14782, 0xfd47155c, 0x136e096a, 0x70213fda,
    ];
    assert_eq!(digests, expected);
}

#[test]
fn columns_and_conversions_give_the_panels_of_rows() {
    let (shape, values) = ([21, 64], Random(3).numbers(21 * 64));
    let columns: Vec<f32> = (0..21 * 64).map(|at| values[at % 21 * 64 + at / 21]).collect();
    let matrix = Matrix::from_columns(shape, &Format::F32.encode(&columns).unwrap()).unwrap();
    let errors = [0.0, 0.0005, 0.004, 0.009, 0.251];
    for (format, error) in Format::ALL.into_iter().zip(errors) {
        let expected = Matrix::from_rows(format, shape, &format.encode(&values).unwrap()).unwrap();
        assert_eq!(**matrix.convert(format).unwrap().panels(), **expected.panels());
        assert!(
            expected.values().iter().zip(&values).all(|(a, b)| (a - b).abs() <= error),
            "{format}"
        );
    }
}

#[test]
fn wrong_shapes_and_weights_that_do_not_fit_are_refused() {
    let errors = [
        Matrix::size(Format::Q4_K, [16, 576]).unwrap_err().to_string(),
        Matrix::size(Format::F32, [0, 5]).unwrap_err().to_string(),
        Matrix::new(Format::Q4_0, [1, 32], vec![0; 18].into()).unwrap_err().to_string(),
        Matrix::from_columns([3, 2], &[0; 25]).unwrap_err().to_string(),
        Format::F16.encode(&[1e5]).unwrap_err().to_string(),
        Format::Q4_0.encode(&[f32::NAN; 32]).unwrap_err().to_string(),
        Format::Q5_0.encode(&[0.0; 32]).unwrap_err().to_string(),
    ];
    let expected = [
        "q4_k needs rows of a multiple of 256 numbers, found 576",
        "a matrix cannot have the shape [0, 5]",
        "a matrix of shape [1, 32] in q4_0 has 288 bytes, found 18",
        "a matrix of shape [3, 2] in f32 has 24 bytes, found 25",
        "the weight 1e5 does not fit f16, which ends at 6.5504e4",
        "the weight NaN does not fit q4_0, which ends at 5.24032e5",
        "q5_0 can only be read: use f32, f16, bf16, q8_0 or q4_0",
    ];
    assert_eq!(errors, expected);
    assert!(Matrix::size(Format::F32, [usize::MAX, 2]).is_err());
}
