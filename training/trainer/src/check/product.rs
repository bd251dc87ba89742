//! Benchmarks matrix multiplication on small integers, whose results are exact in every precision
//! and summation order.

use std::time::{Duration, Instant};

use cuda::{Buffer, Element, Gpu, Matrix, Precision};
use serde::{Deserialize, Serialize};

use super::{CheckEvent, CheckResult, PRECISIONS, emit_event, supported_precisions};

/// The smallest and largest matrix dimension. Even with the largest, sums stay far below 2^24, so
/// f32 holds them exactly.
pub(crate) const MIN_SIDE: usize = 64;
const MAX_SIDE: usize = 8192;
/// Limits how many multiplications of one size are timed together.
const MAX_REPEATS: f64 = 50.0;

/// The speed of the largest product that was measured in one precision.
#[derive(Debug, Serialize, Deserialize)]
pub struct MatmulSpeed {
    /// The name of the precision.
    pub precision: String,
    /// Rows and columns of the matrices.
    pub side: usize,
    /// 10^12 operations per second, counting a multiply-add as two.
    pub tflops: f64,
}

/// A square matrix times its transpose, as a dense layer computes it.
pub(crate) struct MatmulBenchmark {
    side: usize,
    values: Vec<f32>,
    out: Buffer,
    enqueue: Box<dyn Fn()>,
}

impl MatmulBenchmark {
    pub(crate) fn new(gpu: Gpu, precision: Precision, side: usize) -> Self {
        fn enqueue<T: Element>(values: &[T], side: usize, out: Buffer) -> Box<dyn Fn()> {
            let left = Matrix::new(out.gpu().upload(values), side);
            let right = left.clone().transposed();
            Box::new(move || out.gpu().matmul([&left, &right], &out, false))
        }

        // Use pseudorandom values from -8 to 7. Zeros would overstate the speed, because the GPU
        // would draw less power and run at a higher clock.
        let value =
            |index: u64| ((index * index).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) as f32 - 8.0;
        let values: Vec<f32> = (0..(side * side) as u64).map(value).collect();
        let out = gpu.zeros(side * side);

        gpu.set_precision(precision);
        let enqueue = match precision {
            Precision::Bf16 => {
                let bf16_values: Vec<half::bf16> =
                    values.iter().map(|it| half::bf16::from_f32(*it)).collect();
                enqueue(&bf16_values, side, out.clone())
            }
            _ => enqueue(&values, side, out.clone()),
        };
        Self { side, values, out, enqueue }
    }

    /// Runs the multiplication `repeats` times, and returns the mean time in seconds.
    pub(crate) fn run(&self, repeats: u32) -> f64 {
        let gpu = self.out.gpu();
        gpu.wait();
        let started_at = Instant::now();
        (0..repeats).for_each(|_| (self.enqueue)());
        gpu.wait();
        started_at.elapsed().as_secs_f64() / f64::from(repeats)
    }

    /// Compares the result with the CPU's: fully for the smallest size, otherwise one element per
    /// row and column.
    pub(crate) fn verify(&self) -> Result<(), String> {
        let side = self.side;
        let output = self.out.read();
        let row = |index: usize| &self.values[index * side..][..side];
        let checks_per_row = if side == MIN_SIDE { side } else { 1 };

        for (i, j) in
            (0..side).flat_map(|i| (0..checks_per_row).map(move |j| (i, (i * 37 + j) % side)))
        {
            let expected: f32 = row(i).iter().zip(row(j)).map(|(a, b)| a * b).sum();
            let actual = output[i * side + j];
            if actual != expected {
                return Err(format!(
                    "a matrix product has {actual} in row {i} and column {j}, expected {expected}: it computes incorrect results"
                ));
            }
        }
        Ok(())
    }
}

/// Measures each precision, doubling the matrix dimension while time and memory allow.
pub(super) fn measure(gpu: Gpu, time_budget: Duration) -> CheckResult {
    let time_budget = time_budget.as_secs_f64() / PRECISIONS.len() as f64;
    let free_bytes = gpu.memory_info().0;
    for (precision, name) in supported_precisions(gpu) {
        let mut side = MIN_SIDE;
        let mut spent_seconds = 0.0;
        let seconds = loop {
            emit_event(&CheckEvent::Started(format!(
                "a matrix product of {side} x {side} in {name}"
            )));
            let product = MatmulBenchmark::new(gpu, precision, side);
            // The first run loads the cuBLAS kernel.
            product.run(1);
            let repeats = (time_budget / 8.0 / product.run(1)).clamp(1.0, MAX_REPEATS).floor();
            let seconds = product.run(repeats as u32);
            product.verify()?;

            spent_seconds += seconds * (repeats + 2.0);
            // Doubling the side makes a run 8 times as long, and each size runs at least 3 times
            // (hence 24). The two f32 matrices then have 4 times as many elements (hence 32 bytes).
            if side == MAX_SIDE
                || spent_seconds + 24.0 * seconds > time_budget
                || 32 * side * side > free_bytes / 2
            {
                break seconds;
            }
            side *= 2;
        };

        let tflops = 2.0 * (side as f64).powi(3) / seconds / 1e12;
        emit_event(&CheckEvent::Speed(MatmulSpeed { precision: name.into(), side, tflops }));
    }
    Ok(())
}
