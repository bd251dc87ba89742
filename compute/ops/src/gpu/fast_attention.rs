//! bf16 attention on tensor cores. A GPU uses these kernels only after verifying them against the
//! generic ones.

use std::ops::Range;

use cuda::{Gpu, Source};
use half::bf16;

use super::attention::{AttentionBackend, AttentionKernels, GpuAttention, TileKernel};
use super::{GpuValues, computes_in_bf16};
use crate::attention::HeadLayout;
use crate::sequences::Sequences;
use crate::testing::{max_relative_error, seeded_noise};

pub(super) const SOURCE: Source = cuda::source!("fast_attention.cu");

/// Maximum difference from the generic kernels, relative to the largest value. Rounding causes
/// about 0.006. A small indexing bug, such as swapping two matrix elements held by one thread,
/// causes at least 0.039.
const TOLERANCE: f32 = 0.02;

/// Kernels for heads of up to `max_head_dim` features. Smaller heads are zero-padded.
struct KernelVariant {
    max_head_dim: usize,
    kernels: AttentionKernels,
    /// Sequence lengths for verification. The longest needs two thread blocks and three iterations
    /// of the kernel's loop, so that a stage of its load pipeline is reused.
    check_lengths: [usize; 3],
}

const VARIANTS: [KernelVariant; 2] = [
    KernelVariant {
        max_head_dim: 64,
        kernels: AttentionKernels {
            source: &SOURCE,
            forward: TileKernel { name: "fast_attention_64", rows: 128, columns: 64 },
            d_queries: TileKernel { name: "fast_attention_d_queries_64", rows: 128, columns: 64 },
            d_keys: TileKernel { name: "fast_attention_d_keys_64", rows: 64, columns: 64 },
        },
        check_lengths: [3, 133, 1],
    },
    KernelVariant {
        max_head_dim: 128,
        kernels: AttentionKernels {
            source: &SOURCE,
            forward: TileKernel { name: "fast_attention_128", rows: 64, columns: 128 },
            d_queries: TileKernel { name: "fast_attention_d_queries_128", rows: 64, columns: 128 },
            d_keys: TileKernel { name: "fast_attention_d_keys_128", rows: 64, columns: 128 },
        },
        check_lengths: [3, 69, 1],
    },
];

/// Returns the tensor core kernels for this head size, if they exist and pass verification. The GPU
/// architecture needs no check, because bf16 precision already requires sm_80 or newer.
pub(super) fn verified_kernels(gpu: Gpu, head_dim: usize) -> Option<AttentionKernels> {
    let is_supported = |variant: &&KernelVariant| {
        computes_in_bf16(gpu) && head_dim.is_multiple_of(8) && head_dim <= variant.max_head_dim
    };
    let variant = VARIANTS.iter().find(is_supported)?;
    gpu.validate_kernel(variant.kernels.forward.name, || variant.verify(gpu))
        .then_some(variant.kernels)
}

/// Verifies the kernels for the GPU's precision up front, so that verification never delays a
/// training step.
pub(super) fn verify_all(gpu: Gpu) {
    for variant in &VARIANTS {
        verified_kernels(gpu, variant.max_head_dim);
    }
}

impl KernelVariant {
    fn verify(&self, gpu: Gpu) -> Result<(), String> {
        let compare = |heads, sequences| {
            let backend = AttentionBackend::Kernels(self.kernels);
            compare_with_generic(&GpuAttention { gpu, sequences, heads, backend })
        };
        let full_heads = HeadLayout { query_heads: 2, kv_heads: 1, head_dim: self.max_head_dim };
        compare(full_heads, Sequences::from_lengths(self.check_lengths))?;
        let padded_heads =
            HeadLayout { query_heads: 4, kv_heads: 2, head_dim: self.max_head_dim - 8 };
        compare(padded_heads, Sequences::uniform(1, 11))
    }
}

