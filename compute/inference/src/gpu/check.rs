//! GPU self-test: checks with a small model that logits match the CPU's and do not depend on
//! batching.

use cuda::{Buffer, Gpu, Source};
use half::bf16;

use super::attention::Attention;
use super::backend::GpuBackend;
use super::plan::StepPlan;
use super::product::{ActivationRows, max_relative_error};
use crate::random_model::{DeterministicRng, RandomModelSpec, VOCAB_SIZE};
use crate::{Backend, HeadLayout, Model, PAGE_TOKENS, SequenceChunk, WeightFormat};

/// A representative of each family of weight formats.
pub const CHECKED_FORMATS: [WeightFormat; 5] = [
    WeightFormat::F32,
    WeightFormat::Bf16,
    WeightFormat::Q8_0,
    WeightFormat::Q4_0,
    WeightFormat::Q4_K,
];

/// Why a weight format failed the GPU self-test.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum FormatCheckError {
    /// The GPU's logits are too far from the CPU's.
    #[error("the logits differ from the CPU's by {error:.1e}, expected at most {tolerance:.0e}")]
    CpuMismatch {
        /// The largest difference, relative to the RMS of the CPU's logits.
        error: f32,
        /// The largest difference allowed.
        tolerance: f32,
    },
    /// Batching changed a sequence's logits.
    #[error("a sequence gives different logits in a batch than alone")]
    BatchMismatch,
}

/// Runs three sequences through a model with weights in `format`, in three ways: one at a time on
/// the GPU, in chunks within a shared GPU batch, and on the CPU. Returns the largest difference
/// from the CPU's logits, relative to their RMS.
///
/// # Errors
/// If batched logits are not bit-identical, or the difference from the CPU exceeds the tolerance.
pub fn check_format(gpu: Gpu, format: WeightFormat) -> Result<f32, FormatCheckError> {
    // Heads of 128 and 64 features use the attention kernels for tensor cores.
    let head_dim = match format {
        WeightFormat::Bf16 => 128,
        WeightFormat::Q8_0 => 64,
        _ => 16,
    };
    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim };
    let model_spec = RandomModelSpec {
        width: format.block_layout().0.max(64),
        ..RandomModelSpec::new(format, heads)
    };
    let length = if format.is_quantised() { 40 } else { 140 };
    compare_with_cpu(|model| model.into_gpu_backend(gpu), model_spec, length)
}

/// Runs the check with the attention kernels in `source`.
pub(super) fn verify_fast_attention(
    gpu: Gpu,
    head_dim: usize,
    source: &'static Source,
) -> Result<(), String> {
    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim };
    compare_prompt_with_decoding(&Attention { gpu, heads, source, is_fast: true })?;

    let upload = |model| Box::new(GpuBackend::new(gpu, model, Some(source))) as Box<dyn Backend>;
    // At this length, short chunks see two spans of keys.
    let result = compare_with_cpu(upload, RandomModelSpec::new(WeightFormat::Bf16, heads), 430);
    result.map(drop).map_err(|error| error.to_string())
}

