//! Decodes the text of a file in UTF-8, UTF-16 or an older encoding. The text is returned
//! unchanged, except that a byte order mark is removed.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, MACINTOSH, UTF_8, UTF_16BE, UTF_16LE};

/// The result of decoding a file.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodedContent {
    /// Text, and the encoding it was converted from.
    Text(String, &'static Encoding),
    /// Binary content, such as an image.
    NotText,
    /// Damaged text, with a description of the damage.
    Damaged(String),
}

/// Decodes `bytes` as text, or reports that they are binary or damaged.
pub fn decode(mut bytes: Vec<u8>) -> DecodedContent {
    let (bom_encoding, bom_length) = Encoding::for_bom(&bytes).unzip();
    let bom_length = bom_length.unwrap_or_default();
    bytes.drain(..bom_length);

    if let Some(encoding) = bom_encoding.filter(|encoding| *encoding != UTF_8) {
        return decode_utf16(&bytes, encoding, bom_length);
    }
    if bytes.contains(&0) {
        return decode_utf16_without_bom(&bytes);
    }

    match String::from_utf8(bytes) {
        Ok(text) => DecodedContent::Text(text, UTF_8),
        Err(error) => {
            let offset = bom_length + error.utf8_error().valid_up_to();
            decode_non_utf8(error.as_bytes(), offset, bom_encoding.is_some())
        }
    }
}

/// Decodes UTF-16. `start_offset` is the position of `bytes` in the file, for error messages.
fn decode_utf16(bytes: &[u8], encoding: &'static Encoding, start_offset: usize) -> DecodedContent {
    let convert_code_unit =
        if encoding == UTF_16LE { u16::from_le_bytes } else { u16::from_be_bytes };
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(bytes.len());
    for character in char::decode_utf16(pairs.iter().map(|pair| convert_code_unit(*pair))) {
        match character {
            Ok('\0') => return DecodedContent::NotText,
            Ok(character) => text.push(character),
            Err(_) => {
                let offset = start_offset + 2 * text.encode_utf16().count();
                return DecodedContent::Damaged(format!(
                    "damaged {} text at byte {offset}",
                    encoding.name()
                ));
            }
        }
    }

    match rest {
        [] => DecodedContent::Text(text, encoding),
        _ => DecodedContent::Damaged(format!(
            "{} text that ends in the middle of a character",
            encoding.name()
        )),
    }
}

/// Guesses the byte order. UTF-16 has a zero byte in every newline, space and Latin letter; in the
/// wrong order these become very rare characters.
fn decode_utf16_without_bom(bytes: &[u8]) -> DecodedContent {
    // UTF-8 with a stray zero byte would decode as Chinese. Latin text in UTF-16 has far more zero
    // bytes.
    let is_plain = |text: &str| !text.contains(|it| it != '\0' && is_control(it));
    let zeros = bytes.iter().filter(|byte| **byte == 0).count();
    if zeros * 16 < bytes.len() && str::from_utf8(bytes).is_ok_and(is_plain) {
        return DecodedContent::NotText;
    }

    let count = |predicate: fn(&[u8; 2]) -> bool| {
        bytes.as_chunks().0.iter().filter(|pair| predicate(pair)).count()
    };
    let little_endian_score = (
        count(|pair| matches!(pair, [b'\n' | b' ', 0])),
        count(|pair| matches!(pair, [b'!'..=b'~', 0])),
    );
    let big_endian_score = (
        count(|pair| matches!(pair, [0, b'\n' | b' '])),
        count(|pair| matches!(pair, [0, b'!'..=b'~'])),
    );

    let encoding = if little_endian_score > big_endian_score { UTF_16LE } else { UTF_16BE };
    match decode_utf16(bytes, encoding, 0) {
        DecodedContent::Text(text, _)
            if little_endian_score != big_endian_score && !text.contains(is_control) =>
        {
            DecodedContent::Text(text, encoding)
        }
        _ => DecodedContent::NotText,
    }
}

