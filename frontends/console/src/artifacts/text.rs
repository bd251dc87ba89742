//! Previews of text, JSON and tables, whatever their encoding, line ends and separator.

use api::shown;
use maud::{Markup, html};
use sniff::{Content, Options, Source, Table, Type, decode, is_control};

use crate::{ansi, parts};

const ROWS_MAX: usize = 200;
const COLUMNS_MAX: usize = 100;
const CELL_CHARS_MAX: usize = 200;
/// Deeper JSON is not indented, because it would grow too much.
const DEPTH_MAX: usize = 32;

/// Of a file or its beginning. Nothing if it looks binary.
pub(super) fn preview(extension: &str, bytes: &[u8], is_whole: bool) -> Option<Markup> {
    let (text, note) = text_of(bytes, is_whole)?;
    // In a terminal, a `\r` would hide the line before it.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    Some(html! {
        @if let Some(note) = note { p.muted { (note) } }
        (content(extension, &text, is_whole))
    })
}

/// The text, and a note unless it is sound UTF-8.
fn text_of(bytes: &[u8], is_whole: bool) -> Option<(String, Option<String>)> {
    let damaged = || {
        let text = String::from_utf8_lossy(bytes).replace('\0', "\u{fffd}");
        let odd = text.matches(|it| it == '\u{fffd}' || is_control(it)).count();
        let note = "Bytes that are not UTF-8 text are shown as \u{fffd}.".to_owned();
        (odd <= 1 + bytes.len() / 20)
            .then(|| (text.trim_start_matches('\u{feff}').to_owned(), Some(note)))
    };
    // UTF-8 with a stray NUL could pass for UTF-16.
    if let Some(found) = bytes.contains(&0).then(damaged).flatten() {
        return Some(found);
    }
    // A beginning can end inside a character. Except in UTF-16, no byte below `0` is a part of a longer one.
    let safe = bytes.iter().rev().take(200).position(|byte| *byte < b'0');
    let cuts = if is_whole { vec![0] } else { safe.into_iter().chain(0..4).collect() };
    let decoded = |cut: usize| match decode(bytes[..bytes.len().saturating_sub(cut)].to_vec()) {
        Content::Text(text, encoding) => {
            let name = encoding.name();
            Some((text, (name != "UTF-8").then(|| format!("The file is read as {name}."))))
        }
        _ => None,
    };
    cuts.into_iter().find_map(decoded).or_else(damaged)
}

fn content(extension: &str, text: &str, is_whole: bool) -> Markup {
    let json = (extension == "json" && is_whole).then(|| indented(text)).flatten();
    let table = ["csv", "tsv"].contains(&extension).then(|| table(text, is_whole).ok()).flatten();
    table.unwrap_or_else(|| html! {
        pre.terminal tabindex="0" { "\n" @for line in json.as_deref().unwrap_or(text).lines() { (ansi::line(line, None)) "\n" } }
    })
}

/// JSON with one value in each line. Only spaces change: parsing would round numbers and drop repeated keys.
fn indented(json: &str) -> Option<String> {
    serde_json::from_str::<serde::de::IgnoredAny>(json).ok()?;
    let (mut text, mut depth, mut last) = (String::new(), 0, ' ');
    let (mut is_quoted, mut is_escaped) = (false, false);
    for c in json.chars() {
        if is_quoted {
            (is_quoted, is_escaped) = (is_escaped || c != '"', !is_escaped && c == '\\');
            text.push(c);
        } else if !c.is_whitespace() {
            let (has_opened, closes) = ("[{".contains(last), "]}".contains(c));
            depth = depth + usize::from(has_opened) - usize::from(closes);
            if depth > DEPTH_MAX {
                return None;
            } else if has_opened != closes || last == ',' {
                text.extend(["\n", &"  ".repeat(depth)]);
            } else if last == ':' {
                text.push(' ');
            }
            text.push(c);
            (last, is_quoted) = (c, c == '"');
        }
    }
    Some(text)
}

