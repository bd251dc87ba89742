//! Rotary position embeddings.

use burn::backend::flex::FlexTensor;
use cuda::{Gpu, Grid};

use super::{CheckCase, PackedSources, packed, to_compute_values, wrap_tensor};
use crate::attention::HeadLayout;
use crate::fused::FusedOp;
use crate::rotary::{RotaryAngles, rotary};
use crate::sequences::Sequences;

pub(super) const SOURCE: PackedSources = packed!("rotary.cu");

#[derive(Clone, Debug)]
pub(crate) struct GpuRotary {
    pub gpu: Gpu,
    pub heads: HeadLayout,
    pub angles: RotaryAngles,
}

impl GpuRotary {
    /// Rotates the queries and keys. `direction` is 1, or -1 for the inverse rotation.
    #[rustfmt::skip]
    fn rotate(&self, qkv: &FlexTensor, direction: f32) -> FlexTensor {
        let Self { gpu, heads, angles } = self;
        let qkv = to_compute_values(*gpu, qkv);
        let width = heads.qkv_width();
        let half_head = heads.head_dim / 2;
        let out = qkv.uninit_like(qkv.len());
        let rows = qkv.len() / width;
        let pairs = width / 2;
        let rotated_pairs = (heads.query_heads + heads.kv_heads) * half_head;

        let sequences = angles.sequences();
        let position_count = sequences.map_or(angles.len() / half_head, Sequences::max_length);
        let row_positions = sequences.and_then(|sequences| sequences.to_gpu(*gpu)).map(|uploaded| uploaded.positions);

        let kernels = out.kernels(&SOURCE, &[half_head]);
        kernels.launch("rotary", Grid::new(rows, kernels.threads(pairs, 512)), &[
            &out, &qkv, &angles.to_gpu(*gpu), &row_positions, &position_count, &pairs, &rotated_pairs, &half_head, &direction,
        ]);
        wrap_tensor(&[rows, width], out)
    }
}

impl FusedOp<1> for GpuRotary {
    type Saved = ();

    fn forward(&self, [qkv]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        (self.rotate(qkv, 1.0), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        [Some(self.rotate(&gradient, -1.0))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let case = |([query_heads, kv_heads, head_dim], lengths): ([usize; 3], &[usize])| {
        let heads = HeadLayout { query_heads, kv_heads, head_dim };
        let half_head = head_dim / 2;
        let position_count = 5;
        let angles = (0..(3 + position_count) * half_head).map(|index| 0.37 * index as f32);
        let angles: RotaryAngles = angles.map(|angle| [angle.cos(), angle.sin()]).collect();
        let angles = angles.prefix(position_count * half_head);
        let shape = [2 * position_count, heads.qkv_width()];
        let angles = angles.with_sequences(&Sequences::from_lengths(lengths.iter().copied()));

        let name = format!(
            "rotary angles, {query_heads}:{kv_heads} heads of {head_dim}, {lengths:?} positions"
        );
        CheckCase::new(name, &[shape[0] * shape[1]], move |inputs| {
            rotary(inputs[0].clone().reshape(shape), heads, angles.clone())
        })
    };

    // ([query heads, KV heads, head size], sequence lengths)
    [([3, 1, 6], &[5, 5][..]), ([4, 2, 80], &[5, 5]), ([3, 1, 6], &[3, 5, 2])]
        .map(case)
        .map(CheckCase::with_bf16)
        .into()
}
