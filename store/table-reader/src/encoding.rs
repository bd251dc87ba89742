//! Decodes a whole file. Its encoding is that of its byte order mark, else the declared one, else
//! UTF-8. Nothing is guessed, because the same bytes are valid text in many older encodings.

use encoding_rs::{Encoding, UTF_8};

use crate::excerpt;

/// The result of decoding a file.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodedContent {
    /// Text, and the encoding it was converted from.
    Text(String, &'static Encoding),
    /// Binary content, such as an image.
    NotText,
    /// Text that is damaged or in another encoding, with a description of the problem.
    Damaged(String),
}

/// Decodes `bytes` as text, or reports that they are binary or damaged. The text is unchanged,
/// except that a byte order mark is removed.
pub fn decode(bytes: Vec<u8>) -> DecodedContent {
    decode_as(bytes, UTF_8)
}

/// Works like [`decode`] for bytes in the `declared` encoding, unless a byte order mark names
/// another.
pub fn decode_as(mut bytes: Vec<u8>, declared: &'static Encoding) -> DecodedContent {
    let (encoding, bom_length) = Encoding::for_bom(&bytes).unwrap_or((declared, 0));
    bytes.drain(..bom_length);

    if encoding.is_ascii_compatible() && is_binary(&bytes) {
        // Callers leave binary files out, which must not happen to text.
        return match may_be_utf16(&bytes) {
            true => DecodedContent::Damaged(
                "NUL bytes, like UTF-16 without a byte order mark: convert the file to UTF-8"
                    .into(),
            ),
            false => DecodedContent::NotText,
        };
    }

    if encoding != UTF_8 {
        return match encoding.decode_without_bom_handling_and_without_replacement(&bytes) {
            Some(text) if text.contains('\0') => DecodedContent::NotText,
            Some(text) => DecodedContent::Text(text.into_owned(), encoding),
            None => DecodedContent::Damaged(format!("damaged {} text", encoding.name())),
        };
    }

    match String::from_utf8(bytes) {
        Ok(text) => DecodedContent::Text(text, UTF_8),
        Err(error) => {
            let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
            DecodedContent::Damaged(format!(
                "damaged UTF-8 text at byte {} (line {}), or another encoding: name it with \
                 `--encoding`, or in the channel's content type (`text/plain; charset=cp1252`)",
                bom_length + valid.len(),
                valid.split(|byte| *byte == b'\n').count()
            ))
        }
    }
}

/// Looks up an encoding by its name on the web or in Python.
///
/// # Errors
/// Fails if the encoding is unknown. The message is meant to follow a file's name.
pub fn find_encoding(label: &str) -> Result<&'static Encoding, String> {
    let alias = label
        .trim_matches('"')
        .to_lowercase()
        .replace('_', "-")
        .replace("-sig", "")
        .replace("latin-", "latin")
        .replace("mac-roman", "mac")
        .replace("macroman", "mac");
    let short_alias = alias.replace("cp932", "sjis").replace("-le", "le").replace("-be", "be");
    [label, alias.as_str(), short_alias.as_str()]
        .into_iter()
        .find_map(|it| Encoding::for_label(it.as_bytes()))
        .ok_or_else(|| format!("has the unknown encoding `{}`: save it as UTF-8", excerpt(label)))
}

/// Returns whether a character is a control character that does not occur in text.
pub fn is_control(character: char) -> bool {
    character.is_control() && !matches!(character, '\t'..='\r' | '\x1a' | '\x1b')
}

fn count_controls(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| byte.is_ascii() && is_control(char::from(**byte))).count()
}

/// Returns whether a file, or its start, is binary rather than text in an ASCII-based encoding.
pub(crate) fn is_binary(bytes: &[u8]) -> bool {
    // Control characters make up at most 1% of text, but about 10% of compressed data.
    bytes.contains(&0)
        || (str::from_utf8(bytes).is_err_and(|error| error.error_len().is_some())
            && count_controls(bytes) * 100 > bytes.len())
}

/// In UTF-16, each Latin letter has a zero byte, and other control characters are rare.
fn may_be_utf16(bytes: &[u8]) -> bool {
    let zeros = bytes.iter().filter(|byte| **byte == 0).count();
    (bytes.len() / 3..=bytes.len() / 2).contains(&zeros)
        && bytes.len().is_multiple_of(2)
        && (count_controls(bytes) - zeros) * 100 <= bytes.len()
}

#[cfg(test)]
mod tests {
    use encoding_rs::{UTF_16BE, UTF_16LE, WINDOWS_1252};

    use super::*;

    fn utf16_bytes(text: &str, convert_code_unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(convert_code_unit).collect()
    }

    #[test]
    fn the_bom_names_the_encoding_and_is_stripped() {
        let text = "Größe\r\n\tüber 日本 😀\n";
        let marked = format!("\u{feff}{text}");
        for (bytes, encoding) in [
            (text.as_bytes().to_vec(), UTF_8),
            (marked.as_bytes().to_vec(), UTF_8),
            (utf16_bytes(&marked, u16::to_le_bytes), UTF_16LE),
            (utf16_bytes(&marked, u16::to_be_bytes), UTF_16BE),
        ] {
            assert_eq!(decode(bytes), DecodedContent::Text(text.into(), encoding));
        }
        assert_eq!(decode(Vec::new()), DecodedContent::Text(String::new(), UTF_8));
    }

    #[test]
    fn other_encodings_are_not_guessed() {
        for (bytes, expected) in [
            (b"price\n\xa35\n".to_vec(), "at byte 6 (line 2)"),
            (b"\xef\xbb\xbfabc \xff".to_vec(), "at byte 7 (line 1)"),
            (b"\xff\xfea\0b".to_vec(), "damaged UTF-16LE text"),
            (utf16_bytes("a line\n", u16::to_le_bytes), "without a byte order mark"),
        ] {
            let content = decode(bytes);
            assert!(
                matches!(&content, DecodedContent::Damaged(reason) if reason.contains(expected)),
                "{content:?}"
            );
        }
    }

    #[test]
    fn a_declared_encoding_applies_to_text_without_a_bom() {
        let decode = |bytes: &[u8]| decode_as(bytes.to_vec(), WINDOWS_1252);
        assert_eq!(decode(b"\xa35"), DecodedContent::Text("£5".into(), WINDOWS_1252));
        assert_eq!(decode("\u{feff}£5".as_bytes()), DecodedContent::Text("£5".into(), UTF_8));
        assert_eq!(decode(b"\x7fELF\x02\x01\x01\0"), DecodedContent::NotText);
    }

    #[test]
    fn other_content_is_not_text() {
        let mut state = 1u32;
        let mut noise = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        };
        let random: Vec<u8> = (0..5000).map(|_| noise()).collect();
        let without_zeros = random.iter().copied().filter(|b| *b != 0).collect();
        let tokens = (0..5000u16).flat_map(u16::to_le_bytes).collect();

        for bytes in [random, without_zeros, tokens, b"\x7fELF\x02\x01\x01\0".to_vec(), vec![0; 9]]
        {
            assert_eq!(decode(bytes), DecodedContent::NotText);
        }
    }
}
