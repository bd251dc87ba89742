//! Layer norm and RMS norm.

use burn::backend::flex::FlexTensor;
use cuda::{Buffer, Gpu, Grid};

use super::sums::column_sums;
use super::{
    CheckCase, GpuValues, TypedSources, to_compute_values, to_f32_buffer, typed, wrap_tensor,
};
use crate::fused::FusedOp;

pub(super) const SOURCE: TypedSources = typed!("norm.cu");

/// Rows per thread block in the backward pass. Must match `norm.cu`.
const ROWS_PER_BLOCK: usize = 16;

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

/// Returns a grid with one thread block per row and about four elements per thread.
pub(super) fn row_grid(rows: usize, width: usize) -> Grid {
    Grid::new(rows, width.div_ceil(4).next_multiple_of(32).min(512))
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
        out.launch(
            &SOURCE,
            "normalise",
            row_grid(rows, width),
            &[&out, &statistics, &x, &weight, &bias, &width, &subtract_mean, &epsilon],
        );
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
        let blocks = rows.div_ceil(ROWS_PER_BLOCK);
        // One gradient of `width` values for the weight, and another for the bias if there is one.
        let columns = (N - 1) * width;
        let dx = gpu.alloc_uninit::<f32>(x.len());
        let partial_sums = gpu.alloc_uninit(blocks * columns);
        let upstream = to_compute_values(gpu, &gradient);
        let accumulated_gradient =
            accumulated_gradient.map(|previous| to_f32_buffer(gpu, &previous));

        upstream.launch(
            &SOURCE,
            "normalise_backward",
            Grid::new(blocks, width.next_multiple_of(32).min(32 * ROWS_PER_BLOCK)),
            &[
                &dx,
                &partial_sums,
                &upstream,
                &accumulated_gradient,
                &x,
                &weight,
                &statistics,
                &rows,
                &width,
                &subtract_mean,
                // Whether there is a bias.
                &(N == 3),
            ],
        );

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

    [[37, 13], [18, 150], [1, 2101]]
        .into_iter()
        .flat_map(cases_for_shape)
        .chain([head_norm_case])
        .map(CheckCase::with_bf16)
        .collect()
}