/// Runs both passes with a fast backend and with the generic kernels, and reports the first result
/// that differs.
pub(super) fn compare_with_generic(fast: &GpuAttention) -> Result<(), String> {
    let GpuAttention { gpu, ref sequences, heads, .. } = *fast;
    // Give the scores a standard deviation of 3, so that a few keys dominate each row and an error
    // is not averaged away.
    let matrix = |name: &str, columns: usize| {
        let numbers = seeded_noise(name, sequences.total_rows() * columns);
        let numbers: Vec<bf16> = numbers.iter().map(|x| bf16::from_f32(3.0 * x)).collect();
        GpuValues::from(gpu.upload(&numbers))
    };
    let qkv = matrix("packed", heads.qkv_width());
    let d_out = matrix("gradient", heads.query_width());

    let run_both_passes = |attention: &GpuAttention| {
        let state = attention.attend(qkv.clone());
        let d_qkv = attention.input_gradient(&state, d_out.clone()).read();
        let columns = |range: Range<usize>| -> Vec<f32> {
            d_qkv.chunks(heads.qkv_width()).flat_map(|row| &row[range.clone()]).copied().collect()
        };
        let keys_start = heads.query_width();
        let values_start = heads.query_width() + heads.kv_heads * heads.head_dim;
        [
            state.out.read(),
            columns(0..keys_start),
            columns(keys_start..values_start),
            columns(values_start..heads.qkv_width()),
        ]
    };

    let backend = AttentionBackend::Kernels(AttentionKernels::generic(gpu, heads.head_dim));
    let expected = run_both_passes(&GpuAttention { backend, ..fast.clone() });
    let actual = run_both_passes(fast);
    let names =
        ["output", "gradient of the queries", "gradient of the keys", "gradient of the values"];
    for (name, (actual, expected)) in names.iter().zip(actual.iter().zip(&expected)) {
        let error = max_relative_error(actual, expected);
        if error > TOLERANCE {
            return Err(format!("its {name} is off by {error:.1e}, allowed: {TOLERANCE:.0e}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cuda::Precision;

    use super::*;

    /// Returns the output and gradient bits for sequences of `lengths`, stored `offset` elements
    /// into their buffer. A sequence's values depend only on its length, and sequences of length 2
    /// are all NaN.
    fn output_and_gradient_bits(
        gpu: Gpu,
        heads: HeadLayout,
        lengths: &[usize],
        offset: usize,
    ) -> [Vec<u32>; 2] {
        let matrix = |columns: usize| {
            let numbers = |length: &usize| match length {
                2 => vec![f32::NAN; 2 * columns],
                _ => seeded_noise(&format!("{length} x {columns}"), length * columns),
            };
            let elements =
                std::iter::repeat_n(f32::NAN, offset).chain(lengths.iter().flat_map(numbers));
            let elements: Vec<bf16> = elements.map(bf16::from_f32).collect();
            GpuValues::from(gpu.upload(&elements).view(offset..elements.len()))
        };

        let attention =
            GpuAttention::new(gpu, Sequences::from_lengths(lengths.iter().copied()), heads);
        let state = attention.attend(matrix(heads.qkv_width()));
        let d_qkv = attention.input_gradient(&state, matrix(heads.query_width()));
        [state.out, d_qkv].map(|values| values.read().iter().map(|x| x.to_bits()).collect())
    }

    #[test]
    fn results_are_bit_identical_in_any_batch_and_at_any_address() {
        let gpu = cuda::testing::mock_gpu();
        gpu.set_precision(Precision::Bf16);

        for head_dim in [40, 72] {
            assert!(verified_kernels(gpu, head_dim).is_some(), "{:?}", gpu.rejected_kernels());
            let heads = HeadLayout { query_heads: 2, kv_heads: 1, head_dim };
            let unbatched_bits = output_and_gradient_bits(gpu, heads, &[37], 0);
            let batched_bits = output_and_gradient_bits(gpu, heads, &[2, 37, 2, 70], 3);
            for (unbatched_bits, batched_bits) in unbatched_bits.iter().zip(&batched_bits) {
                assert!(unbatched_bits.iter().all(|bits| f32::from_bits(*bits).is_finite()));
                // In the batch, the 37-row sequence starts after 2 rows.
                assert!(
                    batched_bits[unbatched_bits.len() / 37 * 2..].starts_with(unbatched_bits),
                    "heads of {head_dim}"
                );
            }
        }
    }

    #[test]
    fn tensor_cores_require_bf16_and_a_supported_head_size() {
        let gpu = cuda::testing::mock_gpu();
        for (precision, head_dim) in [
            (Precision::F32, 64),
            (Precision::Tf32, 64),
            (Precision::Bf16, 12),
            (Precision::Bf16, 136),
        ] {
            gpu.set_precision(precision);
            assert!(verified_kernels(gpu, head_dim).is_none(), "{precision:?}, {head_dim}");
        }
    }
}
