//! Writes a bucket file or a pipeline step output through the broker, the process that accesses the
//! store on behalf of an unprivileged task.

use std::io::{self, Write};
use std::path::Path;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use super::StagedObject;
use crate::blocking::run_blocking;
use crate::encryption::bucket_files::FileEncryptor;
use crate::error::StoreError;

/// Writes the file at `path`, whose store key is `key`. The content is encrypted if the path is in
/// an encrypted bucket.
pub(crate) async fn write_file(
    path: &Path,
    key: String,
    content_type: Option<String>,
    may_replace: bool,
    content: impl Stream<Item = Result<Bytes, StoreError>> + Send,
    to_store_error: impl Fn(io::Error) -> StoreError + Send + Sync,
) -> Result<(), StoreError> {
    let mut content = Box::pin(content);
    let mut encryptor = FileEncryptor::new(path).map_err(&to_store_error)?;
    let mut staged_object =
        run_blocking(move || StagedObject::create(key)).await.map_err(&to_store_error)?;

    while let Some(bytes) = content.try_next().await? {
        let bytes = encryptor.push(bytes).map_err(&to_store_error)?;
        let write = move || staged_object.file.write_all(&bytes).map(|()| staged_object);
        staged_object = run_blocking(write).await.map_err(&to_store_error)?;
    }

    let finish = move || {
        staged_object.file.write_all(&encryptor.finish()?)?;
        staged_object.commit(content_type, may_replace)
    };
    run_blocking(finish).await.map_err(&to_store_error)
}
