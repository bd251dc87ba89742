//! Gives the Parquet reader random access to a local file or a remote object.

use std::io::{BufReader, Read};

use bytes::Bytes;
use parquet::errors::Result;
use parquet::file::reader::{ChunkReader, Length};

use crate::source::{ByteReader, TableSource};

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
        // Only page headers are read this way, and they are short.
        Ok(Box::new(BufReader::with_capacity(1 << 10, self.0.read_on_demand(start))))
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes> {
        let mut content = vec![0; length];
        self.0.open_range(start..start + length as u64)?.read_exact(&mut content)?;
        Ok(content.into())
    }
}
