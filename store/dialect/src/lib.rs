//! Detects the encoding of a text and the separator of a table, for training and for previews.

mod encoding;

pub use encoding::{Content, decode, is_control};

/// Whether the comma of a number can only be a decimal comma. That of `1,234` may separate thousands.
pub fn is_clear_comma(number: &str) -> bool {
    let parts = number.trim_start_matches(['-', '+']).split_once(',');
    parts.is_some_and(|(whole, decimals)| decimals.len() != 3 || whole.len() > 3 || whole == "0")
}

/// The separator of a table by its first line. A semicolon is preferred to a comma, which may be a
/// decimal comma.
pub fn separator_of(line: &[u8]) -> u8 {
    let count = |separator: u8| line.iter().filter(|b| **b == separator).count();
    match (count(b'\t'), count(b';'), count(b',')) {
        (1.., ..) => b'\t',
        (0, 0, 0) if count(b'|') > 0 => b'|',
        (0, semicolons @ 1.., commas) if semicolons >= commas => b';',
        _ => b',',
    }
}