/// Checks that the attention kernels for prompts and for decoding give the same bits in f32.
/// Comparing logits is not enough, because rounding to bf16 hides most small differences.
fn compare_prompt_with_decoding(attention: &Attention) -> Result<(), String> {
    // The rows reach into a second span of keys, and end within a page.
    const FIRST_POSITION: usize = 230;
    const ROWS: usize = 56;
    /// So few rows go to the kernel for decoding.
    const DECODED_ROWS: usize = 4;

    let gpu = attention.gpu;
    let HeadLayout { query_heads, kv_heads, head_dim } = attention.heads;
    let mut rng = DeterministicRng::default();
    let queries = gpu.upload(&rng.next_floats(ROWS * query_heads * head_dim));
    let pages: Vec<u32> = (0..(FIRST_POSITION + ROWS).div_ceil(PAGE_TOKENS) as u32).collect();
    let mut upload_page = || {
        let values = rng.next_floats(kv_heads * 2 * PAGE_TOKENS * head_dim);
        gpu.upload(&values.into_iter().map(bf16::from_f32).collect::<Vec<_>>()).cast::<u8>()
    };
    let cache: Vec<Buffer<u8>> = pages.iter().map(|_| upload_page()).collect();

    let attend_in_chunks = |chunk_rows: usize| {
        let tokens = vec![0; chunk_rows];
        let chunk_at = |position: usize| SequenceChunk {
            tokens: &tokens,
            position,
            pages: &pages,
            adapter: None,
            logit_rows: 0,
        };
        let chunks: Vec<_> =
            (FIRST_POSITION..FIRST_POSITION + ROWS).step_by(chunk_rows).map(chunk_at).collect();
        let plan = StepPlan::new(attention, &chunks, &cache);
        // The kernels read the plan before they wait for earlier work.
        gpu.wait();

        let results = gpu.alloc_uninit::<f32>(queries.len());
        let out = ActivationRows {
            f32_values: Some(results.clone()),
            bf16_values: Some(gpu.alloc_uninit(queries.len())),
            count: ROWS,
        };
        attention.run(0, &plan, [&queries, &attention.allocate_partials(&plan)], &out);
        results.cast::<u32>().read()
    };

    let [prompt, decoded] = [ROWS, DECODED_ROWS].map(attend_in_chunks);
    match prompt.iter().zip(&decoded).filter(|(a, b)| a != b).count() {
        0 => Ok(()),
        count => Err(format!("in {count} of {} results for a prompt", prompt.len())),
    }
}

