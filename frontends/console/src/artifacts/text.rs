//! Previews text, JSON and CSV files, detecting their line endings and delimiter.

use api::display;
use maud::{Html, html};
use table_reader::{
    ColumnType, DecodedContent, ReadOptions, Table, TableSource, decode, is_control,
};

use crate::{ansi, parts};

const MAX_ROWS: usize = 200;
const MAX_COLUMNS: usize = 100;
const MAX_CELL_CHARS: usize = 200;
/// Deeper JSON is not indented, because it would grow too much.
const MAX_JSON_DEPTH: usize = 32;

/// Renders a preview of a file, or of its first bytes. Returns `None` if the content looks binary.
pub(super) fn preview(extension: &str, bytes: &[u8], is_complete: bool) -> Option<Html> {
    let (text, note) = decode_text(bytes, is_complete)?;
    // Normalize line endings, because the terminal renderer treats `\r` as overwriting the line.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    Some(html! {
        @if let Some(note) = note { p.muted { (note) } }
        (render_content(extension, &text, is_complete))
    })
}

/// Decodes `bytes`, and adds a note for the user unless they are valid UTF-8.
fn decode_text(bytes: &[u8], is_complete: bool) -> Option<(String, Option<String>)> {
    let decode_lossy = || {
        let text = String::from_utf8_lossy(bytes).replace('\0', "\u{fffd}");
        let invalid_count = text.matches(|it| it == '\u{fffd}' || is_control(it)).count();
        let note = "Bytes that are not UTF-8 text are shown as \u{fffd}.".to_owned();
        // Treat the content as binary if more than about 5 % of it is invalid.
        (invalid_count <= 1 + bytes.len() / 20)
            .then(|| (text.trim_start_matches('\u{feff}').to_owned(), Some(note)))
    };

    // A truncated file may end inside a character, so try dropping up to 3 bytes.
    let mut trim_lengths = 0..if is_complete { 1 } else { 4 };
    let try_decode = |trim: usize| match decode(bytes[..bytes.len().saturating_sub(trim)].to_vec())
    {
        DecodedContent::Text(text, encoding) => {
            let name = encoding.name();
            Some((text, (name != "UTF-8").then(|| format!("The file is read as {name}."))))
        }
        _ => None,
    };
    trim_lengths.find_map(try_decode).or_else(decode_lossy)
}

fn render_content(extension: &str, text: &str, is_complete: bool) -> Html {
    let json = (extension == "json" && is_complete).then(|| indent_json(text)).flatten();
    let table =
        ["csv", "tsv"].contains(&extension).then(|| render_table(text, is_complete).ok()).flatten();
    table.unwrap_or_else(|| html! {
        pre.terminal tabindex="0" { "\n" @for line in json.as_deref().unwrap_or(text).lines() { (ansi::render_line(line, None)) "\n" } }
    })
}

/// Indents JSON with one value per line. Only whitespace changes, because reserializing would round
/// numbers and drop duplicate keys.
fn indent_json(json: &str) -> Option<String> {
    serde_json::from_str::<serde::de::IgnoredAny>(json).ok()?;

    let mut text = String::new();
    let mut depth = 0;
    let mut previous = ' ';
    let mut in_string = false;
    let mut is_escaped = false;
    for c in json.chars() {
        if in_string {
            in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            text.push(c);
        } else if !c.is_whitespace() {
            let follows_opener = "[{".contains(previous);
            let is_closer = "]}".contains(c);
            depth = depth + usize::from(follows_opener) - usize::from(is_closer);
            if depth > MAX_JSON_DEPTH {
                return None;
            } else if follows_opener != is_closer || previous == ',' {
                text.extend(["\n", &"  ".repeat(depth)]);
            } else if previous == ':' {
                text.push(' ');
            }
            text.push(c);
            previous = c;
            in_string = c == '"';
        }
    }

    Some(text)
}

