//! Reads a Parquet column's pages, rejecting those with implausible sizes.
//!
//! The `parquet` crate allocates as much memory as a page declares, before reading it. With some
//! codecs it also inflates a page beyond that size without limit, so all pages are decompressed
//! here.

use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

use crate::parquet_bytes::DynChunkReader;
use crate::parquet_codecs::{self, DecompressFn};
use crate::source::ByteReader;

/// The maximum number of strings in one delta-encoded page. Typical writers produce about 20,000.
const MAX_DELTA_LENGTHS: u64 = 1 << 26;
/// A page may inflate to this size, plus [`MAX_COMPRESSION_RATIO`] times its compressed size.
/// Typical pages are about 1 MiB.
const BASE_PAGE_LIMIT_BYTES: u64 = 256 << 20;
/// The best ratio that Snappy and LZ4 can reach.
const MAX_COMPRESSION_RATIO: u64 = 256;
/// Covers the fields of a page header that [`declared_size`] reads.
const HEADER_PREFIX_BYTES: u64 = 32;

fn damaged_page_error() -> ParquetError {
    ParquetError::General("a page is damaged".into())
}

pub(crate) fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = 1 + bytes.iter().position(|byte| byte & 128 == 0)?;
    Some(
        bytes
            .split_off(..length)?
            .iter()
            .rfold(0, |value, byte| value << 7 | u64::from(byte & 127)),
    )
}

/// Returns the uncompressed size that a page header declares, or `None` if it is malformed or over
/// the limit.
///
/// A header starts with three Thrift integers: the page's type, size and compressed size.
fn declared_size(mut header: &[u8]) -> Option<u64> {
    // Check only that the field ids are consecutive. The `parquet` crate ignores the field types
    // too.
    let mut next_field = || {
        header.split_off_first().filter(|it| **it >> 4 == 1)?;
        header.iter().take(5).find(|it| **it < 128)?;
        let zigzag = u32::try_from(read_varint(&mut header)?).ok()?;
        Some(u64::from(zigzag >> 1))
    };

    next_field()?;
    let size = next_field()?;
    let compressed_size = next_field()?;
    is_plausible(size, compressed_size).then_some(size)
}

fn is_plausible(size: u64, compressed_size: u64) -> bool {
    size <= BASE_PAGE_LIMIT_BYTES + MAX_COMPRESSION_RATIO * compressed_size
}

/// The file of a column chunk, whose page headers are checked as the crate reads them.
struct CheckedChunkReader {
    file: Arc<DynChunkReader>,
    is_compressed: bool,
    /// The uncompressed size from the latest header.
    page_size: Arc<AtomicU64>,
}

/// Validates a header only when it is read, because the crate also requests readers at offsets
/// without a header.
struct HeaderReader {
    reader: ByteReader,
    declared_size: Option<u64>,
    page_size: Arc<AtomicU64>,
}

impl Read for HeaderReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let size = self.declared_size.ok_or_else(|| {
            io::Error::other("a page is damaged, or inflates to more than 256 MiB: write the file again, with smaller pages")
        })?;
        self.page_size.store(size, Ordering::Relaxed);
        self.reader.read(buffer)
    }
}

impl Length for CheckedChunkReader {
    fn len(&self) -> u64 {
        self.file.len()
    }
}

impl ChunkReader for CheckedChunkReader {
    type T = Box<dyn Read + Send>;

    fn get_read(&self, start: u64) -> Result<Self::T> {
        let mut reader = self.file.get_read(start)?;
        if !self.is_compressed {
            return Ok(reader);
        }

        let mut prefix = Vec::new();
        reader.by_ref().take(HEADER_PREFIX_BYTES).read_to_end(&mut prefix)?;
        let declared_size = declared_size(&prefix);
        let reader = Box::new(Cursor::new(prefix).chain(reader));
        Ok(Box::new(HeaderReader { reader, declared_size, page_size: self.page_size.clone() }))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        // Check the range here, because the `parquet` crate allocates `length` bytes before it
        // reads.
        if start.saturating_add(length as u64) > self.len() {
            return Err(damaged_page_error());
        }
        self.file.get_bytes(start, length)
    }
}

pub(crate) struct CheckedPageReader {
    inner: SerializedPageReader<CheckedChunkReader>,
    /// If set, `inner` yields pages that are still compressed.
    decompressor: Option<DecompressFn>,
    /// The uncompressed size of the latest page from `inner`.
    page_size: Arc<AtomicU64>,
    /// Whether the column has repetition levels and definition levels.
    has_levels: [bool; 2],
}

