//! What the scheduler asks of a model: one step for several sequences.

/// Tokens whose keys and values one page of the cache holds.
pub const PAGE_TOKENS: usize = 16;

/// The next tokens of one sequence.
#[derive(Clone, Copy, Debug)]
pub struct Piece<'a> {
    /// Names the sequence, for a backend that does not [share pages](Backend::shares_pages).
    pub sequence: u64,
    /// At least one.
    pub tokens: &'a [u32],
    /// The position of the first token.
    pub position: usize,
    /// The pages of the sequence from its start, up to that of the last token.
    pub pages: &'a [u32],
    /// The index of the model's adapter; `None` is the base model.
    pub adapter: Option<usize>,
    /// How many of the last tokens need logits.
    pub logits: usize,
}

/// A language model and its cache of keys and values.
pub trait Backend: Send {
    /// Logits per token.
    fn vocabulary(&self) -> usize;

    /// Tokens of the longest context.
    fn window(&self) -> usize;

    /// The memory of a page.
    fn page_bytes(&self) -> usize;

    /// Empties the cache and sets its limit, before the first step. With 0 `threads`, all
    /// processors compute.
    fn reserve(&mut self, cache_bytes: usize, threads: usize);

    /// Pages of the cache, numbered from 0. A page takes memory once it has been written.
    fn pages(&self) -> usize;

    /// Whether a sequence can read the pages that another has written. If not, every sequence has
    /// its own cache, and pages only count its memory.
    fn shares_pages(&self) -> bool;

    /// Reads the pieces, and returns the logits that they ask for, in the order of the pieces and
    /// their tokens. A piece may read a page that another piece of the step fills.
    ///
    /// # Panics
    /// If two pieces write the same page, or a token, position, page or adapter is out of range.
    fn step(&mut self, pieces: &[Piece<'_>]) -> &mut [f32];

    /// Frees what is kept for a sequence outside of pages.
    fn forget(&mut self, sequence: u64);
}
