//! Streams a whole shard in bounded memory: verifies its checksum, decompresses it, and splits it
//! into header and tensors.
//!
//! No more bytes are decompressed than the manifest declares, and a shard that is not exactly what was
//! written is an error. Tensor data is passed on before the checksum of the whole shard is known, so it
//! must not be used after an error.

use std::io::{self, Write};

use api::job::Compression;
use futures::StreamExt;

use crate::format::manifest::ShardEntry;
use store::prefetch::read_ahead;
use store::{Store, StoreError, with_retries};

/// The log2 of the largest window that the decompressor may allocate. Cohort's compression level
/// needs less.
const MAX_WINDOW_LOG: u32 = 24;

/// Receives tensor data: the tensor's index in the shard, the offset within the tensor, and the
/// bytes.
pub(crate) type TensorSink<'a> = dyn FnMut(usize, u64, &[u8]) -> io::Result<()> + Send + 'a;

/// Reads a shard and passes its tensors to `sink`.
pub(crate) async fn read_shard(
    store: &Store,
    entry: &ShardEntry,
    sink: &mut TensorSink<'_>,
) -> Result<(), StoreError> {
    let corrupt = |problem: String| {
        StoreError::corrupt(&entry.key, format!("shard of {}: {problem}", entry.rank))
    };
    let actual_size = with_retries(|| store.size(&entry.key)).await?;
    if actual_size != entry.stored_bytes {
        return Err(corrupt(format!(
            "it has {actual_size} bytes, expected {}",
            entry.stored_bytes
        )));
    }

    let header = entry.header().map_err(&corrupt)?;
    let mut splitter = ShardSplitter { entry, header, position: 0, tensor_index: 0, sink };
    let mut decoder = create_decoder(entry.compression, &mut splitter)
        .map_err(|error| corrupt(error.to_string()))?;
    let mut hasher = blake3::Hasher::new();

    // Defer decoding errors until the whole shard is hashed. If the bytes are damaged, the checksum
    // mismatch is reported instead.
    let mut decode_error: Option<io::Error> = None;
    let mut chunks = read_ahead(store, &entry.key, entry.stored_bytes);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        api::progress::record_chunk();
        // The chunk is hashed on another thread while it is decoded here.
        let chunk_to_hash = chunk.clone();
        let hash_task = tokio::task::spawn_blocking(move || {
            hasher.update(&chunk_to_hash);
            hasher
        });
        if decode_error.is_none() {
            decode_error = decoder.write_all(&chunk).err();
        }
        hasher = store.error_context("read", &entry.key).join_task(hash_task).await?;
    }

    let actual_hash = hasher.finalize().to_hex();
    if actual_hash.as_str() != entry.blake3 {
        return Err(corrupt(format!(
            "its bytes are not those that were written: BLAKE3 {actual_hash}, expected {}",
            entry.blake3
        )));
    }

    let decode_result = decode_error.map_or_else(|| decoder.flush(), Err);
    drop(decoder);
    decode_result.and_then(|()| splitter.check_end()).map_err(|error| corrupt(error.to_string()))
}

/// Returns a writer that decompresses into `splitter`.
fn create_decoder<'a>(
    compression: Compression,
    splitter: &'a mut ShardSplitter<'_>,
) -> io::Result<Box<dyn Write + Send + 'a>> {
    match compression {
        Compression::None => Ok(Box::new(splitter)),
        Compression::Zstd => {
            let mut decoder = zstd::stream::write::Decoder::new(splitter)?;
            decoder.window_log_max(MAX_WINDOW_LOG)?;
            Ok(Box::new(decoder))
        }
    }
}

/// Separates the uncompressed bytes into the header, which must be the one that the manifest describes,
/// and the tensors.
struct ShardSplitter<'a> {
    entry: &'a ShardEntry,
    header: Vec<u8>,
    position: u64,
    tensor_index: usize,
    sink: &'a mut TensorSink<'a>,
}

impl ShardSplitter<'_> {
    fn check_end(&self) -> io::Result<()> {
        if self.position == self.entry.bytes {
            return Ok(());
        }
        let actual = self.position;
        let expected = self.entry.bytes;
        Err(io::Error::other(format!("it holds {actual} bytes uncompressed, expected {expected}")))
    }

    /// Consumes at least one byte, and returns how many.
    fn consume(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let header_len = self.header.len() as u64;
        if self.position < header_len {
            let rest = &self.header[self.position as usize..];
            let consumed = rest.len().min(bytes.len());
            if rest[..consumed] != bytes[..consumed] {
                return Err(io::Error::other("its header does not match the manifest"));
            }
            return Ok(consumed);
        }

        while let Some(tensor) = self.entry.tensors.get(self.tensor_index) {
            let tensor_offset = self.position - tensor.offset;
            if tensor_offset < tensor.bytes {
                let consumed = (bytes.len() as u64).min(tensor.bytes - tensor_offset) as usize;
                (self.sink)(self.tensor_index, tensor_offset, &bytes[..consumed])?;
                return Ok(consumed);
            }
            self.tensor_index += 1;
        }

        // The remaining bytes are the checksums for partial reads. Skip them, since the whole shard
        // is verified by its hash.
        let remaining = self.entry.bytes - self.position;
        if remaining > 0 {
            return Ok(remaining.min(bytes.len() as u64) as usize);
        }
        let expected = self.entry.bytes;
        Err(io::Error::other(format!("it holds more than the expected {expected} bytes")))
    }
}

impl Write for ShardSplitter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        let consumed = self.consume(bytes)?;
        self.position += consumed as u64;
        Ok(consumed)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