/// Returns whether a character is a control character that does not occur in text.
pub fn is_control(character: char) -> bool {
    character.is_control() && !matches!(character, '\t'..='\r' | '\x1a' | '\x1b')
}

/// Distinguishes damaged UTF-8, legacy encodings and binary content. `offset` is the position of
/// the first invalid byte.
fn decode_non_utf8(bytes: &[u8], offset: usize, has_bom: bool) -> DecodedContent {
    // Control characters make up at most 1% of text, but about 10% of compressed data.
    let controls = bytes.iter().filter(|byte| byte.is_ascii() && is_control(**byte as char));
    if controls.count() * 100 > bytes.len() {
        return DecodedContent::NotText;
    }

    let damaged = || DecodedContent::Damaged(format!("damaged UTF-8 text at byte {offset}"));
    let mut valid_non_ascii_chars = 0;
    let mut invalid_sequences = 0;
    for chunk in bytes.utf8_chunks() {
        valid_non_ascii_chars +=
            chunk.valid().chars().filter(|character| !character.is_ascii()).count();
        invalid_sequences += usize::from(!chunk.invalid().is_empty());
    }

    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, true);
    let encoding = match detector.guess(None, Utf8Detection::Deny) {
        guess if guess.is_single_byte() && is_mac_roman(bytes) => MACINTOSH,
        guess => guess,
    };

    // Enough valid non-ASCII characters per invalid sequence indicate damaged UTF-8. Double-byte
    // encodings need a higher ratio, because they often form valid UTF-8 by chance.
    if has_bom
        || valid_non_ascii_chars
            >= invalid_sequences * if encoding.is_single_byte() { 1 } else { 8 }
    {
        return damaged();
    }

    match encoding.decode_without_bom_handling_and_without_replacement(bytes) {
        // Bytes without a meaning in the encoding become control characters.
        Some(text) if !text.contains(|c| matches!(c, '\u{80}'..='\u{9f}')) => {
            DecodedContent::Text(text.into_owned(), encoding)
        }
        _ => DecodedContent::Damaged(format!("text in an unknown encoding, from byte {offset}")),
    }
}

