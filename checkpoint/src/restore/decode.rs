//! Reads a shard from beginning to end in bounded memory: checksum, decompression, header, tensors.
//!
//! No more bytes are decompressed than the manifest declares, and a shard that is not exactly what was
//! written is an error. Tensor data is passed on before the checksum of the whole shard is known, so it
//! must not be used after an error.

use std::io::{self, Write};

use api::job::Compression;
use futures::StreamExt;

use crate::format::manifest::ShardEntry;
use store::ahead::read_ahead;
use store::{Store, StoreError, with_retries};

/// Largest window that a shard may make the decompressor allocate, as a power of two. Our compression
/// level needs less.
const WINDOW_LOG_MAX: u32 = 24;

/// Takes the data of tensors: the index of the tensor in the shard, the position in it, and the bytes.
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
    let found = with_retries(|| store.size(&entry.key)).await?;
    if found != entry.stored_bytes {
        return Err(corrupt(format!("it has {found} bytes, expected {}", entry.stored_bytes)));
    }
    let header = entry.header().map_err(&corrupt)?;
    let mut layout = Layout { entry, header, position: 0, tensor: 0, sink };
    let mut decoder =
        decoder(entry.compression, &mut layout).map_err(|error| corrupt(error.to_string()))?;
    let mut hasher = blake3::Hasher::new();
    // The first error in the content. It is reported only if the checksum is right.
    let mut wrong: Option<io::Error> = None;
    let mut chunks = read_ahead(store, &entry.key, entry.stored_bytes);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        // The chunk is hashed on another thread while it is decoded here.
        let hashed = chunk.clone();
        let hashing = tokio::task::spawn_blocking(move || {
            hasher.update(&hashed);
            hasher
        });
        if wrong.is_none() {
            wrong = decoder.write_all(&chunk).err();
        }
        hasher = store.attempt("read", &entry.key).joined(hashing).await?;
    }
    let found = hasher.finalize().to_hex();
    if found.as_str() != entry.blake3 {
        return Err(corrupt(format!(
            "its bytes are not those that were written: BLAKE3 {found}, expected {}",
            entry.blake3
        )));
    }
    let decoded = wrong.map_or_else(|| decoder.flush(), Err);
    drop(decoder);
    decoded.and_then(|()| layout.check_end()).map_err(|error| corrupt(error.to_string()))
}

/// Decompresses into `layout`.
fn decoder<'a>(
    compression: Compression,
    layout: &'a mut Layout<'_>,
) -> io::Result<Box<dyn Write + Send + 'a>> {
    match compression {
        Compression::None => Ok(Box::new(layout)),
        Compression::Zstd => {
            let mut decoder = zstd::stream::write::Decoder::new(layout)?;
            decoder.window_log_max(WINDOW_LOG_MAX)?;
            Ok(Box::new(decoder))
        }
    }
}

/// Separates the uncompressed bytes into the header, which must be the one that the manifest describes,
/// and the tensors.
struct Layout<'a> {
    entry: &'a ShardEntry,
    header: Vec<u8>,
    position: u64,
    tensor: usize,
    sink: &'a mut TensorSink<'a>,
}

impl Layout<'_> {
    fn check_end(&self) -> io::Result<()> {
        if self.position == self.entry.bytes {
            return Ok(());
        }
        let (found, expected) = (self.position, self.entry.bytes);
        Err(io::Error::other(format!("it holds {found} bytes uncompressed, expected {expected}")))
    }

    /// Takes some of the bytes, at least one.
    fn take(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let header = self.header.len() as u64;
        if self.position < header {
            let rest = &self.header[self.position as usize..];
            let taken = rest.len().min(bytes.len());
            if rest[..taken] != bytes[..taken] {
                return Err(io::Error::other("its header is not the one the manifest describes"));
            }
            return Ok(taken);
        }
        while let Some(tensor) = self.entry.tensors.get(self.tensor) {
            let within = self.position - tensor.offset;
            if within < tensor.bytes {
                let taken = (bytes.len() as u64).min(tensor.bytes - within) as usize;
                (self.sink)(self.tensor, within, &bytes[..taken])?;
                return Ok(taken);
            }
            self.tensor += 1;
        }
        // The checksums of parts are not needed here, since the whole shard is checked.
        let left = self.entry.bytes - self.position;
        if left > 0 {
            return Ok(left.min(bytes.len() as u64) as usize);
        }
        let expected = self.entry.bytes;
        Err(io::Error::other(format!("it holds more than the expected {expected} bytes")))
    }
}

impl Write for Layout<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.is_empty() {
            return Ok(0);
        }
        let taken = self.take(bytes)?;
        self.position += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
