//! SageMaker's RecordIO-protobuf. A frame is a magic number, a length and a message `Record`, padded to 4 bytes.
//!
//! A record has the maps `features` (field 1) and `label` (2). Their values hold a tensor of `f32` (2), `f64` (3) or
//! `i32` (7), or bytes (9). A tensor has values (1), keys (2) and a shape (3).

use std::io::Read;

use super::{Pieces, RECORD_BYTES_MAX};
use crate::collected::Collected;
use crate::piece::{Parsed, Piece};
use crate::plan::Plan;

pub(super) const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();
const LABEL: u64 = 2;
const FLOATS: u64 = 2;
const DOUBLES: u64 = 3;
const INTEGERS: u64 = 7;
const BYTES: u64 = 9;

pub(super) fn read(
    reader: impl Read + Send,
    plan: &mut Plan<'_>,
    found: &mut Collected,
) -> Result<(), String> {
    plan.begin_vectors()?;
    found.unit = "record";
    let mut pieces =
        Pieces { is_text: false, endless: "a record is too long", ..Pieces::of_text(reader) };
    let (first, plan) = (pieces.next(whole)?, &*plan);
    pieces.parse(first, plan, found, whole, |bytes| parse(bytes, plan))
}

/// Takes a frame. Its message is None if it is cut off.
fn frame<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, String> {
    let [magic, length, ..] = bytes.as_chunks::<4>().0 else { return Ok(None) };
    if *magic != MAGIC {
        return Err("does not begin with RecordIO's magic number: the file is damaged".into());
    }
    let length = u32::from_le_bytes(*length) as usize;
    if length > RECORD_BYTES_MAX {
        return Err(format!("declares {length} bytes, expected at most {RECORD_BYTES_MAX}"));
    }
    let Some(message) = bytes.get(8..8 + length) else { return Ok(None) };
    *bytes = bytes.get(8 + length.next_multiple_of(4)..).unwrap_or_default();
    Ok(Some(message))
}

/// Where the whole frames end. A damaged one is left to the parser.
fn whole(bytes: &[u8]) -> usize {
    let (all, mut rest) = (bytes.len() / 4 * 4, &bytes[..bytes.len() / 4 * 4]);
    loop {
        match frame(&mut rest) {
            Ok(Some(_)) => {}
            Ok(None) => return all - rest.len(),
            Err(_) => return all,
        }
    }
}

fn parse(mut bytes: &[u8], plan: &Plan<'_>) -> Parsed {
    let (mut piece, mut place) = (Piece::new(plan), 0);
    while !bytes.is_empty() && piece.parsed.failure.is_none() {
        let cut = || "is cut off: the end of the file is missing; copy it again".to_owned();
        let damaged = || "is no protobuf `Record` with `features[\"values\"]`".to_owned();
        let message = frame(&mut bytes).and_then(|message| message.ok_or_else(cut));
        if let Err(reason) =
            message.and_then(|it| record(it, place, &mut piece).ok_or_else(damaged))
        {
            piece.fail(place, reason);
        }
        place += 1;
    }
    piece.finish(place)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let byte = bytes.split_off_first()?;
        value |= u64::from(byte & 127) << shift;
        if byte & 128 == 0 {
            return Some(value);
        }
    }
    None
}

/// Calls `each` with the number and the bytes of every field. A repeated field looks the same packed or not.
fn fields<'a>(
    mut message: &'a [u8],
    mut each: impl FnMut(u64, &'a [u8]) -> Option<()>,
) -> Option<()> {
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let length = match tag & 7 {
            0 => message.iter().position(|byte| byte & 128 == 0)? + 1,
            1 => 8,
            2 => usize::try_from(varint(&mut message)?).ok()?,
            5 => 4,
            _ => return None,
        };
        each(tag >> 3, message.split_off(..length)?)?;
    }
    Some(())
}

fn varints(mut bytes: &[u8], mut each: impl FnMut(u64)) -> Option<()> {
    while !bytes.is_empty() {
        each(varint(&mut bytes)?);
    }
    Some(())
}

