//! Builds byte-level regular expressions with the derivre crate, within a work budget. A *language*
//! is the set of strings that an expression matches.

use derivre::raw::{DerivCache, ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};

pub(crate) const EMPTY_STRING: ExprRef = ExprRef::EMPTY_STRING;
pub(crate) const NO_MATCH: ExprRef = ExprRef::NO_MATCH;
pub(crate) const ANY_BYTES: ExprRef = ExprRef::ANY_BYTE_STRING;
/// The maximum repetition count that means "no limit".
pub(crate) const UNBOUNDED: u32 = u32::MAX;

/// The budget for compiling one grammar, in derivre's cost units: about half a second.
const MAX_WORK_PER_GRAMMAR: u64 = 4_000_000;

pub(crate) struct ExprBuilder {
    pub(crate) expressions: ExprSet,
    /// Caches whether an expression can match any string.
    pub(crate) relevance: RelevanceCache,
    derivatives: DerivCache,
    /// Work that derivre does not count.
    extra_work: u64,
}

impl ExprBuilder {
    pub(crate) fn new() -> Self {
        // Passing the set through `from_exprset` disables derivre's merging of alternatives, which
        // panics if two alternatives match the same string. The alphabet is the 256 byte values.
        let (_, expressions, _) = AlphabetInfo::from_exprset(ExprSet::new(256), &[EMPTY_STRING]);
        Self {
            expressions,
            relevance: RelevanceCache::new(),
            derivatives: DerivCache::new(),
            extra_work: 0,
        }
    }

    /// Deducts `work` from the budget and returns the remainder. Fails if the budget is exceeded.
    pub(crate) fn charge_work(&mut self, work: usize) -> Result<u64> {
        self.extra_work += work as u64;
        MAX_WORK_PER_GRAMMAR
            .checked_sub(self.expressions.cost() + self.extra_work)
            .ok_or_else(Error::too_complex)
    }

    pub(crate) fn literal(&mut self, text: &str) -> ExprRef {
        self.expressions.mk_literal(text)
    }

    /// Parses a built-in regular expression, written in Rust's regex syntax.
    pub(crate) fn parse_regex(&mut self, regex: &str) -> Result<ExprRef> {
        let parsed = self.expressions.parse_expr(regex_syntax::Parser::new(), regex, false);
        parsed.map_err(|error| Error::new(error.to_string()))
    }

    pub(crate) fn sequence(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.expressions.mk_concat_vec(parts)
    }

    pub(crate) fn any_of(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.expressions.mk_or(&mut parts.to_vec())
    }

    pub(crate) fn all_of(&mut self, parts: &[ExprRef]) -> ExprRef {
        self.expressions.mk_and(&mut parts.to_vec())
    }

    pub(crate) fn not(&mut self, part: ExprRef) -> ExprRef {
        self.expressions.mk_not(part)
    }

    pub(crate) fn repeat(&mut self, part: ExprRef, min: u32, max: u32) -> ExprRef {
        if min > max { NO_MATCH } else { self.expressions.mk_repeat(part, min, max) }
    }

    /// Builds a prefix tree that matches any of the given strings.
    pub(crate) fn any_literal(&mut self, literals: impl IntoIterator<Item = String>) -> ExprRef {
        let mut branches: Vec<_> =
            literals.into_iter().map(|literal| (literal.into_bytes(), EMPTY_STRING)).collect();
        branches.sort();
        branches.dedup();
        self.expressions.mk_prefix_tree(branches)
    }

    pub(crate) fn matches_nothing(&mut self, language: ExprRef) -> Result<bool> {
        let remaining_work = self.charge_work(1)?;
        let result =
            self.relevance.is_non_empty_limited(&mut self.expressions, language, remaining_work);
        result.map(|is_non_empty| !is_non_empty).map_err(|_| Error::too_complex())
    }

    pub(crate) fn matches(&mut self, mut language: ExprRef, text: &str) -> Result<bool> {
        for byte in text.bytes() {
            language = self.derivatives.derivative(&mut self.expressions, language, byte);
            self.charge_work(1)?;
        }
        // An expression is nullable if it matches the empty string.
        Ok(self.expressions.is_nullable(language))
    }
}
