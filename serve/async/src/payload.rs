//! Bodies that a queue holds. Small ones are a part of their ticket or outcome. Large ones are cut into objects, so that only
//! one of them is in memory, and a writer that is killed leaves nothing that a listing does not show.

use std::time::Duration;

use axum::body::{Body, Bytes};
use base64::prelude::{BASE64_STANDARD, Engine};
use futures::{StreamExt, stream};
use store::objects::Content;
use store::{StoreError, with_retries};
use tokio::time::timeout;

use crate::stored::Queue;
use crate::ticket::{INLINE_BYTES_MAX, Id, Payload};

/// Largest input, and largest output.
pub const PAYLOAD_BYTES_MAX: u64 = 1 << 30;
const PIECE_BYTES: usize = 2 << 20;

/// Why a body was not saved.
#[derive(Debug)]
pub enum Unsaved {
    /// It has more than [`PAYLOAD_BYTES_MAX`].
    TooLarge,
    /// It has not arrived in full.
    Broken(String),
    /// The store has failed.
    Store(StoreError),
}

impl Queue {
    /// Saves a body for a request. `silence`: the longest pause in it.
    pub async fn save(&self, id: Id, body: Body, silence: Duration) -> Result<Payload, Unsaved> {
        let (writer, mut chunks) = (store::nonce(), body.into_data_stream());
        let (mut held, mut bytes, mut number) = (Vec::new(), 0, 0);
        let mut put = async |piece: Bytes| {
            let key = self.piece(id, &writer, number);
            number += 1;
            with_retries(|| self.store().put(&key, piece.clone())).await.map_err(Unsaved::Store)
        };
        let silent = |_| Unsaved::Broken(format!("nothing came for {} s", silence.as_secs()));
        while let Some(chunk) = timeout(silence, chunks.next()).await.map_err(silent)? {
            let mut chunk = chunk.map_err(|error| Unsaved::Broken(error.to_string()))?;
            bytes += chunk.len() as u64;
            if bytes > PAYLOAD_BYTES_MAX {
                return Err(Unsaved::TooLarge);
            }
            while !chunk.is_empty() {
                held.extend_from_slice(&chunk.split_to(chunk.len().min(PIECE_BYTES - held.len())));
                if held.len() == PIECE_BYTES {
                    put(std::mem::replace(&mut held, Vec::with_capacity(PIECE_BYTES)).into())
                        .await?;
                }
            }
        }
        if bytes <= INLINE_BYTES_MAX as u64 {
            return Ok(Payload::inline(&held));
        }
        if !held.is_empty() {
            put(held.into()).await?;
        }
        Ok(Payload::Pieces { writer, bytes })
    }

    /// The size and the content of a body.
    pub fn read(&self, id: Id, payload: &Payload) -> Result<(u64, Content), StoreError> {
        let (writer, bytes) = match payload {
            Payload::Inline(text) => {
                let damaged = |_| StoreError::corrupt(&self.open(id), "its body is not Base64");
                let bytes = BASE64_STANDARD.decode(text).map_err(damaged)?;
                return Ok((bytes.len() as u64, stream::iter([Ok(bytes.into())]).boxed()));
            }
            Payload::Pieces { writer, bytes } => (writer.clone(), *bytes),
        };
        let (queue, each) = (self.clone(), PIECE_BYTES as u64);
        let read = move |number: u64| {
            let (store, key) = (queue.store().clone(), queue.piece(id, &writer, number));
            let size = each.min(bytes - number * each);
            async move { with_retries(|| store.get_range(&key, 0..size, size)).await }
        };
        Ok((bytes, stream::iter(0..bytes.div_ceil(each)).then(read).boxed()))
    }

    fn piece(&self, id: Id, writer: &str, number: u64) -> String {
        format!("{}/{writer}-{number}", self.data(id))
    }
}
