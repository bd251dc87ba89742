//! A scheduled sequence's tokens and KV cache pages. A full page is *published* when it enters the
//! prefix cache, where other sequences can find it.

use super::{LogitRow, SequenceId, SequenceRequest};
use crate::backend::{PAGE_TOKENS, Prediction, SequenceChunk};
use crate::pages::{PageAllocator, PageParent, PrefixKey};

pub(super) struct Sequence {
    pub(super) id: SequenceId,
    adapter: Option<usize>,
    tokens: Vec<u32>,
    /// Number of tokens whose keys and values are in the cache.
    computed_tokens: usize,
    /// The first position that still needs logits.
    next_logit_position: usize,
    pages: Vec<u32>,
    /// Number of leading pages that are in the prefix cache.
    published_pages: usize,
    /// Number of prompt tokens that were served from the prefix cache.
    cached_tokens: usize,
    /// Once the sequence has released its pages, its cache hits are mostly pages that it computed
    /// itself. Such hits do not count towards `cached_tokens`.
    has_released_pages: bool,
    truncated_tokens: usize,
}

impl Sequence {
    pub(super) fn new(
        id: SequenceId,
        SequenceRequest { tokens, adapter, needs_prompt_logits }: SequenceRequest,
    ) -> Self {
        assert!(!tokens.is_empty(), "a sequence needs a token");
        Self {
            id,
            adapter,
            next_logit_position: if needs_prompt_logits { 0 } else { tokens.len() - 1 },
            tokens,
            computed_tokens: 0,
            pages: Vec::new(),
            published_pages: 0,
            cached_tokens: 0,
            has_released_pages: false,
            truncated_tokens: 0,
        }
    }

    pub(super) fn token_count(&self) -> usize {
        self.tokens.len()
    }

    pub(super) fn computed_tokens(&self) -> usize {
        self.computed_tokens
    }

    /// Returns the number of tokens not yet computed, which is at least 1.
    pub(super) fn pending_tokens(&self) -> usize {
        self.tokens.len() - self.computed_tokens
    }

    /// Returns how many more pages are needed to hold the first `tokens` tokens.
    pub(super) fn missing_pages(&self, tokens: usize) -> usize {
        tokens.div_ceil(PAGE_TOKENS).saturating_sub(self.pages.len())
    }

    /// Returns how many more pages will be in use once this sequence is admitted and prefilled.
    pub(super) fn pages_to_admit(&self, allocator: &PageAllocator) -> usize {
        let mut parent = None;
        let shared_pages = (0..self.next_logit_position / PAGE_TOKENS).take_while(|&index| {
            parent = allocator
                .find(&self.prefix_key(index, parent))
                .filter(|page| allocator.is_used(*page));
            parent.is_some()
        });
        self.missing_pages(self.tokens.len() + 1) - shared_pages.count()
    }

    /// Returns how many tokens to compute next: at most `prefill_budget`, with at most
    /// `scoring_budget` rows of logits besides the last.
    pub(super) fn prefill_len(&self, prefill_budget: usize, scoring_budget: usize) -> usize {
        let end = (self.computed_tokens + prefill_budget)
            .min(self.next_logit_position + scoring_budget + 1);
        if end >= self.tokens.len() {
            return self.pending_tokens();
        }

        // Stop at a page boundary, so that another sequence with the same prompt can continue from
        // there.
        (end - end % PAGE_TOKENS).saturating_sub(self.computed_tokens)
    }

    /// Returns how many of the next `count` tokens need logits.
    pub(super) fn logit_count(&self, count: usize) -> usize {
        (self.computed_tokens + count).saturating_sub(self.next_logit_position)
    }

