//! The pages of a column of Parquet, without those whose sizes are impossible.
//!
//! The `parquet` crate fills as much memory as a page claims to need, before it reads the page.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::sync::Arc;

use bytes::Bytes;
use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

/// Of one page with the lengths of texts. Programs write about 20,000.
const LENGTHS_MAX: u64 = 1 << 26;

fn damaged() -> ParquetError {
    ParquetError::General("a page is damaged".into())
}

pub(crate) fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = 1 + bytes.iter().position(|byte| byte & 128 == 0)?;
    Some(bytes.split_off(..length)?.iter().rfold(0, |all, byte| all << 7 | u64::from(byte & 127)))
}

/// A file, and whether its compression is one that shrinks a page at most 256 times.
struct Chunk(Arc<File>, bool);

/// Fails only when it is read: the crate also asks for readers where there is no header.
struct Refused;

impl Read for Refused {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::Error::other("a page is damaged"))
    }
}

impl Length for Chunk {
    fn len(&self) -> u64 {
        self.0.len()
    }
}

impl ChunkReader for Chunk {
    type T = Box<dyn Read + Send>;

    /// The header of a page begins with three numbers in Thrift: its type, its size, and its compressed size.
    fn get_read(&self, start: u64) -> Result<Self::T> {
        let mut reader = self.0.get_read(start)?;
        let mut header = reader.fill_buf()?;
        // The crate ignores the types of the fields.
        let mut next = || {
            header.split_off_first().filter(|it| **it >> 4 == 1)?;
            header.iter().take(5).find(|it| **it < 128).and(varint(&mut header))
        };
        let is_sound = match [next(), next(), next()].map(|it| u32::try_from(it?).ok()) {
            [Some(_), Some(size), Some(stored)] => size >> 9 <= (stored >> 1) + (1 << 20),
            _ => false,
        };
        Ok(if is_sound || !self.1 { Box::new(reader) } else { Box::new(Refused) })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        self.0.get_bytes(start, length)
    }
}

pub(crate) struct Pages {
    all: SerializedPageReader<Chunk>,
    /// Whether the column has levels of repetition, and of definition.
    has_levels: [bool; 2],
}

impl Pages {
    pub(crate) fn new(file: Arc<File>, chunk: &ColumnChunkMetaData, rows: usize) -> Result<Self> {
        let is_light = matches!(
            chunk.compression(),
            Compression::SNAPPY | Compression::LZ4 | Compression::LZ4_RAW
        );
        let kind = chunk.column_descr();
        Ok(Self {
            all: SerializedPageReader::new(Arc::new(Chunk(file, is_light)), chunk, rows, None)?,
            has_levels: [kind.max_rep_level() > 0, kind.max_def_level() > 0],
        })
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
        match self.all.get_next_page()? {
            Some(page) if self.claims_too_much(&page) == Some(true) => Err(damaged()),
            page => Ok(page),
        }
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
