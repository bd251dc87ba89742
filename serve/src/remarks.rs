//! Response headers with remarks on how a request was parsed: the parser's notes, and counts of
//! unknown categories.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use learners::ParseNotes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

/// Notes, joined by `; `.
pub(crate) const NOTES_HEADER: HeaderName = HeaderName::from_static("x-cohort-notes");
/// Counts per column, such as `town=3, shop=1`.
pub(crate) const UNKNOWN_CATEGORIES_HEADER: HeaderName =
    HeaderName::from_static("x-cohort-unknown-categories");
/// Limits each value, because proxies reject long headers.
const MAX_HEADER_BYTES: usize = 2000;
const NOTE_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');
const NAME_ESCAPES: &AsciiSet = &NOTE_ESCAPES.add(b',').add(b'=').add(b' ');

/// Reads the remarks from a response's headers. The notes stay joined in one string.
pub fn parse_remarks(headers: &HeaderMap) -> ParseNotes {
    let decode = |text: &[u8]| percent_decode(text).decode_utf8_lossy().into_owned();
    let notes =
        headers.get_all(NOTES_HEADER).iter().map(|value| decode(value.as_bytes())).collect();
    let values =
        headers.get_all(UNKNOWN_CATEGORIES_HEADER).iter().filter_map(|value| value.to_str().ok());
    let unknown_categories = values.flat_map(|value| value.split(',')).filter_map(|pair| {
        let (name, count) = pair.trim().rsplit_once('=')?;
        Some((decode(name.as_bytes()), count.parse().ok()?))
    });
    ParseNotes { notes, unknown_categories: unknown_categories.collect() }
}

/// Sets the headers, skipping empty ones.
pub(crate) fn write_headers(remarks: &ParseNotes, headers: &mut HeaderMap) {
    let joined_notes = remarks.notes.join("; ");
    let mut notes = String::new();
    let mut buffer = [0; 4];
    for character in joined_notes.chars() {
        let encoded =
            utf8_percent_encode(character.encode_utf8(&mut buffer), NOTE_ESCAPES).to_string();
        if notes.len() + encoded.len() > MAX_HEADER_BYTES {
            break;
        }
        notes += &encoded;
    }

    let mut unknown_categories = String::new();
    for (name, count) in &remarks.unknown_categories {
        let separator = if unknown_categories.is_empty() { "" } else { ", " };
        let pair = format!("{separator}{}={count}", utf8_percent_encode(name, NAME_ESCAPES));
        if unknown_categories.len() + pair.len() <= MAX_HEADER_BYTES {
            unknown_categories += &pair;
        }
    }

    for (name, text) in [(NOTES_HEADER, notes), (UNKNOWN_CATEGORIES_HEADER, unknown_categories)] {
        if let Some(value) = HeaderValue::try_from(text).ok().filter(|it| !it.is_empty()) {
            headers.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_text_round_trips_through_headers() {
        let unknown_categories = [("Größe, in %=".to_owned(), 3), ("town".to_owned(), 1)].into();
        let remarks = ParseNotes { notes: vec!["`Köln`\n100 %".into()], unknown_categories };
        let mut headers = HeaderMap::new();
        write_headers(&ParseNotes::default(), &mut headers);
        assert!(headers.is_empty());

        write_headers(&remarks, &mut headers);
        assert_eq!(
            headers[UNKNOWN_CATEGORIES_HEADER],
            "Gr%C3%B6%C3%9Fe%2C%20in%20%25%3D=3, town=1"
        );
        assert_eq!(parse_remarks(&headers), remarks);

        write_headers(&ParseNotes { notes: vec!["ö".repeat(999)], ..remarks }, &mut headers);
        // Percent-encoded, `ö` takes 6 bytes.
        assert_eq!(parse_remarks(&headers).notes, ["ö".repeat(MAX_HEADER_BYTES / 6)]);
    }
}
