//! SageMaker's RecordIO-protobuf. A frame is a magic number, a length and a message `Record`, padded to 4 bytes.
//!
//! A record has the maps `features` (field 1) and `label` (2). Their values hold a tensor of `f32` (2), `f64` (3) or
//! `i32` (7), or bytes (9). A tensor has values (1), keys (2) and a shape (3).

use std::io::{self, Read};

use super::{ChunkReader, MAX_RECORD_BYTES};
use crate::chunk::{ChunkBuilder, ParsedChunk};
use crate::collector::RowCollector;
use crate::plan::ParsePlan;

pub(super) const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();
const LABEL_FIELD: u64 = 2;
const F32_TENSOR: u64 = 2;
const F64_TENSOR: u64 = 3;
const I32_TENSOR: u64 = 7;
const BYTES_VALUE: u64 = 9;

pub(super) fn read(
    reader: impl Read + Send,
    plan: &mut ParsePlan<'_>,
    collector: &mut RowCollector,
) -> Result<(), String> {
    plan.init_for_vectors()?;
    collector.position_unit = "record";
    let mut chunks = ChunkReader {
        is_text: false,
        overflow_hint: "a record is too long",
        ..ChunkReader::for_text(reader)
    };
    let first_chunk = chunks.next_chunk(last_frame_end)?;
    let plan = &*plan;
    chunks.parse_all(first_chunk, plan, collector, last_frame_end, |bytes| parse_chunk(bytes, plan))
}

/// Consumes one frame and returns its message, or `None` if the frame is truncated.
fn take_frame<'a>(bytes: &mut &'a [u8]) -> Result<Option<&'a [u8]>, String> {
    let [magic, length, ..] = bytes.as_chunks::<4>().0 else { return Ok(None) };
    if *magic != MAGIC {
        return Err("does not begin with RecordIO's magic number: the file is damaged".into());
    }

    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_RECORD_BYTES {
        return Err(format!("declares {length} bytes, expected at most {MAX_RECORD_BYTES}"));
    }

    let Some(message) = bytes.get(8..8 + length) else { return Ok(None) };
    *bytes = bytes.get(8 + length.next_multiple_of(4)..).unwrap_or_default();
    Ok(Some(message))
}

/// Returns the offset of the first frame in `input`, which starts at a multiple of 4 bytes in its
/// file. A value can equal the magic number, so a frame counts only if another one follows it.
pub(crate) fn find_frame(mut input: impl Read) -> io::Result<Option<u64>> {
    let mut window = Vec::new();
    while window.len() < 2 * MAX_RECORD_BYTES {
        let read_size = window.len().max(1 << 16) as u64;
        if input.by_ref().take(read_size).read_to_end(&mut window)? == 0 {
            break;
        }

        let is_frame = |offset: &usize| {
            let mut rest = &window[*offset..];
            rest.starts_with(&MAGIC)
                && matches!(take_frame(&mut rest), Ok(Some([_, ..])))
                && rest.starts_with(&MAGIC)
        };
        if let Some(offset) = (0..window.len()).step_by(4).find(is_frame) {
            return Ok(Some(offset as u64));
        }
    }
    Ok(None)
}

/// Returns the end of the last complete frame. Corrupt frames are left for the parser to report.
fn last_frame_end(bytes: &[u8]) -> usize {
    let aligned_length = bytes.len() / 4 * 4;
    let mut rest = &bytes[..bytes.len() / 4 * 4];
    loop {
        match take_frame(&mut rest) {
            Ok(Some(_)) => {}
            Ok(None) => return aligned_length - rest.len(),
            Err(_) => return aligned_length,
        }
    }
}

fn parse_chunk(mut bytes: &[u8], plan: &ParsePlan<'_>) -> ParsedChunk {
    let mut chunk = ChunkBuilder::new(plan);
    let mut position = 0;
    while !bytes.is_empty() && chunk.parsed.file_error.is_none() {
        let truncated_error =
            || "is cut off: the end of the file is missing; copy it again".to_owned();
        let malformed_error =
            || "is not a protobuf `Record` with `features[\"values\"]`".to_owned();
        let message =
            take_frame(&mut bytes).and_then(|message| message.ok_or_else(truncated_error));
        if let Err(reason) = message
            .and_then(|it| parse_record(it, position, &mut chunk).ok_or_else(malformed_error))
        {
            chunk.reject_file(position, reason);
        }
        position += 1;
    }
    chunk.finish(position)
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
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

/// Calls `visit` with each field's number and bytes. A repeated field arrives as one call if it is
/// packed, or as one call per element otherwise.
fn for_each_field<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u64, &'a [u8]) -> Option<()>,
) -> Option<()> {
    while !message.is_empty() {
        let tag = read_varint(&mut message)?;
        // Protobuf wire types: 0 is a varint, 1 is 64 bits, 2 is length-delimited, 5 is 32 bits.
        let length = match tag & 7 {
            0 => message.iter().position(|byte| byte & 128 == 0)? + 1,
            1 => 8,
            2 => usize::try_from(read_varint(&mut message)?).ok()?,
            5 => 4,
            _ => return None,
        };
        visit(tag >> 3, message.split_off(..length)?)?;
    }
    Some(())
}

