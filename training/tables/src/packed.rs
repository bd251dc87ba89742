//! The storage encoding of a row. Equal rows have identical bytes, regardless of the input format.
//!
//! A row consists of a header, a label, one code per categorical column, the keys (feature indices)
//! if it is sparse, and the numeric values. The header holds the value count above two flag bits.
//! Values take one byte each if all are integers from 0 to 255. Dense rows omit trailing zeros. An
//! empty cell is NaN.

const SPARSE_FLAG: u32 = 1;
const FLOATS_FLAG: u32 = 2;

/// A view of a packed row.
#[derive(Clone, Copy)]
pub(crate) struct PackedRow<'a> {
    /// The bits of a number, or the code of a class.
    pub(crate) label: u32,
    pub(crate) codes: &'a [[u8; 4]],
    /// `None` in a dense row.
    pub(crate) keys: Option<&'a [[u8; 4]]>,
    pub(crate) values: PackedValues<'a>,
}

#[derive(Clone, Copy)]
pub(crate) enum PackedValues<'a> {
    Bytes(&'a [u8]),
    Floats(&'a [[u8; 4]]),
}

impl<'a> PackedRow<'a> {
    /// Reads one row and advances `bytes` past it.
    #[inline(always)]
    pub(crate) fn read_next(bytes: &mut &'a [u8], code_count: usize) -> Self {
        let (words, _) = bytes.as_chunks::<4>();
        let header = u32::from_le_bytes(words[0]);
        let label = u32::from_le_bytes(words[1]);
        let count = (header >> 2) as usize;
        let keys = (header & SPARSE_FLAG != 0).then(|| &words[2 + code_count..][..count]);
        let first_value_word = 2 + code_count + keys.map_or(0, <[_]>::len);
        let (values, size) = match header & FLOATS_FLAG {
            0 => (PackedValues::Bytes(&bytes[4 * first_value_word..][..count]), count),
            _ => (PackedValues::Floats(&words[first_value_word..][..count]), 4 * count),
        };

        *bytes = &bytes[4 * first_value_word + size..];
        Self { label, codes: &words[2..2 + code_count], keys, values }
    }

    /// Appends the bytes from which this row was read.
    pub(crate) fn append_to(&self, output: &mut Vec<u8>) {
        let (count, floats_flag, values) = match self.values {
            PackedValues::Bytes(values) => (values.len(), 0, values),
            PackedValues::Floats(values) => (values.len(), FLOATS_FLAG, values.as_flattened()),
        };
        let header = (count as u32) << 2 | floats_flag | self.keys.map_or(0, |_| SPARSE_FLAG);

        output.extend(header.to_le_bytes());
        output.extend(self.label.to_le_bytes());
        output.extend(self.codes.as_flattened());
        output.extend(self.keys.unwrap_or_default().as_flattened());
        output.extend(values);
    }

    /// Calls `visit` with the key and value of every stored number.
    #[inline(always)]
    pub(crate) fn for_each_value(&self, mut visit: impl FnMut(usize, f32)) {
        let key =
            |index: usize| self.keys.map_or(index, |keys| u32::from_le_bytes(keys[index]) as usize);
        match self.values {
            PackedValues::Bytes(values) => {
                values
                    .iter()
                    .enumerate()
                    .for_each(|(index, value)| visit(key(index), f32::from(*value)));
            }
            PackedValues::Floats(values) => {
                let values = values.iter().map(|value| f32::from_le_bytes(*value));
                values.enumerate().for_each(|(index, value)| visit(key(index), value));
            }
        }
    }
}

/// Returns the low byte of an integral value. Adding 2^23 moves the integer into the low mantissa
/// bits, and vectorizes much better than a cast.
#[inline(always)]
fn low_byte(value: f32) -> u32 {
    (value + 8_388_608.0).to_bits() & 255
}

/// Appends a row and returns its number of nonzero values. If `keys` is given, it must be ascending
/// and no value may be 0.
#[inline(always)]
pub(crate) fn pack_row(
    output: &mut Vec<u8>,
    label: u32,
    codes: &[u32],
    keys: Option<&[u32]>,
    values: &[f32],
) -> usize {
    let mut nonzeros = 0_u32;
    let mut needs_floats = 0_u32;
    for &value in values {
        nonzeros += u32::from(value != 0.0);
        needs_floats |= u32::from(low_byte(value) as i32 as f32 != value);
    }

    let nonzeros = nonzeros as usize;
    let value_bytes = if needs_floats == 0 { 1 } else { 4 };
    let length = match keys {
        Some(keys) => keys.last().map_or(0, |key| *key as usize + 1),
        None => values.iter().rposition(|value| *value != 0.0).map_or(0, |index| index + 1),
    };
    let is_sparse = nonzeros * (4 + value_bytes) < length * value_bytes;
    let count = if is_sparse { nonzeros } else { length };

    let header =
        (count as u32) << 2 | (needs_floats * FLOATS_FLAG) | (u32::from(is_sparse) * SPARSE_FLAG);
    for word in [header, label].iter().chain(codes) {
        output.extend(word.to_le_bytes());
    }

    let mut converted = Vec::new();
    let values = match (keys, is_sparse) {
        (None, false) => &values[..length],
        (Some(keys), true) => {
            output.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
            values
        }
        (None, true) => {
            for (key, value) in (0_u32..).zip(values).filter(|(_, value)| **value != 0.0) {
                output.extend(key.to_le_bytes());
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

    let start = output.len();
    output.resize(start + count * value_bytes, 0);
    if needs_floats == 0 {
        for (byte, value) in output[start..].iter_mut().zip(values) {
            *byte = low_byte(*value) as u8;
        }
    } else {
        for (bytes, value) in output[start..].as_chunks_mut().0.iter_mut().zip(values) {
            *bytes = value.to_le_bytes();
        }
    }
    nonzeros
}
