//! Separates the visible text in a program's output from terminal escape sequences and control
//! characters.
//!
//! `anstyle-parse` prints the body of a sequence that starts with a C1 control, and drops every
//! line after a title that is never closed.

use std::borrow::Cow;
use std::ops::RangeInclusive;

/// A segment of a program's output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputSegment<'a> {
    /// Visible text, with no control characters except newlines and tabs.
    Text(&'a str),
    /// The parameters of a sequence that sets colours and the like, such as `1;31`.
    Style(&'a str),
}

/// Returns whether `c` is a control character or changes the text direction. Newlines and tabs do
/// not count.
fn is_hidden(c: char) -> bool {
    (c.is_control() && c != '\n' && c != '\t')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Splits output into text and styles, dropping all other ECMA-48 escape sequences.
pub fn split_segments(mut text: &str) -> impl Iterator<Item = OutputSegment<'_>> {
    fn skip_chars(text: &str, range: RangeInclusive<char>) -> &str {
        text.trim_start_matches(|c| range.contains(&c))
    }

    std::iter::from_fn(move || {
        loop {
            let first_char = text.chars().next()?;
            if !is_hidden(first_char) {
                let (visible_text, rest) =
                    text.split_at(text.find(is_hidden).unwrap_or(text.len()));
                text = rest;
                return Some(OutputSegment::Text(visible_text));
            }

            let after_first = &text[first_char.len_utf8()..];
            // A sequence starts either with ESC and one of `after_escape`, or with a single C1
            // control character.
            let strip_introducer = |c1_control: char, after_escape: &[char]| match first_char {
                '\x1b' => after_first.strip_prefix(after_escape),
                _ => (first_char == c1_control).then_some(after_first),
            };
            if let Some(body) = strip_introducer('\u{9b}', &['[']) {
                // A control sequence: parameters, intermediate bytes and a final byte.
                let after_parameters = skip_chars(body, '0'..='?');
                let after_intermediates = skip_chars(after_parameters, ' '..='/');
                text = after_intermediates
                    .strip_prefix(|c| ('@'..='~').contains(&c))
                    .unwrap_or(after_intermediates);
                if after_parameters.starts_with('m') {
                    return Some(OutputSegment::Style(
                        &body[..body.len() - after_parameters.len()],
                    ));
                }
            } else if let Some(body) = strip_introducer('\u{9d}', &[']', 'P', 'X', '^', '_']) {
                // Titles and links, which end with BEL or ST.
                text = body.trim_start_matches(|c| !matches!(c, '\x07' | '\x1b' | '\u{9c}' | '\n'));
            } else {
                // Skip any other escape sequence, or a lone control character.
                let after_sequence =
                    skip_chars(after_first, ' '..='/').strip_prefix(|c| ('0'..='~').contains(&c));
                text = after_sequence.filter(|_| first_char == '\x1b').unwrap_or(after_first);
            }
        }
    })
}

/// Removes escape sequences and control characters, except newlines and tabs.
pub fn strip_escapes(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Cow::Borrowed(text);
    }
    split_segments(text)
        .map(|segment| if let OutputSegment::Text(text) = segment { text } else { "" })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_text_remains() {
        for (text, expected) in [
            ("\x1b[1;31merror\x1b[0m: größe [1]", "error: größe [1]"),
            ("\x1b[2J\x1b[?25l\u{9b}1Aa", "a"),
            ("\x1b]0;title\x07a\x1b]8;;http://b\x1b\\c\x1b]8;;\x1b\\", "ac"),
            ("\x1b(Ba\x1bcb\x1b", "ab"),
            ("a\x07\x08\0\x7f\r\n\tb\u{202e}", "a\n\tb"),
        ] {
            assert_eq!(strip_escapes(text), expected, "{text:?}");
        }
    }

    #[test]
    fn random_input_leaves_no_control_characters() {
        let parts = ["\x1b", "[", "]", "\x07", "\u{9b}", "\u{9c}", "1", ";", "m", "\\", "ä", "\r"];
        let mut seed = 7_u64;

        for _ in 0..2_000 {
            let mut random_part = || {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                parts[(seed >> 33) as usize % parts.len()]
            };
            let text: String = (0..10).map(|_| random_part()).collect();
            assert!(!strip_escapes(&text).contains(char::is_control), "{text:?}");
        }
    }
}
