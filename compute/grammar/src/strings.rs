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

impl Languages {
    /// The strings of `min` to `max` characters in which each of `patterns` is found.
    pub(crate) fn strings(&mut self, min: u32, max: u32, patterns: &[&Pattern]) -> Result<ExprRef> {
        let character =
            self.regex(if patterns.is_empty() { CHARACTER } else { PLAIN_CHARACTER })?;
        let any = self.repeat(character, 0, MANY);
        let mut all = vec![self.repeat(character, min, max)];
        for pattern in patterns {
            let first = self.followed(pattern, any, any, true)?;
            let later = self.followed(pattern, any, any, false)?;
            let later = self.sequence(&[character, any, later]);
            all.push(self.any_of(&[first, later]));
        }
        // With the quotes inside, it is clear where an intersection ends, which keeps the search for dead ends short.
        let quote = self.text("\"");
        let all: Vec<_> = all.into_iter().map(|it| self.sequence(&[quote, it, quote])).collect();
        Ok(self.all_of(&all))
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

    /// A match of `pattern` and then `rest`, which reaches to the end of the string. `any`: all contents of a string.
    fn followed(
        &mut self,
        pattern: &Pattern,
        rest: ExprRef,
        any: ExprRef,
        is_first: bool,
    ) -> Result<ExprRef> {
        self.spend(1)?;
        let part = match pattern {
            Pattern::Class(class) => self.class(class)?,
            Pattern::Sequence(parts) => {
                let before = |rest, part| self.followed(part, rest, any, is_first);
                return parts.iter().rev().try_fold(rest, before);
            }
            Pattern::Either(parts) => {
                let parts = parts.iter().map(|part| self.followed(part, rest, any, is_first));
                let parts = parts.collect::<Result<Vec<_>>>()?;
                return Ok(self.any_of(&parts));
            }
            Pattern::Repeat(part, min, max) => {
                let once = self.followed(part, EMPTY, any, is_first)?;
                self.repeat(once, *min, *max)
            }
            Pattern::Start => return Ok(if is_first { rest } else { NEVER }),
            Pattern::End => return Ok(self.all_of(&[EMPTY, rest])),
            Pattern::Ahead { pattern, is_negative } => {
                let ahead = self.followed(pattern, any, any, is_first)?;
                let ahead = if *is_negative { self.not(ahead) } else { ahead };
                return Ok(self.all_of(&[ahead, rest]));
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
