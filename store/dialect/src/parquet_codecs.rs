//! Decompresses Parquet pages into a bounded amount of memory.

use std::io::{self, Read};

use flate2::bufread::MultiGzDecoder;
use parquet::basic::Compression;

/// Decompresses a page whose size is known. A longer page is an error, or is cut off just after that size.
pub(crate) type Decompress = fn(&[u8], usize) -> io::Result<Vec<u8>>;

/// `None`: the pages are not compressed, or the `parquet` crate refuses their codec.
pub(crate) fn decompressor(codec: Compression) -> Option<Decompress> {
    match codec {
        Compression::GZIP(_) => Some(|stored, size| read_up_to(MultiGzDecoder::new(stored), size)),
        Compression::BROTLI(_) => {
            Some(|stored, size| read_up_to(brotli::Decompressor::new(stored, 1 << 16), size))
        }
        Compression::ZSTD(_) => Some(zstd::bulk::decompress),
        Compression::SNAPPY => Some(snappy),
        Compression::LZ4_RAW => Some(lz4_block),
        Compression::LZ4 => Some(legacy_lz4),
        Compression::UNCOMPRESSED | Compression::LZO => None,
    }
}

fn read_up_to(decoder: impl Read, size: usize) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    decoder.take(size as u64 + 1).read_to_end(&mut page)?;
    Ok(page)
}

fn snappy(stored: &[u8], size: usize) -> io::Result<Vec<u8>> {
    let mut page = vec![0; size];
    let length = snap::raw::Decoder::new().decompress(stored, &mut page)?;
    page.truncate(length);
    Ok(page)
}

fn lz4_block(stored: &[u8], size: usize) -> io::Result<Vec<u8>> {
    let mut page = vec![0; size];
    let length = lz4_flex::block::decompress_into(stored, &mut page).map_err(io::Error::other)?;
    page.truncate(length);
    Ok(page)
}

/// Writers have used the name `LZ4` for three formats: Hadoop's blocks, an LZ4 frame, and one plain block.
fn legacy_lz4(stored: &[u8], size: usize) -> io::Result<Vec<u8>> {
    if let Some(page) = hadoop_blocks(stored, size) {
        return Ok(page);
    }
    match read_up_to(lz4_flex::frame::FrameDecoder::new(stored), size) {
        Ok(page) if page.len() == size => Ok(page),
        _ => lz4_block(stored, size),
    }
}

/// Each block follows its size and its stored size, as big-endian numbers.
fn hadoop_blocks(mut stored: &[u8], size: usize) -> Option<Vec<u8>> {
    let take_size = |bytes: &mut &[u8]| {
        let number = bytes.split_off(..4)?.try_into().ok()?;
        Some(u32::from_be_bytes(number) as usize)
    };

    let mut page = Vec::new();
    while !stored.is_empty() {
        let block_size = take_size(&mut stored).filter(|bytes| *bytes <= size - page.len())?;
        let stored_size = take_size(&mut stored)?;
        let block = lz4_block(stored.split_off(..stored_size)?, block_size).ok()?;
        if block.len() != block_size {
            return None;
        }
        page.extend(block);
    }
    Some(page)
}
