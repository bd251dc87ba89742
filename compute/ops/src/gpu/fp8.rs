//! A dense layer's three matrix products in FP8 (Micikevicius et al. 2022).
//!
//! Activations and weights are in E4M3, and gradients in E5M2. A matrix has one scale, from its
//! own largest value. No scale outlives a microbatch, so results do not depend on the ranks, and
//! checkpoints need no more state. The tensor cores read both factors along the summed dimension,
//! so a matrix that is part of two products is written in two layouts.

use cuda::{Buffer, Element, Epilogue, Fp8Format, Gpu, Grid, Matrix, Precision, Source, Summation};
use half::bf16;

use super::{GpuValues, PACK_LEN};

pub(super) const SOURCE: Source = cuda::source!("fp8.cu");

/// cuBLASLt needs rows of a multiple of this many bytes.
const ROW_ALIGNMENT: usize = 16;
/// Must match `fp8.cu`, as must the next constant.
const TILE_SIDE: usize = 128;
const THREADS: usize = 256;
/// Thread blocks per multiprocessor that search for the largest value.
const SEARCH_BLOCKS: usize = 4;

/// Returns whether a layer with these widths multiplies in FP8 on this GPU.
pub(super) fn applies_to(gpu: Gpu, widths: [usize; 2]) -> bool {
    gpu.precision() == Precision::Fp8 && widths.iter().all(|it| it.is_multiple_of(ROW_ALIGNMENT))
}

/// The quantised matrices that a layer's backward pass multiplies.
#[derive(Clone, Debug)]
pub(super) struct Fp8Products {
    /// `[inputs, rows]`.
    x_transposed: Option<Matrix<u8>>,
    weight_magnitudes: Buffer,
    /// The gradient of the result, and its transpose.
    gradient: [Option<Matrix<u8>>; 2],
}

/// The quantised input and weight of a layer's forward product.
pub(super) struct Fp8Factors {
    x: Option<Matrix<u8>>,
    weight_transposed: Option<Matrix<u8>>,
}

/// A few values whose largest magnitude is that of a whole matrix. The kernel that computes the
/// matrix writes them, which saves a pass over it.
pub(super) type Magnitudes = Buffer<bf16>;

impl Fp8Factors {
    /// Computes `out = x · weight`, plus the epilogue's terms.
    pub(super) fn multiply<T: Element>(&self, out: &Buffer<T>, epilogue: Epilogue<T>) {
        multiply([&self.x, &self.weight_transposed], out, epilogue, Summation::Fast);
    }
}

impl Fp8Products {
    /// Quantises a layer's input, and its weight of `[inputs, outputs]`.
    pub(super) fn new(
        [x, weight]: [GpuValues; 2],
        x_magnitudes: Option<Magnitudes>,
        [inputs, outputs]: [usize; 2],
        save_for_backward: bool,
    ) -> (Self, Fp8Factors) {
        let [x, weight] = [x, weight].map(to_aligned_bf16);
        let x_magnitudes = magnitudes(x_magnitudes.as_ref().unwrap_or(&x));
        let [x, x_transposed] =
            quantise(&x, inputs, &x_magnitudes, Fp8Format::E4M3, [true, save_for_backward]);
        let weight_magnitudes = magnitudes(&weight);
        let [_, weight_transposed] =
            quantise(&weight, outputs, &weight_magnitudes, Fp8Format::E4M3, [false, true]);

        let products = Self { x_transposed, weight_magnitudes, gradient: [None, None] };
        (products, Fp8Factors { x, weight_transposed })
    }

    /// Starts the backward pass with the gradient of the result.
    pub(super) fn set_gradient(
        &mut self,
        gradient: GpuValues,
        gradient_magnitudes: Option<Magnitudes>,
        outputs: usize,
    ) {
        let gradient = to_aligned_bf16(gradient);
        let largest = magnitudes(gradient_magnitudes.as_ref().unwrap_or(&gradient));
        self.gradient = quantise(&gradient, outputs, &largest, Fp8Format::E5M2, [true; 2]);
    }

