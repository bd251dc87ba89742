//! How deep the schema of a Parquet file is nested. The `parquet` crate recurses as deep, until its stack overflows.

use std::fs::File;

use parquet::file::reader::{ChunkReader, Length};

use crate::parquet_pages::varint;

/// A list takes two levels.
pub(crate) const DEPTH_MAX: usize = 200;

/// `None`: the file is damaged in a way that the crate notices itself.
pub(crate) fn is_too_deep(file: &File) -> Option<bool> {
    let end = file.len().checked_sub(8)?;
    let length = u32::from_le_bytes(*file.get_bytes(end, 4).ok()?.first_chunk()?);
    let footer = file.get_bytes(end.checked_sub(length.into())?, length as usize).ok()?;
    // In Thrift: the version, and the list of the schema's elements, each before its children.
    let mut bytes = footer.strip_prefix(b"\x15")?;
    varint(&mut bytes)?;
    bytes = bytes.strip_prefix(b"\x19")?;
    let short = u64::from(bytes.split_off_first()? >> 4);
    let elements = if short == 15 { varint(&mut bytes)? } else { short };
    // How many children of each open group are still to come.
    let mut open = Vec::<u64>::new();
    for _ in 0..elements {
        if let Some(left) = open.last_mut() {
            *left -= 1;
        }
        open.push(children(&mut bytes, 0)?);
        if open.len() > DEPTH_MAX + 1 {
            return Some(true);
        }
        while open.pop_if(|left| *left == 0).is_some() {}
    }
    Some(false)
}

/// Reads a struct, and returns its field 5.
fn children(bytes: &mut &[u8], level: u8) -> Option<u64> {
    let (mut id, mut found) = (0_u64, 0);
    loop {
        let head = *bytes.split_off_first()?;
        id = match head >> 4 {
            _ if head == 0 => return Some(found),
            0 => varint(bytes)? >> 1,
            step => id + u64::from(step),
        };
        match head & 15 {
            1 | 2 => {}
            3 => _ = bytes.split_off_first()?,
            4..=6 if id == 5 => found = varint(bytes)? >> 1,
            4..=6 => _ = varint(bytes)?,
            8 => _ = varint(bytes).and_then(|length| bytes.split_off(..length as usize))?,
            12 if level < 8 => _ = children(bytes, level + 1)?,
            _ => return None,
        }
    }
}
