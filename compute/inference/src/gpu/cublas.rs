//! Products with bf16 weights through cuBLASLt, with the same bits for any number of rows.
//!
//! cuBLASLt does not promise that. But if no sum is split among thread blocks, its kernels for
//! tensor cores add the same terms in the same order. So the rows are padded to one of a few
//! counts, and each count is compared with the smallest before its first use.
//!
//! The fewest rows go unpadded to `thin_product.cu`, which adds in that order too, and must pass
//! the same comparison.

use std::cell::RefCell;
use std::collections::HashMap;

use cuda::{Buffer, Epilogue, Grid, Matrix, Source, Summation};
use half::bf16;

use super::product::MatmulOutput;

/// The rows of a product are a multiple of this. Up to here, reading the weight takes most of the
/// time. With 48 rows or fewer, cuBLASLt's unsplit kernel for 14,336 inputs is eight times slower.
const MIN_ROWS: usize = 128;
/// A weight uses cuBLASLt only if this many rows give the same bits as the fewest.
const TRIAL_ROWS: usize = 256;
/// For smaller weights, such as those of the check at the start, cuBLASLt often adds in another
/// order, and every kernel is fast.
const MIN_REPORTED_WEIGHTS: usize = 1 << 16;

pub(super) static THIN_SOURCE: Source = cuda::source!("thin_product.cu");
/// The kernels of `thin_product.cu`, each with the most rows that it takes.
const THIN_KERNELS: [(&str, usize); 2] = [("thin_product_2", 2), ("thin_product_8", 8)];
/// The outputs and the threads of a block. These must match `thin_product.cu`.
const THIN_OUTPUTS: usize = 16;
const THIN_THREADS: usize = 96;

fn find_thin_kernel(rows: usize) -> Option<&'static str> {
    THIN_KERNELS.iter().find(|(_, max_rows)| rows <= *max_rows).map(|(name, _)| *name)
}

/// Returns the most rows that a product reads and writes for `rows` tokens.
pub(super) fn padded_rows(rows: usize) -> usize {
    rows.next_multiple_of(MIN_ROWS)
}

/// All that the choice of a kernel can depend on: the rows, inputs and outputs, and whether there
/// is a bias and an addend.
type ProductKind = ([usize; 3], [bool; 2]);

pub(super) struct CublasProducts {
    /// Has the kernels for the comparison.
    source: &'static Source,
    /// Whether each kind of product gives the bits of [`MIN_ROWS`] rows.
    is_invariant: RefCell<HashMap<ProductKind, bool>>,
}

impl CublasProducts {
    pub(super) fn new(source: &'static Source) -> Self {
        Self { source, is_invariant: RefCell::default() }
    }

    /// Returns whether cuBLASLt suits a weight of `[inputs, outputs]`.
    pub(super) fn accepts(&self, weight: &Matrix<bf16>) -> bool {
        weight.gpu().load(&THIN_SOURCE).unwrap_or_else(|error| error.raise());
        self.is_invariant(weight, TRIAL_ROWS, false, false)
    }

    /// Multiplies `count` rows. `x` and the output have room for [`padded_rows`].
    pub(super) fn multiply(
        &self,
        x: &Buffer<bf16>,
        count: usize,
        weight: &Matrix<bf16>,
        &MatmulOutput { out, bias, accumulate, .. }: &MatmulOutput<'_>,
    ) {
        let [inputs, outputs] = weight.shape();
        let mut first = 0;
        while first < count {
            // A count whose bits differ is replaced by smaller ones.
            let room = padded_rows(count) - first;
            let smaller = (MIN_ROWS.ilog2()..=room.ilog2()).rev().map(|power| 1 << power);
            let unpadded = find_thin_kernel(count).map(|_| count);
            let mut counts = unpadded.into_iter().chain([room]).chain(smaller);
            let rows =
                counts.find(|rows| self.is_invariant(weight, *rows, bias.is_some(), accumulate));

            let end = first + rows.unwrap_or(MIN_ROWS);
            let x = x.view(first * inputs..end * inputs);
            product(x, weight, &out.view(first * outputs..end * outputs), bias, accumulate);
            first = end;
        }
    }

