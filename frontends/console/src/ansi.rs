//! Shows a program's text with the colours that it has in a terminal.

use std::ops::Range;

use api::terminal::{Piece, pieces};
use maud::{Markup, html};
use regex::Regex;

/// A terminal's eight colours, as classes. Each has a shade for both themes, so bright ones look the same.
const COLORS: [&str; 8] = ["grey", "red", "green", "yellow", "blue", "magenta", "cyan", "white"];
/// The codes that switch an effect on and off, and its class.
const EFFECTS: [(u32, u32, &str); 5] =
    [(1, 22, "bold"), (2, 22, "dim"), (3, 23, "italic"), (4, 24, "underline"), (7, 27, "inverse")];

#[derive(Clone, Copy, Default, PartialEq)]
struct Style {
    text: Option<usize>,
    back: Option<usize>,
    effects: [bool; EFFECTS.len()],
}

impl Style {
    fn apply(&mut self, parameters: &str) {
        let number =
            |text: &str| if text.is_empty() { 0 } else { text.parse().unwrap_or(u32::MAX) };
        let mut groups = parameters.split(';');
        while let Some(group) = groups.next() {
            let own: Vec<u32> = group.split(':').map(number).collect();
            let mut extended = || match own[1..] {
                [] => color(&mut groups.by_ref().map(number)),
                // The form with colons may name a colour space first.
                [2, _, red, green, blue, ..] => Some(nearest([red, green, blue])),
                _ => color(&mut own[1..].iter().copied()),
            };
            match own[0] {
                0 => *self = Self::default(),
                code @ (30..=37 | 90..=97) => self.text = Some(code as usize % 10),
                code @ (40..=47 | 100..=107) => self.back = Some(code as usize % 10),
                38 => self.text = extended(),
                48 => self.back = extended(),
                58 => _ = extended(),
                39 => self.text = None,
                49 => self.back = None,
                code => {
                    for (is_on, (on, off, _)) in self.effects.iter_mut().zip(EFFECTS) {
                        *is_on = code == on || (*is_on && code != off);
                    }
                }
            }
        }
    }

    fn classes(self) -> String {
        let colors = [("ansi", self.text), ("on", self.back)];
        let colors =
            colors.into_iter().filter_map(|(to, it)| Some(format!("{to}-{}", COLORS[it?])));
        let effects = EFFECTS.iter().zip(self.effects).filter(|(_, is_on)| *is_on);
        let effects = effects.map(|((.., name), _)| format!("ansi-{name}"));
        colors.chain(effects).collect::<Vec<_>>().join(" ")
    }
}

/// Reads one of 256 colours, or red, green and blue.
fn color(numbers: &mut impl Iterator<Item = u32>) -> Option<usize> {
    match numbers.next()? {
        2 => Some(nearest([numbers.next()?, numbers.next()?, numbers.next()?])),
        5 => Some(match numbers.next()? {
            basic @ 0..16 => basic as usize % 8,
            cube @ 16..232 => nearest([36, 6, 1].map(|unit| (cube - 16) / unit % 6 * 51)),
            grey => nearest([(grey.min(255) - 232) * 10; 3]),
        }),
        _ => None,
    }
}

/// The colour with the most similar hue. Its number has a bit for red, green and blue.
fn nearest(parts: [u32; 3]) -> usize {
    let (least, most) = parts.iter().fold((u32::MAX, 0), |(a, b), it| (a.min(*it), b.max(*it)));
    if most - least < 40 {
        return if most < 170 { 0 } else { 7 };
    }
    parts.iter().rev().fold(0, |bits, part| bits * 2 + usize::from(*part >= least.midpoint(most)))
}

