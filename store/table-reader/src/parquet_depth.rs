//! Checks the nesting depth of a Parquet schema. The `parquet` crate recurses once per level, which
//! can overflow the stack.

use crate::parquet_bytes::DynChunkReader;
use crate::parquet_pages::read_varint;

/// The maximum nesting depth of a schema. Each list counts as two levels.
pub(crate) const MAX_DEPTH: usize = 200;

/// Returns whether the schema exceeds `MAX_DEPTH`. Returns `None` for a damaged footer, which the
/// `parquet` crate will report.
pub(crate) fn is_too_deep(file: &DynChunkReader) -> Option<bool> {
    // The file ends with the footer's length and a magic number, 4 bytes each.
    let end = file.len().checked_sub(8)?;
    let length = u32::from_le_bytes(*file.get_bytes(end, 4).ok()?.first_chunk()?);
    let footer = file.get_bytes(end.checked_sub(length.into())?, length as usize).ok()?;

    // The Thrift footer starts with the version, then the schema elements in preorder.
    let mut bytes = footer.strip_prefix(b"\x15")?;
    read_varint(&mut bytes)?;
    bytes = bytes.strip_prefix(b"\x19")?;
    let inline_count = u64::from(bytes.split_off_first()? >> 4);
    // In a Thrift list header, 15 means that the length follows as a varint.
    let element_count = if inline_count == 15 { read_varint(&mut bytes)? } else { inline_count };

    // How many children of each open group are still to come.
    let mut pending_children = Vec::<u64>::new();
    for _ in 0..element_count {
        if let Some(remaining) = pending_children.last_mut() {
            *remaining -= 1;
        }
        pending_children.push(read_child_count(&mut bytes, 0)?);
        if pending_children.len() > MAX_DEPTH + 1 {
            return Some(true);
        }
        while pending_children.pop_if(|remaining| *remaining == 0).is_some() {}
    }
    Some(false)
}

/// Reads a Thrift `SchemaElement`, and returns its `num_children` (field 5).
fn read_child_count(bytes: &mut &[u8], level: u8) -> Option<u64> {
    let mut field_id = 0_u64;
    let mut child_count = 0;
    loop {
        let field_header = *bytes.split_off_first()?;
        field_id = match field_header >> 4 {
            _ if field_header == 0 => return Some(child_count),
            0 => read_varint(bytes)? >> 1,
            id_delta => field_id + u64::from(id_delta),
        };

        // Compact Thrift types: 1-2 bool, 3 byte, 4-6 integer, 8 binary, 12 struct.
        match field_header & 15 {
            1 | 2 => {}
            3 => _ = bytes.split_off_first()?,
            4..=6 if field_id == 5 => child_count = read_varint(bytes)? >> 1,
            4..=6 => _ = read_varint(bytes)?,
            8 => _ = read_varint(bytes).and_then(|length| bytes.split_off(..length as usize))?,
            12 if level < 8 => _ = read_child_count(bytes, level + 1)?,
            _ => return None,
        }
    }
}
