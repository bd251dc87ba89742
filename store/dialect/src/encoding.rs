//! Decodes the text of a file in UTF-8, UTF-16 or an older encoding. Only the byte order mark is
//! removed.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, MACINTOSH, UTF_8, UTF_16BE, UTF_16LE};

/// What a file holds.
#[derive(Debug, PartialEq, Eq)]
pub enum Content {
    /// Text, and the encoding it was converted from.
    Text(String, &'static Encoding),
    /// Something else, such as a picture.
    NotText,
    /// Damaged text, with a description of the damage.
    Damaged(String),
}

/// Decodes text, and recognises other content.
pub fn decode(mut bytes: Vec<u8>) -> Content {
    let (marked, mark_bytes) = Encoding::for_bom(&bytes).unzip();
    let mark_bytes = mark_bytes.unwrap_or_default();
    bytes.drain(..mark_bytes);
    if let Some(encoding) = marked.filter(|encoding| *encoding != UTF_8) {
        return utf16(&bytes, encoding, mark_bytes);
    }
    if bytes.contains(&0) {
        return utf16_without_mark(&bytes);
    }
    match String::from_utf8(bytes) {
        Ok(text) => Content::Text(text, UTF_8),
        Err(error) => {
            let place = mark_bytes + error.utf8_error().valid_up_to();
            not_utf8(error.as_bytes(), place, marked.is_some())
        }
    }
}

/// `begin` is where the bytes begin in the file.
fn utf16(bytes: &[u8], encoding: &'static Encoding, begin: usize) -> Content {
    let unit = if encoding == UTF_16LE { u16::from_le_bytes } else { u16::from_be_bytes };
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::with_capacity(bytes.len());
    for character in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match character {
            Ok('\0') => return Content::NotText,
            Ok(character) => text.push(character),
            Err(_) => {
                let place = begin + 2 * text.encode_utf16().count();
                return Content::Damaged(format!(
                    "damaged {} text at byte {place}",
                    encoding.name()
                ));
            }
        }
    }
    match rest {
        [] => Content::Text(text, encoding),
        _ => Content::Damaged(format!(
            "{} text that ends in the middle of a character",
            encoding.name()
        )),
    }
}

/// UTF-16 has a 0 byte in every line end, blank and Latin letter. Read in the wrong byte order,
/// these are characters that hardly occur.
fn utf16_without_mark(bytes: &[u8]) -> Content {
    // UTF-8 with a stray 0 would be read as Chinese. UTF-16 of Latin letters has far more of them.
    let is_plain = |text: &str| !text.contains(|it| it != '\0' && is_control(it));
    let zeros = bytes.iter().filter(|byte| **byte == 0).count();
    if zeros * 16 < bytes.len() && str::from_utf8(bytes).is_ok_and(is_plain) {
        return Content::NotText;
    }
    let count = |is_one: fn(&[u8; 2]) -> bool| {
        bytes.as_chunks().0.iter().filter(|pair| is_one(pair)).count()
    };
    let little = (
        count(|pair| matches!(pair, [b'\n' | b' ', 0])),
        count(|pair| matches!(pair, [b'!'..=b'~', 0])),
    );
    let big = (
        count(|pair| matches!(pair, [0, b'\n' | b' '])),
        count(|pair| matches!(pair, [0, b'!'..=b'~'])),
    );
    let encoding = if little > big { UTF_16LE } else { UTF_16BE };
    match utf16(bytes, encoding, 0) {
        Content::Text(text, _) if little != big && !text.contains(is_control) => {
            Content::Text(text, encoding)
        }
        _ => Content::NotText,
    }
}

/// Control characters that no text has.
pub fn is_control(character: char) -> bool {
    character.is_control() && !matches!(character, '\t'..='\r' | '\x1a' | '\x1b')
}

/// Tells damaged UTF-8, older encodings and other content apart; `place` is that of the first byte
/// that is not UTF-8.
fn not_utf8(bytes: &[u8], place: usize, has_mark: bool) -> Content {
    // At most a hundredth of a text are control characters, but about a tenth of compressed data.
    let controls = bytes.iter().filter(|byte| byte.is_ascii() && is_control(**byte as char));
    if controls.count() * 100 > bytes.len() {
        return Content::NotText;
    }
    let damaged = || Content::Damaged(format!("damaged UTF-8 text at byte {place}"));
    let (mut valid, mut broken) = (0, 0);
    for chunk in bytes.utf8_chunks() {
        valid += chunk.valid().chars().filter(|character| !character.is_ascii()).count();
        broken += usize::from(!chunk.invalid().is_empty());
    }
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    detector.feed(bytes, true);
    let encoding = match detector.guess(None, Utf8Detection::Deny) {
        guess if guess.is_single_byte() && is_mac_roman(bytes) => MACINTOSH,
        guess => guess,
    };
    // Two letters in an older encoding may be valid UTF-8 by chance: rarely if a letter is one
    // byte, often if it is two.
    if has_mark || valid >= broken * if encoding.is_single_byte() { 1 } else { 8 } {
        return damaged();
    }
    match encoding.decode_without_bom_handling_and_without_replacement(bytes) {
        // Bytes without a meaning in the encoding become control characters.
        Some(text) if !text.contains(|c| matches!(c, '\u{80}'..='\u{9f}')) => {
            Content::Text(text.into_owned(), encoding)
        }
        _ => Content::Damaged(format!("text in an unknown encoding, from byte {place}")),
    }
}

