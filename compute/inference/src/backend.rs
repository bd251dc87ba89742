//! The interface between the scheduler and a model: one forward step over a batch of sequences.

use crate::sampling::{Draw, DrawError};

/// The prompt tokens per step, unless a backend computes them much faster than a CPU.
pub(crate) const DEFAULT_PREFILL_ROWS: usize = 192;
/// Number of tokens per KV cache page.
pub const PAGE_TOKENS: usize = 16;

/// The tokens that one sequence contributes to a step.
#[derive(Clone, Copy, Debug)]
pub struct SequenceChunk<'a> {
    /// The input tokens. Never empty.
    pub tokens: &'a [u32],
    /// The position of the first token.
    pub position: usize,
    /// The sequence's page table, from its start through the page of the last token.
    pub pages: &'a [u32],
    /// The index of the LoRA adapter to apply. `None` selects the base model.
    pub adapter: Option<usize>,
    /// Number of trailing tokens that need logits.
    pub logit_rows: usize,
}

impl SequenceChunk<'_> {
    /// Panics if the chunk is out of range for `backend`.
    pub(crate) fn assert_valid(&self, backend: &dyn Backend) {
        assert!(self.logit_rows <= self.tokens.len(), "only tokens have logits");
        assert!(self.position + self.tokens.len() <= backend.context_length(), "the context fits");
        let page_count = backend.page_count();
        assert!(self.pages.iter().all(|&page| (page as usize) < page_count), "pages exist");
    }
}

/// GPU memory available to the KV cache, including what it already uses.
#[derive(Clone, Copy, Debug)]
pub struct CacheBudget {
    /// All memory not needed for a step's activations.
    pub max_bytes: usize,
    /// Half of `max_bytes`, after first subtracting room for a second copy of the weights if one
    /// fits. That room lets the next model version load.
    pub recommended_bytes: usize,
}

/// A step's result for one token: its logits, the next token, or both.
#[derive(Debug)]
pub struct Prediction<'a> {
    /// The logit of each vocabulary token, which the caller may modify. Empty if the backend has
    /// drawn the token, unless [`Draw::keeps_logits`] is set.
    pub logits: &'a mut [f32],
    /// The next token, if the backend has drawn it.
    pub drawn_token: Option<Result<u32, DrawError>>,
}

/// A language model with its KV cache.
pub trait Backend: Send {
    /// Returns the number of logits per token.
    fn vocab_size(&self) -> usize;

    /// Returns the maximum context length in tokens.
    fn context_length(&self) -> usize;

    /// Returns the size of a cache page in bytes.
    fn page_bytes(&self) -> usize;

    /// Clears the cache and sets its size limit. Call before the first step. If `threads` is 0, all
    /// CPUs are used.
    fn reserve_cache(&mut self, cache_bytes: usize, threads: usize);

    /// Returns the number of cache pages. Pages are numbered from 0 and allocated as needed.
    fn page_count(&self) -> usize;

    /// Returns the GPU memory currently available to the cache, or `None` on the CPU. The budget
    /// never shrinks.
    fn cache_budget(&mut self) -> Option<CacheBudget> {
        None
    }

    /// Returns how many prompt tokens a step should have at most.
    fn prefill_rows(&self) -> usize {
        DEFAULT_PREFILL_ROWS
    }

    /// Runs a forward pass and returns the requested logits, ordered by chunk and then by token. A
    /// chunk may read a page that another chunk fills in the same step, but no two chunks may write
    /// the same page.
    ///
    /// # Panics
    /// If a token, position, page or adapter is out of range.
    fn step(&mut self, chunks: &[SequenceChunk<'_>]) -> &mut [f32];

    /// Like [`Self::step`], but a GPU also draws the next tokens, so that their logits need not
    /// reach the host. Given a chunk's index, `plan_draw` describes the draw for its last token.
    fn predict(
        &mut self,
        chunks: &[SequenceChunk<'_>],
        _plan_draw: &dyn Fn(usize) -> Option<Draw>,
    ) -> Vec<Prediction<'_>> {
        let vocab_size = self.vocab_size();
        let rows = self.step(chunks).chunks_exact_mut(vocab_size);
        rows.map(|logits| Prediction { logits, drawn_token: None }).collect()
    }
}
