//! Reads request bodies within a shared memory budget.
//!
//! A body reserves its share of the budget before its first byte is read, and releases it once the
//! response is sent. A replica decompresses bodies as they arrive and counts the decompressed
//! bytes. The gateway forwards compressed bodies unchanged.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::bufread::{GzipDecoder, ZlibDecoder, ZstdDecoder};
use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::io::StreamReader;

use crate::rejection::{RejectionKind, with_retry_after};

/// Each semaphore permit represents this many bytes, because at most 2^32 permits can be acquired
/// at once.
const BYTES_PER_PERMIT: u64 = 1 << 10;
/// The time allowed for any body, before the size-dependent part is added.
const BASE_BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum upload rate in bytes per second, because a slow caller holds budget that others
/// need. A body of 8 MiB, the default limit, gets 74 seconds.
const MIN_BODY_RATE: u64 = 128 << 10;

/// A whole body and its share of the budget.
#[derive(Debug)]
pub struct BufferedBody {
    /// The body.
    pub bytes: Vec<u8>,
    /// The body's share of the budget. Drop it together with the body.
    pub permit: OwnedSemaphorePermit,
}

/// Why a body was not read.
#[derive(Debug, thiserror::Error)]
pub enum BodyReadError {
    /// The body exceeds the size limit.
    #[error("the body is larger than {max} bytes: send a smaller one or raise serve.body_max")]
    TooLarge {
        /// The limit.
        max: u64,
    },
    /// Other bodies hold the budget.
    #[error("other request bodies are using all of serve.queue_bytes: try again in a moment")]
    BudgetExhausted,
    /// The body did not arrive in time.
    #[error("the body did not arrive within {} seconds: send it faster", .0.as_secs())]
    TooSlow(Duration),
    /// The content encoding is unsupported.
    #[error("cannot read `content-encoding: {0}`: use gzip, deflate, zstd or no compression")]
    UnknownEncoding(String),
    /// The connection broke, or the body is not compressed as its header says.
    #[error("the body cannot be read: {0}")]
    Broken(String),
}

impl BodyReadError {
    /// Returns the HTTP status for this error.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::BudgetExhausted => StatusCode::SERVICE_UNAVAILABLE,
            Self::TooSlow(_) => StatusCode::REQUEST_TIMEOUT,
            Self::UnknownEncoding(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Broken(_) => StatusCode::BAD_REQUEST,
        }
    }
}

impl IntoResponse for BodyReadError {
    fn into_response(self) -> Response {
        let status = self.status();
        let message = self.to_string();
        match self {
            Self::BudgetExhausted => {
                with_retry_after(RejectionKind::Unavailable.reject(status, &message))
            }
            _ => RejectionKind::Invalid.reject(status, &message),
        }
    }
}

/// Reads bodies within the budget.
#[derive(Debug)]
pub struct BodyReader {
    budget: Arc<Semaphore>,
    total_permits: u32,
    max_body_bytes: u64,
    base_timeout: Duration,
}

impl BodyReader {
    /// Creates a reader that allows `max_body_bytes` per body and `queue_bytes` in total. A body
    /// larger than the budget reserves all of it.
    pub fn new(max_body_bytes: u64, queue_bytes: u64) -> Self {
        let total_permits = permits_for(queue_bytes);
        let budget = Arc::new(Semaphore::new(total_permits as usize));
        Self { budget, total_permits, max_body_bytes, base_timeout: BASE_BODY_TIMEOUT }
    }

    /// Returns a permit outside the budget, for a body that another permit already covers.
    pub fn empty_permit() -> OwnedSemaphorePermit {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned();
        permit.unwrap_or_else(|_| unreachable!("a new semaphore has its permit"))
    }

    /// Returns how many bytes of the budget are reserved.
    pub fn reserved_bytes(&self) -> u64 {
        (u64::from(self.total_permits) - self.budget.available_permits() as u64) * BYTES_PER_PERMIT
    }

    /// Reads and decompresses a body. A compressed body, or one of unknown length, reserves the
    /// maximum body size while it arrives.
    ///
    /// # Errors
    /// Returns [`BodyReadError`] if the body is too large, too slow or unreadable.
    pub async fn read(
        &self,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<BufferedBody, BodyReadError> {
        self.read_encoded(Encoding::from_headers(headers)?, body).await
    }

    /// Reads a body without decompressing it.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn read_raw(&self, body: Body) -> Result<BufferedBody, BodyReadError> {
        self.read_encoded(Encoding::None, body).await
    }

    async fn read_encoded(
        &self,
        encoding: Encoding,
        body: Body,
    ) -> Result<BufferedBody, BodyReadError> {
        let length = body.size_hint().exact().filter(|_| matches!(encoding, Encoding::None));
        let expected_bytes = length.unwrap_or(self.max_body_bytes);
        let time_limit = self.base_timeout + Duration::from_secs(expected_bytes / MIN_BODY_RATE);
        let mut permit = self.reserve(expected_bytes)?;

        let read = read_all(encoding, body, self.max_body_bytes, length.unwrap_or(0));
        let result = tokio::time::timeout(time_limit, read).await;
        let bytes = result.map_err(|_| BodyReadError::TooSlow(time_limit))??;

        let needed_permits = permits_for(bytes.len() as u64) as usize;
        drop(permit.split(permit.num_permits().saturating_sub(needed_permits)));
        Ok(BufferedBody { bytes, permit })
    }