/// Renders CSV cells verbatim, with the first row as the header. Rows may differ in width.
fn render_table(text: &str, is_complete: bool) -> Result<Html, String> {
    // The last row of a truncated file may be incomplete.
    let text = text
        .rsplit_once('\n')
        .filter(|_| !is_complete)
        .map_or(text, |(complete_rows, _)| complete_rows);
    // Read the header as an ordinary row, so that it is shown verbatim.
    let header = Some(false);
    let column_type = Some(ColumnType::Text);
    let limit = Some(1);
    let options = ReadOptions {
        header,
        default_type: column_type,
        limit,
        is_request: true,
        is_file: true,
        ..ReadOptions::default()
    };
    let table = Table::open(vec![TableSource::from_bytes("", text.into())], &options)?;
    let part = table
        .parts
        .first()
        .filter(|it| it.format == table_reader::TableFormat::Csv)
        .ok_or("no CSV")?;

    let mut rows = Vec::<Vec<String>>::new();
    let mut max_width = 0;
    for block in part.blocks() {
        let block = block?;
        let result = part.for_each_raw_row(&block.text, block.line, |_, _, cells| {
            let visible_cells = cells.iter().take(MAX_COLUMNS);
            rows.push(
                visible_cells.map(|cell| display::truncate(&cell.text, MAX_CELL_CHARS)).collect(),
            );
            max_width = max_width.max(cells.len());
            Ok(rows.len() <= MAX_ROWS + 1)
        });
        // A truncated file may end inside a quoted cell.
        result.or_else(|error| if is_complete { Err(error) } else { Ok(()) })?;
        if rows.len() > MAX_ROWS + 1 {
            break;
        }
    }

    rows.iter_mut().for_each(|row| row.resize(max_width.min(MAX_COLUMNS), String::new()));
    let body = html! { @for row in rows.iter().skip(1).take(MAX_ROWS) { tr { @for cell in row { td { (cell) } } } } };
    Ok(html! {
        @for note in table.notes.iter().filter(|note| !note.contains("sep=")) { p.muted { "Note: " (note) "." } }
        @if rows.len() > MAX_ROWS + 1 { p.muted { "The first " (MAX_ROWS) " rows are shown." } }
        @if max_width > MAX_COLUMNS { p.muted { "The first " (MAX_COLUMNS) " of " (max_width) " columns are shown." } }
        (parts::table("Rows", rows.first().cloned().unwrap_or_default(), body))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indenting_json_preserves_numbers_and_duplicate_keys() {
        let json = r#"{"b":[1.10,{}],"b":"\\\",[ ","a":[]}"#;
        let expected =
            "{\n  \"b\": [\n    1.10,\n    {}\n  ],\n  \"b\": \"\\\\\\\",[ \",\n  \"a\": []\n}";
        assert_eq!(indent_json(json).as_deref(), Some(expected));
        assert_eq!(indent_json("]"), None);
        assert_eq!(indent_json(&format!("{}{}", "[".repeat(99), "]".repeat(99))), None);
    }

    #[test]
    fn truncated_last_row_is_dropped_and_cells_are_escaped() {
        let markup = render_content("csv", "a,b\n\"<i>,\",2\n3,45", false).into_string();
        assert!(
            markup.contains("<td>&lt;i&gt;,</td><td>2</td>") && !markup.contains("45"),
            "{markup}"
        );
        assert_eq!(decode_text(b"PK\x03\x04\0\0", true), None);
    }

    #[test]
    fn delimiter_is_detected_from_consistent_rows() {
        for (text, last_row) in [
            ("name;city;amount\nMüller;Köln;1234,5", "Müller|Köln|1234,5"),
            ("Müller;1234,5\rLi;2,5\r", "Li|2,5"),
            ("a\tb\r\nDoe, J\t2", "Doe, J|2"),
            ("Report, 2024\na;b;c\n1;2;3\n4;5;6,5", "4|5|6,5"),
            ("sep=;\na,b;c\n1,2,3;4", "1,2,3|4"),
            ("id,tags\n1,a;b;c\n2,d;e;f", "2|d;e;f"),
            ("\"a;b;c\",d\n1,2", "1|2"),
            ("text\nyes; no", "yes; no"),
        ] {
            let markup = preview("csv", text.as_bytes(), true).expect("text").into_string();
            let row = format!("<tr><td>{}</td></tr></tbody>", last_row.replace('|', "</td><td>"));
            assert!(markup.contains(&row) && !markup.contains("sep="), "{markup}");
        }
    }

    #[test]
    fn all_line_endings_are_recognized() {
        let markup = preview("txt", b"a\rb\r\nc\nd", true).expect("text").into_string();
        assert!(markup.contains(">\na\nb\nc\nd\n<"), "{markup}");
    }

    #[test]
    fn unicode_is_decoded_at_any_truncation_point() {
        let text = "Grüße aus Köln für Müller\n".repeat(4);
        let text_with_emoji = format!("{text}😀");
        let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));

        for (bytes, expected, encoding) in [
            (utf16(&format!("\u{feff}{text_with_emoji}")), &text_with_emoji, Some("UTF-16LE")),
            (format!("\u{feff}{text_with_emoji}").into_bytes(), &text_with_emoji, None),
        ] {
            let note = encoding.map(|name| format!("The file is read as {name}."));
            assert_eq!(decode_text(&bytes, true), Some((expected.clone(), note.clone())));
            for end in bytes.len() - 20..bytes.len() {
                let (decoded_text, decoded_note) = decode_text(&bytes[..end], false).expect("text");
                assert!(
                    expected.starts_with(&decoded_text) && decoded_text.len() > 80,
                    "{decoded_text}"
                );
                assert_eq!(decoded_note, note);
            }
        }

        assert_eq!(decode_text(b"name\0\nmore", true).expect("text").0, "name\u{fffd}\nmore");
    }
}
