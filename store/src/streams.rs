//! Objects of any size that pass through this process, on their way from or to a client.

use std::ops::Range;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use object_store::PutPayload;

use crate::error::StoreError;
use crate::store::{Store, retry, with_retries};
use crate::upload::{part_bytes, upload};

/// What a reader holds in memory.
const READ_BYTES: u64 = 4 << 20;

/// An object as it was when it was opened.
#[derive(Clone, Debug)]
pub struct Opened {
    /// Its size.
    pub bytes: u64,
    store: Store,
    key: String,
    version: Option<String>,
}

impl Opened {
    /// Its content, as far as it has this range. The stream fails if the object is replaced meanwhile.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, StoreError>> {
        let (object, end) = (self.clone(), range.end.min(self.bytes));
        let read = move |begin: u64| {
            let Self { bytes, store, key, version } = object.clone();
            let range = begin..end.min(begin + READ_BYTES);
            async move {
                with_retries(|| store.get_range_of(&key, version.clone(), range.clone(), bytes))
                    .await
            }
        };
        stream::iter((range.start..end).step_by(READ_BYTES as usize)).then(read).boxed()
    }
}

impl Store {
    /// Finds an object for reading.
    pub async fn open_object(&self, key: &str) -> Result<Opened, StoreError> {
        let (bytes, version) = with_retries(|| self.head(key)).await?;
        Ok(Opened { bytes, store: self.clone(), key: key.to_owned(), version })
    }

    /// Writes or replaces an object, whose size may be known. Nothing changes if the content fails.
    pub async fn put_stream(
        &self,
        key: &str,
        bytes: Option<u64>,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        self.put_parts(key, part_bytes(bytes.unwrap_or(0)) as usize, content).await
    }

    /// Copies an object whose content must have the BLAKE3 `hash`. `on_progress` is told the size of each piece.
    ///
    /// The content passes through this process, because the encryption of an object depends on its key.
    pub async fn copy_verified(
        &self,
        from: &str,
        to: &str,
        hash: &str,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        retry(self.patience, || self.try_copy(from, to, hash, on_progress)).await
    }

    async fn try_copy(
        &self,
        from: &str,
        to: &str,
        hash: &str,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), StoreError> {
        let source = self.open_object(from).await?;
        let mut hasher = blake3::Hasher::new();
        let content = source.read(0..source.bytes).inspect_ok(|piece| {
            hasher.update(piece);
            on_progress(piece.len() as u64);
        });
        self.put_stream(to, Some(source.bytes), content.boxed()).await?;

        let found = hasher.finalize().to_hex();
        if found.as_str() != hash {
            self.delete(to).await?;
            return Err(StoreError::corrupt(
                from,
                format!("its BLAKE3 is {found}, expected {hash}"),
            ));
        }
        Ok(())
    }

    /// The same as [`Store::put_stream`] with parts of this size.
    pub(crate) async fn put_parts(
        &self,
        key: &str,
        size: usize,
        content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    ) -> Result<(), StoreError> {
        // All parts but the last have the same size: some servers insist on that.
        let state = (content.fuse().boxed(), Bytes::new());
        let parts = stream::try_unfold(state, move |(mut content, mut rest)| async move {
            let mut part = Vec::new();
            loop {
                part.extend_from_slice(&rest.split_to(rest.len().min(size - part.len())));
                if part.len() == size {
                    break;
                }
                let Some(more) = content.try_next().await? else { break };
                rest = more;
            }
            Ok::<_, StoreError>((!part.is_empty()).then(|| (Bytes::from(part), (content, rest))))
        });
        let mut parts = parts.boxed();
        let first = parts.try_next().await?.unwrap_or_default();
        if first.len() < size {
            return with_retries(|| self.put(key, first.clone())).await;
        }
        let parts = stream::iter([Ok(first)]).chain(parts).map_ok(PutPayload::from);
        upload(self, key, parts.boxed()).await
    }
}
