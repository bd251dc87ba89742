//! Splits output into lines as a terminal would show them, so only a progress bar's final state
//! remains. Lines are valid UTF-8 and limited in length.

use api::protocol::session::MAX_LOG_LINE_BYTES;

/// The space reserved for the truncation marker.
const TRUNCATION_MARKER_BYTES: usize = 48;

const _: () = assert!(TRUNCATION_MARKER_BYTES < MAX_LOG_LINE_BYTES);

/// Splits the bytes of one stream.
#[derive(Default)]
pub(crate) struct LineSplitter {
    pending: Vec<u8>,
    /// Number of bytes of the pending line that are lost because it is too long.
    truncated_bytes: u64,
    /// Whether the last byte was a carriage return, which may belong to the line end.
    after_carriage_return: bool,
}

impl LineSplitter {
    /// Adds bytes and calls `on_line` for each complete line.
    pub(crate) fn push(&mut self, bytes: &[u8], mut on_line: impl FnMut(String)) {
        for &byte in bytes {
            match byte {
                b'\n' => on_line(self.take_line()),
                b'\r' => self.after_carriage_return = true,
                _ => self.push_byte(byte),
            }
        }
    }

    fn push_byte(&mut self, byte: u8) {
        if self.after_carriage_return {
            // The new text overwrites the line.
            self.pending.clear();
            self.truncated_bytes = 0;
            self.after_carriage_return = false;
        }

        if self.pending.len() < MAX_LOG_LINE_BYTES {
            self.pending.push(byte);
        } else {
            self.truncated_bytes += 1;
        }
    }

    /// Returns the final line if the stream does not end with a newline.
    pub(crate) fn finish(&mut self) -> Option<String> {
        (!self.pending.is_empty()).then(|| self.take_line())
    }

    fn take_line(&mut self) -> String {
        let mut text = String::from_utf8_lossy(&self.pending).into_owned();
        if self.truncated_bytes > 0 || text.len() > MAX_LOG_LINE_BYTES {
            // Replacement characters can make the string longer than the input.
            let retained_bytes =
                text.floor_char_boundary(MAX_LOG_LINE_BYTES - TRUNCATION_MARKER_BYTES);
            let truncated_bytes = self.truncated_bytes + (text.len() - retained_bytes) as u64;
            text.truncate(retained_bytes);
            text.push_str(&format!(" … [{truncated_bytes} bytes cut]"));
        }

        self.pending.clear();
        self.truncated_bytes = 0;
        self.after_carriage_return = false;
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits `input` into lines, and checks that the result does not depend on the chunk size.
    fn split(input: &[u8]) -> Vec<String> {
        let split_by = |chunk_size: usize| {
            let mut splitter = LineSplitter::default();
            let mut lines = Vec::new();
            input.chunks(chunk_size).for_each(|bytes| splitter.push(bytes, |l| lines.push(l)));
            lines.extend(splitter.finish());
            lines
        };

        let unchunked = split_by(input.len().max(1));
        for chunk_size in [1, 2, 3, 7] {
            assert_eq!(split_by(chunk_size), unchunked, "portions of {chunk_size}");
        }
        unchunked
    }

    #[test]
    fn lines_are_what_a_terminal_would_show() {
        let cases: [(&[u8], &[&str]); 8] = [
            (b"", &[]),
            (b"a\nb", &["a", "b"]),
            (b"a\r\n\r\nb\n", &["a", "", "b"]),
            (b"10%\r50%\r100%\ndone\n", &["100%", "done"]),
            (b"10%\r50%\r", &["50%"]),
            (b"\n\n", &["", ""]),
            (b"\xff\xfe ok\n", &["\u{fffd}\u{fffd} ok"]),
            ("\u{e4}\u{1f980}\n".as_bytes(), &["\u{e4}\u{1f980}"]),
        ];
        for (input, lines) in cases {
            assert_eq!(split(input), lines, "{:?}", String::from_utf8_lossy(input));
        }
    }

    #[test]
    fn long_line_is_truncated_without_affecting_next() {
        for (character, char_bytes) in [("x", 1), ("\u{1f980}", 4)] {
            let mut input = character.repeat(3 * MAX_LOG_LINE_BYTES / char_bytes);
            input.push_str("\nnext\n");
            let lines = split(input.as_bytes());
            assert_eq!((lines.len(), lines[1].as_str()), (2, "next"));
            assert!(lines[0].len() <= MAX_LOG_LINE_BYTES, "{} bytes", lines[0].len());
            assert!(lines[0].ends_with(" bytes cut]"), "{}", &lines[0][lines[0].len() - 64..]);
        }

        // Each invalid byte becomes three bytes.
        let lines = split(&[0xff; MAX_LOG_LINE_BYTES]);
        assert!(lines[0].len() <= MAX_LOG_LINE_BYTES && lines[0].ends_with(" bytes cut]"));
    }
}
