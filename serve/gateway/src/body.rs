//! Reads the bodies of requests. Together they may hold a limited number of bytes, the budget.
//!
//! A body takes its share of the budget before its first byte is read, and returns it when the
//! request has been answered. A replica decompresses bodies while they arrive and counts the
//! decompressed bytes. The gateway passes compressed bodies on unchanged.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::bufread::{GzipDecoder, ZlibDecoder, ZstdDecoder};
use axum::body::{Body, BodyDataStream, HttpBody};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::io::StreamReader;

use crate::refusal::{Fault, retry_later};

/// A permit of the budget's semaphore stands for this many bytes, because a caller can take at most
/// 2^32 permits.
const UNIT_BYTES: u64 = 1 << 10;
/// Time that every body gets to arrive.
const BODY_PATIENCE: Duration = Duration::from_secs(10);
/// Bytes per second that a caller must send at least, as others need its share of the budget. A
/// body of 8 MiB, the default limit, gets 74 seconds.
const BODY_RATE_MIN: u64 = 128 << 10;

/// A whole body and its share of the budget.
#[derive(Debug)]
pub struct HeldBody {
    /// The body.
    pub bytes: Vec<u8>,
    /// Its share of the budget. Drop it together with the body.
    pub share: OwnedSemaphorePermit,
}

/// Why a body was not read.
#[derive(Debug, thiserror::Error)]
pub enum Unread {
    /// It is too large.
    #[error("the body is larger than {max} bytes: send a smaller one or raise serve.body_max")]
    TooLarge {
        /// The limit.
        max: u64,
    },
    /// Other bodies hold the budget.
    #[error("the bodies of other requests take all of serve.queue_bytes: try again in a moment")]
    NoRoom,
    /// It did not arrive in time.
    #[error("the body did not arrive within {} seconds: send it faster", .0.as_secs())]
    TooSlow(Duration),
    /// An unknown compression.
    #[error("cannot read `content-encoding: {0}`: use gzip, deflate, zstd or no compression")]
    UnknownEncoding(String),
    /// The connection broke, or the body is not compressed as its header says.
    #[error("the body cannot be read: {0}")]
    Broken(String),
}

impl Unread {
    /// The status of the answer.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::NoRoom => StatusCode::SERVICE_UNAVAILABLE,
            Self::TooSlow(_) => StatusCode::REQUEST_TIMEOUT,
            Self::UnknownEncoding(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Broken(_) => StatusCode::BAD_REQUEST,
        }
    }
}

impl IntoResponse for Unread {
    fn into_response(self) -> Response {
        let (status, message) = (self.status(), self.to_string());
        match self {
            Self::NoRoom => retry_later(Fault::Unavailable.refuse(status, &message)),
            _ => Fault::Invalid.refuse(status, &message),
        }
    }
}

/// Reads bodies within the budget.
#[derive(Debug)]
pub struct Intake {
    budget: Arc<Semaphore>,
    budget_units: u32,
    body_max: u64,
    patience: Duration,
}

impl Intake {
    /// For bodies of at most `body_max` bytes and `queue_bytes` together. A body that is larger
    /// than the budget takes all of it.
    pub fn new(body_max: u64, queue_bytes: u64) -> Self {
        let budget_units = units(queue_bytes);
        let budget = Arc::new(Semaphore::new(budget_units as usize));
        Self { budget, budget_units, body_max, patience: BODY_PATIENCE }
    }

    /// A share of nothing, for a body that another share stands for.
    pub fn no_share() -> OwnedSemaphorePermit {
        let share = Arc::new(Semaphore::new(1)).try_acquire_owned();
        share.unwrap_or_else(|_| unreachable!("a new semaphore has its permit"))
    }

    /// The taken part of the budget in bytes.
    pub fn held_bytes(&self) -> u64 {
        (u64::from(self.budget_units) - self.budget.available_permits() as u64) * UNIT_BYTES
    }

    /// Reads and decompresses a body. While a compressed body or one of unknown length arrives, it
    /// has the share of the largest possible body.
    ///
    /// # Errors
    /// [`Unread`], after the rest of the body has arrived.
    pub async fn read(&self, headers: &HeaderMap, body: Body) -> Result<HeldBody, Unread> {
        self.read_encoded(Encoding::of(headers), headers, body).await
    }

    /// Reads a body and does not decompress it.
    ///
    /// # Errors
    /// See [`read`](Self::read).
    pub async fn read_packed(&self, headers: &HeaderMap, body: Body) -> Result<HeldBody, Unread> {
        self.read_encoded(Ok(Encoding::None), headers, body).await
    }

