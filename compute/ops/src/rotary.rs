//! Rotary position embeddings (Su et al. 2021). Queries and keys are rotated by an angle that grows
//! with the position, so their dot product depends on the distance between them.
//!
//! Element i of a head is paired with the element half a head later, as in Hugging Face's
//! `transformers`.

use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Buffer, Gpu};

use crate::attention::HeadLayout;
use crate::fused::{FusedOp, apply_op, as_mut_slice, op_input};
use crate::parallel::map_row_chunks;
use crate::sequences::Sequences;
use crate::{gpu, vectorized};

/// The cosine and sine of each rotation angle, with `head_dim / 2` angles per position. Clones
/// share one table, which is uploaded to a GPU only once.
#[derive(Clone, Debug)]
pub struct RotaryAngles {
    table: Arc<AngleTable>,
    len: usize,
    /// The sequence boundaries of the rows to rotate. `None` means that every sequence spans all
    /// positions.
    sequences: Option<Sequences>,
}

#[derive(Debug)]
struct AngleTable {
    angles: Vec<[f32; 2]>,
    gpu_cache: Mutex<Option<Buffer>>,
}

impl RotaryAngles {
    /// Returns at most the first `len` angles.
    pub fn prefix(&self, len: usize) -> Self {
        Self { len: len.min(self.len), ..self.clone() }
    }

    /// Restarts the positions from zero at the start of each of these sequences.
    pub fn with_sequences(self, sequences: &Sequences) -> Self {
        Self { sequences: Some(sequences.clone()), ..self }
    }

    pub(crate) fn sequences(&self) -> Option<&Sequences> {
        self.sequences.as_ref()
    }

    pub(crate) fn to_gpu(&self, gpu: Gpu) -> Buffer {
        let mut gpu_cache = self.table.gpu_cache.lock().unwrap_or_else(PoisonError::into_inner);
        gpu_cache.take_if(|buffer| buffer.gpu() != gpu);
        let buffer = gpu_cache.get_or_insert_with(|| gpu.upload(self.table.angles.as_flattened()));
        buffer.view(0..2 * self.len)
    }
}

impl FromIterator<[f32; 2]> for RotaryAngles {
    fn from_iter<I: IntoIterator<Item = [f32; 2]>>(angles: I) -> Self {
        let table =
            AngleTable { angles: angles.into_iter().collect(), gpu_cache: Mutex::default() };
        Self { len: table.angles.len(), table: Arc::new(table), sequences: None }
    }
}

impl Deref for RotaryAngles {
    type Target = [[f32; 2]];

    fn deref(&self) -> &Self::Target {
        &self.table.angles[..self.len]
    }
}

/// Rotates the queries and keys in `qkv`, which is laid out as for
/// [`causal_attention`](crate::causal_attention). Each sequence has one row per position in
/// `angles`, unless [`RotaryAngles::with_sequences`] has set other boundaries.
pub fn rotary(qkv: Tensor<2>, heads: HeadLayout, angles: RotaryAngles) -> Tensor<2> {
    let qkv = op_input(qkv);
    match qkv.gpu() {
        Some(gpu) => apply_op(gpu::rotary::GpuRotary { gpu, heads, angles }, [qkv]),
        None => apply_op(Rotary { heads, angles }, [qkv]),
    }
}

#[derive(Clone, Debug)]
struct Rotary {
    heads: HeadLayout,
    angles: RotaryAngles,
}

impl Rotary {
    /// Rotates queries and keys in place. `direction` is 1, or -1 for the inverse rotation.
    fn rotate(&self, qkv: &mut FlexTensor, direction: f32) {
        let HeadLayout { query_heads, kv_heads, head_dim } = self.heads;
        let rotated_width = (query_heads + kv_heads) * head_dim;
        let half_head = head_dim / 2;
        let width = rotated_width + kv_heads * head_dim;
        let positions: Option<Vec<usize>> =
            self.angles.sequences().map(|sequences| sequences.positions().collect());

        map_row_chunks(as_mut_slice(qkv), width, |first_row, rows| {
            vectorized!({
                for (row, values) in rows.chunks_exact_mut(width).enumerate() {
                    let start = match &positions {
                        Some(positions) => positions[first_row + row] * half_head,
                        None => (first_row + row) * half_head % self.angles.len(),
                    };
                    let angles = &self.angles[start..][..half_head];
                    for head in values[..rotated_width].chunks_exact_mut(head_dim) {
                        let (first_half, second_half) = head.split_at_mut(half_head);
                        for ((a, b), &[cosine, sine]) in
                            first_half.iter_mut().zip(second_half).zip(angles)
                        {
                            let sine = direction * sine;
                            (*a, *b) = (*a * cosine - *b * sine, *b * cosine + *a * sine);
                        }
                    }
                }
            });
        });
    }
}

impl FusedOp<1> for Rotary {
    type Saved = ();

    fn forward(&self, [qkv]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        let mut out = qkv.clone();
        self.rotate(&mut out, 1.0);
        (out, ())
    }

    fn backward(
        &self,
        (): (),
        mut gradient: FlexTensor,
        _needs_gradient: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        self.rotate(&mut gradient, -1.0);
        [Some(gradient)]
    }
}