/// Detects Mac Roman, as written by Excel on a Mac. Its accented lowercase letters use bytes that
/// are symbols, capitals or unassigned on Windows.
fn is_mac_roman(bytes: &[u8]) -> bool {
    let suggests_mac_accent = |pair: &[u8]| match pair[1] {
        0x87..=0x89 | 0x90 | 0x98 => pair[0].is_ascii_alphabetic(),
        0x8a | 0x8d..=0x8f | 0x9f => pair[0].is_ascii_lowercase(),
        _ => false,
    };
    let is_plausible = |byte: &u8| matches!(byte, 0..=0x9f | 0xa7 | 0xca | 0xd0..=0xd5 | 0xdb);
    let is_u_umlaut = |pair: &[u8]| pair[0].is_ascii_uppercase() && pair[1] == 0x9f;
    bytes.iter().all(is_plausible)
        && bytes.windows(2).any(|pair| suggests_mac_accent(pair) || is_u_umlaut(pair))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(text: &str, label: &str) -> Vec<u8> {
        let encoding = Encoding::for_label(label.as_bytes()).expect("known");
        let (bytes, _, has_unmappable) = encoding.encode(text);
        assert!(!has_unmappable, "{label} lacks a character");
        bytes.into_owned()
    }

    fn utf16_bytes(text: &str, convert_code_unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(convert_code_unit).collect()
    }

    #[test]
    fn utf8_with_a_stray_zero_is_not_taken_for_utf16() {
        assert_eq!(
            decode(b"name,city\nanna,paris\nbert,rome\n\0".to_vec()),
            DecodedContent::NotText
        );
    }

    #[test]
    fn older_encodings_are_recognised_and_converted() {
        let german = "Größe über Straße, während die Mädchen später zurückläuft – „schön“.\r\n";
        let russian = "Съешь же ещё этих мягких французских булок да выпей чаю.\n";
        let czech = "Příliš žluťoučký kůň úpěl ďábelské ódy, řekl český básník.\n";
        let japanese = "日本語の文章はこのように書かれています。これはペンです。\n";
        let chinese = "中文文本在这里，我们用它来测试编码的识别能力。\n";
        let korean = "모든 인간은 태어날 때부터 자유로우며 존엄하다.\n";

        for (text, label) in [
            (german, "windows-1252"),
            ("Zürich,Genève,Köln\n", "macintosh"),
            (russian, "windows-1251"),
            (russian, "koi8-u"),
            (czech, "windows-1250"),
            (czech, "iso-8859-2"),
            (japanese, "shift_jis"),
            (japanese, "euc-jp"),
            (chinese, "gbk"),
            (korean, "euc-kr"),
        ] {
            let text = text.repeat(3);
            let DecodedContent::Text(decoded, encoding) = decode(encode(&text, label)) else {
                panic!("{label} is text")
            };
            assert_eq!((decoded, encoding.name().to_lowercase()), (text, label.to_owned()));
        }
    }

    #[test]
    fn only_the_bom_is_stripped_from_unicode() {
        let text = "Größe\r\n\tüber 日本 😀\n";
        assert_eq!(decode(text.into()), DecodedContent::Text(text.into(), UTF_8));
        assert_eq!(
            decode(format!("\u{feff}{text}").into()),
            DecodedContent::Text(text.into(), UTF_8)
        );

        for text in [text, "hi", "一 二\n最高", "最高最高 一"] {
            for (convert_code_unit, encoding) in
                [(u16::to_le_bytes as fn(u16) -> [u8; 2], UTF_16LE), (u16::to_be_bytes, UTF_16BE)]
            {
                let expected = DecodedContent::Text(text.into(), encoding);
                assert_eq!(decode(utf16_bytes(text, convert_code_unit)), expected);
                assert_eq!(
                    decode(utf16_bytes(&format!("\u{feff}{text}"), convert_code_unit)),
                    expected
                );
            }
        }
        assert_eq!(decode(Vec::new()), DecodedContent::Text(String::new(), UTF_8));
    }

    #[test]
    fn damage_is_reported_with_its_offset() {
        let damage_reason = |bytes: Vec<u8>| match decode(bytes) {
            DecodedContent::Damaged(reason) => reason,
            other => panic!("{other:?}"),
        };

        for text in
            ["Größe über Straße ", "Съешь же ещё этих ", "日本語の文章は ", "中文文本在这里 "]
        {
            let mut bytes = text.repeat(50).into_bytes();
            let offset = text.len() * 20 + text.find(' ').expect("has one");
            bytes[offset] = 0xff;
            assert_eq!(
                damage_reason(bytes.clone()),
                format!("damaged UTF-8 text at byte {offset}")
            );
            // A copy that was cut off inside a character.
            bytes[offset] = b' ';
            bytes.extend(&"ü".as_bytes()[..1]);
            assert!(damage_reason(bytes).ends_with(&(text.len() * 50).to_string()));
        }

        assert!(damage_reason(b"\xef\xbb\xbfabc \xff".to_vec()).contains("at byte 7"));
        let mut bytes = utf16_bytes("\u{feff}abc", u16::to_le_bytes);
        bytes.push(b'd');
        assert!(damage_reason(bytes.clone()).contains("in the middle of"));
        bytes.splice(4..6, [0, 0xdc]);
        assert_eq!(damage_reason(bytes), "damaged UTF-16LE text at byte 4");

        // German in the DOS encoding, which is not supported.
        let german = b"gr\x94\xe1ere Stra\xe1en f\x81hren \x81ber sch\x94ne H\x81gel ";
        let reason = damage_reason(german.repeat(5));
        assert_eq!(reason, "text in an unknown encoding, from byte 2");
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