impl CheckedPageReader {
    pub(crate) fn new(
        file: Arc<DynChunkReader>,
        chunk: &ColumnChunkMetaData,
        rows: usize,
    ) -> Result<Self> {
        let page_size = Arc::new(AtomicU64::new(0));
        let is_compressed = chunk.compression() != Compression::UNCOMPRESSED;
        let source = CheckedChunkReader { file, is_compressed, page_size: page_size.clone() };

        let decompressor = parquet_codecs::decompressor(chunk.compression());
        let mut metadata = chunk.clone().into_builder();
        if decompressor.is_some() {
            metadata = metadata.set_compression(Compression::UNCOMPRESSED);
        }

        let descriptor = chunk.column_descr();
        Ok(Self {
            inner: SerializedPageReader::new(Arc::new(source), &metadata.build()?, rows, None)?,
            decompressor,
            page_size,
            has_levels: [descriptor.max_rep_level() > 0, descriptor.max_def_level() > 0],
        })
    }

    fn decompress(&self, page: &mut Page) -> Result<()> {
        let Some(decompress) = self.decompressor else { return Ok(()) };
        // Version 2 keeps its levels uncompressed, before the values.
        let levels_length = match *page {
            Page::DataPageV2 { is_compressed: false, .. } => return Ok(()),
            Page::DataPageV2 { rep_levels_byte_len, def_levels_byte_len, .. } => {
                rep_levels_byte_len as usize + def_levels_byte_len as usize
            }
            _ => 0,
        };

        let (Page::DataPage { buf, .. }
        | Page::DataPageV2 { buf, .. }
        | Page::DictionaryPage { buf, .. }) = page;
        let (levels, compressed) =
            buf.split_at_checked(levels_length).ok_or_else(damaged_page_error)?;
        let page_size = self.page_size.load(Ordering::Relaxed) as usize;
        // Check again with the actual compressed size. A header can repeat a field, so the
        // compressed size that `declared_size` saw may be false.
        if !is_plausible(page_size as u64, buf.len() as u64) {
            return Err(damaged_page_error());
        }
        let size = page_size.checked_sub(levels_length).ok_or_else(damaged_page_error)?;

        // A page of only nulls need not have a valid compressed stream.
        let values = if size == 0 { Ok(Vec::new()) } else { decompress(compressed, size) };
        let values =
            values.ok().filter(|values| values.len() == size).ok_or_else(damaged_page_error)?;
        *buf = if levels.is_empty() { values } else { [levels, &values[..]].concat() }.into();
        Ok(())
    }

    /// Checks the value counts inside a page. Returns `None` for a damaged page, which the
    /// `parquet` crate will report.
    fn declares_too_many_values(&self, page: &Page) -> Option<bool> {
        let mut bytes = &page.buffer()[..];
        let length_list_count = match page.encoding() {
            _ if page.is_dictionary_page() => {
                // Each value takes at least one bit.
                return Some(page.num_values() as usize > 8 * bytes.len());
            }
            Encoding::DELTA_LENGTH_BYTE_ARRAY => 1,
            Encoding::DELTA_BYTE_ARRAY => 2,
            _ => return Some(false),
        };

        match *page {
            Page::DataPageV2 { rep_levels_byte_len, def_levels_byte_len, .. } => {
                bytes = bytes.get(rep_levels_byte_len as usize + def_levels_byte_len as usize..)?;
            }
            Page::DataPage { rep_level_encoding, def_level_encoding, .. } => {
                let levels = [rep_level_encoding, def_level_encoding].into_iter();
                for (encoding, _) in levels.zip(self.has_levels).filter(|it| it.1) {
                    let length = bytes.first_chunk().filter(|_| encoding == Encoding::RLE)?;
                    bytes = bytes.get(4 + u32::from_le_bytes(*length) as usize..)?;
                }
            }
            Page::DictionaryPage { .. } => {}
        }

        // Each list of lengths has a header, then blocks made of equally sized miniblocks.
        for _ in 0..length_list_count {
            let [block_size, miniblock_count, count, _] = [(); 4].map(|()| read_varint(&mut bytes));
            if count? > MAX_DELTA_LENGTHS {
                return Some(true);
            }

            let mut remaining = count?.saturating_sub(1);
            let miniblock_values = block_size?.checked_div(miniblock_count?)?;
            while remaining > 0 {
                read_varint(&mut bytes)?;
                for bit_width in bytes.split_off(..miniblock_count? as usize)? {
                    let length = if remaining > 0 {
                        miniblock_values.checked_mul((*bit_width).into())? / 8
                    } else {
                        0
                    };
                    (bytes, remaining) =
                        (bytes.get(length as usize..)?, remaining.saturating_sub(miniblock_values));
                }
            }
        }
        Some(false)
    }
}

impl Iterator for CheckedPageReader {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Result<Page>> {
        self.get_next_page().transpose()
    }
}

impl PageReader for CheckedPageReader {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let Some(mut page) = self.inner.get_next_page()? else { return Ok(None) };
        self.decompress(&mut page)?;
        if self.declares_too_many_values(&page) == Some(true) {
            return Err(damaged_page_error());
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.inner.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.inner.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.inner.at_record_boundary()
    }
}
