//! Packs the metadata and inputs that the kernels need for a step into a single upload.

use std::ops::Range;

use cuda::{Buffer, Gpu};

use crate::model::{Model, find_adapter_ranges};
use crate::{PAGE_TOKENS, SequenceChunk};

/// Queries per tile, the work of one attention thread block. This constant and the next two must
/// match `layer.cu`.
const TILE_SIZE: usize = 8;
/// Keys that a thread block reads at a time.
pub(super) const KEYS_PER_SPAN: usize = 128;
/// Maximum number of thread blocks that a sequence's keys are split across.
const MAX_KV_SPLITS: usize = 16;

pub(super) struct StepPlan {
    /// Number of tokens in the step.
    pub(super) rows: usize,
    /// Ranges of consecutive rows that use the same adapter, with the adapter's index.
    pub(super) adapter_ranges: Vec<(Range<usize>, usize)>,
    /// Number of KV splits for the longest sequence.
    pub(super) kv_splits: usize,
    /// The addresses of each sequence's pages.
    pub(super) pages: Buffer<u64>,
    /// For each row, its sequence's offset in `pages` and its position in that sequence.
    pub(super) row_positions: Buffer<u32>,
    /// For each tile, the index of its first query within a KV head, and its query count.
    pub(super) tiles: Buffer<u32>,
    /// The rows that need logits.
    pub(super) logit_rows: Buffer<u32>,
    /// The rotary position embedding of each row, if the model uses one.
    pub(super) angles: Option<Buffer>,
    /// The residual stream, initialized with the embeddings.
    pub(super) hidden_state: Buffer,
}

impl StepPlan {
    /// Builds and uploads the plan. `cache` must contain every page that the chunks refer to.
    pub(super) fn new(
        gpu: Gpu,
        model: &Model,
        chunks: &[SequenceChunk<'_>],
        cache: &[Buffer<u8>],
    ) -> Self {
        // Group by adapter, so that each adapter needs only one multiplication.
        let mut order: Vec<usize> = (0..chunks.len()).collect();
        order.sort_by_key(|&index| chunks[index].adapter);
        let sorted_chunks: Vec<SequenceChunk<'_>> =
            order.iter().map(|&index| chunks[index]).collect();

        let mut pages = Vec::new();
        let mut row_positions = Vec::new();
        let mut tiles = Vec::new();
        let mut rows = 0;
        let mut max_length = 0;
        let mut logit_ranges = vec![0..0; chunks.len()];
        let group_size = model.heads.query_heads / model.heads.kv_heads;
        for (&index, chunk) in order.iter().zip(&sorted_chunks) {
            let end_position = chunk.position + chunk.tokens.len();
            let end_row = rows + chunk.tokens.len();
            row_positions.extend(
                (chunk.position..end_position)
                    .flat_map(|position| [pages.len() as u32, position as u32]),
            );
            let used_pages = &chunk.pages[..end_position.div_ceil(PAGE_TOKENS)];
            pages.extend(used_pages.iter().map(|&page| cache[page as usize].address()));
            for first_query in (rows * group_size..end_row * group_size).step_by(TILE_SIZE) {
                tiles.extend([
                    first_query as u32,
                    TILE_SIZE.min(end_row * group_size - first_query) as u32,
                ]);
            }
            logit_ranges[index] = (end_row - chunk.logit_rows) as u32..end_row as u32;
            rows = end_row;
            max_length = max_length.max(end_position);
        }

        let logit_rows: Vec<u32> = logit_ranges.into_iter().flatten().collect();
        let mut hidden_state = vec![0.0; rows * model.token_embeddings.inputs()];
        let mut angles = Vec::new();
        model.embed(&sorted_chunks, &mut hidden_state, &mut angles);

        let parts: [&[u32]; 6] = {
            use bytemuck::cast_slice as words;
            [
                words(&pages),
                &row_positions,
                &tiles,
                &logit_rows,
                words(&angles),
                words(&hidden_state),
            ]
        };
        let buffer = gpu.upload(&parts.concat());
        let mut offset = 0;
        let [pages, row_positions, tiles, logit_rows, angles, hidden_state] = parts.map(|part| {
            offset += part.len();
            buffer.view(offset - part.len()..offset)
        });

        Self {
            rows,
            adapter_ranges: find_adapter_ranges(&sorted_chunks, |chunk| chunk.tokens.len()),
            kv_splits: max_length.div_ceil(KEYS_PER_SPAN).min(MAX_KV_SPLITS),
            pages: pages.cast(),
            row_positions,
            tiles,
            logit_rows,
            angles: (!angles.is_empty()).then(|| angles.cast()),
            hidden_state: hidden_state.cast(),
        }
    }
}
