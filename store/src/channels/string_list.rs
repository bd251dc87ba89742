//! A compressed list of similar strings, such as a bucket's keys or ETags, with random access.
//!
//! Strings are stored in groups. Each one omits the prefix and suffix that it shares with the first
//! string of its group. If the remaining *middle* is hexadecimal, two digits share a byte.
//!
//! ```text
//! record = prefix length, suffix length, 2 × middle length + is hexadecimal (all LEB128), middle
//! ```

use serde::{Deserialize, Serialize};

/// Larger groups would be smaller, but a lookup scans half a group.
const GROUP_SIZE: usize = 32;
const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct StringList {
    /// The records of each group. One large buffer would be copied whenever it grows.
    groups: Vec<Vec<u8>>,
    len: usize,
}

impl StringList {
    pub(super) fn push(&mut self, text: &str) {
        let text = text.as_bytes();
        match self.groups.last_mut() {
            Some(group) if !self.len.is_multiple_of(GROUP_SIZE) => {
                let first = Record::read(&mut group.as_slice());
                Record::compress(text, first.middle).write(group);
            }
            full_group => {
                let mut group = Vec::new();
                if let Some(full_group) = full_group {
                    // Keep an exactly sized copy, and reuse the buffer.
                    let copy = full_group.clone();
                    group = std::mem::replace(full_group, copy);
                    group.clear();
                }
                Record { middle: text, middle_len: text.len(), ..Record::default() }
                    .write(&mut group);
                self.groups.push(group);
            }
        }
        self.len += 1;
    }

    pub(super) fn get(&self, position: usize) -> String {
        let mut records = self.groups[position / GROUP_SIZE].as_slice();
        let mut record = Record::read(&mut records);
        let first = record.middle;
        for _ in 0..position % GROUP_SIZE {
            record = Record::read(&mut records);
        }

        let mut text =
            Vec::with_capacity(record.prefix_len + record.middle_len + record.suffix_len);
        text.extend_from_slice(&first[..record.prefix_len]);
        if record.is_hex {
            let digits = record.middle.iter().flat_map(|pair| [pair & 0xf, pair >> 4]);
            text.extend(digits.take(record.middle_len).map(|digit| HEX_DIGITS[usize::from(digit)]));
        } else {
            text.extend_from_slice(record.middle);
        }
        text.extend_from_slice(&first[first.len() - record.suffix_len..]);
        String::from_utf8(text).expect("these are the bytes of the string that was pushed")
    }
}

#[derive(Default)]
struct Record<'a> {
    prefix_len: usize,
    suffix_len: usize,
    middle_len: usize,
    is_hex: bool,
    /// Hexadecimal digits are packed by `write`, and are still packed after `read`.
    middle: &'a [u8],
}

impl<'a> Record<'a> {
    fn compress(text: &'a [u8], first: &[u8]) -> Self {
        let prefix_len = text.iter().zip(first).take_while(|(left, right)| left == right).count();
        let from_end = text[prefix_len..].iter().rev().zip(first.iter().rev());
        let suffix_len = from_end.take_while(|(left, right)| left == right).count();

        let middle = &text[prefix_len..text.len() - suffix_len];
        let is_hex = middle.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        Self { prefix_len, suffix_len, middle_len: middle.len(), is_hex, middle }
    }

    fn write(&self, output: &mut Vec<u8>) {
        write_number(output, self.prefix_len);
        write_number(output, self.suffix_len);
        write_number(output, 2 * self.middle_len + usize::from(self.is_hex));

        if self.is_hex {
            let value = |digit: &u8| if *digit >= b'a' { digit - b'a' + 10 } else { digit - b'0' };
            let pairs = self.middle.chunks(2);
            output.extend(pairs.map(|pair| value(&pair[0]) | (pair.get(1).map_or(0, value) << 4)));
        } else {
            output.extend_from_slice(self.middle);
        }
    }

    fn read(input: &mut &'a [u8]) -> Self {
        let prefix_len = read_number(input);
        let suffix_len = read_number(input);
        let length_and_flag = read_number(input);
        let middle_len = length_and_flag / 2;
        let is_hex = length_and_flag % 2 == 1;

        let (middle, rest) =
            input.split_at(if is_hex { middle_len.div_ceil(2) } else { middle_len });
        *input = rest;
        Self { prefix_len, suffix_len, middle_len, is_hex, middle }
    }
}

fn write_number(output: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

fn read_number(input: &mut &[u8]) -> usize {
    let mut number = 0;
    let mut shift = 0;
    while let [byte, rest @ ..] = *input {
        *input = rest;
        number |= ((*byte & 0x7f) as usize) << shift;
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::cache::short_digest;

    /// Checks that the strings can be read back, and returns the bytes used per string.
    fn round_trip(generate: impl Fn(usize) -> String) -> usize {
        let strings = Vec::from_iter((0..5_000).map(generate));
        let mut list = StringList::default();
        strings.iter().for_each(|text| list.push(text));

        for (position, text) in strings.iter().enumerate() {
            assert_eq!(list.get(position), *text);
        }
        list.groups.iter().map(Vec::capacity).sum::<usize>() / strings.len()
    }

    #[test]
    fn random_strings_are_unchanged() {
        let long_part = "9".repeat(300);
        let parts = ["", "0", "af", "F", "/", "ü", "ö", "ż", "\0", &long_part];
        round_trip(|seed| {
            let hash = blake3::hash(&seed.to_le_bytes());
            let choices = hash.as_bytes().iter().take(seed % 7);
            choices.map(|choice| parts[usize::from(*choice) % parts.len()]).collect()
        });
    }

    #[test]
    fn keys_and_etags_take_few_bytes() {
        assert!(round_trip(|it| format!("imagenet/train/n01440764/n01440764_{it}.JPEG")) <= 7);
        assert!(round_trip(|it| short_digest(&it.to_string())) <= 20);
    }
}
