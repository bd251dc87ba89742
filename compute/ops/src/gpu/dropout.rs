//! Dropout on a GPU, with the same mask as on the CPU. The mask is never stored; both passes
//! generate it.

use burn::backend::flex::FlexTensor;
use cuda::{Gpu, Grid};

use super::{CheckCase, TypedSources, to_gpu_values, typed, wrap_tensor};
use crate::dropout::DropoutMask;
use crate::fused::FusedOp;
use crate::mode::{Mode, StepKey};

pub(super) const SOURCE: TypedSources = typed!("dropout.cu");

/// Threads per block, which must match `dropout.cu`. Each thread handles 16 elements.
const THREADS: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct GpuDropout {
    pub gpu: Gpu,
    pub mask: DropoutMask,
}

impl GpuDropout {
    pub(super) fn apply_mask(&self, x: &FlexTensor) -> FlexTensor {
        let Self { gpu, mask: DropoutMask { seed, drop_threshold, scale } } = *self;
        let [k0, k1, k2, k3] = [0, 1, 2, 3].map(|i| u64::from_le_bytes(seed.as_chunks().0[i]));
        let values = to_gpu_values(gpu, x);
        let out = values.uninit_like(values.len());
        let len = values.len();

        out.launch(
            &SOURCE,
            "dropout",
            Grid::new(len.div_ceil(16 * THREADS), THREADS),
            &[&out, &values, &len, &k0, &k1, &k2, &k3, &drop_threshold, &scale],
        );
        wrap_tensor(&x.layout().shape().to_vec(), out)
    }
}

impl FusedOp<1> for GpuDropout {
    type Saved = ();

    fn forward(&self, [x]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        (self.apply_mask(x), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        [Some(self.apply_mask(&gradient))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let mode = Mode::Train(StepKey { seed: 1, step: 2, microbatch: 3 });
    vec![
        CheckCase::new("dropout", &[61 * 73], move |inputs| {
            crate::dropout(
                inputs[0].clone().reshape([61, 73]),
                0.3,
                "a case",
                mode,
                crate::Stack::SINGLE,
            )
        })
        .with_bf16(),
    ]
}
