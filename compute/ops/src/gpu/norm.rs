//! Layer norm and RMS norm.

use burn::backend::flex::FlexTensor;
use cuda::{Buffer, Gpu, Grid};

use super::sums::column_sums;
use super::{
    CheckCase, GpuValues, Kernels, PackedSources, packed, to_compute_values, to_f32_buffer,
    wrap_tensor,
};
use crate::fused::FusedOp;

pub(super) const SOURCE: PackedSources = packed!("norm.cu");

/// The most threads of a block. A multiprocessor has the registers for this many in the backward
/// pass.
const MAX_THREADS: usize = 512;
/// Rows per thread block in the forward pass, which loads them all at once. Must match `norm.cu`.
const FORWARD_ROWS: usize = 3;
/// The fewest rows per thread block in the backward pass, where each block writes partial sums.
const MIN_BACKWARD_ROWS: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct GpuNorm {
    pub gpu: Gpu,
    /// True for layer norm, false for RMS norm.
    pub subtract_mean: bool,
    pub epsilon: f32,
}

#[derive(Clone, Debug)]
pub(crate) struct NormState {
    x: Buffer,
    weight: Buffer,
    /// The offset and scale that normalise each row.
    statistics: Option<Buffer>,
    /// The gradient that `x` has already received, which the backward kernel adds to its result.
    accumulated_gradient: Option<FlexTensor>,
}

/// Returns a grid with a thread for each pack of columns, and a block for every `block_rows` rows.
fn grid(kernels: Kernels, [rows, width]: [usize; 2], block_rows: usize) -> Grid {
    let blocks_per_row = width.div_ceil(MAX_THREADS * kernels.pack_len);
    let threads = kernels.threads(width.div_ceil(blocks_per_row), MAX_THREADS);
    Grid { blocks: [rows.div_ceil(block_rows), blocks_per_row, 1], threads }
}

/// The inputs are `x`, the weight and an optional bias.
impl<const N: usize> FusedOp<N> for GpuNorm {
    type Saved = NormState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        save_for_backward: bool,
    ) -> (FlexTensor, NormState) {
        let Self { gpu, subtract_mean, epsilon } = *self;
        let [x, weight] = [0, 1].map(|input| to_f32_buffer(gpu, &inputs[input]));
        let bias = inputs.get(2).map(|bias| to_f32_buffer(gpu, bias));
        let rows = x.len() / weight.len();
        let width = weight.len();

        let out = GpuValues::uninit(gpu, x.len());
        let statistics = save_for_backward.then(|| gpu.alloc_uninit(2 * rows));
        let kernels = out.kernels(&SOURCE, &[width]);
        #[rustfmt::skip]
        kernels.launch("normalise", grid(kernels, [rows, width], FORWARD_ROWS), &[
            &out, &statistics, &x, &weight, &bias, &subtract_mean, &epsilon, &rows, &width,
        ]);
        (
            wrap_tensor(&[rows, width], out),
            NormState { x, weight, statistics, accumulated_gradient: None },
        )
    }

    fn backward(
        &self,
        saved: NormState,
        gradient: FlexTensor,
        _: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let Self { gpu, subtract_mean, .. } = self.clone();
        let NormState { x, weight, statistics, accumulated_gradient } = saved;
        let rows = x.len() / weight.len();
        let width = weight.len();
        let upstream = to_compute_values(gpu, &gradient);
        let accumulated_gradient =
            accumulated_gradient.map(|previous| to_f32_buffer(gpu, &previous));

        // Use as many blocks as the GPU runs at once, because more would write more partial sums.
        let kernels = upstream.kernels(&SOURCE, &[width]);
        let Grid { blocks: [_, blocks_per_row, _], threads } = grid(kernels, [rows, width], 1);
        let resident_blocks = gpu.properties().multiprocessors as usize * (MAX_THREADS / threads);
        let block_rows = (rows * blocks_per_row).div_ceil(resident_blocks).max(MIN_BACKWARD_ROWS);
        let grid = grid(kernels, [rows, width], block_rows);

        // One gradient of `width` values for the weight, and another for the bias if there is one.
        let has_bias = N == 3;
        let columns = (N - 1) * width;
        let partial_sums = gpu.alloc_uninit(grid.blocks[0] * columns);
        let dx = gpu.alloc_uninit::<f32>(x.len());
        // The products of the previous residual branch read this gradient next.
        let rounded_dx = upstream.is_bf16().then(|| gpu.alloc_uninit(x.len()));
        let rounded_values = rounded_dx.clone().map(GpuValues::Bf16);
        #[rustfmt::skip]
        kernels.launch("normalise_backward", grid, &[
            &dx, &rounded_values, &partial_sums, &upstream, &accumulated_gradient, &x, &weight, &statistics,
            &subtract_mean, &has_bias, &rows, &width, &block_rows,
        ]);
        let dx = match rounded_dx {
            Some(rounded_dx) => GpuValues::F32WithBf16Copy(dx, rounded_dx),
            None => dx.into(),
        };

        let sums = column_sums(&partial_sums, columns);
        std::array::from_fn(|input| {
            Some(match input {
                0 => wrap_tensor(&[rows, width], dx.clone()),
                _ => wrap_tensor(&[width], sums.view((input - 1) * width..input * width)),
            })
        })
    }

    fn accumulated_gradient(saved: &mut NormState) -> Option<&mut Option<FlexTensor>> {
        Some(&mut saved.accumulated_gradient)
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let cases_for_shape = |[rows, width]: [usize; 2]| {
        let sizes = format!("{rows} × {width}");
        let lengths = [rows * width, width, width];
        [
            CheckCase::new(format!("layer norm, {sizes}"), &lengths, move |inputs| {
                let x = inputs[0].clone().reshape([rows, width]);
                crate::layer_norm(x, inputs[1].clone(), inputs[2].clone(), crate::Stack::SINGLE)
            }),
            CheckCase::new(format!("RMS norm, {sizes}"), &lengths[..2], move |inputs| {
                crate::rms_norm(
                    inputs[0].clone().reshape([rows, width]),
                    inputs[1].clone(),
                    1e-2,
                    crate::Stack::SINGLE,
                )
            }),
        ]
    };

    let heads = crate::HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 6 };
    let head_norm_case =
        CheckCase::new("RMS norms of heads", &[5 * heads.qkv_width(), 6, 6], move |inputs| {
            let qkv = inputs[0].clone().reshape([5, heads.qkv_width()]);
            let weights = [inputs[1].clone(), inputs[2].clone()];
            crate::head_norms(
                qkv,
                heads,
                weights,
                1e-2,
                &crate::TensorGroup::single_rank(),
                crate::Stack::SINGLE,
            )
        });

    [[37, 13], [18, 152], [1, 1101], [2, 4104]]
        .into_iter()
        .flat_map(cases_for_shape)
        .chain([head_norm_case])
        .map(CheckCase::with_bf16)
        .collect()
}
