//! Adapts a streamed file to `Read`, and to the `parquet` crate.

use std::collections::VecDeque;
use std::io::{self, BufRead, Cursor, Read};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parquet::errors::ParquetError;
use parquet::file::reader::{ChunkReader, Length};

use super::streamed::{PendingRead, StreamedFiles, finish_read};

const FIRST_REQUEST_BYTES: u64 = 256 << 10;
const MAX_REQUEST_BYTES: u64 = 2 << 20;
const MAX_PENDING_REQUESTS: usize = 4;
/// Enough for nearly every Parquet page header.
const PAGE_HEADER_BYTES: u64 = 8 << 10;

/// Reads a range of a streamed file sequentially. The read-ahead grows with the amount read, so
/// reading only the start is cheap.
pub struct RangeReader {
    stream: Arc<dyn StreamedFiles>,
    file: usize,
    unrequested: Range<u64>,
    request_bytes: u64,
    pending: VecDeque<PendingRead>,
    received_blocks: usize,
    block: Cursor<Vec<u8>>,
}

impl RangeReader {
    /// Creates a reader that ends with the range or the file. Sends no request.
    pub fn new(stream: &Arc<dyn StreamedFiles>, file: usize, range: Range<u64>) -> Self {
        Self {
            stream: Arc::clone(stream),
            file,
            unrequested: range.start..range.end.min(stream.file_size(file)),
            request_bytes: FIRST_REQUEST_BYTES,
            pending: VecDeque::new(),
            received_blocks: 0,
            block: Cursor::default(),
        }
    }

    /// Requests the next blocks without waiting for them.
    pub fn prefetch(&mut self) {
        let max_pending = self.received_blocks.clamp(1, MAX_PENDING_REQUESTS);
        while self.pending.len() < max_pending && !self.unrequested.is_empty() {
            let start = self.unrequested.start;
            let end = self.unrequested.end.min(start + self.request_bytes);
            self.pending.push_back(self.stream.start_read(self.file, start..end));
            self.unrequested.start = end;
            self.request_bytes = MAX_REQUEST_BYTES.min(2 * self.request_bytes);
        }
    }
}

impl BufRead for RangeReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.block.fill_buf()?.is_empty() {
            self.prefetch();
            // A failed read stays in the queue, so that the next call fails instead of skipping it.
            if let Some(read) = self.pending.front() {
                self.block = Cursor::new(finish_read(read)?);
                self.pending.pop_front();
                self.received_blocks += 1;
            }
        }
        self.block.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.block.consume(bytes);
    }
}

impl Read for RangeReader {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.block.read(output)
    }
}

/// Lets the `parquet` crate fetch only the pages that it needs from a streamed file.
#[derive(Clone, Debug)]
pub struct StreamedChunks {
    stream: Arc<dyn StreamedFiles>,
    file: usize,
}

impl StreamedChunks {
    /// Refers to one of a channel's files.
    pub fn new(stream: &Arc<dyn StreamedFiles>, file: usize) -> Self {
        Self { stream: Arc::clone(stream), file }
    }
}

impl Length for StreamedChunks {
    fn len(&self) -> u64 {
        self.stream.file_size(self.file)
    }
}

impl ChunkReader for StreamedChunks {
    type T = RangeReader;

    fn get_read(&self, start: u64) -> Result<RangeReader, ParquetError> {
        let reader = RangeReader::new(&self.stream, self.file, start..self.len());
        Ok(RangeReader { request_bytes: PAGE_HEADER_BYTES, ..reader })
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let end = start.saturating_add(length as u64);
        if end > self.len() {
            return Err(ParquetError::EOF(format!("the file ends before byte {end}")));
        }
        Ok(finish_read(&self.stream.start_read(self.file, start..end))?.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InMemoryFiles;

    #[test]
    fn a_reader_yields_exactly_its_range() {
        let content = Vec::from_iter(0..251).repeat(30_000);
        let stream = InMemoryFiles::shared([("file", content.clone())]);

        for range in [0..0, 5..6, 1..FIRST_REQUEST_BYTES + 1, 7..7_000_000, 9..u64::MAX] {
            let mut bytes = Vec::new();
            RangeReader::new(&stream, 0, range.clone()).read_to_end(&mut bytes).unwrap();
            assert!(bytes == content[range.start as usize..content.len().min(range.end as usize)]);
        }
    }
}
