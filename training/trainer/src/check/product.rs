//! Matrix products of small whole numbers, which are exact in every precision and in any order of the sums.

use std::time::{Duration, Instant};

use cuda::{Buffer, Element, Gpu, Matrix, Precision};
use serde::{Deserialize, Serialize};

use super::{Finding, Outcome, PRECISIONS, precisions, say};

/// Rows and columns of the first product and of the largest, whose sums stay far below 2^24.
pub(crate) const SIDE_MIN: usize = 64;
const SIDE_MAX: usize = 8192;
/// Products of one size that are measured together, at most.
const REPEATS_MAX: f64 = 50.0;

/// The speed of the largest product that was measured in one precision.
#[derive(Debug, Serialize, Deserialize)]
pub struct Speed {
    /// The name of the precision.
    pub precision: String,
    /// Rows and columns of the matrices.
    pub side: usize,
    /// 10^12 operations per second; a product and a sum are two.
    pub tflops: f64,
}

/// A square matrix times its transpose, as a dense layer computes it.
pub(crate) struct Product {
    side: usize,
    values: Vec<f32>,
    out: Buffer,
    enqueue: Box<dyn Fn()>,
}

impl Product {
    pub(crate) fn new(gpu: Gpu, precision: Precision, side: usize) -> Self {
        fn enqueue<T: Element>(values: &[T], side: usize, out: Buffer) -> Box<dyn Fn()> {
            let left = Matrix::new(out.gpu().upload(values), side);
            let right = left.clone().transposed();
            Box::new(move || out.gpu().multiply([&left, &right], &out, false))
        }
        // From -8 to 7, without a pattern: a GPU multiplies zeros with less power, and so at a higher clock.
        let value =
            |index: u64| ((index * index).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60) as f32 - 8.0;
        let values: Vec<f32> = (0..(side * side) as u64).map(value).collect();
        let out = gpu.zeros(side * side);
        gpu.set_precision(precision);
        let enqueue = match precision {
            Precision::Bf16 => {
                let short: Vec<half::bf16> =
                    values.iter().map(|it| half::bf16::from_f32(*it)).collect();
                enqueue(&short, side, out.clone())
            }
            _ => enqueue(&values, side, out.clone()),
        };
        Self { side, values, out, enqueue }
    }

    /// Computes it so many times, and returns the seconds of one.
    pub(crate) fn run(&self, times: u32) -> f64 {
        let gpu = self.out.gpu();
        gpu.wait();
        let begun = Instant::now();
        (0..times).for_each(|_| (self.enqueue)());
        gpu.wait();
        begun.elapsed().as_secs_f64() / f64::from(times)
    }

    /// Compares it with the processor: all of the smallest product, and an element in each row and column of a larger one.
    pub(crate) fn verify(&self) -> Result<(), String> {
        let (side, found) = (self.side, self.out.read());
        let row = |index: usize| &self.values[index * side..][..side];
        let per_row = if side == SIDE_MIN { side } else { 1 };
        for (i, j) in (0..side).flat_map(|i| (0..per_row).map(move |j| (i, (i * 37 + j) % side))) {
            let expected: f32 = row(i).iter().zip(row(j)).map(|(a, b)| a * b).sum();
            let found = found[i * side + j];
            if found != expected {
                return Err(format!(
                    "a matrix product has {found} in row {i} and column {j}, expected {expected}: it computes wrongly"
                ));
            }
        }
        Ok(())
    }
}

/// Doubles the side while the next product fits into the time and into the memory.
pub(super) fn measure(gpu: Gpu, time: Duration) -> Outcome {
    let (time, free) = (time.as_secs_f64() / PRECISIONS.len() as f64, gpu.memory().0);
    for (precision, name) in precisions(gpu) {
        let (mut side, mut spent) = (SIDE_MIN, 0.0);
        let seconds = loop {
            say(&Finding::Begun(format!("a product of {side} x {side} in {name}")));
            let product = Product::new(gpu, precision, side);
            // The first one loads cuBLAS's kernel.
            product.run(1);
            let repeats = (time / 8.0 / product.run(1)).clamp(1.0, REPEATS_MAX).floor();
            let seconds = product.run(repeats as u32);
            product.verify()?;
            spent += seconds * (repeats + 2.0);
            // The next one takes 8 times as long, at least 3 times, and has two matrices of 16 bytes for each element.
            if side == SIDE_MAX || spent + 24.0 * seconds > time || 32 * side * side > free / 2 {
                break seconds;
            }
            side *= 2;
        };
        let tflops = 2.0 * (side as f64).powi(3) / seconds / 1e12;
        say(&Finding::Speed(Speed { precision: name.into(), side, tflops }));
    }
    Ok(())
}
