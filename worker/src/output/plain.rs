//! Removes from a program's text what a terminal would carry out instead of showing it.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::Regex;

/// The escape sequences of ECMA-48, control characters, and the marks that reverse the direction of text.
static CONTROLS: LazyLock<Regex> = LazyLock::new(|| {
    let kinds = [
        r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]?",
        // Titles and links, which end with BEL or ST.
        r"(?:\x1b[\]PX^_]|\x9d)[^\x07\x1b\x9c\n]*",
        r"\x1b[ -/]*[0-~]",
        r"[\p{Cc}\u{202a}-\u{202e}\u{2066}-\u{2069}--\n\t]",
    ];
    Regex::new(&kinds.join("|")).expect("the pattern is valid")
});

/// The text without escape sequences and control characters, except for line ends and tabs.
pub fn plain(text: &str) -> Cow<'_, str> {
    match text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        true => Cow::Borrowed(text),
        false => CONTROLS.replace_all(text, ""),
    }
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
            assert_eq!(plain(text), expected, "{text:?}");
        }
    }

    #[test]
    fn no_mixture_leaves_a_control_character() {
        let parts = ["\x1b", "[", "]", "\x07", "\u{9b}", "\u{9c}", "1", ";", "m", "\\", "ä", "\r"];
        let mut seed = 7_u64;
        for _ in 0..2_000 {
            let mut next = || {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                parts[(seed >> 33) as usize % parts.len()]
            };
            let text: String = (0..10).map(|_| next()).collect();
            assert!(!plain(&text).contains(char::is_control), "{text:?}");
        }
    }
}
