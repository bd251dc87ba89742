use std::slice::from_ref;

use super::product::multiply_with;
use super::*;
use crate::ThreadPool;

struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    fn next_floats(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| self.next_below(1 << 24) as f32 / (1 << 22) as f32 - 2.0).collect()
    }

    /// Generates rows in GGUF's layout. Quantised blocks are random bytes with valid scales.
    fn encoded_rows(&mut self, format: WeightFormat, [outputs, inputs]: [usize; 2]) -> Vec<u8> {
        if !format.is_quantised() {
            return format.encode(&self.next_floats(outputs * inputs)).unwrap();
        }

        let (block_len, block_bytes) = format.block_layout();
        let length = outputs * inputs / block_len * block_bytes;
        let mut bytes: Vec<u8> = (0..length).map(|_| self.next_below(256) as u8).collect();
        bytes
            .chunks_mut(block_bytes)
            .for_each(|block| set_scales(format, block, &self.next_floats(2)));
        bytes
    }
}

fn set_scales(format: WeightFormat, block: &mut [u8], scales: &[f32]) {
    let scale_range = match format {
        WeightFormat::Q8_0 | WeightFormat::Q4_0 | WeightFormat::Q5_0 => 0..2,
        WeightFormat::Q6_K => 208..210,
        _ => 0..4,
    };
    block[scale_range.clone()]
        .copy_from_slice(&WeightFormat::F16.encode(scales).unwrap()[..scale_range.len()]);
}

fn run_matmul(
    instruction_set: InstructionSet,
    pool: &ThreadPool,
    rows: &[f32],
    matrices: &[Matrix],
) -> Vec<f32> {
    let width: usize = matrices.iter().map(Matrix::outputs).sum();
    let mut out = vec![f32::NAN; rows.len() / matrices[0].inputs * width];
    multiply_with(instruction_set, pool, rows, matrices, &mut out);
    out
}

/// Compares one row's outputs with a naive dot product.
fn assert_matches_reference(matrix: &Matrix, row: &[f32], actual: &[f32]) {
    let quantised_row = row.chunks(32).flat_map(|block| {
        let max_abs = block.iter().fold(0.0, |max_abs, value| value.abs().max(max_abs));
        let quantise = move |value| f64::from(f32::round_ties_even(value * (127.0 / max_abs)));
        block.iter().map(move |&value| quantise(value) * f64::from(max_abs) / 127.0)
    });
    let quantised_row: Vec<f64> = quantised_row.collect();

    for (weights, &actual) in matrix.to_f32_vec().chunks(row.len()).zip(actual) {
        if matrix.format.is_quantised() {
            let terms = weights
                .iter()
                .zip(&quantised_row)
                .map(|(&weight, value)| f64::from(weight) * value);
            let sum = terms.clone().sum::<f64>();
            let magnitude = terms.map(f64::abs).sum::<f64>();
            assert!(
                (f64::from(actual) - sum).abs() <= 1e-6 * magnitude,
                "{matrix:?}: {actual}, not {sum}"
            );
        } else {
            let sum = weights
                .iter()
                .zip(row)
                .fold(0.0, |sum, (weight, &value)| weight.mul_add(value, sum));
            assert_eq!(actual, sum, "{matrix:?}");
        }
    }
}

#[test]
fn matmul_is_correct_and_bit_identical_across_batches_threads_and_instruction_sets() {
    let rng = &mut TestRng(1);
    let pools = [1, 2, 5].map(ThreadPool::new);
    for (index, format) in WeightFormat::ALL.into_iter().enumerate() {
        // The pairs are (rows, maximum inputs). They cover every number of rows that a kernel
        // handles at once, more rows than one task takes, and more inputs than fit in one
        // cache-sized pass.
        let multi_pass_inputs = if format.is_quantised() { 2304 } else { 1000 };
        let sizes = (1..15).map(|count| (count, 600)).chain([(200, 70), (96, multi_pass_inputs)]);
        for (row_count, max_inputs) in sizes {
            let unaligned_inputs =
                if row_count == 96 { max_inputs } else { 1 + rng.next_below(max_inputs) };
            let inputs = unaligned_inputs.next_multiple_of(format.block_layout().0);
            let other_formats = WeightFormat::ALL.into_iter().cycle().skip(index + row_count);
            let other_format = other_formats
                .into_iter()
                .find(|other_format| inputs.is_multiple_of(other_format.block_layout().0));
            let matrices = [format, other_format.unwrap()].map(|format| {
                let shape = [1 + rng.next_below(if row_count < 3 { 150 } else { 40 }), inputs];
                Matrix::from_rows(format, shape, &rng.encoded_rows(format, shape)).unwrap()
            });

            let rows = rng.next_floats(row_count * inputs);
            let mut unbatched_bits = Vec::new();
            for (position, row) in rows.chunks(inputs).enumerate() {
                for matrix in &matrices {
                    let actual =
                        run_matmul(InstructionSet::best(), &pools[0], row, from_ref(matrix));
                    if position == 0 {
                        assert_matches_reference(matrix, row, &actual);
                    }
                    unbatched_bits.extend(actual.into_iter().map(f32::to_bits));
                }
            }

            for instruction_set in InstructionSet::available() {
                let actual =
                    run_matmul(instruction_set, &pools[rng.next_below(3)], &rows, &matrices);
                let is_same =
                    actual.into_iter().map(f32::to_bits).eq(unbatched_bits.iter().copied());
                assert!(is_same, "{instruction_set:?}, {row_count} rows, {matrices:?}");
            }
        }
    }
}

