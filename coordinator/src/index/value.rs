//! The binary encoding of index *cells* (field values). Encoded keys sort bytewise in the order of
//! [`CellKey::compare`].

use coordinator_core::filter::{Cell, CellKey};
use rusqlite::{Error, Result, ffi};

/// The first byte of a numeric key.
pub(super) const NUMBER_TAG: u8 = 0;
/// The first byte of a string key.
pub(super) const TEXT_TAG: u8 = 1;
/// The only byte of a NaN key.
pub(super) const NAN_TAG: u8 = 2;
const SIGN_BIT: u64 = 1 << 63;

/// Returns the error for malformed index data, which causes the index to be rebuilt.
pub(super) fn corruption_error() -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), None)
}

/// Encodes a key. A number is stored as its nearest float plus the rounding error, which keeps
/// large integers exact.
pub(super) fn encode_key(key: &CellKey) -> Vec<u8> {
    let (float, rounding_error) = match key {
        CellKey::Integer(value) => (*value as f64, i128::from(*value) - *value as f64 as i128),
        CellKey::Real(value) => (*value, 0),
        CellKey::Text(text) => return [&[TEXT_TAG], text.as_bytes()].concat(),
        CellKey::NaN => return vec![NAN_TAG],
    };

    let bits = float.to_bits();
    // Make the bits sort like the numbers: set the sign bit of a positive float, and invert a
    // negative one.
    let bits = if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits };
    // Adding 0x8000 makes the signed rounding error sort as an unsigned number.
    [&[NUMBER_TAG][..], &bits.to_be_bytes(), &((rounding_error + 0x8000) as u16).to_be_bytes()]
        .concat()
}

/// Decodes the output of `encode_key`.
pub(super) fn decode_key(bytes: &[u8]) -> Result<CellKey> {
    match bytes {
        [NUMBER_TAG, float @ .., high, low] => {
            let bits = u64::from_be_bytes(float.try_into().map_err(|_| corruption_error())?);
            let float = f64::from_bits(if bits & SIGN_BIT == 0 { !bits } else { bits ^ SIGN_BIT });
            Ok(match i128::from(u16::from_be_bytes([*high, *low])) - 0x8000 {
                0 => CellKey::from_number(float),
                rounding_error => {
                    CellKey::Integer((float as i128).saturating_add(rounding_error) as i64)
                }
            })
        }
        [TEXT_TAG, text @ ..] => {
            Ok(CellKey::Text(str::from_utf8(text).map_err(|_| corruption_error())?.to_owned()))
        }
        [NAN_TAG] => Ok(CellKey::NaN),
        _ => Err(corruption_error()),
    }
}

/// An encoded [`Cell`], borrowed from a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CellRef<'a> {
    pub(super) key: &'a [u8],
    pub(super) text: Option<&'a [u8]>,
}

impl<'a> CellRef<'a> {
    /// Returns the string that a `contains` filter searches.
    pub(super) fn searchable_text(self) -> Option<&'a [u8]> {
        self.text.or_else(|| self.key.strip_prefix(&[TEXT_TAG]))
    }
}

/// Appends values to a buffer in the format that [`BufferReader`] reads.
pub(super) trait BufferWriter {
    fn put_varint(&mut self, number: usize);
    fn put_bytes(&mut self, bytes: &[u8]);
    fn put_value(&mut self, value: CellRef<'_>);

    fn put_cell(&mut self, Cell { key, text }: &Cell) {
        self.put_value(CellRef { key: &encode_key(key), text: text.as_deref().map(str::as_bytes) });
    }
}

impl BufferWriter for Vec<u8> {
    fn put_varint(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.push(number as u8);
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len());
        self.extend_from_slice(bytes);
    }

    fn put_value(&mut self, CellRef { key, text }: CellRef<'_>) {
        self.put_bytes(key);
        // Store the length plus one, so that 0 can mean no text.
        self.put_varint(text.map_or(0, |text| text.len() + 1));
        self.extend_from_slice(text.unwrap_or_default());
    }
}

/// A cursor over the unread part of a buffer. Reads return `None` if the data is corrupt.
pub(super) struct BufferReader<'a>(pub(super) &'a [u8]);

impl<'a> BufferReader<'a> {
    #[inline]
    pub(super) fn read_varint(&mut self) -> Option<usize> {
        let mut number = 0;
        let mut shift = 0;
        while let [byte, rest @ ..] = self.0
            && shift < usize::BITS
        {
            self.0 = rest;
            number |= usize::from(byte & 0x7f) << shift;
            if *byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
        None
    }

    #[inline]
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(head)
    }

    #[inline]
    pub(super) fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.read_varint()?;
        self.take(length)
    }

    #[inline]
    pub(super) fn read_value(&mut self) -> Option<CellRef<'a>> {
        let key = self.read_bytes()?;
        let text = match self.read_varint()? {
            0 => None,
            length => Some(self.take(length - 1)?),
        };
        Some(CellRef { key, text })
    }

    /// Reads items until the end.
    pub(super) fn read_all<T>(
        mut self,
        mut read_item: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut items = Vec::new();
        while !self.0.is_empty() {
            items.push(read_item(&mut self).ok_or_else(corruption_error)?);
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_encoding_preserves_order_and_round_trips() {
        let ascending = "-inf -1e300 -9007199254740993 -9007199254740992 -1.5 -1 0 1e-300 0.5 1 9007199254740992 \
                         9007199254740993 9223372036854775806 9223372036854775807 1e19 inf A a ab é NaN";
        let keys: Vec<CellKey> = ascending.split(' ').map(CellKey::parse).collect();

        assert!(keys.iter().map(encode_key).is_sorted_by(|a, b| a < b));
        for key in keys {
            assert_eq!(decode_key(&encode_key(&key)).expect("decodes"), key);
        }
    }
}