    pub(super) fn next_chunk(&self, count: usize) -> SequenceChunk<'_> {
        SequenceChunk {
            tokens: &self.tokens[self.computed_tokens..][..count],
            position: self.computed_tokens,
            pages: &self.pages,
            adapter: self.adapter,
            logit_rows: self.logit_count(count),
        }
    }

    fn prefix_key(&self, index: usize, parent: Option<u32>) -> PrefixKey {
        let tokens = self.tokens.as_chunks().0[index];
        (parent.map_or(PageParent::Start(self.adapter), PageParent::Page), tokens)
    }

    /// Returns the key of the first unpublished page.
    fn next_prefix_key(&self) -> PrefixKey {
        self.prefix_key(self.published_pages, self.pages[..self.published_pages].last().copied())
    }

    /// Replaces the first unpublished page with `page` from the prefix cache.
    fn use_shared_page(&mut self, page: u32, allocator: &mut PageAllocator) {
        allocator.add_reference(page);
        match self.pages.get_mut(self.published_pages) {
            Some(private_page) => allocator.release(std::mem::replace(private_page, page)),
            None => self.pages.push(page),
        }
        self.published_pages += 1;
    }

    /// Skips the pages that other sequences have computed or will compute in this step.
    pub(super) fn skip_cached_prefix(&mut self, allocator: &mut PageAllocator) {
        while self.published_pages < self.next_logit_position / PAGE_TOKENS
            && let Some(page) = allocator.find(&self.next_prefix_key())
        {
            self.use_shared_page(page, allocator);
            let computed_tokens = self.published_pages * PAGE_TOKENS;
            self.cached_tokens +=
                if self.has_released_pages { 0 } else { computed_tokens - self.computed_tokens };
            self.computed_tokens = computed_tokens;
        }
    }

    /// Allocates pages for the next `count` tokens.
    pub(super) fn allocate_pages(
        &mut self,
        count: usize,
        allocator: &mut PageAllocator,
        max_pages: usize,
    ) {
        for _ in 0..self.missing_pages(self.computed_tokens + count) {
            self.pages.push(allocator.allocate(max_pages));
        }
    }

    /// Publishes the pages that will be full after the next `count` tokens. Stops at the first that
    /// is already in the prefix cache, and returns the existing copy.
    pub(super) fn publish_full_pages(
        &mut self,
        count: usize,
        allocator: &mut PageAllocator,
    ) -> Option<u32> {
        while self.published_pages < (self.computed_tokens + count) / PAGE_TOKENS {
            let prefix_key = self.next_prefix_key();
            if let Some(existing_page) = allocator.find(&prefix_key) {
                return Some(existing_page);
            }
            allocator.publish(self.pages[self.published_pages], prefix_key);
            self.published_pages += 1;
        }
        None
    }

    /// Publishes all full pages after a step, replacing duplicates with their existing copies.
    pub(super) fn deduplicate_pages(&mut self, allocator: &mut PageAllocator) {
        while let Some(existing_page) = self.publish_full_pages(0, allocator) {
            self.use_shared_page(existing_page, allocator);
        }
    }

    /// Advances by the `count` tokens that the backend computed, taking their logits from `rows`.
    /// Returns whether the sequence continues.
    pub(super) fn consume_logits<'a>(
        &mut self,
        count: usize,
        rows: &mut impl Iterator<Item = Prediction<'a>>,
        choose_token: &mut dyn FnMut(LogitRow<'_>) -> Option<u32>,
    ) -> bool {
        let mut continues = true;
        for Prediction { logits, drawn_token } in rows.take(self.logit_count(count)) {
            let position = self.next_logit_position;
            self.next_logit_position += 1;
            if continues {
                let next_prompt_token = self.tokens.get(self.next_logit_position).copied();
                let Self { id, cached_tokens, truncated_tokens, .. } = *self;
                let chosen_token = choose_token(LogitRow {
                    id,
                    logits,
                    drawn_token,
                    position,
                    next_prompt_token,
                    cached_tokens,
                    truncated_tokens,
                });
                self.tokens.extend(chosen_token.filter(|_| next_prompt_token.is_none()));
                continues = chosen_token.is_some();
            }
        }

        self.computed_tokens += count;
        continues
    }

    /// Truncates an overlong sequence to its last half context of tokens. Returns `true` if tokens
    /// were dropped, in which case the sequence must be recomputed, because every position has
    /// changed. Dropping half at once avoids that recomputation for every new token.
    pub(super) fn truncate_to_context(&mut self, context_length: usize) -> bool {
        if self.tokens.len() <= context_length {
            return false;
        }

        let drop_count = self.tokens.len() - (context_length / 2).max(1);
        self.tokens.drain(..drop_count);
        self.truncated_tokens += drop_count;
        self.next_logit_position -= drop_count;
        true
    }

    /// Releases the sequence's KV cache pages.
    pub(super) fn release_pages(&mut self, allocator: &mut PageAllocator) {
        self.pages.drain(..).rev().for_each(|page| allocator.release(page));
        self.computed_tokens = 0;
        self.published_pages = 0;
        self.has_released_pages = true;
    }
}