/// Excel on a Mac has its small letters with accents where Windows has signs, capitals or nothing.
fn is_mac_roman(bytes: &[u8]) -> bool {
    let is_telling = |two: &[u8]| match two[1] {
        0x87..=0x89 | 0x90 | 0x98 => two[0].is_ascii_alphabetic(),
        0x8a | 0x8d..=0x8f | 0x9f => two[0].is_ascii_lowercase(),
        _ => false,
    };
    let is_known = |byte: &u8| matches!(byte, 0..=0x9f | 0xa7 | 0xca | 0xd0..=0xd5 | 0xdb);
    let is_u = |two: &[u8]| two[0].is_ascii_uppercase() && two[1] == 0x9f;
    bytes.iter().all(is_known) && bytes.windows(2).any(|two| is_telling(two) || is_u(two))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(text: &str, label: &str) -> Vec<u8> {
        let encoding = Encoding::for_label(label.as_bytes()).expect("known");
        let (bytes, _, has_unmappable) = encoding.encode(text);
        assert!(!has_unmappable, "{label} lacks a character");
        bytes.into_owned()
    }

    fn utf16_bytes(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn utf8_with_a_stray_zero_is_not_taken_for_utf16() {
        assert_eq!(decode(b"name,city\nanna,paris\nbert,rome\n\0".to_vec()), Content::NotText);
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
            let Content::Text(found, encoding) = decode(encoded(&text, label)) else {
                panic!("{label} is text")
            };
            assert_eq!((found, encoding.name().to_lowercase()), (text, label.to_owned()));
        }
    }

    #[test]
    fn unicode_loses_its_mark_and_nothing_else() {
        let text = "Größe\r\n\tüber 日本 😀\n";
        assert_eq!(decode(text.into()), Content::Text(text.into(), UTF_8));
        assert_eq!(decode(format!("\u{feff}{text}").into()), Content::Text(text.into(), UTF_8));
        for text in [text, "hi", "一 二\n最高", "最高最高 一"] {
            for (unit, encoding) in
                [(u16::to_le_bytes as fn(u16) -> [u8; 2], UTF_16LE), (u16::to_be_bytes, UTF_16BE)]
            {
                let expected = Content::Text(text.into(), encoding);
                assert_eq!(decode(utf16_bytes(text, unit)), expected);
                assert_eq!(decode(utf16_bytes(&format!("\u{feff}{text}"), unit)), expected);
            }
        }
        assert_eq!(decode(Vec::new()), Content::Text(String::new(), UTF_8));
    }

    #[test]
    fn damage_is_reported_with_its_place() {
        let damaged = |bytes: Vec<u8>| match decode(bytes) {
            Content::Damaged(reason) => reason,
            other => panic!("{other:?}"),
        };
        for text in
            ["Größe über Straße ", "Съешь же ещё этих ", "日本語の文章は ", "中文文本在这里 "]
        {
            let mut bytes = text.repeat(50).into_bytes();
            let place = text.len() * 20 + text.find(' ').expect("has one");
            bytes[place] = 0xff;
            assert_eq!(damaged(bytes.clone()), format!("damaged UTF-8 text at byte {place}"));
            // A copy that was cut off inside a character.
            bytes[place] = b' ';
            bytes.extend(&"ü".as_bytes()[..1]);
            assert!(damaged(bytes).ends_with(&(text.len() * 50).to_string()));
        }
        assert!(damaged(b"\xef\xbb\xbfabc \xff".to_vec()).contains("at byte 7"));
        let mut bytes = utf16_bytes("\u{feff}abc", u16::to_le_bytes);
        bytes.push(b'd');
        assert!(damaged(bytes.clone()).contains("in the middle of"));
        bytes.splice(4..6, [0, 0xdc]);
        assert_eq!(damaged(bytes), "damaged UTF-16LE text at byte 4");
        // German in the encoding of DOS, which nothing here reads.
        let german = b"gr\x94\xe1ere Stra\xe1en f\x81hren \x81ber sch\x94ne H\x81gel ";
        let reason = damaged(german.repeat(5));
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
            assert_eq!(decode(bytes), Content::NotText);
        }
    }
}
