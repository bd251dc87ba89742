//! Regular languages over bytes, as expressions of derivre, and the limit on the work for them.

use derivre::raw::{DerivCache, ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};

pub(crate) const EMPTY: ExprRef = ExprRef::EMPTY_STRING;
pub(crate) const NEVER: ExprRef = ExprRef::NO_MATCH;
pub(crate) const ANYTHING: ExprRef = ExprRef::ANY_BYTE_STRING;
/// As the largest number of repetitions: no limit.
pub(crate) const MANY: u32 = u32::MAX;

/// The work for one grammar, in derivre's unit: about half a second.
const WORK_MAX: u64 = 4_000_000;

pub(crate) struct Languages {
    pub(crate) set: ExprSet,
    pub(crate) relevance: RelevanceCache,
    derivatives: DerivCache,
    /// Work that derivre does not count.
    other_work: u64,
}

impl Languages {
    pub(crate) fn new() -> Self {
        // This switches off the merging of alternatives, which panics if two of them spell the same text.
        let (_, set, _) = AlphabetInfo::from_exprset(ExprSet::new(256), &[EMPTY]);
        Self {
            set,
            relevance: RelevanceCache::new(),
            derivatives: DerivCache::new(),
            other_work: 0,
        }
    }

    /// Counts work, and returns how much is left.
    pub(crate) fn spend(&mut self, work: usize) -> Result<u64> {
        self.other_work += work as u64;
        WORK_MAX.checked_sub(self.set.cost() + self.other_work).ok_or_else(Error::too_complex)
    }

    pub(crate) fn text(&mut self, text: &str) -> ExprRef {
        self.set.mk_literal(text)
    }

    /// One of our own regular expressions, in Rust's syntax.
    pub(crate) fn regex(&mut self, regex: &str) -> Result<ExprRef> {
        let parsed = self.set.parse_expr(regex_syntax::Parser::new(), regex, false);
        parsed.map_err(|error| Error::new(error.to_string()))
    }

    pub(crate) fn sequence(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.set.mk_concat_vec(parts)
    }

    pub(crate) fn any_of(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.set.mk_or(&mut parts.to_vec())
    }

    pub(crate) fn all_of(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.set.mk_and(&mut parts.to_vec())
    }

    pub(crate) fn not(&mut self, part: ExprRef) -> ExprRef {
        self.set.mk_not(part)
    }

    pub(crate) fn repeat(&mut self, part: ExprRef, min: u32, max: u32) -> ExprRef {
        if min > max { NEVER } else { self.set.mk_repeat(part, min, max) }
    }

    /// Any of these texts, as a tree of their common starts.
    pub(crate) fn texts(&mut self, texts: impl IntoIterator<Item = String>) -> ExprRef {
        let mut branches: Vec<_> = texts.into_iter().map(|it| (it.into_bytes(), EMPTY)).collect();
        branches.sort();
        branches.dedup();
        self.set.mk_prefix_tree(branches)
    }

    pub(crate) fn is_empty(&mut self, language: ExprRef) -> Result<bool> {
        let left = self.spend(1)?;
        let found = self.relevance.is_non_empty_limited(&mut self.set, language, left);
        found.map(|is_inhabited| !is_inhabited).map_err(|_| Error::too_complex())
    }

    pub(crate) fn contains(&mut self, mut language: ExprRef, text: &str) -> Result<bool> {
        for byte in text.bytes() {
            language = self.derivatives.derivative(&mut self.set, language, byte);
            self.spend(1)?;
        }
        Ok(self.set.is_nullable(language))
    }
}
