//! Small models with random weights, for tests and the GPU self-test.

use half::f16;

use crate::{
    Activation, Dense, HeadLayout, Layer, LoraPair, Matrix, Model, Norm, PositionEncoding,
    WeightFormat,
};

pub(crate) const VOCAB_SIZE: usize = 64;

/// A random number generator with a fixed seed.
#[derive(Default)]
pub(crate) struct DeterministicRng(u64);

impl DeterministicRng {
    pub(crate) fn next_below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1 << 40 | 1);
        (self.0 >> 33) as usize % end
    }

    /// Returns `count` values between -0.5 and 0.5.
    pub(crate) fn next_floats(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| self.next_below(2001) as f32 / 2000.0 - 0.5).collect()
    }

    /// Generates a matrix whose outputs have about the same magnitude as its inputs.
    pub(crate) fn next_matrix(
        &mut self,
        format: WeightFormat,
        outputs: usize,
        inputs: usize,
    ) -> Matrix {
        let max_weight = 1.5 / (inputs as f32).sqrt();
        // `(offset, divisor)` for a block's scale and minimum. Each is set to
        // `max_weight / divisor`.
        let f16_fields: &[(usize, f32)] = match format {
            WeightFormat::F32 | WeightFormat::F16 | WeightFormat::Bf16 => &[],
            WeightFormat::Q8_0 => &[(0, 128.0)],
            WeightFormat::Q4_0 => &[(0, 8.0)],
            WeightFormat::Q5_0 => &[(0, 16.0)],
            WeightFormat::Q4_1 => &[(0, 8.0), (2, -1.0)],
            WeightFormat::Q5_1 => &[(0, 16.0), (2, -1.0)],
            WeightFormat::Q4_K => &[(0, 512.0), (2, 64.0)],
            WeightFormat::Q5_K => &[(0, 1024.0), (2, 64.0)],
            WeightFormat::Q6_K => &[(208, 3072.0)],
        };

        let rows = if format.is_quantised() {
            let (block_len, block_bytes) = format.block_layout();
            let mut bytes = vec![0; outputs * inputs / block_len * block_bytes];
            for block in bytes.chunks_exact_mut(block_bytes) {
                block.fill_with(|| self.next_below(256) as u8);
                let max_weight = max_weight * (1.0 + self.next_floats(1)[0]);
                for &(offset, divisor) in f16_fields {
                    block[offset..offset + 2]
                        .copy_from_slice(&f16::from_f32(max_weight / divisor).to_le_bytes());
                }
            }
            bytes
        } else {
            let values =
                self.next_floats(outputs * inputs).into_iter().map(|x| 2.0 * max_weight * x);
            format.encode(&values.collect::<Vec<_>>()).expect("small numbers fit")
        };

        Matrix::from_rows(format, [outputs, inputs], &rows).expect("a row has whole blocks")
    }
}

/// Describes a random model with two layers and two adapters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RandomModelSpec {
    /// The format of every non-adapter matrix whose rows consist of whole blocks. The others use
    /// f32.
    pub(crate) format: WeightFormat,
    /// Whether to convert the generated weights to f32.
    pub(crate) convert_to_f32: bool,
    /// Selects GPT-2 instead of a Llama with all optional features enabled.
    pub(crate) is_gpt: bool,
    pub(crate) heads: HeadLayout,
    pub(crate) width: usize,
    pub(crate) context_length: usize,
}

impl RandomModelSpec {
    pub(crate) fn new(format: WeightFormat, heads: HeadLayout) -> Self {
        Self { format, convert_to_f32: false, is_gpt: false, heads, width: 32, context_length: 128 }
    }

    pub(crate) fn build(self) -> Model {
        let Self { is_gpt, heads, width, context_length, .. } = self;
        let rng = &mut DeterministicRng::default();
        let layers = [(); 2].map(|()| Layer {
            attention_norm: self.build_norm(rng, width),
            qkv: self.build_dense(rng, heads.qkv_width(), width),
            head_norms: (!is_gpt).then(|| [(); 2].map(|()| self.build_norm(rng, heads.head_dim))),
            output: self.build_dense(rng, width, heads.query_width()),
            mlp_norm: self.build_norm(rng, width),
            up: self.build_dense(rng, if is_gpt { width } else { 2 * width }, width),
            down: self.build_dense(rng, width, width),
        });

        let (activation, positions) = match is_gpt {
            true => (
                Activation::Gelu,
                PositionEncoding::Learned(rng.next_floats(context_length * width)),
            ),
            false => {
                (Activation::SwiGlu, PositionEncoding::Rotary(rng.next_floats(heads.head_dim / 2)))
            }
        };

        Model {
            context_length,
            heads,
            activation,
            token_embeddings: self.build_matrix(rng, VOCAB_SIZE, width),
            positions,
            layers: layers.into(),
            final_norm: self.build_norm(rng, width),
            // Three uneven matrices whose outputs add up to `VOCAB_SIZE`.
            lm_head: [16, 23, 25].map(|outputs| self.build_matrix(rng, outputs, width)).into(),
        }
    }

    fn build_matrix(self, rng: &mut DeterministicRng, outputs: usize, inputs: usize) -> Matrix {
        let has_whole_blocks = inputs.is_multiple_of(self.format.block_layout().0);
        let matrix = rng.next_matrix(
            if has_whole_blocks { self.format } else { WeightFormat::F32 },
            outputs,
            inputs,
        );
        if self.convert_to_f32 {
            matrix.convert(WeightFormat::F32).expect("every weight fits in f32")
        } else {
            matrix
        }
    }

    fn build_norm(self, rng: &mut DeterministicRng, width: usize) -> Norm {
        let weight = rng.next_floats(width).iter().map(|x| x + 1.0).collect();
        Norm { weight, bias: self.is_gpt.then(|| rng.next_floats(width)), epsilon: 1e-5 }
    }

    fn build_dense(self, rng: &mut DeterministicRng, outputs: usize, inputs: usize) -> Dense {
        // (first column, LoRA rank). Each adapter updates all but 8 of the outputs.
        let adapters = [(0, 2), (8, 5)].map(|(column, rank)| {
            let a = vec![rng.next_matrix(WeightFormat::F32, rank, inputs)];
            let b = vec![rng.next_matrix(WeightFormat::F32, outputs - 8, rank)];
            vec![LoraPair { columns: column..column + outputs - 8, a, b, scale: 0.5 }]
        });
        let matrices =
            [outputs - 8, 8].map(|outputs| self.build_matrix(rng, outputs, inputs)).into();
        Dense { matrices, bias: Some(rng.next_floats(outputs)), adapters: adapters.into() }
    }
}