/// The cells as they were typed. The first row stands in the place of a header, and rows may differ in their width.
fn table(text: &str, is_whole: bool) -> Result<Markup, String> {
    // The last row may be cut in the middle.
    let text = text.rsplit_once('\n').filter(|_| !is_whole).map_or(text, |(whole, _)| whole);
    let (header, rest, limit) = (Some(false), Some(Type::Text), Some(1));
    let options =
        Options { header, rest, limit, is_request: true, is_file: true, ..Options::default() };
    let table = Table::open(vec![Source::bytes("", text.into())], &options)?;
    let part = table.parts.first().filter(|it| it.format == sniff::Format::Csv).ok_or("no CSV")?;
    let (mut rows, mut widest) = (Vec::<Vec<String>>::new(), 0);
    for block in part.blocks() {
        let block = block?;
        let read = part.each_row(&block.text, block.line, |_, _, cells| {
            let shown = cells.iter().take(COLUMNS_MAX);
            rows.push(shown.map(|cell| shown::clip(&cell.text, CELL_CHARS_MAX)).collect());
            widest = widest.max(cells.len());
            Ok(rows.len() <= ROWS_MAX + 1)
        });
        // The beginning of a file can end inside of quotes.
        read.or_else(|error| if is_whole { Err(error) } else { Ok(()) })?;
        if rows.len() > ROWS_MAX + 1 {
            break;
        }
    }
    rows.iter_mut().for_each(|row| row.resize(widest.min(COLUMNS_MAX), String::new()));
    let body = html! { @for row in rows.iter().skip(1).take(ROWS_MAX) { tr { @for cell in row { td { (cell) } } } } };
    Ok(html! {
        @for note in table.notes.iter().filter(|note| !note.contains("sep=")) { p.muted { "Note: " (note) "." } }
        @if rows.len() > ROWS_MAX + 1 { p.muted { "The first " (ROWS_MAX) " rows are shown." } }
        @if widest > COLUMNS_MAX { p.muted { "The first " (COLUMNS_MAX) " of " (widest) " columns are shown." } }
        (parts::table("Rows", rows.first().cloned().unwrap_or_default(), body))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_as_it_was_written() {
        let json = r#"{"b":[1.10,{}],"b":"\\\",[ ","a":[]}"#;
        let expected =
            "{\n  \"b\": [\n    1.10,\n    {}\n  ],\n  \"b\": \"\\\\\\\",[ \",\n  \"a\": []\n}";
        assert_eq!(indented(json).as_deref(), Some(expected));
        assert_eq!(indented("]"), None);
        assert_eq!(indented(&format!("{}{}", "[".repeat(99), "]".repeat(99))), None);
    }

    #[test]
    fn a_row_that_may_be_cut_is_left_out_and_cells_stay_text() {
        let found = content("csv", "a,b\n\"<i>,\",2\n3,45", false).into_string();
        assert!(
            found.contains("<td>&lt;i&gt;,</td><td>2</td>") && !found.contains("45"),
            "{found}"
        );
        assert_eq!(text_of(b"PK\x03\x04\0\0", true), None);
    }

    #[test]
    fn the_separator_is_the_one_on_which_the_rows_agree() {
        for (text, last) in [
            ("name;city;amount\nMüller;Köln;1234,5", "Müller|Köln|1234,5"),
            ("Müller;1234,5\rLi;2,5\r", "Li|2,5"),
            ("a\tb\r\nDoe, J\t2", "Doe, J|2"),
            ("Report, 2024\na;b;c\n1;2;3\n4;5;6,5", "4|5|6,5"),
            ("sep=;\na,b;c\n1,2,3;4", "1,2,3|4"),
            ("id,tags\n1,a;b;c\n2,d;e;f", "2|d;e;f"),
            ("\"a;b;c\",d\n1,2", "1|2"),
            ("text\nyes; no", "yes; no"),
        ] {
            let found = preview("csv", text.as_bytes(), true).expect("text").into_string();
            let row = format!("<tr><td>{}</td></tr></tbody>", last.replace('|', "</td><td>"));
            assert!(found.contains(&row) && !found.contains("sep="), "{found}");
        }
    }

    #[test]
    fn every_line_end_ends_a_line() {
        let found = preview("txt", b"a\rb\r\nc\nd", true).expect("text").into_string();
        assert!(found.contains(">\na\nb\nc\nd\n<"), "{found}");
    }

    #[test]
    fn encodings_are_read_wherever_the_beginning_ends() {
        let text = "Grüße aus Köln für Müller\n".repeat(4);
        let wide = format!("{text}😀");
        let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
        for (bytes, expected, encoding) in [
            (text.chars().map(|it| it as u8).collect(), &text, Some("windows-1252")),
            (utf16(&format!("\u{feff}{wide}")), &wide, Some("UTF-16LE")),
            (utf16(&wide), &wide, Some("UTF-16LE")),
            (format!("\u{feff}{wide}").into_bytes(), &wide, None),
        ] {
            let note = encoding.map(|name| format!("The file is read as {name}."));
            assert_eq!(text_of(&bytes, true), Some((expected.clone(), note.clone())));
            for end in bytes.len() - 20..bytes.len() {
                let (found, found_note) = text_of(&bytes[..end], false).expect("text");
                assert!(expected.starts_with(&found) && found.len() > 80, "{found}");
                assert_eq!(found_note, note);
            }
        }
        assert_eq!(text_of(b"name\0\nmore", true).expect("text").0, "name\u{fffd}\nmore");
    }
}