/// Runs the check. `length` is the token count of the longest sequence, and must be at least 35.
fn compare_with_cpu(
    upload: impl FnOnce(Model) -> Box<dyn Backend>,
    model_spec: RandomModelSpec,
    length: usize,
) -> Result<f32, FormatCheckError> {
    let pages_per_sequence = length.div_ceil(PAGE_TOKENS);
    let model_spec = RandomModelSpec { context_length: length, ..model_spec };
    let generate_tokens = |seed: usize, length: usize| -> Vec<u32> {
        // The first page of tokens is the same in every sequence, so that it can be shared.
        let offset_at = |position: usize| if position < PAGE_TOKENS { 0 } else { seed };
        (0..length)
            .map(|position| {
                ((position * position / 3 + position + offset_at(position)) % VOCAB_SIZE) as u32
            })
            .collect()
    };
    let sequences = [generate_tokens(0, length), generate_tokens(1, 19), generate_tokens(2, 35)];
    let adapters = [Some(1), None, Some(1)];

    // Pages are interleaved and in descending order. The last sequence shares its first page with
    // the first sequence.
    let mut page_tables: [Vec<u32>; 3] = [0, 1, 2].map(|sequence| {
        (0..pages_per_sequence as u32).rev().map(|page| 3 * page + sequence).collect()
    });
    page_tables[2][0] = page_tables[0][0];

    let make_chunk = |sequence: usize, position: usize, count: usize| SequenceChunk {
        tokens: &sequences[sequence][position..position + count],
        position,
        pages: &page_tables[sequence],
        adapter: adapters[sequence],
        logit_rows: count,
    };
    let run_unbatched = |backend: &mut dyn Backend| {
        backend.reserve_cache(3 * pages_per_sequence * backend.page_bytes(), 1);
        [0, 1, 2].map(|sequence| {
            backend.step(&[make_chunk(sequence, 0, sequences[sequence].len())]).to_vec()
        })
    };

    let mut backend = upload(model_spec.build());
    let gpu_logits = run_unbatched(&mut *backend);
    // Widen the weights to f32, because with quantised weights the CPU rounds activations to 8
    // bits.
    let cpu_logits = run_unbatched(
        &mut *RandomModelSpec { convert_to_f32: true, ..model_spec }.build().into_cpu_backend(),
    );
    let error = max_relative_error(&gpu_logits.concat(), &cpu_logits.concat());
    let tolerance = if model_spec.format == WeightFormat::F32 { 1e-4 } else { 0.1 };
    if error > tolerance {
        return Err(FormatCheckError::CpuMismatch { error, tolerance });
    }

    backend.reserve_cache(3 * pages_per_sequence * backend.page_bytes(), 1);
    // The third sequence skips its first page, which the first sequence fills.
    let mut positions = [0, 0, PAGE_TOKENS];
    let mut step = 0;
    while positions.iter().zip(&sequences).any(|(position, sequence)| *position < sequence.len()) {
        let mut chunks = Vec::new();
        let mut expected_logits = Vec::<f32>::new();
        for (sequence, position) in positions.iter_mut().enumerate() {
            // Cycle through a variety of chunk sizes.
            let count = [21, 1, 5, 2, length / 2][(step + sequence) % 5]
                .min(sequences[sequence].len() - *position);
            let logit_rows = count.min(3);
            chunks.extend(
                (count > 0).then(|| SequenceChunk {
                    logit_rows,
                    ..make_chunk(sequence, *position, count)
                }),
            );
            *position += count;
            expected_logits.extend(
                &gpu_logits[sequence]
                    [(*position - logit_rows) * VOCAB_SIZE..*position * VOCAB_SIZE],
            );
        }

        if *backend.step(&chunks) != *expected_logits {
            return Err(FormatCheckError::BatchMismatch);
        }
        step += 1;
    }
    Ok(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_format_matches_the_cpu_and_is_batch_invariant() {
        let gpu = cuda::testing::mock_gpu();
        for format in WeightFormat::ALL {
            assert_eq!(check_format(gpu, format).err(), None, "{format}");
        }
        assert_eq!(gpu.rejected_kernels(), []);
    }

    #[test]
    fn every_architecture_and_shape_matches_the_cpu() {
        let gpu = cuda::testing::mock_gpu();
        for (format, [query_heads, kv_heads, head_dim], width, is_gpt) in [
            (WeightFormat::F32, [2, 2, 6], 13, true),
            (WeightFormat::F32, [7, 1, 40], 30, false),
            (WeightFormat::F32, [1, 1, 136], 16, false),
            (WeightFormat::Bf16, [3, 1, 10], 42, false),
            (WeightFormat::Bf16, [2, 2, 16], 32, true),
            (WeightFormat::Bf16, [2, 2, 64], 32, true),
            (WeightFormat::Q8_0, [7, 1, 128], 32, false),
        ] {
            let heads = HeadLayout { query_heads, kv_heads, head_dim };
            let model_spec =
                RandomModelSpec { width, is_gpt, ..RandomModelSpec::new(format, heads) };
            let result = compare_with_cpu(|model| model.into_gpu_backend(gpu), model_spec, 37);
            assert_eq!(result.err(), None, "{model_spec:?}");
        }
        assert_eq!(gpu.rejected_kernels(), []);
    }

    #[test]
    fn fast_attention_without_wgmma_matches_the_cpu() {
        let source = crate::gpu::attention::find_fast_sources(80, 128)[0];
        assert_eq!(verify_fast_attention(cuda::testing::mock_gpu(), 128, source), Ok(()));
    }

    #[test]
    fn sequence_with_more_key_spans_than_splits_matches_the_cpu() {
        let model_spec = RandomModelSpec::new(
            WeightFormat::F32,
            HeadLayout { query_heads: 1, kv_heads: 1, head_dim: 8 },
        );
        // Attention splits the keys over at most 16 thread blocks, which read spans of 128 keys.
        // 2200 tokens need more than 16 spans.
        compare_with_cpu(
            |model| model.into_gpu_backend(cuda::testing::mock_gpu()),
            RandomModelSpec { width: 16, ..model_spec },
            2200,
        )
        .unwrap();
    }
}
