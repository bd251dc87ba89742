//! Group normalisation on a GPU, fused with the residual addition and ReLU.

use burn::backend::flex::FlexTensor;
use cuda::{Buffer, Gpu, Grid, Source};

use super::sums::column_sums;
use super::{CheckCase, to_f32_buffer, wrap_tensor};
use crate::fused::FusedOp;
use crate::group_norm::{EPSILON, GroupNormShape as Sizes, group_norm};

pub(super) const SOURCE: Source = cuda::source!("group_norm.cu");

/// Threads per block, which must match `group_norm.cu`.
const THREADS: usize = 256;

#[derive(Clone, Debug)]
pub(crate) struct GpuGroupNorm {
    pub gpu: Gpu,
    pub sizes: Sizes,
}

#[derive(Clone, Debug)]
pub(crate) struct GroupNormState {
    x: Buffer,
    weight: Buffer,
    /// The output, whose sign serves as the ReLU mask.
    out: Buffer,
    /// The mean and reciprocal standard deviation of each group in each image.
    statistics: Buffer,
}

/// The inputs are `x`, the weight, the bias and an optional shortcut (the residual to add).
impl<const N: usize> FusedOp<N> for GpuGroupNorm {
    type Saved = GroupNormState;

    fn forward(
        &self,
        inputs: &[FlexTensor; N],
        _save_for_backward: bool,
    ) -> (FlexTensor, GroupNormState) {
        let Self { gpu, sizes: Sizes { pixels, channels, groups } } = *self;
        let [x, weight, bias] = [0, 1, 2].map(|index| to_f32_buffer(gpu, &inputs[index]));
        let shortcut = inputs.get(3).map(|shortcut| to_f32_buffer(gpu, shortcut));
        let batch = x.len() / (pixels * channels);

        let out = gpu.alloc_uninit::<f32>(x.len());
        let statistics = gpu.alloc_uninit::<f32>(2 * batch * groups);
        #[rustfmt::skip]
        gpu.launch(&SOURCE, "group_norm", Grid::new(batch * groups, THREADS), &[
            &out, &statistics, &x, &weight, &bias, &shortcut, &pixels, &channels, &groups, &EPSILON,
        ]);
        (
            wrap_tensor(&[batch * pixels, channels], out.clone()),
            GroupNormState { x, weight, out, statistics },
        )
    }

    fn backward(
        &self,
        GroupNormState { x, weight, out, statistics }: GroupNormState,
        gradient: FlexTensor,
        needs_gradient: [bool; N],
    ) -> [Option<FlexTensor>; N] {
        let Self { gpu, sizes: Sizes { pixels, channels, groups } } = *self;
        let batch = x.len() / (pixels * channels);
        let gradient = to_f32_buffer(gpu, &gradient);
        let d_x = gpu.alloc_uninit::<f32>(x.len());
        let per_image_sums = gpu.alloc_uninit::<f32>(batch * 2 * channels);
        let d_shortcut =
            (needs_gradient.get(3) == Some(&true)).then(|| gpu.alloc_uninit::<f32>(x.len()));

        #[rustfmt::skip]
        gpu.launch(&SOURCE, "group_norm_gradients", Grid::new(batch * groups, THREADS), &[
            &d_x, &d_shortcut, &per_image_sums, &gradient, &out, &statistics, &x, &weight, &pixels, &channels, &groups,
        ]);

        let parameter_gradients = column_sums(&per_image_sums, 2 * channels);
        let matrix = |values| wrap_tensor(&[batch * pixels, channels], values);
        let vector =
            |start| wrap_tensor(&[channels], parameter_gradients.view(start..start + channels));
        let mut gradients =
            [Some(matrix(d_x)), Some(vector(0)), Some(vector(channels)), d_shortcut.map(matrix)];
        std::array::from_fn(|index| gradients[index].take())
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    // (batch, pixels, channels, groups, has shortcut). The groups have 1 channel, 3 channels (which
    // does not divide the thread count), and 261 channels (more than there are threads).
    let configs = [(2, 300, 3, 3, false), (3, 99, 6, 2, true), (2, 3, 2 * 261, 2, true)];
    let case = |(batch, pixels, channels, groups, has_shortcut): (usize, _, _, _, _)| {
        let len = batch * pixels * channels;
        let sizes = Sizes { pixels, channels, groups };
        let name = format!("group norm of {channels} channels in {groups} groups");
        let lengths = [len, channels, channels, len];
        CheckCase::new(name, &lengths[..3 + usize::from(has_shortcut)], move |inputs| {
            let matrix =
                |index: usize| Some(inputs.get(index)?.clone().reshape([batch * pixels, channels]));
            let [images, shortcut] = [0, 3].map(matrix);
            group_norm(
                images.expect("the first input exists"),
                inputs[1].clone(),
                inputs[2].clone(),
                shortcut,
                sizes,
                crate::Stack::SINGLE,
            )
        })
    };
    configs.map(case).into()
}
