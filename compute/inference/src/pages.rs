//! Allocates KV cache pages and implements prefix caching.
//!
//! A full page is identified by its tokens and its parent page, so equal prefixes map to the same
//! pages. When its last reference is released, a full page stays cached for later sequences until
//! its memory is needed.

use std::collections::{BTreeMap, HashMap};

use crate::backend::PAGE_TOKENS;

/// A page's predecessor in its sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PageParent {
    /// The page starts a sequence that uses this LoRA adapter, or the base model if `None`.
    Start(Option<usize>),
    /// The previous page. A sequence releases its pages from last to first, and pages are evicted
    /// in the order of release. A page is therefore evicted only after its descendants.
    Page(u32),
}

/// Everything that determines the keys and values in a full page.
pub(crate) type PrefixKey = (PageParent, [u32; PAGE_TOKENS]);

#[derive(Default)]
struct PageState {
    ref_count: usize,
    prefix_key: Option<PrefixKey>,
    /// The page's key in [`PageAllocator::cached_pages`].
    release_order: u64,
}

#[derive(Default)]
pub(crate) struct PageAllocator {
    /// Every page allocated so far.
    pages: Vec<PageState>,
    free_pages: Vec<u32>,
    /// Full, unreferenced pages, least recently used first.
    cached_pages: BTreeMap<u64, u32>,
    pages_by_prefix: HashMap<PrefixKey, u32>,
    release_count: u64,
}

impl PageAllocator {
    pub(crate) fn used_count(&self) -> usize {
        self.pages.len() - self.free_pages.len() - self.cached_pages.len()
    }

    pub(crate) fn cached_count(&self) -> usize {
        self.cached_pages.len()
    }

    pub(crate) fn is_used(&self, page: u32) -> bool {
        self.pages[page as usize].ref_count > 0
    }

    pub(crate) fn find(&self, prefix_key: &PrefixKey) -> Option<u32> {
        self.pages_by_prefix.get(prefix_key).copied()
    }

    /// Returns a writable page. Grows beyond `max_pages` only if all existing pages are in use.
    pub(crate) fn allocate(&mut self, max_pages: usize) -> u32 {
        let is_full = self.pages.len() >= max_pages;
        let page = self.free_pages.pop().or_else(|| is_full.then(|| self.evict_oldest())?);
        let page = page.unwrap_or_else(|| {
            self.pages.push(PageState::default());
            self.pages.len() as u32 - 1
        });
        self.pages[page as usize].ref_count = 1;
        page
    }

    fn evict_oldest(&mut self) -> Option<u32> {
        let (_, page) = self.cached_pages.pop_first()?;
        self.pages_by_prefix.remove(&self.pages[page as usize].prefix_key.take()?);
        Some(page)
    }

    /// Makes a page available to other sequences. No other page may have the same key.
    pub(crate) fn publish(&mut self, page: u32, prefix_key: PrefixKey) {
        self.pages[page as usize].prefix_key = Some(prefix_key);
        self.pages_by_prefix.insert(prefix_key, page);
    }

    /// Adds a reference to a page returned by `find`.
    pub(crate) fn add_reference(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        if state.ref_count == 0 {
            self.cached_pages.remove(&state.release_order);
        }
        state.ref_count += 1;
    }

    pub(crate) fn release(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        state.ref_count -= 1;
        match (state.ref_count, state.prefix_key) {
            (0, None) => self.free_pages.push(page),
            (0, Some(_)) => {
                self.release_count += 1;
                state.release_order = self.release_count;
                self.cached_pages.insert(self.release_count, page);
            }
            _ => {}
        }
    }
}
