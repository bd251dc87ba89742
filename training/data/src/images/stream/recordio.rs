//! Parses MXNet's RecordIO files of labelled images, as `im2rec` writes them.
//!
//! A record has one or more parts. Each is the magic number, a word with a 3-bit flag and a 29-bit
//! length, and the content, padded to four bytes. The writer starts a new part wherever the content
//! contains the magic number.

use std::io::{self, Read};

use super::record::{ImageRecord, RecordSink, invalid_shard, read_up_to};
use crate::files::limits::MAX_IMAGE_FILE_BYTES;

pub(super) const MAGIC: [u8; 4] = 0xced7_230a_u32.to_le_bytes();
const PART_HEADER_BYTES: u64 = 8;
const LENGTH_BITS: u32 = 29;
const ONLY_PART: u32 = 0;
const LAST_PART: u32 = 3;
/// A record starts with a label count, the label if that count is 0, and two 64-bit IDs.
const IMAGE_HEADER_BYTES: usize = 24;

/// Passes each record to `sink`.
pub(super) fn read_records(mut input: impl Read, sink: RecordSink<'_>) -> io::Result<()> {
    let mut position = 0;
    let mut number = 1_u64;
    let mut content = Vec::new();
    loop {
        let header = read_up_to(&mut input, PART_HEADER_BYTES)?;
        if header.is_empty() && content.is_empty() {
            return Ok(());
        }
        if !MAGIC.starts_with(&header[..header.len().min(MAGIC.len())]) {
            return Err(invalid_shard(format!(
                "there is no RecordIO record at byte {position}: write the file with im2rec"
            )));
        }

        let truncated = || invalid_shard(format!("is cut off in record {number}: copy it again"));
        let word = read_word(&header, MAGIC.len()).ok_or_else(truncated)?;
        let length = u64::from(word % (1 << LENGTH_BITS));
        if content.len() as u64 + length > MAX_IMAGE_FILE_BYTES {
            return Err(invalid_shard(format!(
                "record {number} has more than {MAX_IMAGE_FILE_BYTES} bytes, which is the size limit"
            )));
        }

        let part = read_up_to(&mut input, length.next_multiple_of(4))?;
        content.extend_from_slice(part.get(..length as usize).ok_or_else(truncated)?);
        let part_offset = position + PART_HEADER_BYTES;
        position = part_offset + part.len() as u64;

        match word >> LENGTH_BITS {
            flag @ (ONLY_PART | LAST_PART) => {
                let offset =
                    (flag == ONLY_PART && content.len() as u64 == length).then_some(part_offset);
                sink(format!("record {number}"), parse_image(&content, offset))?;
                content.clear();
                number += 1;
            }
            _ => content.extend(MAGIC),
        }
    }
}

fn read_word(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn parse_image(content: &[u8], offset: Option<u64>) -> Result<ImageRecord, String> {
    let too_short = "expected a label and an image: write the file with im2rec";
    let label_count = read_word(content, 0).ok_or(too_short)?;
    let label_offset = match label_count {
        0 => size_of::<u32>(),
        1 => IMAGE_HEADER_BYTES,
        _ => return Err(format!("has {label_count} labels, expected one")),
    };

    let label = f32::from_bits(read_word(content, label_offset).ok_or(too_short)?);
    if label < 0.0 || label.fract() != 0.0 {
        return Err(format!("has the label {label}, expected the number of a class"));
    }

    let start = IMAGE_HEADER_BYTES + label_count as usize * size_of::<f32>();
    Ok(ImageRecord {
        label: label.to_string(),
        bytes: content.get(start..).ok_or(too_short)?.to_vec(),
        offset: offset.map(|offset| offset + start as u64),
    })
}
