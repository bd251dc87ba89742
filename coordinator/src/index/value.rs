//! Cells as bytes. Keys that are compared as bytes have the order of [`Key::compare`].

use coordinator_core::filter::{Cell, Key};
use rusqlite::{Error, Result, ffi};

/// The first byte of the key of a number.
pub(super) const NUMBER: u8 = 0;
/// That of a text.
pub(super) const TEXT: u8 = 1;
/// The only byte of NaN.
pub(super) const NAN: u8 = 2;
const SIGN: u64 = 1 << 63;

/// The error for bytes that were not written like this. The index is then built again.
pub(super) fn damaged() -> Error {
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), None)
}

/// The bytes of a key. A number is its nearest float, and what a long integer differs from that.
pub(super) fn encode(key: &Key) -> Vec<u8> {
    let (float, rest) = match key {
        Key::Integer(value) => (*value as f64, i128::from(*value) - *value as f64 as i128),
        Key::Real(value) => (*value, 0),
        Key::Text(text) => return [&[TEXT], text.as_bytes()].concat(),
        Key::NaN => return vec![NAN],
    };
    let bits = float.to_bits();
    let bits = if bits & SIGN == 0 { bits | SIGN } else { !bits };
    [&[NUMBER][..], &bits.to_be_bytes(), &((rest + 0x8000) as u16).to_be_bytes()].concat()
}

/// The reverse.
pub(super) fn decode(bytes: &[u8]) -> Result<Key> {
    match bytes {
        [NUMBER, float @ .., high, low] => {
            let bits = u64::from_be_bytes(float.try_into().map_err(|_| damaged())?);
            let float = f64::from_bits(if bits & SIGN == 0 { !bits } else { bits ^ SIGN });
            Ok(match i128::from(u16::from_be_bytes([*high, *low])) - 0x8000 {
                0 => Key::number(float),
                rest => Key::Integer((float as i128).saturating_add(rest) as i64),
            })
        }
        [TEXT, text @ ..] => Ok(Key::Text(str::from_utf8(text).map_err(|_| damaged())?.to_owned())),
        [NAN] => Ok(Key::NaN),
        _ => Err(damaged()),
    }
}

/// A [`Cell`] in a buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Value<'a> {
    pub(super) key: &'a [u8],
    pub(super) text: Option<&'a [u8]>,
}

impl<'a> Value<'a> {
    /// What `contains` looks at.
    pub(super) fn searched(self) -> Option<&'a [u8]> {
        self.text.or_else(|| self.key.strip_prefix(&[TEXT]))
    }
}

/// Appends to a buffer what [`Reader`] reads.
pub(super) trait Put {
    fn put_number(&mut self, number: usize);
    fn put_bytes(&mut self, bytes: &[u8]);
    fn put_value(&mut self, value: Value<'_>);

    fn put_cell(&mut self, Cell { key, text }: &Cell) {
        self.put_value(Value { key: &encode(key), text: text.as_deref().map(str::as_bytes) });
    }
}

impl Put for Vec<u8> {
    fn put_number(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.push(number as u8);
    }

    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_number(bytes.len());
        self.extend_from_slice(bytes);
    }

    fn put_value(&mut self, Value { key, text }: Value<'_>) {
        self.put_bytes(key);
        self.put_number(text.map_or(0, |text| text.len() + 1));
        self.extend_from_slice(text.unwrap_or_default());
    }
}

/// The rest of a buffer. `None`: it is damaged.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn number(&mut self) -> Option<usize> {
        let (mut number, mut shift) = (0, 0);
        while let [byte, rest @ ..] = self.0
            && shift < usize::BITS
        {
            (self.0, number) = (rest, number | usize::from(byte & 0x7f) << shift);
            if *byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
        None
    }

    #[inline]
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    #[inline]
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.take(length)
    }

    #[inline]
    pub(super) fn value(&mut self) -> Option<Value<'a>> {
        let key = self.bytes()?;
        let text = match self.number()? {
            0 => None,
            length => Some(self.take(length - 1)?),
        };
        Some(Value { key, text })
    }

    /// Reads items until the end.
    pub(super) fn all<T>(mut self, mut item: impl FnMut(&mut Self) -> Option<T>) -> Result<Vec<T>> {
        let mut all = Vec::new();
        while !self.0.is_empty() {
            all.push(item(&mut self).ok_or_else(damaged)?);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_order_and_read_back() {
        let ascending = "-inf -1e300 -9007199254740993 -9007199254740992 -1.5 -1 0 1e-300 0.5 1 9007199254740992 \
                         9007199254740993 9223372036854775806 9223372036854775807 1e19 inf A a ab é NaN";
        let keys: Vec<Key> = ascending.split(' ').map(Key::parse).collect();
        assert!(keys.iter().map(encode).is_sorted_by(|a, b| a < b));
        for key in keys {
            assert_eq!(decode(&encode(&key)).expect("decodes"), key);
        }
    }
}
