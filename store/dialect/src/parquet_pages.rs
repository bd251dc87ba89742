//! The pages of a column of Parquet, without those whose sizes are impossible.
//!
//! The `parquet` crate fills as much memory as a page claims to need, before it reads the page. With some codecs it also
//! inflates a page beyond that claim without any limit, so all pages are decompressed here.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

use crate::parquet_codecs::{self, Decompress};

/// Of one page with the lengths of texts. Programs write about 20,000.
const LENGTHS_MAX: u64 = 1 << 26;
/// A compressed page may have this size, plus [`RATIO_MAX`] times its stored size. Programs write pages of about 1 MiB.
const PAGE_BYTES_MAX: u64 = 256 << 20;
/// The best ratio that Snappy and LZ4 can reach.
const RATIO_MAX: u64 = 256;

fn damaged() -> ParquetError {
    ParquetError::General("a page is damaged".into())
}

pub(crate) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = 1 + bytes.iter().position(|byte| byte & 128 == 0)?;
    Some(bytes.split_off(..length)?.iter().rfold(0, |all, byte| all << 7 | u64::from(byte & 127)))
}

/// The uncompressed size that a page header declares. `None` if it is malformed or beyond the limit.
///
/// A header begins with three numbers in Thrift: the page's type, its size, and its compressed size.
fn declared_size(mut header: &[u8]) -> Option<u64> {
    // The crate ignores the types of the fields.
    let mut next_field = || {
        header.split_off_first().filter(|it| **it >> 4 == 1)?;
        header.iter().take(5).find(|it| **it < 128)?;
        let zigzag = u32::try_from(varint(&mut header)?).ok()?;
        Some(u64::from(zigzag >> 1))
    };

    next_field()?;
    let size = next_field()?;
    let stored_size = next_field()?;
    is_plausible(size, stored_size).then_some(size)
}

fn is_plausible(size: u64, stored_size: u64) -> bool {
    size <= PAGE_BYTES_MAX + RATIO_MAX * stored_size
}

/// The file of a column chunk, whose page headers are checked as the crate reads them.
struct Chunk {
    file: Arc<File>,
    is_compressed: bool,
    /// From the header that was read last.
    page_size: Arc<AtomicU64>,
}

/// Takes effect only when it is read: the crate also asks for readers where there is no header.
struct HeaderReader {
    reader: BufReader<File>,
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

impl Length for Chunk {
    fn len(&self) -> u64 {
        self.file.len()
    }
}

impl ChunkReader for Chunk {
    type T = Box<dyn Read + Send>;

    fn get_read(&self, start: u64) -> Result<Self::T> {
        let mut reader = self.file.get_read(start)?;
        if !self.is_compressed {
            return Ok(Box::new(reader));
        }
        let declared_size = declared_size(reader.fill_buf()?);
        Ok(Box::new(HeaderReader { reader, declared_size, page_size: self.page_size.clone() }))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        // The crate would reserve the memory first.
        if start.saturating_add(length as u64) > self.len() {
            return Err(damaged());
        }
        self.file.get_bytes(start, length)
    }
}

pub(crate) struct Pages {
    all: SerializedPageReader<Chunk>,
    /// If present, `all` yields the pages as they are stored.
    decompressor: Option<Decompress>,
    /// The uncompressed size of the page that `all` has yielded last.
    page_size: Arc<AtomicU64>,
    /// Whether the column has levels of repetition, and of definition.
    has_levels: [bool; 2],
}

impl Pages {
    pub(crate) fn new(file: Arc<File>, chunk: &ColumnChunkMetaData, rows: usize) -> Result<Self> {
        let page_size = Arc::new(AtomicU64::new(0));
        let is_compressed = chunk.compression() != Compression::UNCOMPRESSED;
        let source = Chunk { file, is_compressed, page_size: page_size.clone() };

        let decompressor = parquet_codecs::decompressor(chunk.compression());
        let mut metadata = chunk.clone().into_builder();
        if decompressor.is_some() {
            metadata = metadata.set_compression(Compression::UNCOMPRESSED);
        }

        let kind = chunk.column_descr();
        Ok(Self {
            all: SerializedPageReader::new(Arc::new(source), &metadata.build()?, rows, None)?,
            decompressor,
            page_size,
            has_levels: [kind.max_rep_level() > 0, kind.max_def_level() > 0],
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
        let (levels, stored) = buf.split_at_checked(levels_length).ok_or_else(damaged)?;
        let page_size = self.page_size.load(Ordering::Relaxed) as usize;
        // A header can repeat a field, so the stored size that it declares first may be false.
        if !is_plausible(page_size as u64, buf.len() as u64) {
            return Err(damaged());
        }
        let size = page_size.checked_sub(levels_length).ok_or_else(damaged)?;

        // A page of only nulls need not have a valid compressed stream.
        let values = if size == 0 { Ok(Vec::new()) } else { decompress(stored, size) };
        let values = values.ok().filter(|values| values.len() == size).ok_or_else(damaged)?;
        *buf = if levels.is_empty() { values } else { [levels, &values[..]].concat() }.into();
        Ok(())
    }

    /// `None`: it is damaged in a way that the crate notices itself.
    fn claims_too_much(&self, page: &Page) -> Option<bool> {
        let mut bytes = &page.buffer()[..];
        let lists = match page.encoding() {
            _ if page.is_dictionary_page() => {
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
        // Each list of lengths has a header and blocks, whose parts have the same number of values.
        for _ in 0..lists {
            let [block, parts, count, _] = [(); 4].map(|()| varint(&mut bytes));
            if count? > LENGTHS_MAX {
                return Some(true);
            }
            let (mut left, values) = (count?.saturating_sub(1), block?.checked_div(parts?)?);
            while left > 0 {
                varint(&mut bytes)?;
                for bits in bytes.split_off(..parts? as usize)? {
                    let length = if left > 0 { values.checked_mul((*bits).into())? / 8 } else { 0 };
                    (bytes, left) = (bytes.get(length as usize..)?, left.saturating_sub(values));
                }
            }
        }
        Some(false)
    }
}

impl Iterator for Pages {
    type Item = Result<Page>;

    fn next(&mut self) -> Option<Result<Page>> {
        self.get_next_page().transpose()
    }
}

impl PageReader for Pages {
    fn get_next_page(&mut self) -> Result<Option<Page>> {
        let Some(mut page) = self.all.get_next_page()? else { return Ok(None) };
        self.decompress(&mut page)?;
        if self.claims_too_much(&page) == Some(true) {
            return Err(damaged());
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>> {
        self.all.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<()> {
        self.all.skip_next_page()
    }

    fn at_record_boundary(&mut self) -> Result<bool> {
        self.all.at_record_boundary()
    }
}
