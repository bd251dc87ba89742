//! Builds regular languages of JSON strings, including their quotes.

use derivre::ExprRef;
use regex_syntax::hir::ClassUnicode;

use crate::error::Result;
use crate::json::quote_json_string;
use crate::language::{ANY_BYTES, EMPTY_STRING, ExprBuilder, NO_MATCH, UNBOUNDED};
use crate::pattern::{Pattern, char_range};

/// Matches a single character, escaped or not. Surrogates must come in pairs.
const CHARACTER: &str = concat!(
    r#"[^"\\\x00-\x1f]|\\(["\\/bfnrt]|u([0-9a-cA-CefEF][0-9a-fA-F]{3}|[dD]([0-7][0-9a-fA-F]{2}|"#,
    r"[89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2})))"
);
/// Matches a single character, but not a `\u` escape. Each character then has only one encoding, so
/// a forbidden pattern or name cannot get through by being escaped.
const PLAIN_CHARACTER: &str = r#"[^"\\\x00-\x1f]|\\["\\bfnrt]"#;
/// Above this many combinations of pattern branches, [`ExprBuilder::intersection`] uses complements
/// to avoid enumerating them.
const MAX_BRANCH_COMBINATIONS: u64 = 50_000;

/// State shared by all the patterns that constrain one string.
#[derive(Clone, Copy)]
struct PatternContext {
    /// Matches any string contents.
    any_contents: ExprRef,
    /// Whether the patterns exceed [`MAX_BRANCH_COMBINATIONS`].
    has_many_branches: bool,
}

/// Estimates how many ways a search for the pattern can continue after one character.
fn estimate_branches(pattern: &Pattern) -> u64 {
    /// Returns two counts: the forks (alternatives and repeats) in the pattern itself, and the
    /// product of its lookaheads' branch estimates.
    fn count_forks(pattern: &Pattern) -> (u64, u64) {
        let count_parts = |parts: &[Pattern], forks: u64| {
            let combine = |a: (u64, u64), b: (u64, u64)| (a.0 + b.0, a.1.saturating_mul(b.1));
            parts.iter().map(count_forks).fold((forks, 1), combine)
        };
        match pattern {
            Pattern::Class(_) | Pattern::Start | Pattern::End => (0, 1),
            Pattern::Sequence(parts) => count_parts(parts, 0),
            Pattern::Alternation(parts) => count_parts(parts, parts.len() as u64),
            Pattern::Repeat(part, ..) => (1 + count_forks(part).0, 1),
            Pattern::Lookahead { pattern, .. } => (0, estimate_branches(pattern)),
        }
    }

    let (forks, lookahead_combinations) = count_forks(pattern);
    (3 + forks).saturating_mul(lookahead_combinations)
}

impl ExprBuilder {
    /// Matches strings of `min` to `max` characters that contain a match for every pattern.
    pub(crate) fn string_language(
        &mut self,
        min: u32,
        max: u32,
        patterns: &[&Pattern],
    ) -> Result<ExprRef> {
        let character =
            self.parse_regex(if patterns.is_empty() { CHARACTER } else { PLAIN_CHARACTER })?;
        let any_contents = self.repeat(character, 0, UNBOUNDED);
        let mut constraints = vec![self.repeat(character, min, max)];

        let combinations =
            patterns.iter().map(|it| estimate_branches(it)).fold(1, u64::saturating_mul);
        let context = PatternContext {
            any_contents,
            has_many_branches: combinations > MAX_BRANCH_COMBINATIONS,
        };
        for pattern in patterns {
            let match_at_start = self.compile_with_suffix(pattern, any_contents, context, true)?;
            let match_later = self.compile_with_suffix(pattern, any_contents, context, false)?;
            let match_later = self.sequence(&[character, any_contents, match_later]);
            constraints.push(self.any_of(&[match_at_start, match_later]));
        }

        // Including the quotes in the intersection makes its end unambiguous, which speeds up the
        // search for dead ends.
        let quote = self.literal("\"");
        let constraints: Vec<_> =
            constraints.into_iter().map(|it| self.sequence(&[quote, it, quote])).collect();
        Ok(self.intersection(&constraints, context))
    }

