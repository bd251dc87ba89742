//! The texts of JSON strings, with their quotes.

use derivre::ExprRef;
use regex_syntax::hir::ClassUnicode;

use crate::error::Result;
use crate::json::quoted;
use crate::language::{ANYTHING, EMPTY, Languages, MANY, NEVER};
use crate::pattern::{Pattern, range};

/// One character in any spelling. A surrogate comes only in a pair.
const CHARACTER: &str = concat!(
    r#"[^"\\\x00-\x1f]|\\(["\\/bfnrt]|u([0-9a-cA-CefEF][0-9a-fA-F]{3}|[dD]([0-7][0-9a-fA-F]{2}|"#,
    r"[89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2})))"
);
/// One character in its only spelling without `\u`. Among these, different texts are different strings, so a text that
/// avoids a pattern or a name is a string that avoids it.
const PLAIN_CHARACTER: &str = r#"[^"\\\x00-\x1f]|\\["\\bfnrt]"#;
/// Above so many combinations of the branches of patterns, [`Languages::intersection`] avoids them.
const COMBINATIONS_MAX: u64 = 50_000;

/// What holds for all patterns of one string.
#[derive(Clone, Copy)]
struct Search {
    /// All contents of a string.
    any: ExprRef,
    /// Whether they have more than [`COMBINATIONS_MAX`].
    is_wide: bool,
}

/// An estimate of the ways in which the search for a pattern can go on after one character.
fn branches(pattern: &Pattern) -> u64 {
    /// The forks of the pattern itself, and the combinations of its look-aheads.
    fn count(pattern: &Pattern) -> (u64, u64) {
        let all = |parts: &[Pattern], forks: u64| {
            let add = |a: (u64, u64), b: (u64, u64)| (a.0 + b.0, a.1.saturating_mul(b.1));
            parts.iter().map(count).fold((forks, 1), add)
        };
        match pattern {
            Pattern::Class(_) | Pattern::Start | Pattern::End => (0, 1),
            Pattern::Sequence(parts) => all(parts, 0),
            Pattern::Either(parts) => all(parts, parts.len() as u64),
            Pattern::Repeat(part, ..) => (1 + count(part).0, 1),
            Pattern::Ahead { pattern, .. } => (0, branches(pattern)),
        }
    }
    let (forks, ahead) = count(pattern);
    (3 + forks).saturating_mul(ahead)
}

impl Languages {
    /// The strings of `min` to `max` characters in which each of `patterns` is found.
    pub(crate) fn strings(&mut self, min: u32, max: u32, patterns: &[&Pattern]) -> Result<ExprRef> {
        let character =
            self.regex(if patterns.is_empty() { CHARACTER } else { PLAIN_CHARACTER })?;
        let any = self.repeat(character, 0, MANY);
        let mut all = vec![self.repeat(character, min, max)];
        let combinations = patterns.iter().map(|it| branches(it)).fold(1, u64::saturating_mul);
        let search = Search { any, is_wide: combinations > COMBINATIONS_MAX };
        for pattern in patterns {
            let first = self.followed(pattern, any, search, true)?;
            let later = self.followed(pattern, any, search, false)?;
            let later = self.sequence(&[character, any, later]);
            all.push(self.any_of(&[first, later]));
        }
        // With the quotes inside, it is clear where an intersection ends, which keeps the search for dead ends short.
        let quote = self.text("\"");
        let all: Vec<_> = all.into_iter().map(|it| self.sequence(&[quote, it, quote])).collect();
        Ok(self.intersection(&all, search))
    }

    /// derivre multiplies the branches of the parts before it looks at its limit of work, which can take for ever. A
    /// complement has at most one branch for each byte, but more states.
    fn intersection(&mut self, parts: &[ExprRef], search: Search) -> ExprRef {
        if !search.is_wide {
            return self.all_of(parts);
        }
        let complements: Vec<_> = parts.iter().map(|part| self.not(*part)).collect();
        let others = self.any_of(&complements);
        self.not(others)
    }

    /// The strings that are none of `names`.
    pub(crate) fn strings_except(&mut self, names: &[&str]) -> Result<ExprRef> {
        if names.is_empty() {
            return Ok(ANYTHING);
        }
        let taken = self.texts(names.iter().map(|name| quoted(name)));
        let both = [self.regex(&format!("\"({PLAIN_CHARACTER})*\""))?, self.not(taken)];
        Ok(self.all_of(&both))
    }

    /// A match of `pattern` and then `rest`, which reaches to the end of the string.
    fn followed(
        &mut self,
        pattern: &Pattern,
        rest: ExprRef,
        search: Search,
        is_first: bool,
    ) -> Result<ExprRef> {
        self.spend(1)?;
        let part = match pattern {
            Pattern::Class(class) => self.class(class)?,
            Pattern::Sequence(parts) => {
                let before = |rest, part| self.followed(part, rest, search, is_first);
                return parts.iter().rev().try_fold(rest, before);
            }
            Pattern::Either(parts) => {
                let parts = parts.iter().map(|part| self.followed(part, rest, search, is_first));
                let parts = parts.collect::<Result<Vec<_>>>()?;
                return Ok(self.any_of(&parts));
            }
            Pattern::Repeat(part, min, max) => {
                let once = self.followed(part, EMPTY, search, is_first)?;
                self.repeat(once, *min, *max)
            }
            Pattern::Start => return Ok(if is_first { rest } else { NEVER }),
            Pattern::End => return Ok(self.all_of(&[EMPTY, rest])),
            Pattern::Ahead { pattern, is_negative } => {
                let ahead = self.followed(pattern, search.any, search, is_first)?;
                let ahead = if *is_negative { self.not(ahead) } else { ahead };
                return Ok(self.intersection(&[ahead, rest], search));
            }
        };
        Ok(self.sequence(&[part, rest]))
    }

    /// One plain character of a class.
    fn class(&mut self, class: &ClassUnicode) -> Result<ExprRef> {
        let (mut unescaped, mut spellings) = (class.clone(), Vec::new());
        for (character, letter) in "\"\\\x08\x0c\n\r\t".chars().zip("\"\\bfnrt".chars()) {
            if class.iter().any(|it| (it.start()..=it.end()).contains(&character)) {
                spellings.push(self.text(&format!("\\{letter}")));
                unescaped.difference(&range(character, character));
            }
        }
        unescaped.difference(&range('\0', '\x1f'));
        self.spend(20 * class.ranges().len())?;
        let ranges = unescaped.iter().map(|it| (u32::from(it.start()), u32::from(it.end())));
        let ranges: String =
            ranges.map(|(from, to)| format!(r"\x{{{from:x}}}-\x{{{to:x}}}")).collect();
        if !ranges.is_empty() {
            spellings.push(self.regex(&format!("[{ranges}]"))?);
        }
        Ok(self.any_of(&spellings))
    }
}
