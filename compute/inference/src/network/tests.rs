//! Checks that a token's logits depend only on its own sequence. The `algorithms` crate checks
//! their values against the training forward pass.

use super::*;
use crate::random_model::{DeterministicRng, RandomModelSpec, VOCAB_SIZE};
use crate::{HeadLayout, PAGE_TOKENS, WeightFormat};

const CONTEXT_LENGTH: usize = 128;

fn random_model(format: WeightFormat, heads: HeadLayout) -> Model {
    RandomModelSpec { context_length: CONTEXT_LENGTH, ..RandomModelSpec::new(format, heads) }
        .build()
}

fn backend_with_cache<T: CacheElement>(
    model: Model,
    instruction_set: InstructionSet,
    pages: usize,
    threads: usize,
) -> CpuBackend<T> {
    let mut backend = CpuBackend::new(model, instruction_set);
    backend.reserve_cache(pages * backend.cache.page_bytes(), threads);
    backend
}

/// Creates a backend for a small model with two adapters.
pub(crate) fn tiny_backend(pages: usize, threads: usize) -> CpuBackend {
    let heads = HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 8 };
    backend_with_cache(
        random_model(WeightFormat::F32, heads),
        InstructionSet::best(),
        pages,
        threads,
    )
}

fn finite_bits(logits: &[f32]) -> Vec<u32> {
    assert!(logits.iter().all(|logit| logit.is_finite()));
    logits.iter().map(|logit| logit.to_bits()).collect()
}

fn full_chunk<'a>(
    tokens: &'a [u32],
    pages: &'a [u32],
    adapter: Option<usize>,
) -> SequenceChunk<'a> {
    SequenceChunk { tokens, position: 0, pages, adapter, logit_rows: tokens.len() }
}

fn assert_batch_invariant<T: CacheElement>(format: WeightFormat, heads: HeadLayout) {
    const PAGES: usize = CONTEXT_LENGTH / PAGE_TOKENS;
    let model = random_model(format, heads);
    let mut rng = DeterministicRng::default();
    let adapters = [None, Some(0), Some(0), Some(1), None];
    let sequences = [CONTEXT_LENGTH, 1, 37, 64, 17]
        .map(|length| (0..length).map(|_| rng.next_below(VOCAB_SIZE) as u32).collect::<Vec<_>>());
    // Pages are interleaved and in descending order.
    let page_tables: [Vec<u32>; 5] = [0, 1, 2, 3, 4]
        .map(|sequence| (0..PAGES as u32).rev().map(|page| 5 * page + sequence).collect());

    let mut reference_backend =
        backend_with_cache::<T>(model.clone(), InstructionSet::best(), 5 * PAGES, 1);
    let expected = [0, 1, 2, 3, 4].map(|sequence| {
        finite_bits(reference_backend.step(&[full_chunk(
            &sequences[sequence],
            &page_tables[0],
            adapters[sequence],
        )]))
    });

    for (instruction_set, threads) in
        InstructionSet::available().zip([2, 16, 1, 3].into_iter().cycle())
    {
        let mut backend =
            backend_with_cache::<T>(model.clone(), instruction_set, 5 * PAGES, threads);
        // Fill every page with NaN, as if the activations of earlier sequences had overflowed.
        // These stale values must not affect later results.
        let bias = backend.model.layers[0].qkv.bias.replace(vec![f32::NAN; heads.qkv_width()]);
        let nan_chunks = page_tables.each_ref().map(|pages| full_chunk(&sequences[0], pages, None));
        assert!(backend.step(&nan_chunks).iter().all(|logit| logit.is_nan()));
        backend.model.layers[0].qkv.bias = bias;

        let mut cursors = [0; 5];
        while cursors.iter().sum::<usize>() < sequences.iter().map(Vec::len).sum() {
            let mut chunks = Vec::new();
            let mut expected_bits = Vec::new();
            for (sequence, cursor) in cursors.iter_mut().enumerate() {
                let count =
                    [0, 1, 1, 2, 5, 21][rng.next_below(6)].min(sequences[sequence].len() - *cursor);
                if count > 0 {
                    let position = *cursor;
                    let logit_rows = [0, 1, count][rng.next_below(3)];
                    *cursor += count;
                    let chunk = full_chunk(
                        &sequences[sequence][position..*cursor],
                        &page_tables[sequence],
                        adapters[sequence],
                    );
                    chunks.push(SequenceChunk { position, logit_rows, ..chunk });
                    expected_bits.extend(
                        &expected[sequence]
                            [(*cursor - logit_rows) * VOCAB_SIZE..*cursor * VOCAB_SIZE],
                    );
                }
            }

            let expected_bits: Vec<u32> = expected_bits;
            assert!(
                finite_bits(backend.step(&chunks)) == expected_bits,
                "{instruction_set:?}, {heads:?}: {chunks:?}"
            );
        }
    }
}

#[test]
fn logits_are_bit_identical_across_batches_threads_and_instruction_sets() {
    for [query_heads, kv_heads, head_dim] in [[2, 2, 6], [6, 2, 16], [7, 1, 40], [2, 1, 80]] {
        assert_batch_invariant::<f32>(
            WeightFormat::F32,
            HeadLayout { query_heads, kv_heads, head_dim },
        );
    }
    assert_batch_invariant::<f16>(
        WeightFormat::Q4_0,
        HeadLayout { query_heads: 6, kv_heads: 2, head_dim: 24 },
    );
}

#[test]
fn chunk_can_read_a_page_filled_in_the_same_step() {
    // 4 cache pages and 2 threads.
    let mut backend = tiny_backend(4, 2);
    let tokens: Vec<u32> = (0..20).collect();
    let expected_bits = finite_bits(
        backend.step(&[SequenceChunk { logit_rows: 1, ..full_chunk(&tokens, &[0, 1], None) }]),
    );
    let suffix =
        SequenceChunk { position: 16, logit_rows: 1, ..full_chunk(&tokens[16..], &[2, 3], None) };
    let prefix = SequenceChunk { logit_rows: 0, ..full_chunk(&tokens[..16], &[2], None) };
    assert_eq!(finite_bits(backend.step(&[suffix, prefix])), expected_bits);
}

#[test]
fn f16_cache_doubles_the_pages_and_barely_changes_the_logits() {
    let model =
        random_model(WeightFormat::Q8_0, HeadLayout { query_heads: 4, kv_heads: 2, head_dim: 20 });
    let mut f32_backend = backend_with_cache::<f32>(model.clone(), InstructionSet::best(), 2, 1);
    let mut f16_backend = model.into_cpu_backend();
    f16_backend.reserve_cache(2 * f32_backend.cache.page_bytes(), 1);
    assert_eq!(f16_backend.page_count(), 4);

    let tokens: Vec<u32> = (0..30).collect();
    let chunks = [full_chunk(&tokens, &[0, 1], None)];
    let f32_logits = f32_backend.step(&chunks);
    let f16_logits = f16_backend.step(&chunks);
    let squared_error: f32 = f32_logits.iter().zip(f16_logits).map(|(a, b)| (a - *b).powi(2)).sum();
    let error = (squared_error / f32_logits.iter().map(|x| x * x).sum::<f32>()).sqrt();
    assert!(error > 0.0 && error < 0.02, "{error}");
}
