//! Represents any file name as text, because the paths in a file tree are text.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;

/// Precedes the two hexadecimal digits of a byte. `%` alone is too common in real names.
const MARKER: &str = "\u{fffd}%";

/// Replaces each byte that is not UTF-8 with `�%XX`.
pub fn escape_name(name: &OsStr) -> String {
    let escape = |bytes: &[u8]| {
        let escapes: Vec<String> = bytes.iter().map(|byte| format!("{MARKER}{byte:02X}")).collect();
        escapes.concat()
    };

    let mut escaped = String::new();
    for chunk in name.as_encoded_bytes().utf8_chunks() {
        // A name that looks escaped must come back unchanged, too.
        let pieces: Vec<&str> = chunk.valid().split(MARKER).collect();
        escaped += &match pieces[..] {
            [plain] => plain.to_owned(),
            _ => pieces.join(&format!("{}%", escape("\u{fffd}".as_bytes()))),
        };
        escaped += &escape(chunk.invalid());
    }
    escaped
}

/// Reverses [`escape_name`].
pub fn unescape_name(escaped: &str) -> OsString {
    let mut pieces = escaped.split(MARKER);
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        let byte = piece.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        // ASCII is never escaped. Accepting `/` or `.` would let a path leave its folder.
        if let Some(byte) = byte.filter(|byte| !byte.is_ascii()) {
            bytes.push(byte);
            bytes.extend_from_slice(&piece.as_bytes()[2..]);
        } else {
            bytes.extend_from_slice(MARKER.as_bytes());
            bytes.extend_from_slice(piece.as_bytes());
        }
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_survives_escaping() {
        let names: [&[u8]; 5] =
            [b"a/b", b"caf%E9", b"caf\xe9", b"\xff\xfe/%", "caf\u{fffd}%E9".as_bytes()];
        for name in names.map(|bytes| OsString::from_vec(bytes.to_vec())) {
            assert_eq!(unescape_name(&escape_name(&name)), name);
        }
        assert_eq!(escape_name(OsStr::new("caf%E9")), "caf%E9");
    }

    #[test]
    fn an_escape_cannot_add_a_folder() {
        let name = "..\u{fffd}%2Fa";
        assert_eq!(unescape_name(name), OsString::from(name));
    }
}