    pub(super) fn input_gradient(
        &self,
        weight: GpuValues,
        [rows, inputs, outputs]: [usize; 3],
    ) -> GpuValues {
        let weight = to_aligned_bf16(weight);
        let out = weight.gpu().alloc_uninit::<bf16>(rows * inputs);
        let [weight, _] =
            quantise(&weight, outputs, &self.weight_magnitudes, Fp8Format::E4M3, [true, false]);
        multiply([&self.gradient[0], &weight], &out, Epilogue::NONE, Summation::Split);
        out.into()
    }

    /// Returns the weight's gradient of `len` values, added to `sum`.
    pub(super) fn weight_gradient(&self, sum: Option<Buffer>, len: usize) -> Buffer {
        let addend = sum.map(Buffer::into_unique);
        let out = addend.clone().unwrap_or_else(|| self.weight_magnitudes.gpu().alloc_uninit(len));
        let epilogue = Epilogue { addend, bias: None };
        multiply([&self.x_transposed, &self.gradient[1]], &out, epilogue, Summation::Split);
        out
    }
}

fn to_aligned_bf16(values: GpuValues) -> Buffer<bf16> {
    values.into_bf16().into_aligned()
}

/// Returns the largest magnitude in each of a few parts of `values`.
fn magnitudes(values: &Buffer<bf16>) -> Buffer {
    let gpu = values.gpu();
    let packs = values.len() / PACK_LEN;
    let max_blocks = SEARCH_BLOCKS * gpu.properties().multiprocessors as usize;
    let out = gpu.alloc_uninit(packs.div_ceil(8 * THREADS).min(max_blocks));
    let grid = Grid::new(out.len(), THREADS);
    gpu.launch(&SOURCE, "largest_magnitudes", grid, &[&out, values, &packs]);
    out
}

/// Returns a matrix in FP8 and its transpose, each if it is wanted.
fn quantise(
    values: &Buffer<bf16>,
    columns: usize,
    magnitudes: &Buffer,
    format: Fp8Format,
    [wants_straight, wants_transposed]: [bool; 2],
) -> [Option<Matrix<u8>>; 2] {
    let gpu = values.gpu();
    let rows = values.len() / columns;
    let padded_rows = rows.next_multiple_of(ROW_ALIGNMENT);
    let straight = wants_straight.then(|| gpu.alloc_uninit::<u8>(rows * columns));
    let transposed = wants_transposed.then(|| gpu.alloc_uninit::<u8>(padded_rows * columns));
    let scale = gpu.alloc_uninit::<f32>(1);

    let name = if format == Fp8Format::E4M3 { "quantise_e4m3" } else { "quantise_e5m2" };
    let grid = Grid::new(rows.div_ceil(TILE_SIDE) * columns.div_ceil(TILE_SIDE), THREADS);
    #[rustfmt::skip]
    gpu.launch(&SOURCE, name, grid, &[
        &straight, &transposed, &scale, values, magnitudes, &magnitudes.len(), &rows, &padded_rows, &columns,
    ]);
    [(straight, columns), (transposed, padded_rows)]
        .map(|(bytes, row_len)| Some(Matrix::fp8(bytes?, row_len, format, scale.clone())))
}

/// Computes `out = left · rightᵀ`, plus the epilogue's terms.
fn multiply<T: Element>(
    factors: [&Option<Matrix<u8>>; 2],
    out: &Buffer<T>,
    epilogue: Epilogue<T>,
    summation: Summation,
) {
    let [left, right] = factors.map(|it| it.clone().expect("an earlier pass has quantised it"));
    let matrix = Matrix::new(out.clone(), right.shape()[0]);
    out.gpu().matmul_summing([&left, &right.transposed()], &matrix, epilogue, summation);
}
