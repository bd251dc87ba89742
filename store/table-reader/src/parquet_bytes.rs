//! Gives the Parquet reader random access to a local file or a remote object.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;
use parquet::errors::Result;
use parquet::file::reader::{ChunkReader, Length};

use crate::source::{ByteReader, TableSource};

/// Only page headers are read as a stream, and they are short.
const HEADER_BUFFER_BYTES: usize = 1 << 10;

/// A [`ChunkReader`] of any type.
pub(crate) type DynChunkReader = dyn ChunkReader<T = ByteReader>;

/// Adapts a [`ChunkReader`] to [`DynChunkReader`].
pub(crate) struct BoxingChunkReader<R>(pub(crate) R);

impl<R: Length> Length for BoxingChunkReader<R> {
    fn len(&self) -> u64 {
        self.0.len()
    }
}

impl<R: ChunkReader<T: Send + 'static>> ChunkReader for BoxingChunkReader<R> {
    type T = ByteReader;

    fn get_read(&self, start: u64) -> Result<ByteReader> {
        Ok(Box::new(self.0.get_read(start)?))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        self.0.get_bytes(start, length)
    }
}

/// A local file whose columns can be read on several threads. With a plain [`File`], all readers
/// would share one position.
pub(crate) struct SharedFile(pub(crate) Arc<File>);

impl Length for SharedFile {
    fn len(&self) -> u64 {
        Length::len(&*self.0)
    }
}

impl ChunkReader for SharedFile {
    type T = ByteReader;

    fn get_read(&self, start: u64) -> Result<ByteReader> {
        let reader = PositionalReader { file: Arc::clone(&self.0), offset: start };
        Ok(Box::new(BufReader::with_capacity(HEADER_BUFFER_BYTES, reader)))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        let mut content = vec![0; length];
        self.0.read_exact_at(&mut content, start)?;
        Ok(content.into())
    }
}

struct PositionalReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for PositionalReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

/// Reads a source that supports byte ranges.
pub(crate) struct SourceChunks(pub(crate) TableSource);

impl Length for SourceChunks {
    fn len(&self) -> u64 {
        self.0.size().unwrap_or(0)
    }
}

impl ChunkReader for SourceChunks {
    type T = ByteReader;

    fn get_read(&self, start: u64) -> Result<ByteReader> {
        Ok(Box::new(BufReader::with_capacity(HEADER_BUFFER_BYTES, self.0.read_on_demand(start))))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        let mut content = vec![0; length];
        self.0.open_range(start..start + length as u64)?.read_exact(&mut content)?;
        Ok(content.into())
    }
}