    fn is_invariant(
        &self,
        weight: &Matrix<bf16>,
        rows: usize,
        has_bias: bool,
        accumulate: bool,
    ) -> bool {
        let [inputs, outputs] = weight.shape();
        let gpu = weight.gpu();
        let equal_rows = |rows: usize, width: usize| {
            let values = gpu.alloc_uninit::<bf16>(rows * width);
            let grid = Grid::elementwise(values.len());
            gpu.launch(self.source, "serve_probe", grid, &[&values, &width, &values.len()]);
            values
        };
        let multiply_equal_rows = |rows: usize| {
            // Two bf16 values form a finite f32.
            let out = equal_rows(rows, 2 * outputs).cast();
            // A bias of zeros, or one that equals the addend, would hide the order of the two.
            let bias = has_bias
                .then(|| equal_rows(1, 4 * outputs).cast::<f32>().view(outputs..2 * outputs));
            product(equal_rows(rows, inputs), weight, &out, bias.as_ref(), accumulate);
            out.cast::<u32>()
        };
        let compare = || {
            let [expected, actual] = [MIN_ROWS, rows].map(multiply_equal_rows);
            let differs = gpu.zeros::<u32>(1);
            #[rustfmt::skip]
            gpu.launch(self.source, "serve_compare", Grid::elementwise(actual.len()), &[
                &differs, &actual, &expected, &outputs, &actual.len(),
            ]);
            differs.read() == [0]
        };

        let kind = ([rows, inputs, outputs], [has_bias, accumulate]);
        *self.is_invariant.borrow_mut().entry(kind).or_insert_with(|| {
            let reason = match cuda::catch(compare) {
                Ok(true) => return true,
                Ok(false) => format!("its bits differ from cuBLASLt's for {MIN_ROWS} rows"),
                // cuBLASLt has no such kernel. If the GPU has failed, the next call fails too.
                Err(cuda::Error::Failed { call, message }) => format!("{call} failed: {message}"),
                Err(error) => error.raise(),
            };
            let kernel = find_thin_kernel(rows).unwrap_or("cuBLASLt's kernel");
            if inputs * outputs >= MIN_REPORTED_WEIGHTS {
                tracing::warn!(
                    "a slower product replaces {kernel} for {rows} × {inputs} × {outputs}: {reason}"
                );
            }
            false
        })
    }
}

fn product(
    x: Buffer<bf16>,
    weight: &Matrix<bf16>,
    out: &Buffer,
    bias: Option<&Buffer>,
    accumulate: bool,
) {
    let [inputs, outputs] = weight.shape();
    let rows = x.len() / inputs;
    if let Some(name) = find_thin_kernel(rows) {
        let grid = Grid::new(outputs.div_ceil(THIN_OUTPUTS), THIN_THREADS);
        #[rustfmt::skip]
        out.gpu().launch_overlapping(&THIN_SOURCE, name, grid, &[
            out, &x, weight.values(), &bias.cloned(), &rows, &inputs, &outputs, &accumulate,
        ]);
        return;
    }

    let epilogue = Epilogue { addend: accumulate.then(|| out.clone()), bias: bias.cloned() };
    let factors = [&Matrix::new(x, inputs), weight];
    let matrix = Matrix::new(out.clone(), outputs);
    out.gpu().matmul_summing(factors, &matrix, epilogue, Summation::Unsplit);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random_model::DeterministicRng;

    #[test]
    fn thin_kernels_give_the_bits_of_cublas() {
        let gpu = cuda::testing::mock_gpu();
        let mut rng = DeterministicRng::default();
        // The last block and the last chunk are partial, and the chunks go around the ring.
        let [inputs, outputs] = [1568, 24];
        let [x, weight] = [MIN_ROWS, outputs].map(|rows| {
            let values = rng.next_floats(rows * inputs).into_iter().map(bf16::from_f32);
            gpu.upload(&values.collect::<Vec<_>>())
        });
        let weight = Matrix::new(weight, inputs).transposed();
        let bias = gpu.upload(&rng.next_floats(outputs));
        let addend = rng.next_floats(MIN_ROWS * outputs);
        let products = CublasProducts::new(&crate::gpu::network::SOURCES[1]);

        for (bias, accumulate) in [(None, false), (Some(&bias), true)] {
            let multiply = |rows: usize| {
                let out = gpu.upload(&addend[..rows * outputs]);
                product(x.view(0..rows * inputs), &weight, &out, bias, accumulate);
                out.cast::<u32>().read()
            };
            let expected = multiply(MIN_ROWS);
            for rows in [1, 2, 3, 8] {
                assert_eq!(multiply(rows), expected[..rows * outputs], "{rows} rows");
                let is_accepted = products.is_invariant(&weight, rows, bias.is_some(), accumulate);
                assert!(is_accepted, "{rows} rows do not fall back to cuBLASLt");
            }
        }
    }
}
