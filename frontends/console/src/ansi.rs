//! Converts process output with ANSI colour codes to HTML.

use std::ops::Range;

use api::terminal::{OutputSegment, split_segments};
use maud::{Html, html};
use regex::Regex;

/// CSS class names for the eight terminal colours. Each has one shade per theme, so bright variants
/// look the same.
const COLORS: [&str; 8] = ["grey", "red", "green", "yellow", "blue", "magenta", "cyan", "white"];
/// For each text effect: the code that enables it, the code that disables it, and its CSS class.
const EFFECTS: [(u32, u32, &str); 5] =
    [(1, 22, "bold"), (2, 22, "dim"), (3, 23, "italic"), (4, 24, "underline"), (7, 27, "inverse")];

#[derive(Clone, Copy, Default, PartialEq)]
struct TextStyle {
    foreground: Option<usize>,
    background: Option<usize>,
    effects: [bool; EFFECTS.len()],
}

impl TextStyle {
    fn apply(&mut self, parameters: &str) {
        let parse_number =
            |text: &str| if text.is_empty() { 0 } else { text.parse().unwrap_or(u32::MAX) };
        let mut groups = parameters.split(';');
        while let Some(group) = groups.next() {
            let codes: Vec<u32> = group.split(':').map(parse_number).collect();
            let mut extended_color = || match codes[1..] {
                [] => parse_extended_color(&mut groups.by_ref().map(parse_number)),
                // The form with colons may name a colour space first.
                [2, _, red, green, blue, ..] => Some(nearest_color([red, green, blue])),
                _ => parse_extended_color(&mut codes[1..].iter().copied()),
            };

            match codes[0] {
                0 => *self = Self::default(),
                code @ (30..=37 | 90..=97) => self.foreground = Some(code as usize % 10),
                code @ (40..=47 | 100..=107) => self.background = Some(code as usize % 10),
                38 => self.foreground = extended_color(),
                48 => self.background = extended_color(),
                // The underline colour is unsupported, but its parameters must be consumed.
                58 => _ = extended_color(),
                39 => self.foreground = None,
                49 => self.background = None,
                code => {
                    for (is_on, (on, off, _)) in self.effects.iter_mut().zip(EFFECTS) {
                        *is_on = code == on || (*is_on && code != off);
                    }
                }
            }
        }
    }

    fn classes(self) -> String {
        let colors = [("ansi", self.foreground), ("on", self.background)];
        let colors = colors
            .into_iter()
            .filter_map(|(prefix, index)| Some(format!("{prefix}-{}", COLORS[index?])));
        let effects = EFFECTS.iter().zip(self.effects).filter(|(_, is_on)| *is_on);
        let effects = effects.map(|((.., name), _)| format!("ansi-{name}"));
        colors.chain(effects).collect::<Vec<_>>().join(" ")
    }
}

/// Parses a 256-colour or RGB specification into an index into `COLORS`.
fn parse_extended_color(numbers: &mut impl Iterator<Item = u32>) -> Option<usize> {
    match numbers.next()? {
        2 => Some(nearest_color([numbers.next()?, numbers.next()?, numbers.next()?])),
        5 => Some(match numbers.next()? {
            basic @ 0..16 => basic as usize % 8,
            // A 6x6x6 colour cube. Each level from 0 to 5 is scaled to 0..=255.
            cube @ 16..232 => nearest_color([36, 6, 1].map(|unit| (cube - 16) / unit % 6 * 51)),
            grey => nearest_color([(grey.min(255) - 232) * 10; 3]),
        }),
        _ => None,
    }
}

/// Returns the index of the colour with the closest hue. The index has one bit each for red, green
/// and blue.
fn nearest_color(rgb: [u32; 3]) -> usize {
    let (min, max) = rgb.iter().fold((u32::MAX, 0), |(a, b), it| (a.min(*it), b.max(*it)));
    // Colours with little saturation become grey (0) or white (7).
    if max - min < 40 {
        return if max < 170 { 0 } else { 7 };
    }
    rgb.iter().rev().fold(0, |bits, channel| bits * 2 + usize::from(*channel >= min.midpoint(max)))
}

/// Returns the text that a terminal would show for a line, and the style of each span.
fn parse_styled_line(line: &str) -> (String, Vec<(Range<usize>, TextStyle)>) {
    let mut text = String::new();
    let mut spans = Vec::new();
    let mut style = TextStyle::default();
    for frame in line.split('\r') {
        let mut is_frame_start = true;
        for piece in split_segments(frame) {
            match piece {
                // Private sequences, such as those for the keyboard.
                OutputSegment::Style(parameters)
                    if parameters.starts_with(['<', '=', '>', '?']) => {}
                OutputSegment::Style(parameters) => style.apply(parameters),
                OutputSegment::Text(fragment) => {
                    // A carriage return overwrites the line, so only a progress bar's last frame
                    // remains.
                    if std::mem::take(&mut is_frame_start) {
                        text.clear();
                        spans.clear();
                    }
                    spans.push((text.len()..text.len() + fragment.len(), style));
                    text.push_str(fragment);
                }
            }
        }
    }
    (text, spans)
}

/// Renders one line, highlighting the matches of `search`.
pub(crate) fn render_line(raw_line: &str, search: Option<&Regex>) -> Html {
    let (text, spans) = parse_styled_line(raw_line);
    let matches = search.iter().flat_map(|regex| regex.find_iter(&text)).map(|it| it.range());
    let matches: Vec<_> = matches.filter(|range| !range.is_empty()).collect();

    let highlight = |span_range: &Range<usize>| {
        let later_matches =
            matches[matches.partition_point(|it| it.end <= span_range.start)..].iter();
        let mut position = span_range.start;
        html! {
            @for range in later_matches.take_while(|range| range.start < span_range.end) {
                @let (start, end) = (range.start.max(span_range.start), range.end.min(span_range.end));
                (text[std::mem::replace(&mut position, end)..start]) mark { (text[start..end]) }
            }
            (text[position..span_range.end])
        }
    };

    html! {
        @for (span_range, style) in &spans {
            @if *style == TextStyle::default() { (highlight(span_range)) } @else { span class=(style.classes()) { (highlight(span_range)) } }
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
            let markup = render_line(text, None).into_string();
            let abbreviated =
                markup.replace("<span class=\"", "[").replace("\">", "|").replace("</span>", "]");
            assert_eq!(abbreviated, expected, "{text:?}");
        }
    }

    #[test]
    fn a_match_is_marked_across_colours() {
        let regex = Regex::new("or: ä").expect("valid");
        assert_eq!(
            render_line("\x1b[31merror\x1b[0m: äh", Some(&regex)).into_string(),
            "<span class=\"ansi-red\">err<mark>or</mark></span><mark>: ä</mark>h"
        );
    }

    #[test]
    fn random_input_renders_its_plain_text_without_injecting_tags() {
        let fragments = [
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
            let mut next_fragment = || {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                fragments[(seed >> 33) as usize % fragments.len()]
            };
            let text: String = (0..14).map(|_| next_fragment()).collect();
            let markup = render_line(&text, Some(&regex)).into_string();
            let expected = html! { (api::terminal::strip_escapes(&text)) }.into_string();
            assert_eq!(tags.replace_all(&markup, ""), expected, "{text:?}");
        }
    }
}
