//! A row as it is stored. Equal rows have equal bytes, whatever format they came from.
//!
//! A row is a header, a label, a code for each column of categories, the keys of its numbers if it is sparse, and the
//! numbers: as bytes if all are whole and from 0 to 255. A dense row lacks its last zeros. An empty cell is NaN.

const SPARSE: u32 = 1;
const FLOATS: u32 = 2;

/// A view of a packed row.
#[derive(Clone, Copy)]
pub(crate) struct Row<'a> {
    /// The bits of a number, or the code of a class.
    pub(crate) label: u32,
    pub(crate) codes: &'a [[u8; 4]],
    /// Absent in a dense row.
    pub(crate) keys: Option<&'a [[u8; 4]]>,
    pub(crate) values: Values<'a>,
}

#[derive(Clone, Copy)]
pub(crate) enum Values<'a> {
    Bytes(&'a [u8]),
    Floats(&'a [[u8; 4]]),
}

impl<'a> Row<'a> {
    /// The row at the start of `bytes`, which then begin after it.
    #[inline(always)]
    pub(crate) fn take(bytes: &mut &'a [u8], codes: usize) -> Self {
        let (words, _) = bytes.as_chunks::<4>();
        let (header, label) = (u32::from_le_bytes(words[0]), u32::from_le_bytes(words[1]));
        let count = (header >> 2) as usize;
        let keys = (header & SPARSE != 0).then(|| &words[2 + codes..][..count]);
        let first = 2 + codes + keys.map_or(0, <[_]>::len);
        let (values, size) = match header & FLOATS {
            0 => (Values::Bytes(&bytes[4 * first..][..count]), count),
            _ => (Values::Floats(&words[first..][..count]), 4 * count),
        };
        *bytes = &bytes[4 * first + size..];
        Self { label, codes: &words[2..2 + codes], keys, values }
    }

    /// Calls `each` with the key and the value of every stored number.
    #[inline(always)]
    pub(crate) fn numbers(&self, mut each: impl FnMut(usize, f32)) {
        let key = |at: usize| self.keys.map_or(at, |keys| u32::from_le_bytes(keys[at]) as usize);
        match self.values {
            Values::Bytes(values) => {
                values.iter().enumerate().for_each(|(at, value)| each(key(at), f32::from(*value)));
            }
            Values::Floats(values) => {
                let values = values.iter().map(|value| f32::from_le_bytes(*value));
                values.enumerate().for_each(|(at, value)| each(key(at), value));
            }
        }
    }
}

/// The last byte of a whole number. A sum is much faster in vector instructions than a cast.
#[inline(always)]
fn low_byte(value: f32) -> u32 {
    (value + 8_388_608.0).to_bits() & 255
}

/// Appends a row, and returns how many of its numbers are not 0. With `keys`, which ascend, no value is 0.
#[inline(always)]
pub(crate) fn pack(
    into: &mut Vec<u8>,
    label: u32,
    codes: &[u32],
    keys: Option<&[u32]>,
    values: &[f32],
) -> usize {
    let (mut nonzeros, mut others) = (0_u32, 0_u32);
    for &value in values {
        nonzeros += u32::from(value != 0.0);
        others |= u32::from(low_byte(value) as i32 as f32 != value);
    }
    let (nonzeros, size) = (nonzeros as usize, if others == 0 { 1 } else { 4 });
    let length = match keys {
        Some(keys) => keys.last().map_or(0, |key| *key as usize + 1),
        None => values.iter().rposition(|value| *value != 0.0).map_or(0, |at| at + 1),
    };
    let is_sparse = nonzeros * (4 + size) < length * size;
    let count = if is_sparse { nonzeros } else { length };
    let header = (count as u32) << 2 | (others * FLOATS) | (u32::from(is_sparse) * SPARSE);
    for word in [header, label].iter().chain(codes) {
        into.extend(word.to_le_bytes());
    }
    let mut converted = Vec::new();
    let values = match (keys, is_sparse) {
        (None, false) => &values[..length],
        (Some(keys), true) => {
            into.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
            values
        }
        (None, true) => {
            for (key, value) in (0_u32..).zip(values).filter(|(_, value)| **value != 0.0) {
                into.extend(key.to_le_bytes());
                converted.push(*value);
            }
            &converted
        }
        (Some(keys), false) => {
            converted.resize(length, 0.0);
            keys.iter().zip(values).for_each(|(key, value)| converted[*key as usize] = *value);
            &converted
        }
    };
    let start = into.len();
    into.resize(start + count * size, 0);
    if others == 0 {
        for (byte, value) in into[start..].iter_mut().zip(values) {
            *byte = low_byte(*value) as u8;
        }
    } else {
        for (bytes, value) in into[start..].as_chunks_mut().0.iter_mut().zip(values) {
            *bytes = value.to_le_bytes();
        }
    }
    nonzeros
}