    fn reserve(&self, bytes: u64) -> Result<OwnedSemaphorePermit, BodyReadError> {
        if bytes > self.max_body_bytes {
            return Err(BodyReadError::TooLarge { max: self.max_body_bytes });
        }
        let permit_count = permits_for(bytes).min(self.total_permits);
        Arc::clone(&self.budget)
            .try_acquire_many_owned(permit_count)
            .map_err(|_| BodyReadError::BudgetExhausted)
    }
}

/// Returns the number of permits that cover `bytes`.
fn permits_for(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(BYTES_PER_PERMIT)).unwrap_or(u32::MAX).max(1)
}

/// How a body is compressed.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    None,
    Gzip,
    Deflate,
    Zstd,
}

impl Encoding {
    fn from_headers(headers: &HeaderMap) -> Result<Self, BodyReadError> {
        let Some(value) = headers.get(header::CONTENT_ENCODING) else { return Ok(Self::None) };
        let name = String::from_utf8_lossy(value.as_bytes()).trim().to_lowercase();
        match name.as_str() {
            "" | "identity" => Ok(Self::None),
            "gzip" | "x-gzip" => Ok(Self::Gzip),
            "deflate" => Ok(Self::Deflate),
            "zstd" => Ok(Self::Zstd),
            _ => Err(BodyReadError::UnknownEncoding(name)),
        }
    }

    fn decoder_for<'a>(
        self,
        compressed: impl AsyncBufRead + Send + Unpin + 'a,
    ) -> Box<dyn AsyncRead + Send + Unpin + 'a> {
        match self {
            Self::None => Box::new(compressed),
            Self::Gzip => {
                let mut decoder = GzipDecoder::new(compressed);
                // Otherwise everything after the first gzip member would be dropped silently.
                decoder.multiple_members(true);
                Box::new(decoder)
            }
            Self::Deflate => Box::new(ZlibDecoder::new(compressed)),
            Self::Zstd => {
                let mut decoder = ZstdDecoder::new_for_http(compressed);
                decoder.multiple_members(true);
                Box::new(decoder)
            }
        }
    }
}

async fn read_all(
    encoding: Encoding,
    body: Body,
    max: u64,
    capacity: u64,
) -> Result<Vec<u8>, BodyReadError> {
    let mut bytes = Vec::with_capacity(capacity as usize);
    let compressed = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let read = encoding.decoder_for(compressed).take(max + 1).read_to_end(&mut bytes).await;
    read.map_err(|error| BodyReadError::Broken(error.to_string()))?;
    if bytes.len() as u64 > max { Err(BodyReadError::TooLarge { max }) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use futures::{StreamExt, stream};

    use super::*;

    fn chunked(bytes: usize) -> Body {
        let chunk = Ok::<_, io::Error>(Bytes::from(vec![b'x'; bytes]));
        Body::from_stream(stream::iter([chunk]))
    }

    #[tokio::test]
    async fn bodies_share_one_budget() {
        let reader = BodyReader::new(4096, 10 << 10);
        let headers = HeaderMap::new();
        let first = reader.read(&headers, Body::from(vec![0; 4096])).await.expect("room");
        assert_eq!((first.bytes.len(), reader.reserved_bytes()), (4096, 4096));
        let second = reader.read(&headers, chunked(100)).await.expect("room");
        assert_eq!(reader.reserved_bytes(), 5120, "the unused part is free again");

        let third = reader.read(&headers, Body::from(vec![0; 4095])).await.expect("room");
        let error = reader.read(&headers, chunked(1)).await.expect_err("it may have 4096 bytes");
        assert_eq!(error.status(), StatusCode::SERVICE_UNAVAILABLE);
        let small = reader.read(&headers, Body::from("x")).await.expect("room for a small one");
        drop((first, second, third, small));
        assert_eq!(reader.reserved_bytes(), 0);

        for body in [Body::from(vec![0; 4097]), chunked(4097)] {
            let error = reader.read(&headers, body).await.expect_err("too large");
            assert_eq!(error.status(), StatusCode::PAYLOAD_TOO_LARGE);
        }
        assert_eq!(reader.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn stalled_sender_loses_its_reservation() {
        let reader =
            BodyReader { base_timeout: Duration::from_millis(20), ..BodyReader::new(4096, 4096) };
        let first_chunk = stream::iter([Ok::<_, io::Error>(Bytes::from_static(b"{"))]);
        let body = Body::from_stream(first_chunk.chain(stream::pending()));
        let error = reader.read(&HeaderMap::new(), body).await.expect_err("never complete");
        assert_eq!(error.status(), StatusCode::REQUEST_TIMEOUT);
        assert_eq!(reader.reserved_bytes(), 0);
    }
}
