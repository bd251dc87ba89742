//! Decompresses Parquet pages into a bounded amount of memory.

use std::io::{self, Read};

use flate2::bufread::MultiGzDecoder;
use parquet::basic::Compression;

/// Decompresses a page, given its expected size. A longer page either fails or yields one extra
/// byte, so the caller must check the length.
pub(crate) type DecompressFn = fn(&[u8], usize) -> io::Result<Vec<u8>>;

/// Returns `None` if the pages are not compressed, or the `parquet` crate rejects their codec.
pub(crate) fn decompressor(codec: Compression) -> Option<DecompressFn> {
    match codec {
        Compression::GZIP(_) => {
            Some(|compressed, size| read_up_to(MultiGzDecoder::new(compressed), size))
        }
        Compression::BROTLI(_) => Some(|compressed, size| {
            read_up_to(brotli::Decompressor::new(compressed, 1 << 16), size)
        }),
        Compression::ZSTD(_) => Some(zstd::bulk::decompress),
        Compression::SNAPPY => Some(decompress_snappy),
        Compression::LZ4_RAW => Some(decompress_lz4_block),
        Compression::LZ4 => Some(decompress_legacy_lz4),
        Compression::UNCOMPRESSED | Compression::LZO => None,
    }
}

fn read_up_to(decoder: impl Read, size: usize) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    decoder.take(size as u64 + 1).read_to_end(&mut page)?;
    Ok(page)
}

fn decompress_snappy(compressed: &[u8], size: usize) -> io::Result<Vec<u8>> {
    let mut page = vec![0; size];
    let length = snap::raw::Decoder::new().decompress(compressed, &mut page)?;
    page.truncate(length);
    Ok(page)
}

fn decompress_lz4_block(compressed: &[u8], size: usize) -> io::Result<Vec<u8>> {
    let mut page = vec![0; size];
    let length =
        lz4_flex::block::decompress_into(compressed, &mut page).map_err(io::Error::other)?;
    page.truncate(length);
    Ok(page)
}

/// Writers have used the name `LZ4` for three formats: Hadoop's blocks, an LZ4 frame, and one plain block.
fn decompress_legacy_lz4(compressed: &[u8], size: usize) -> io::Result<Vec<u8>> {
    if let Some(page) = decompress_hadoop_blocks(compressed, size) {
        return Ok(page);
    }
    match read_up_to(lz4_flex::frame::FrameDecoder::new(compressed), size) {
        Ok(page) if page.len() == size => Ok(page),
        _ => decompress_lz4_block(compressed, size),
    }
}

/// Decompresses blocks that are each prefixed with their uncompressed and compressed sizes,
/// big-endian.
fn decompress_hadoop_blocks(mut compressed: &[u8], size: usize) -> Option<Vec<u8>> {
    let take_size = |bytes: &mut &[u8]| {
        let number = bytes.split_off(..4)?.try_into().ok()?;
        Some(u32::from_be_bytes(number) as usize)
    };

    let mut page = Vec::new();
    while !compressed.is_empty() {
        let block_size = take_size(&mut compressed).filter(|bytes| *bytes <= size - page.len())?;
        let compressed_size = take_size(&mut compressed)?;
        let block =
            decompress_lz4_block(compressed.split_off(..compressed_size)?, block_size).ok()?;
        if block.len() != block_size {
            return None;
        }
        page.extend(block);
    }
    Some(page)
}
