//! Global average pooling on a GPU.

use burn::backend::flex::FlexTensor;
use cuda::{Gpu, Grid, Source};

use super::{CheckCase, to_f32_buffer, wrap_tensor};
use crate::fused::FusedOp;

pub(super) const SOURCE: Source = cuda::source!("pooling.cu");

/// Reduces `[batch, pixels · channels]` to `[batch, channels]`.
#[derive(Clone, Debug)]
pub(crate) struct MeanOverPixels {
    pub gpu: Gpu,
    pub pixels: usize,
    pub channels: usize,
}

impl FusedOp<1> for MeanOverPixels {
    type Saved = ();

    fn forward(&self, [x]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        let Self { gpu, pixels, channels } = *self;
        let x = to_f32_buffer(gpu, x);
        let len = x.len() / pixels;

        // There are few means, so each gets its own thread.
        let out = gpu.alloc_uninit::<f32>(len);
        let grid = Grid::new(len.div_ceil(64), 64);
        gpu.launch(&SOURCE, "mean_over_pixels", grid, &[&out, &x, &len, &pixels, &channels]);
        (wrap_tensor(&[len / channels, channels], out), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        let Self { gpu, pixels, channels } = *self;
        let gradient = to_f32_buffer(gpu, &gradient);
        let len = gradient.len() * pixels;

        let out = gpu.alloc_uninit::<f32>(len);
        let grid = Grid::elementwise(len);
        gpu.launch(
            &SOURCE,
            "spread_over_pixels",
            grid,
            &[&out, &gradient, &len, &pixels, &channels],
        );
        [Some(wrap_tensor(&[gradient.len() / channels, pixels * channels], out))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let batch = 3;
    let pixels = 15;
    let channels = 29;
    vec![CheckCase::new("mean over pixels", &[batch * pixels * channels], move |inputs| {
        crate::mean_over_pixels(inputs[0].clone().reshape([batch, pixels * channels]), channels)
    })]
}
