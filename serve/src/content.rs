//! Finds the type of a body, from its content type or its first bytes, and decodes its text.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// Returns whether a media type matches any of the patterns, which may have wildcards (`image/*`).
pub(crate) fn is_accepted(media: &str, patterns: &[String]) -> bool {
    patterns.iter().any(|pattern| {
        pattern == media
            || pattern == "*/*"
            || pattern.strip_suffix("/*").is_some_and(|main_type| {
                media.strip_prefix(main_type).is_some_and(|rest| rest.starts_with('/'))
            })
    })
}

/// Strips the parameters from a content type and normalizes aliases.
pub(crate) fn media_type(content_type: &str) -> String {
    let media = content_type.split(';').next().unwrap_or_default().trim().to_lowercase();
    match media.as_str() {
        "application/x-ndjson" | "application/ndjson" | "application/jsonl" => {
            "application/jsonlines".into()
        }
        "image/jpg" => "image/jpeg".into(),
        // SageMaker's name for any image.
        "application/x-image" => "image/*".into(),
        _ => media,
    }
}

/// Guesses whether a body without a content type is JSON, an image or text.
pub(crate) fn sniff_content_type(body: &[u8]) -> &'static str {
    // White space, a byte order mark and the zero bytes of UTF-16 may come before the first
    // character.
    let is_leading_padding =
        |byte: &u8| byte.is_ascii_whitespace() || b"\0\xef\xbb\xbf\xfe\xff".contains(byte);
    if let Some(b'{' | b'[') = body.iter().find(|byte| !is_leading_padding(byte)) {
        return "application/json";
    }

    match image::guess_format(body) {
        // Text can start like an image (`BM`, `P1`), but contains no zero byte.
        Ok(format) if body.contains(&0) => format.to_mime_type(),
        _ => "text/plain",
    }
}

/// Decodes a body using its byte order mark, otherwise `charset=`, otherwise UTF-8.
pub(crate) fn decode_text<'a>(content_type: &str, body: &'a [u8]) -> Result<Cow<'a, str>, String> {
    let (encoding, bom_length) = match (Encoding::for_bom(body), charset(content_type)) {
        (Some(detected), _) => detected,
        (None, None) => (UTF_8, 0),
        (None, Some(name)) => match Encoding::for_label(name.as_bytes()) {
            Some(encoding) => (encoding, 0),
            None => return Err(format!("the encoding `charset={name}` is not known: send UTF-8")),
        },
    };

    let encoding_name = encoding.name();
    let body = &body[bom_length..];
    let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(body) else {
        let offset = if encoding == UTF_8 { Encoding::utf8_valid_up_to(body) } else { 0 };
        return Err(format!(
            "the text is not {encoding_name} from byte {offset} on: send UTF-8, or specify its \
             encoding in the content type (`charset=`)"
        ));
    };

    if text.contains('\0') {
        return Err(format!(
            "the text contains NUL bytes when read as {encoding_name}: UTF-16 needs a byte order \
             mark or `charset=utf-16le` in the content type"
        ));
    }
    Ok(text)
}

/// Returns the encoding that a content type names.
pub(crate) fn charset(content_type: &str) -> Option<&str> {
    table_reader::content_type_parameter(content_type, "charset")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_json_images_and_text() {
        for (body, expected) in [
            (b" \n{\"pixels\"".as_slice(), "application/json"),
            (b"\xef\xbb\xbf[1]", "application/json"),
            (b"\xfe\xff\0{\0}", "application/json"),
            (b"\x89PNG\r\n\x1a\n\0\0\0\x0d", "image/png"),
            (b"\xff\xd8\xff\xe0\0\x10JFIF", "image/jpeg"),
            (b"RIFF\x24\0\0\0WEBPVP8 ", "image/webp"),
            (b"BM\x42\0\0\0", "image/bmp"),
            (b"BMW builds cars", "text/plain"),
            (b"", "text/plain"),
        ] {
            assert_eq!(sniff_content_type(body), expected, "{}", body.escape_ascii());
        }
    }

    #[test]
    fn decodes_text_by_bom_or_charset() {
        for (content_type, body, expected) in [
            ("text/plain", "é".as_bytes(), "é"),
            ("text/plain; charset=latin1", b"\xef\xbb\xbf\xc3\xa9", "é"),
            ("text/plain; charset=\"ISO-8859-1\"", b"\xe9", "é"),
            ("text/plain", b"\xff\xfe\xe9\0", "é"),
            ("text/plain", b"\xfe\xff\0\xe9", "é"),
            ("text/plain;Charset=UTF-16LE", b"\xe9\0", "é"),
        ] {
            assert_eq!(decode_text(content_type, body).as_deref(), Ok(expected), "{content_type}");
        }

        for (content_type, body, expected) in [
            ("text/plain", b"ab\xe9".as_slice(), "not UTF-8 from byte 2 on"),
            ("text/plain", b"a\0b\0", "UTF-16 needs a byte order mark"),
            ("text/plain; charset=utf-16le", b"a\0b", "not UTF-16LE"),
            ("text/plain; charset=klingon", b"a", "`charset=klingon` is not known"),
        ] {
            let error = decode_text(content_type, body).expect_err(content_type);
            assert!(error.contains(expected), "{error}");
        }
    }
}
