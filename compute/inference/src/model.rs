//! The weights of a decoder-only language model, in the layout used by the forward pass.

use std::ops::Range;

use crate::attention::HeadLayout;
use crate::rowwise::{Activation, Norm, add_scaled};
use crate::{Matrix, SequenceChunk, WeightFormat};

/// A GPT-2, Llama, Qwen2 or Qwen3 model. A list of matrices acts as a single matrix with
/// concatenated outputs.
#[derive(Clone, Debug)]
pub struct Model {
    /// Maximum context length in tokens.
    pub context_length: usize,
    /// The attention heads, identical in every layer.
    pub heads: HeadLayout,
    /// The MLP activation function.
    pub activation: Activation,
    /// The embedding table, with one row per token.
    pub token_embeddings: Matrix,
    /// The position encoding.
    pub positions: PositionEncoding,
    /// The transformer layers. Never empty.
    pub layers: Vec<Layer>,
    /// The norm before the LM head.
    pub final_norm: Norm,
    /// The output projection, with one output per vocabulary token.
    pub lm_head: Vec<Matrix>,
}

/// How a model encodes token positions.
#[derive(Clone, Debug)]
pub enum PositionEncoding {
    /// A flattened table with one embedding per position.
    Learned(Vec<f32>),
    /// RoPE frequencies: the angle per position for each pair of features in a head.
    Rotary(Vec<f32>),
}

/// A pre-norm transformer layer: attention and an MLP, each with a residual connection.
#[derive(Clone, Debug)]
pub struct Layer {
    /// The norm before attention.
    pub attention_norm: Norm,
    /// The fused query, key and value projection.
    pub qkv: Dense,
    /// Per-head norms for queries and keys.
    pub head_norms: Option<[Norm; 2]>,
    /// The attention output projection.
    pub output: Dense,
    /// The norm before the MLP.
    pub mlp_norm: Norm,
    /// The MLP's up projection.
    pub up: Dense,
    /// The MLP's down projection.
    pub down: Dense,
}

/// A dense layer.
#[derive(Clone, Debug)]
pub struct Dense {
    /// The weights.
    pub matrices: Vec<Matrix>,
    /// The bias of each output.
    pub bias: Option<Vec<f32>>,
    /// The LoRA pairs of each of the model's adapters.
    pub adapters: Vec<Vec<LoraPair>>,
}

/// A LoRA update that adds `scale · b(a(x))` to some outputs of a dense layer.
#[derive(Clone, Debug)]
pub struct LoraPair {
    /// The outputs that the update applies to.
    pub columns: Range<usize>,
    /// Projects the inputs down to the adapter's rank.
    pub a: Vec<Matrix>,
    /// Projects back up to the outputs.
    pub b: Vec<Matrix>,
    /// The update's scaling factor.
    pub scale: f32,
}

impl Model {
    pub(crate) fn has_f32_weights(&self) -> bool {
        let mut matrices = self.layers.iter().flat_map(|layer| &layer.qkv.matrices);
        matrices.all(|matrix| matrix.format() == WeightFormat::F32)
    }

    /// Writes each token's embedding to a row of `hidden_state`. With RoPE, also writes its
    /// position's cosines and sines to `angles`.
    pub(crate) fn embed(
        &self,
        chunks: &[SequenceChunk<'_>],
        hidden_state: &mut [f32],
        angles: &mut Vec<f32>,
    ) {
        let width = self.token_embeddings.inputs();
        let tokens = chunks.iter().flat_map(|chunk| (chunk.position..).zip(chunk.tokens));

        angles.clear();
        for (row, (position, &token)) in hidden_state.chunks_exact_mut(width).zip(tokens) {
            self.token_embeddings.read_row(token as usize, row);
            match &self.positions {
                PositionEncoding::Learned(table) => {
                    add_scaled(row, 1.0, &table[position * width..][..width])
                }
                PositionEncoding::Rotary(frequencies) => {
                    // Multiply in f32, as Hugging Face's `transformers` does, so that the angles
                    // match its rounding even at large positions.
                    let position_angles =
                        frequencies.iter().map(|frequency| f64::from(frequency * position as f32));
                    angles.extend(position_angles.clone().map(|angle| libm::cos(angle) as f32));
                    angles.extend(position_angles.map(|angle| libm::sin(angle) as f32));
                }
            }
        }
    }
}

/// Returns the ranges of consecutive rows that use the same adapter, with its index. `row_count`
/// gives each chunk's number of rows.
pub(crate) fn find_adapter_ranges(
    chunks: &[SequenceChunk<'_>],
    row_count: fn(&SequenceChunk<'_>) -> usize,
) -> Vec<(Range<usize>, usize)> {
    let mut end = 0;
    let ranges = chunks.chunk_by(|a, b| a.adapter == b.adapter).filter_map(|group| {
        let start = end;
        end += group.iter().map(row_count).sum::<usize>();
        Some((start..end, group[0].adapter?))
    });
    ranges.collect()
}

impl Dense {
    pub(crate) fn inputs(&self) -> usize {
        self.matrices[0].inputs()
    }

    pub(crate) fn outputs(&self) -> usize {
        self.matrices.iter().map(Matrix::outputs).sum()
    }
}