fn for_each_varint(mut bytes: &[u8], mut visit: impl FnMut(u64)) -> Option<()> {
    while !bytes.is_empty() {
        visit(read_varint(&mut bytes)?);
    }
    Some(())
}

fn parse_record(message: &[u8], position: u64, chunk: &mut ChunkBuilder<'_>) -> Option<()> {
    // Index 0 holds the features and index 1 the label, each as (tensor type, encoded tensor).
    let mut tensors = [None; 2];
    for_each_field(message, |map, entry| {
        let Some(tensor) = tensors.get_mut((map as usize).wrapping_sub(1)) else { return Some(()) };
        let mut name = &[][..];
        let mut value = &[][..];
        for_each_field(entry, |field, bytes| {
            *(if field == 1 { &mut name } else { &mut value }) = bytes;
            Some(())
        })?;
        for_each_field(value, |kind, bytes| {
            *tensor = (name == b"values").then_some((kind, bytes)).or(*tensor);
            Some(())
        })
    })?;

    if let Some((kind, label)) = tensors[1] {
        for_each_field(label, |field, mut bytes| {
            let text = match (field, kind) {
                (1, F32_TENSOR) => {
                    bytes.first_chunk().map(|it| f32::from_le_bytes(*it).to_string())
                }
                (1, F64_TENSOR) => {
                    bytes.first_chunk().map(|it| f64::from_le_bytes(*it).to_string())
                }
                (1, I32_TENSOR) => read_varint(&mut bytes).map(|it| (it as i32).to_string()),
                (1, BYTES_VALUE) => Some(String::from_utf8_lossy(bytes).into_owned()),
                _ => None,
            };
            if let Some(text) = text.filter(|_| !chunk.has_label()) {
                chunk.set_label(text.as_bytes());
            }
            Some(())
        })?;
    }

    let (kind, features) = tensors[0]?;
    let mut shape = None;
    chunk.start_vector_row();
    // A tensor's fields are 1: values, 2: keys, 3: shape.
    for_each_field(features, |field, bytes| match (field, kind) {
        (1, F32_TENSOR) => {
            let (values, rest) = bytes.as_chunks();
            chunk.values.extend(values.iter().map(|it| f32::from_le_bytes(*it) + 0.0));
            rest.is_empty().then_some(())
        }
        (1, F64_TENSOR) => {
            let (values, rest) = bytes.as_chunks();
            chunk.values.extend(values.iter().map(|it| f64::from_le_bytes(*it) as f32 + 0.0));
            rest.is_empty().then_some(())
        }
        (1, I32_TENSOR) => for_each_varint(bytes, |value| chunk.values.push(value as i32 as f32)),
        (1, _) => None,
        (2, _) => for_each_varint(bytes, |key| {
            let key = chunk.check_key(key);
            chunk.keys.push(key);
        }),
        (3, _) => {
            for_each_varint(bytes, |extent| shape = Some(extent.saturating_mul(shape.unwrap_or(1))))
        }
        _ => Some(()),
    })?;

    chunk.check_values();
    match chunk.keys.is_empty() && (shape.is_none() || !chunk.values.is_empty()) {
        true => chunk.finish_dense_row(position),
        false => chunk.finish_sparse_row(position, shape),
    }
    Some(())
}

/// Appends a length-delimited field.
fn write_bytes_field(output: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    for mut value in [field << 3 | 2, bytes.len() as u64] {
        while value >= 128 {
            output.push(value as u8 | 128);
            value >>= 7;
        }
        output.push(value as u8);
    }
    output.extend(bytes);
}

/// Appends an entry to a record's `label` map. Writes `strings` if there are any, otherwise
/// `numbers`.
pub(crate) fn write_label(record: &mut Vec<u8>, name: &str, numbers: &[f32], strings: &[&str]) {
    let mut tensor = Vec::new();
    let mut value = Vec::new();
    let mut entry = Vec::new();
    strings.iter().for_each(|text| write_bytes_field(&mut tensor, 1, text.as_bytes()));
    if strings.is_empty() {
        write_bytes_field(
            &mut tensor,
            1,
            &numbers.iter().flat_map(|it| it.to_le_bytes()).collect::<Vec<_>>(),
        );
    }

    write_bytes_field(
        &mut value,
        if strings.is_empty() { F32_TENSOR } else { BYTES_VALUE },
        &tensor,
    );
    write_bytes_field(&mut entry, 1, name.as_bytes());
    write_bytes_field(&mut entry, 2, &value);
    write_bytes_field(record, LABEL_FIELD, &entry);
}

/// Appends a record in its frame.
pub(crate) fn write_frame(output: &mut Vec<u8>, record: &[u8]) {
    output.extend(MAGIC.into_iter().chain((record.len() as u32).to_le_bytes()));
    output.extend(record);
    output.resize(output.len().next_multiple_of(4), 0);
}
