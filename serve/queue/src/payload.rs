//! Stores request and response bodies. A small body is inlined in the stored request or outcome. A
//! large body is split into pieces, so that only one piece is in memory at a time. Each piece is an
//! ordinary object, so listing the store finds everything that a killed writer left behind.

use std::time::Duration;

use axum::body::{Body, Bytes};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, stream};
use store::objects::ContentStream;
use store::{StoreError, with_retries};
use tokio::time::timeout;

use crate::storage::Queue;
use crate::ticket::{MAX_INLINE_BYTES, Payload, RequestId};

/// The size limit for both inputs and outputs.
pub const MAX_PAYLOAD_BYTES: u64 = 1 << 30;
const PIECE_BYTES: usize = 2 << 20;

/// Why a body was not saved.
#[derive(Debug)]
pub enum SavePayloadError {
    /// The body exceeds [`MAX_PAYLOAD_BYTES`].
    TooLarge,
    /// The body did not arrive completely.
    Incomplete(String),
    /// The store has failed.
    Store(StoreError),
}

impl Queue {
    /// Saves a body for a request. Fails if no data arrives for `idle_timeout`.
    pub async fn save_payload(
        &self,
        id: RequestId,
        body: Body,
        idle_timeout: Duration,
    ) -> Result<Payload, SavePayloadError> {
        let writer = store::nonce();
        let mut chunks = body.into_data_stream();
        let mut buffer = Vec::new();
        let mut bytes = 0;
        let mut piece_index = 0;
        let mut put_piece = async |piece: Bytes| {
            let key = self.piece_key(id, &writer, piece_index);
            piece_index += 1;
            with_retries(|| self.store().put(&key, piece.clone()))
                .await
                .map_err(SavePayloadError::Store)
        };

        let idle_error = |_| {
            SavePayloadError::Incomplete(format!(
                "no data received for {} s",
                idle_timeout.as_secs()
            ))
        };
        while let Some(chunk) = timeout(idle_timeout, chunks.next()).await.map_err(idle_error)? {
            let mut chunk =
                chunk.map_err(|error| SavePayloadError::Incomplete(error.to_string()))?;
            bytes += chunk.len() as u64;
            if bytes > MAX_PAYLOAD_BYTES {
                return Err(SavePayloadError::TooLarge);
            }
            while !chunk.is_empty() {
                buffer.extend_from_slice(
                    &chunk.split_to(chunk.len().min(PIECE_BYTES - buffer.len())),
                );
                if buffer.len() == PIECE_BYTES {
                    put_piece(
                        std::mem::replace(&mut buffer, Vec::with_capacity(PIECE_BYTES)).into(),
                    )
                    .await?;
                }
            }
        }

        if bytes <= MAX_INLINE_BYTES as u64 {
            return Ok(Payload::inline(&buffer));
        }
        if !buffer.is_empty() {
            put_piece(buffer.into()).await?;
        }
        Ok(Payload::Pieces { writer, bytes })
    }

    /// Returns a body's size and content.
    pub fn read_payload(
        &self,
        id: RequestId,
        payload: &Payload,
    ) -> Result<(u64, ContentStream), StoreError> {
        let (writer, bytes) = match payload {
            Payload::Inline(text) => {
                let corrupt_error =
                    |_| StoreError::corrupt(&self.ticket_key(id), "its body is not Base64");
                let bytes = BASE64_STANDARD.decode(text).map_err(corrupt_error)?;
                return Ok((bytes.len() as u64, stream::iter([Ok(bytes.into())]).boxed()));
            }
            Payload::Pieces { writer, bytes } => (writer.clone(), *bytes),
        };

        let queue = self.clone();
        let piece_bytes = PIECE_BYTES as u64;
        let read_piece = move |piece_index: u64| {
            let store = queue.store().clone();
            let key = queue.piece_key(id, &writer, piece_index);
            let size = piece_bytes.min(bytes - piece_index * piece_bytes);
            async move { with_retries(|| store.get_range(&key, 0..size, size)).await }
        };
        Ok((bytes, stream::iter(0..bytes.div_ceil(piece_bytes)).then(read_piece).boxed()))
    }

    fn piece_key(&self, id: RequestId, writer: &str, piece_index: u64) -> String {
        format!("{}/{writer}-{piece_index}", self.data_prefix(id))
    }
}