#[test]
fn extreme_integers_do_not_overflow_and_nan_propagates() {
    let pool = ThreadPool::new(1);
    for format in WeightFormat::ALL.into_iter().filter(|format| format.is_quantised()) {
        let (block_len, block_bytes) = format.block_layout();
        for (byte, instruction_set) in InstructionSet::available().flat_map(|instruction_set| {
            [(255, instruction_set), (127, instruction_set), (128, instruction_set)]
        }) {
            let mut block = vec![byte; block_bytes];
            set_scales(format, &mut block, &[1.0, 0.5]);
            let matrix = [Matrix::from_rows(format, [1, block_len], &block).unwrap()];

            for mut row in [vec![1.0; block_len], vec![-1.0; block_len]] {
                assert_matches_reference(
                    &matrix[0],
                    &row,
                    &run_matmul(instruction_set, &pool, &row, &matrix),
                );
                for non_finite in [f32::NAN, f32::INFINITY] {
                    row[5] = non_finite;
                    assert!(!run_matmul(instruction_set, &pool, &row, &matrix)[0].is_finite());
                }
            }

            for tiny_value in [0.0, 1e-40] {
                assert_eq!(
                    run_matmul(instruction_set, &pool, &vec![tiny_value; block_len], &matrix),
                    [0.0]
                );
            }

            // Model import detects corrupt scales by multiplying with a row of zeros. Set the scale
            // to f16 infinity (0x7c00), which must then give NaN.
            block[if format == WeightFormat::Q6_K { 208 } else { 0 }..][..2]
                .copy_from_slice(&[0, 0x7c]);
            let corrupt_matrix = [Matrix::from_rows(format, [1, block_len], &block).unwrap()];
            assert!(
                run_matmul(instruction_set, &pool, &vec![0.0; block_len], &corrupt_matrix)[0]
                    .is_nan()
            );
        }
    }
}

/// Stored models depend on these bytes.
#[test]
fn panel_layout_is_stable_and_preserves_values() {
    let digests = WeightFormat::ALL.map(|format| {
        let shape = [19, 512];
        let rows = TestRng(2).encoded_rows(format, shape);
        let matrix = Matrix::from_rows(format, shape, &rows).unwrap();
        let values = format.decode(&rows);
        assert_eq!(matrix.to_f32_vec(), values);

        let mut row = [0.0; 512];
        matrix.read_row(17, &mut row);
        assert_eq!(row, values[17 * 512..][..512]);

        // An FNV-style hash.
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
fn from_columns_and_convert_match_from_rows() {
    let shape = [21, 64];
    let values = TestRng(3).next_floats(21 * 64);
    let columns: Vec<f32> =
        (0..21 * 64).map(|position| values[position % 21 * 64 + position / 21]).collect();
    let matrix = Matrix::from_columns(shape, &WeightFormat::F32.encode(&columns).unwrap()).unwrap();

    // For the formats that can be encoded: f32, f16, bf16, q8_0 and q4_0.
    let tolerances = [0.0, 0.0005, 0.004, 0.009, 0.251];
    for (format, tolerance) in WeightFormat::ALL.into_iter().zip(tolerances) {
        let expected = Matrix::from_rows(format, shape, &format.encode(&values).unwrap()).unwrap();
        assert_eq!(**matrix.convert(format).unwrap().panels(), **expected.panels());
        assert!(
            expected.to_f32_vec().iter().zip(&values).all(|(a, b)| (a - b).abs() <= tolerance),
            "{format}"
        );
    }
}

#[test]
fn invalid_shapes_and_out_of_range_weights_are_rejected() {
    let errors = [
        Matrix::packed_size(WeightFormat::Q4_K, [16, 576]).unwrap_err().to_string(),
        Matrix::packed_size(WeightFormat::F32, [0, 5]).unwrap_err().to_string(),
        Matrix::new(WeightFormat::Q4_0, [1, 32], vec![0; 18].into()).unwrap_err().to_string(),
        Matrix::from_columns([3, 2], &[0; 25]).unwrap_err().to_string(),
        WeightFormat::F16.encode(&[1e5]).unwrap_err().to_string(),
        WeightFormat::Q4_0.encode(&[f32::NAN; 32]).unwrap_err().to_string(),
        WeightFormat::Q5_0.encode(&[0.0; 32]).unwrap_err().to_string(),
    ];

    let expected = [
        "q4_k needs each row to have a multiple of 256 numbers, found 576",
        "a matrix cannot have the shape [0, 5]",
        "a matrix of shape [1, 32] in q4_0 needs 288 bytes, found 18",
        "a matrix of shape [3, 2] in f32 needs 24 bytes, found 25",
        "the weight 1e5 does not fit f16, whose maximum is 6.5504e4",
        "the weight NaN does not fit q4_0, whose maximum is 5.24032e5",
        "q5_0 is read-only: use f32, f16, bf16, q8_0 or q4_0",
    ];
    assert_eq!(errors, expected);
    assert!(Matrix::packed_size(WeightFormat::F32, [usize::MAX, 2]).is_err());
}
