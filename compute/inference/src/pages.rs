//! Which pages of the cache are in use, and which tokens the full ones hold.
//!
//! A full page is known by its tokens and by the page before it, so equal prefixes have equal
//! pages. When its last user leaves, it is *kept* for later sequences until its memory is needed.

use std::collections::{BTreeMap, HashMap};

use crate::backend::PAGE_TOKENS;

/// What comes before a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Before {
    /// Nothing: it begins a text for this adapter.
    Start(Option<usize>),
    /// This page. Whoever uses a page also uses the one before it and releases that one later, so
    /// a page is forgotten only after all that follow it.
    Page(u32),
}

/// All that the keys and values of a full page depend on.
pub(crate) type Content = (Before, [u32; PAGE_TOKENS]);

#[derive(Default)]
struct Page {
    users: usize,
    content: Option<Content>,
    /// Its key in [`Pages::kept`].
    released: u64,
}

#[derive(Default)]
pub(crate) struct Pages {
    /// All that have ever been used.
    pages: Vec<Page>,
    free: Vec<u32>,
    /// Full pages without users, the longest unused first.
    kept: BTreeMap<u64, u32>,
    known: HashMap<Content, u32>,
    releases: u64,
}

impl Pages {
    pub(crate) fn used(&self) -> usize {
        self.pages.len() - self.free.len() - self.kept.len()
    }

    pub(crate) fn kept(&self) -> usize {
        self.kept.len()
    }

    pub(crate) fn is_used(&self, page: u32) -> bool {
        self.pages[page as usize].users > 0
    }

    pub(crate) fn find(&self, content: &Content) -> Option<u32> {
        self.known.get(content).copied()
    }

    /// A page to write. New memory is touched beyond `budget` pages only if all are in use.
    pub(crate) fn take(&mut self, budget: usize) -> u32 {
        let is_full = self.pages.len() >= budget;
        let page = self.free.pop().or_else(|| is_full.then(|| self.forget_oldest())?);
        let page = page.unwrap_or_else(|| {
            self.pages.push(Page::default());
            self.pages.len() as u32 - 1
        });
        self.pages[page as usize].users = 1;
        page
    }

    fn forget_oldest(&mut self) -> Option<u32> {
        let (_, page) = self.kept.pop_first()?;
        self.known.remove(&self.pages[page as usize].content.take()?);
        Some(page)
    }

    /// Lets others find a page. No other page may have this content.
    pub(crate) fn publish(&mut self, page: u32, content: Content) {
        self.pages[page as usize].content = Some(content);
        self.known.insert(content, page);
    }

    /// Adds a user to a page that was found.
    pub(crate) fn share(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        if state.users == 0 {
            self.kept.remove(&state.released);
        }
        state.users += 1;
    }

    pub(crate) fn release(&mut self, page: u32) {
        let state = &mut self.pages[page as usize];
        state.users -= 1;
        match (state.users, state.content) {
            (0, None) => self.free.push(page),
            (0, Some(_)) => {
                self.releases += 1;
                state.released = self.releases;
                self.kept.insert(self.releases, page);
            }
            _ => {}
        }
    }
}
