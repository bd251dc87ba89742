//! Packs the metadata and inputs that the kernels need for a step into a single upload.

use std::ops::Range;

use cuda::Buffer;

use super::attention::{Attention, ChunkRows, Tiling};
use crate::model::find_adapter_ranges;
use crate::{PAGE_TOKENS, SequenceChunk};

pub(super) struct StepPlan {
    /// Number of tokens in the step.
    pub(super) rows: usize,
    /// Ranges of consecutive rows that use the same adapter, with the adapter's index.
    pub(super) adapter_ranges: Vec<(Range<usize>, usize)>,
    /// Each row's token.
    pub(super) tokens: Buffer<u32>,
    /// The addresses of each sequence's pages.
    pub(super) pages: Buffer<u64>,
    /// For each row, its sequence's offset in `pages` and its position in that sequence.
    pub(super) row_positions: Buffer<u32>,
    /// The rows that need logits.
    pub(super) logit_rows: Buffer<u32>,
    /// See [`Tiling`].
    pub(super) attention_lists: [Buffer<u32>; 3],
    pub(super) attention_slots: usize,
}

impl StepPlan {
    /// Builds and uploads the plan. `cache` must contain every page that the chunks refer to.
    pub(super) fn new(
        attention: &Attention,
        chunks: &[SequenceChunk<'_>],
        cache: &[Buffer<u8>],
    ) -> Self {
        // Group by adapter, so that each adapter needs only one multiplication.
        let mut order: Vec<usize> = (0..chunks.len()).collect();
        order.sort_by_key(|&index| chunks[index].adapter);
        let sorted_chunks: Vec<SequenceChunk<'_>> =
            order.iter().map(|&index| chunks[index]).collect();

        let mut tokens = Vec::new();
        let mut pages = Vec::new();
        let mut row_positions = Vec::new();
        let mut chunk_rows = Vec::new();
        let mut logit_ranges = vec![0..0; chunks.len()];
        for (&index, chunk) in order.iter().zip(&sorted_chunks) {
            let end_position = chunk.position + chunk.tokens.len();
            let rows = tokens.len()..tokens.len() + chunk.tokens.len();
            tokens.extend_from_slice(chunk.tokens);
            row_positions.extend(
                (chunk.position..end_position)
                    .flat_map(|position| [pages.len() as u32, position as u32]),
            );
            let used_pages = &chunk.pages[..end_position.div_ceil(PAGE_TOKENS)];
            pages.extend(used_pages.iter().map(|&page| cache[page as usize].address()));
            logit_ranges[index] = (rows.end - chunk.logit_rows) as u32..rows.end as u32;
            chunk_rows.push(ChunkRows { rows, keys: end_position });
        }

        let logit_rows: Vec<u32> = logit_ranges.into_iter().flatten().collect();
        let Tiling { lists: [few, many, merges], slots } = attention.divide(&chunk_rows);
        let pages: &[u32] = bytemuck::cast_slice(&pages);
        let parts: [&[u32]; 7] =
            [pages, &tokens, &row_positions, &logit_rows, &few, &many, &merges];
        let buffer = attention.gpu.upload(&parts.concat());
        let mut offset = 0;
        let [pages, tokens, row_positions, logit_rows, attention_lists @ ..] = parts.map(|part| {
            offset += part.len();
            buffer.view(offset - part.len()..offset)
        });

        Self {
            rows: tokens.len(),
            adapter_ranges: find_adapter_ranges(&sorted_chunks, |chunk| chunk.tokens.len()),
            tokens,
            pages: pages.cast(),
            row_positions,
            logit_rows,
            attention_lists,
            attention_slots: slots,
        }
    }
}