fn record(message: &[u8], place: u64, piece: &mut Piece<'_>) -> Option<()> {
    // The type and the tensor of the features and of the label.
    let mut tensors = [None; 2];
    fields(message, |map, entry| {
        let Some(tensor) = tensors.get_mut((map as usize).wrapping_sub(1)) else { return Some(()) };
        let (mut name, mut value) = (&[][..], &[][..]);
        fields(entry, |field, bytes| {
            *(if field == 1 { &mut name } else { &mut value }) = bytes;
            Some(())
        })?;
        fields(value, |kind, bytes| {
            *tensor = Some((kind, bytes)).filter(|_| name == b"values").or(*tensor);
            Some(())
        })
    })?;
    if let Some((kind, label)) = tensors[1] {
        fields(label, |field, mut bytes| {
            let text = match (field, kind) {
                (1, FLOATS) => bytes.first_chunk().map(|it| f32::from_le_bytes(*it).to_string()),
                (1, DOUBLES) => bytes.first_chunk().map(|it| f64::from_le_bytes(*it).to_string()),
                (1, INTEGERS) => varint(&mut bytes).map(|it| (it as i32).to_string()),
                (1, BYTES) => Some(String::from_utf8_lossy(bytes).into_owned()),
                _ => None,
            };
            if let Some(text) = text.filter(|_| !piece.has_label()) {
                piece.label(text.as_bytes());
            }
            Some(())
        })?;
    }
    let ((kind, features), mut shape) = (tensors[0]?, None);
    piece.begin_vector();
    fields(features, |field, bytes| match (field, kind) {
        (1, FLOATS) => {
            let (values, rest) = bytes.as_chunks();
            piece.values.extend(values.iter().map(|it| f32::from_le_bytes(*it) + 0.0));
            rest.is_empty().then_some(())
        }
        (1, DOUBLES) => {
            let (values, rest) = bytes.as_chunks();
            piece.values.extend(values.iter().map(|it| f64::from_le_bytes(*it) as f32 + 0.0));
            rest.is_empty().then_some(())
        }
        (1, INTEGERS) => varints(bytes, |value| piece.values.push(value as i32 as f32)),
        (1, _) => None,
        (2, _) => varints(bytes, |key| {
            let key = piece.key(key);
            piece.keys.push(key);
        }),
        (3, _) => varints(bytes, |extent| shape = Some(extent.saturating_mul(shape.unwrap_or(1)))),
        _ => Some(()),
    })?;
    piece.check_values();
    match piece.keys.is_empty() && (shape.is_none() || !piece.values.is_empty()) {
        true => piece.end_dense(place),
        false => piece.end_sparse(place, shape),
    }
    Some(())
}

/// Appends a field of bytes.
fn put(into: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    for mut value in [field << 3 | 2, bytes.len() as u64] {
        while value >= 128 {
            into.push(value as u8 | 128);
            value >>= 7;
        }
        into.push(value as u8);
    }
    into.extend(bytes);
}

/// Appends an entry of the map `label` to a record: numbers, or texts if there are any.
pub(crate) fn put_label(record: &mut Vec<u8>, name: &str, numbers: &[f32], texts: &[&str]) {
    let (mut tensor, mut value, mut entry) = (Vec::new(), Vec::new(), Vec::new());
    texts.iter().for_each(|text| put(&mut tensor, 1, text.as_bytes()));
    if texts.is_empty() {
        put(&mut tensor, 1, &numbers.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>());
    }
    put(&mut value, if texts.is_empty() { FLOATS } else { BYTES }, &tensor);
    put(&mut entry, 1, name.as_bytes());
    put(&mut entry, 2, &value);
    put(record, LABEL, &entry);
}

/// Appends a record in its frame.
pub(crate) fn put_frame(into: &mut Vec<u8>, record: &[u8]) {
    into.extend(MAGIC.into_iter().chain((record.len() as u32).to_le_bytes()));
    into.extend(record);
    into.resize(into.len().next_multiple_of(4), 0);
}
