//! Writes a file among the buckets or the outputs of steps through the broker.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use super::Draft;
use crate::blocking::blocking;
use crate::encryption::bucket_files::Sealer;
use crate::error::StoreError;

/// Writes the file at `path`, which has this `key`, and encrypts it if that is in an encrypted bucket.
pub(crate) async fn write(
    (path, key): (&Path, String),
    (content_type, may_replace): (Option<String>, bool),
    content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    failed: impl Fn(io::Error) -> StoreError + Send + Sync,
) -> Result<(), StoreError> {
    let (mut content, mut sealer) = (Box::pin(content), Sealer::new(path).map_err(&failed)?);
    let mut draft = blocking(move || Draft::create(key)).await.map_err(&failed)?;
    while let Some(bytes) = content.try_next().await? {
        let bytes = sealer.push(bytes).map_err(&failed)?;
        let write = move || draft.file.write_all(&bytes).map(|()| draft);
        draft = blocking(write).await.map_err(&failed)?;
    }
    let end = move || {
        draft.file.write_all(&sealer.finish()?)?;
        draft.commit(content_type, may_replace)
    };
    blocking(end).await.map_err(&failed)
}