    async fn read_encoded(
        &self,
        encoding: Result<Encoding, Unread>,
        headers: &HeaderMap,
        body: Body,
    ) -> Result<HeldBody, Unread> {
        let length = body.size_hint().exact().filter(|_| matches!(encoding, Ok(Encoding::None)));
        let expected = length.unwrap_or(self.body_max);
        let patience = self.patience + Duration::from_secs(expected / BODY_RATE_MIN);
        let mut chunks = body.into_data_stream();
        let begun = encoding.and_then(|encoding| Ok((encoding, self.share(expected)?)));
        let (refusal, is_coming) = match begun {
            Ok((encoding, mut share)) => {
                let read = read_all(encoding, &mut chunks, self.body_max, length.unwrap_or(0));
                match tokio::time::timeout(patience, read).await {
                    Ok(Ok(bytes)) => {
                        let needed = units(bytes.len() as u64) as usize;
                        drop(share.split(share.num_permits().saturating_sub(needed)));
                        return Ok(HeldBody { bytes, share });
                    }
                    Ok(Err(refusal)) => (refusal, true),
                    Err(_) => return Err(Unread::TooSlow(patience)),
                }
            }
            // A caller that sent `expect` does not send the body after a refusal.
            Err(refusal) => (refusal, !headers.contains_key(header::EXPECT)),
        };
        // If the rest of the body were not read, the caller would see a closed connection instead
        // of the answer.
        if is_coming {
            let _ = tokio::time::timeout(patience, discard(&mut chunks, self.body_max)).await;
        }
        Err(refusal)
    }

    fn share(&self, bytes: u64) -> Result<OwnedSemaphorePermit, Unread> {
        if bytes > self.body_max {
            return Err(Unread::TooLarge { max: self.body_max });
        }
        let share = units(bytes).min(self.budget_units);
        Arc::clone(&self.budget).try_acquire_many_owned(share).map_err(|_| Unread::NoRoom)
    }
}

/// Permits for this number of bytes.
fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).max(1)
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
    fn of(headers: &HeaderMap) -> Result<Self, Unread> {
        let Some(value) = headers.get(header::CONTENT_ENCODING) else { return Ok(Self::None) };
        let name = String::from_utf8_lossy(value.as_bytes()).trim().to_lowercase();
        match name.as_str() {
            "" | "identity" => Ok(Self::None),
            "gzip" | "x-gzip" => Ok(Self::Gzip),
            "deflate" => Ok(Self::Deflate),
            "zstd" => Ok(Self::Zstd),
            _ => Err(Unread::UnknownEncoding(name)),
        }
    }

    fn unpack<'a>(
        self,
        packed: impl AsyncBufRead + Send + Unpin + 'a,
    ) -> Box<dyn AsyncRead + Send + Unpin + 'a> {
        match self {
            Self::None => Box::new(packed),
            Self::Gzip => {
                let mut decoder = GzipDecoder::new(packed);
                // Without this, everything after the first member would be missing, and there would
                // be no error.
                decoder.multiple_members(true);
                Box::new(decoder)
            }
            Self::Deflate => Box::new(ZlibDecoder::new(packed)),
            Self::Zstd => {
                let mut decoder = ZstdDecoder::new_for_http(packed);
                decoder.multiple_members(true);
                Box::new(decoder)
            }
        }
    }
}

async fn read_all(
    encoding: Encoding,
    chunks: &mut BodyDataStream,
    max: u64,
    capacity: u64,
) -> Result<Vec<u8>, Unread> {
    let mut bytes = Vec::with_capacity(capacity as usize);
    let packed = StreamReader::new(chunks.map_err(io::Error::other));
    let read = encoding.unpack(packed).take(max + 1).read_to_end(&mut bytes).await;
    read.map_err(|error| Unread::Broken(error.to_string()))?;
    if bytes.len() as u64 > max { Err(Unread::TooLarge { max }) } else { Ok(bytes) }
}

async fn discard(chunks: &mut BodyDataStream, max: u64) {
    let mut left = max;
    while let Some(Ok(chunk)) = chunks.next().await
        && left > chunk.len() as u64
    {
        left -= chunk.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use futures::stream;

    use super::*;

    fn chunked(bytes: usize) -> Body {
        let chunk = Ok::<_, io::Error>(Bytes::from(vec![b'x'; bytes]));
        Body::from_stream(stream::iter([chunk]))
    }

    #[tokio::test]
    async fn bodies_share_one_budget() {
        let intake = Intake::new(4096, 10 << 10);
        let headers = HeaderMap::new();
        let first = intake.read(&headers, Body::from(vec![0; 4096])).await.expect("room");
        assert_eq!((first.bytes.len(), intake.held_bytes()), (4096, 4096));
        let second = intake.read(&headers, chunked(100)).await.expect("room");
        assert_eq!(intake.held_bytes(), 5120, "the unused part is free again");
        let third = intake.read(&headers, Body::from(vec![0; 4095])).await.expect("room");
        let refused = intake.read(&headers, chunked(1)).await.expect_err("it may have 4096 bytes");
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
        let small = intake.read(&headers, Body::from("x")).await.expect("room for a small one");
        drop((first, second, third, small));
        assert_eq!(intake.held_bytes(), 0);
        for body in [Body::from(vec![0; 4097]), chunked(4097)] {
            let refused = intake.read(&headers, body).await.expect_err("too large");
            assert_eq!(refused.status(), StatusCode::PAYLOAD_TOO_LARGE);
        }
        assert_eq!(intake.held_bytes(), 0);
    }

    #[tokio::test]
    async fn a_sender_that_stops_loses_its_share() {
        let intake = Intake { patience: Duration::from_millis(20), ..Intake::new(4096, 4096) };
        let begun = stream::iter([Ok::<_, io::Error>(Bytes::from_static(b"{"))]);
        let body = Body::from_stream(begun.chain(stream::pending()));
        let refused = intake.read(&HeaderMap::new(), body).await.expect_err("never complete");
        assert_eq!(refused.status(), StatusCode::REQUEST_TIMEOUT);
        assert_eq!(intake.held_bytes(), 0);
    }
}
