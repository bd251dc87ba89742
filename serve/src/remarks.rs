//! The headers in which an answer says how its request was read: the reader's notes, and the unknown categories.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use learners::Remarks;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

/// Notes, joined by `; `.
pub(crate) const NOTES: HeaderName = HeaderName::from_static("x-cohort-notes");
/// `town=3, shop=1`.
pub(crate) const UNKNOWN: HeaderName = HeaderName::from_static("x-cohort-unknown-categories");
/// Longest value of each. Proxies refuse long headers.
const BYTES_MAX: usize = 2000;
const IN_NOTES: &AsciiSet = &CONTROLS.add(b'%');
const IN_NAMES: &AsciiSet = &IN_NOTES.add(b',').add(b'=').add(b' ');

/// What the headers of an answer say about its request. All notes are one text.
pub fn remarks_of(headers: &HeaderMap) -> Remarks {
    let decoded = |text: &[u8]| percent_decode(text).decode_utf8_lossy().into_owned();
    let notes = headers.get_all(NOTES).iter().map(|value| decoded(value.as_bytes())).collect();
    let values = headers.get_all(UNKNOWN).iter().filter_map(|value| value.to_str().ok());
    let unknown = values.flat_map(|value| value.split(',')).filter_map(|pair| {
        let (name, count) = pair.trim().rsplit_once('=')?;
        Some((decoded(name.as_bytes()), count.parse().ok()?))
    });
    Remarks { notes, unknown: unknown.collect() }
}

/// Sets the headers of which there is something to say.
pub(crate) fn write(remarks: &Remarks, headers: &mut HeaderMap) {
    let all = remarks.notes.join("; ");
    let (mut notes, mut buffer) = (String::new(), [0; 4]);
    for letter in all.chars() {
        let letter = utf8_percent_encode(letter.encode_utf8(&mut buffer), IN_NOTES).to_string();
        if notes.len() + letter.len() > BYTES_MAX {
            break;
        }
        notes += &letter;
    }
    let mut unknown = String::new();
    for (name, count) in &remarks.unknown {
        let comma = if unknown.is_empty() { "" } else { ", " };
        let pair = format!("{comma}{}={count}", utf8_percent_encode(name, IN_NAMES));
        if unknown.len() + pair.len() <= BYTES_MAX {
            unknown += &pair;
        }
    }
    for (name, text) in [(NOTES, notes), (UNKNOWN, unknown)] {
        if let Some(value) = HeaderValue::try_from(text).ok().filter(|it| !it.is_empty()) {
            headers.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_passes_through_the_headers() {
        let unknown = [("Größe, in %=".to_owned(), 3), ("town".to_owned(), 1)].into();
        let (remarks, mut headers) =
            (Remarks { notes: vec!["`Köln`\n100 %".into()], unknown }, HeaderMap::new());
        write(&Remarks::default(), &mut headers);
        assert!(headers.is_empty());
        write(&remarks, &mut headers);
        assert_eq!(headers[UNKNOWN], "Gr%C3%B6%C3%9Fe%2C%20in%20%25%3D=3, town=1");
        assert_eq!(remarks_of(&headers), remarks);
        write(&Remarks { notes: vec!["ö".repeat(999)], ..remarks }, &mut headers);
        assert_eq!(remarks_of(&headers).notes, ["ö".repeat(BYTES_MAX / 6)]);
    }
}