/// What a terminal would show of a line, and the style of each part.
fn styled(line: &str) -> (String, Vec<(Range<usize>, Style)>) {
    let (mut text, mut parts, mut style) = (String::new(), Vec::new(), Style::default());
    for state in line.split('\r') {
        let mut overwrites = true;
        for piece in pieces(state) {
            match piece {
                // Private sequences, such as those for the keyboard.
                Piece::Style(parameters) if parameters.starts_with(['<', '=', '>', '?']) => {}
                Piece::Style(parameters) => style.apply(parameters),
                Piece::Text(shown) => {
                    // Of a progress bar only the last state remains.
                    if std::mem::take(&mut overwrites) {
                        text.clear();
                        parts.clear();
                    }
                    parts.push((text.len()..text.len() + shown.len(), style));
                    text.push_str(shown);
                }
            }
        }
    }
    (text, parts)
}

/// One line, with marks on what `sought` matches.
pub(crate) fn line(line: &str, sought: Option<&Regex>) -> Markup {
    let (text, parts) = styled(line);
    let found = sought.iter().flat_map(|regex| regex.find_iter(&text)).map(|it| it.range());
    let found: Vec<_> = found.filter(|range| !range.is_empty()).collect();
    let marked = |part: &Range<usize>| {
        let inside = found[found.partition_point(|it| it.end <= part.start)..].iter();
        let mut at = part.start;
        html! {
            @for it in inside.take_while(|it| it.start < part.end) {
                @let (start, end) = (it.start.max(part.start), it.end.min(part.end));
                (text[std::mem::replace(&mut at, end)..start]) mark { (text[start..end]) }
            }
            (text[at..part.end])
        }
    };
    html! {
        @for (part, style) in &parts {
            @if *style == Style::default() { (marked(part)) } @else { span class=(style.classes()) { (marked(part)) } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn styles_become_classes_and_the_rest_is_removed() {
        for (text, expected) in [
            ("\x1b[1;31ma\x1b[22mb\x1b[mc", "[ansi-red ansi-bold|a][ansi-red|b]c"),
            ("\x1b[38;5;46;4ma\x1b[39;24;104mb", "[ansi-green ansi-underline|a][on-blue|b]"),
            ("\x1b[38;2;255;165;0ma\x1b[38:2::0:0:255mb", "[ansi-yellow|a][ansi-blue|b]"),
            ("\x1b[38;5;240ma\x1b[0;58;5;1mb\x1b[38;5mc", "[ansi-grey|a]bc"),
            ("\x1b[32m 10%\r 50%\r100%\r\x1b[K", "[ansi-green|100%]"),
            ("\x1b[2J\x1b]0;title\x07\x1b[>4;1m<b>\u{202e}", "&lt;b&gt;"),
        ] {
            let found = line(text, None).into_string();
            let short =
                found.replace("<span class=\"", "[").replace("\">", "|").replace("</span>", "]");
            assert_eq!(short, expected, "{text:?}");
        }
    }

    #[test]
    fn a_match_is_marked_across_colours() {
        let regex = Regex::new("or: ä").expect("valid");
        assert_eq!(
            line("\x1b[31merror\x1b[0m: äh", Some(&regex)).into_string(),
            "<span class=\"ansi-red\">err<mark>or</mark></span><mark>: ä</mark>h"
        );
    }

    #[test]
    fn any_mixture_shows_its_plain_text_and_no_tag_of_its_own() {
        let parts = [
            "\x1b[",
            "\x1b[",
            "\x1b",
            "]",
            "\x07",
            "38",
            "5",
            "2",
            "99999999999",
            ";",
            ":",
            "m",
            "m",
            "ä",
            "<",
            "\"",
        ];
        let regex = Regex::new("ä.?|m*").expect("valid");
        let tags = Regex::new(r#"</?mark>|</span>|<span class="[a-z -]+">"#).expect("valid");
        let mut seed = 7_u64;
        for _ in 0..5_000 {
            let mut next = || {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                parts[(seed >> 33) as usize % parts.len()]
            };
            let text: String = (0..14).map(|_| next()).collect();
            let found = line(&text, Some(&regex)).into_string();
            let expected = html! { (api::terminal::plain(&text)) }.into_string();
            assert_eq!(tags.replace_all(&found, ""), expected, "{text:?}");
        }
    }
}