    /// Intersects `parts`. For a direct intersection, the regex engine (derivre) enumerates all
    /// combinations of branches before checking its work limit, which can take forever. With many
    /// branches, this therefore computes `not(not(a) or not(b))` instead. A complement has more
    /// states, but at most one branch per byte.
    fn intersection(&mut self, parts: &[ExprRef], context: PatternContext) -> ExprRef {
        if !context.has_many_branches {
            return self.all_of(parts);
        }

        let complements: Vec<_> = parts.iter().map(|part| self.not(*part)).collect();
        let any_complement = self.any_of(&complements);
        self.not(any_complement)
    }

    /// Matches any string other than `names`.
    pub(crate) fn strings_except(&mut self, names: &[&str]) -> Result<ExprRef> {
        if names.is_empty() {
            return Ok(ANY_BYTES);
        }

        let excluded_names = self.any_literal(names.iter().map(|name| quote_json_string(name)));
        let constraints =
            [self.parse_regex(&format!("\"({PLAIN_CHARACTER})*\""))?, self.not(excluded_names)];
        Ok(self.all_of(&constraints))
    }

    /// Matches `pattern` followed by `suffix`, which extends to the end of the string.
    fn compile_with_suffix(
        &mut self,
        pattern: &Pattern,
        suffix: ExprRef,
        context: PatternContext,
        is_at_start: bool,
    ) -> Result<ExprRef> {
        self.charge_work(1)?;

        let part = match pattern {
            Pattern::Class(class) => self.compile_class(class)?,
            Pattern::Sequence(parts) => {
                let prepend =
                    |suffix, part| self.compile_with_suffix(part, suffix, context, is_at_start);
                return parts.iter().rev().try_fold(suffix, prepend);
            }
            Pattern::Alternation(parts) => {
                let parts = parts
                    .iter()
                    .map(|part| self.compile_with_suffix(part, suffix, context, is_at_start));
                let parts = parts.collect::<Result<Vec<_>>>()?;
                return Ok(self.any_of(&parts));
            }
            Pattern::Repeat(part, min, max) => {
                let single_match =
                    self.compile_with_suffix(part, EMPTY_STRING, context, is_at_start)?;
                self.repeat(single_match, *min, *max)
            }
            Pattern::Start => return Ok(if is_at_start { suffix } else { NO_MATCH }),
            Pattern::End => return Ok(self.all_of(&[EMPTY_STRING, suffix])),
            Pattern::Lookahead { pattern, is_negative } => {
                let lookahead =
                    self.compile_with_suffix(pattern, context.any_contents, context, is_at_start)?;
                let lookahead = if *is_negative { self.not(lookahead) } else { lookahead };
                return Ok(self.intersection(&[lookahead, suffix], context));
            }
        };
        Ok(self.sequence(&[part, suffix]))
    }

    /// Matches a single character of `class`, encoded as in `PLAIN_CHARACTER`.
    fn compile_class(&mut self, class: &ClassUnicode) -> Result<ExprRef> {
        let mut unescaped = class.clone();
        let mut encodings = Vec::new();
        for (character, letter) in "\"\\\x08\x0c\n\r\t".chars().zip("\"\\bfnrt".chars()) {
            if class.iter().any(|it| (it.start()..=it.end()).contains(&character)) {
                encodings.push(self.literal(&format!("\\{letter}")));
                unescaped.difference(&char_range(character, character));
            }
        }

        unescaped.difference(&char_range('\0', '\x1f'));
        self.charge_work(20 * class.ranges().len())?;

        let ranges = unescaped.iter().map(|it| (u32::from(it.start()), u32::from(it.end())));
        let ranges: String =
            ranges.map(|(from, to)| format!(r"\x{{{from:x}}}-\x{{{to:x}}}")).collect();
        if !ranges.is_empty() {
            encodings.push(self.parse_regex(&format!("[{ranges}]"))?);
        }
        Ok(self.any_of(&encodings))
    }
}
