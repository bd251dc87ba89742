//! An `ObjectStore` wrapper that encrypts on write and decrypts on read.
//!
//! The rest of this crate sees only plaintext and plaintext sizes. Log and metric folders may
//! contain unencrypted objects from earlier releases, so encrypted objects there get
//! [`ENCRYPTED_SUFFIX`], which lets listings distinguish them.

use std::collections::HashMap;
use std::fmt;
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::{ready, try_join_all};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetRange, GetResult, GetResultPayload, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result, UploadPart,
};

use crate::encryption::keyring::{ENCRYPTION_MARKER, Keyring};
use crate::encryption::sealing::{
    self, EncryptionError, HEADER_BYTES, MasterKey, ObjectKey, SEALED_SEGMENT_BYTES, SEGMENT_BYTES,
};

/// The capacity of the cache of per-object encryption keys, which is cleared when full. A cached
/// key saves one request per range read.
const MAX_CACHED_OBJECT_KEYS: usize = 4096;
/// Marks an encrypted object in a folder that may also hold unencrypted ones.
const ENCRYPTED_SUFFIX: &str = ".sealed";
/// How long a writer waits to read the encryption marker, the object that identifies the store's
/// current key. After that, the writer uses the key that it already has.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);

/// Encrypts the objects of `inner`.
#[derive(Clone, Debug)]
pub(crate) struct EncryptedStore {
    inner: Arc<dyn ObjectStore>,
    keyring: Arc<Keyring>,
    /// The prefix of every object path.
    prefix: Path,
    /// Caches the encryption keys of objects that have been read.
    object_keys: Arc<Mutex<HashMap<Path, ObjectKey>>>,
}

impl fmt::Display for EncryptedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "encrypted {}", self.inner)
    }
}

impl From<EncryptionError> for Error {
    fn from(error: EncryptionError) -> Self {
        Self::Generic { store: "encryption", source: Box::new(error) }
    }
}

impl EncryptedStore {
    pub fn new(inner: Arc<dyn ObjectStore>, prefix: Path, keyring: Arc<Keyring>) -> Self {
        Self { inner, keyring, prefix, object_keys: Arc::default() }
    }

    async fn read_marker(&self) -> Result<Option<Bytes>> {
        let location: Path = self.prefix.parts().chain([ENCRYPTION_MARKER.into()]).collect();
        match self.inner.get(&location).await {
            Err(Error::NotFound { .. }) => Ok(None),
            result => result?.bytes().await.map(Some),
        }
    }

    /// Starts encrypting an object under the current key.
    async fn new_encryptor(&self, name: &str) -> Result<StreamEncryptor> {
        if self.keyring.is_stale() {
            let marker = tokio::time::timeout(MARKER_TIMEOUT, self.read_marker()).await;
            self.keyring.refresh(marker.ok().and_then(Result::ok).flatten().as_deref());
        }
        Ok(StreamEncryptor::new(&self.keyring.current_key(), name)?)
    }

    /// Derives an object's key from its header, refreshing the keyring if the store's key has been
    /// rotated.
    async fn key_from_header(&self, header: &[u8], name: &str) -> Result<ObjectKey> {
        if let Err(EncryptionError::WrongKey { .. }) = self.keyring.object_key(header, name) {
            self.keyring.refresh(self.read_marker().await?.as_deref());
        }
        Ok(self.keyring.object_key(header, name)?)
    }

    /// Reads an encrypted object.
    async fn get_encrypted(
        &self,
        location: &Path,
        name: String,
        mut options: GetOptions,
    ) -> Result<GetResult> {
        if options.head {
            let result = self.inner.get_opts(location, options).await?;
            let meta = plaintext_meta(&self.prefix, result.meta);
            return Ok(GetResult { range: 0..meta.size, meta, ..result });
        }

        match options.range.take() {
            None => self.get_decrypted_object(location, name, options).await,
            Some(GetRange::Bounded(range)) => {
                self.get_decrypted_range(location, &name, options, range).await
            }
            Some(_) => Err(unsupported_error("open-ended ranges")),
        }
    }

    /// Returns an object's key, from the cache or by reading its header.
    async fn object_key(&self, location: &Path, name: &str) -> Result<ObjectKey> {
        let cached_key = lock(&self.object_keys).get(location).cloned();
        if let Some(key) = cached_key {
            return Ok(key);
        }

        let range = GetRange::Bounded(0..HEADER_BYTES as u64);
        let options = GetOptions::new().with_range(Some(range));
        let header = read_body(self.inner.get_opts(location, options).await?).await?;
        let key = self.key_from_header(&header, name).await?;

        let mut key_cache = lock(&self.object_keys);
        if key_cache.len() >= MAX_CACHED_OBJECT_KEYS {
            key_cache.clear();
        }
        key_cache.insert(location.clone(), key.clone());
        Ok(key)
    }

    /// Reads a plaintext range by fetching every segment that overlaps it.
    async fn get_decrypted_range(
        &self,
        location: &Path,
        name: &str,
        options: GetOptions,
        range: Range<u64>,
    ) -> Result<GetResult> {
        if range.start == 0 {
            // Reread the header, so that reading a whole object in ranges also detects header
            // corruption.
            lock(&self.object_keys).remove(location);
        }

        let was_key_cached = lock(&self.object_keys).contains_key(location);
        let key = self.object_key(location, name).await?;

        let (first_segment, stored_range) = ciphertext_range_for(&range);
        let stored_range = GetRange::Bounded(stored_range);
        let result = self.inner.get_opts(location, options.with_range(Some(stored_range))).await?;
        let plaintext_len =
            sealing::plaintext_size(result.meta.size).ok_or(EncryptionError::Corrupt)?;
        if range.start > plaintext_len {
            return Err(EncryptionError::Truncated.into());
        }

        let range = range.start..range.end.min(plaintext_len);
        let segment_start = first_segment * SEGMENT_BYTES as u64;
        let requested_slice =
            (range.start - segment_start) as usize..(range.end - segment_start) as usize;
        let key_cache = self.object_keys.clone();
        let location = location.clone();
        let decrypt = move |ciphertext| {
            let decrypted = decrypt_segments(&key, first_segment, plaintext_len, ciphertext, 0);
            if decrypted.is_err() {
                lock(&key_cache).remove(&location);
                if was_key_cached {
                    // The object may have been rewritten with a new key. A retry rereads the
                    // header.
                    return ready(Err(EncryptionError::Replaced.into()));
                }
            }
            ready(decrypted.map(|plaintext| plaintext.slice(requested_slice)).map_err(Error::from))
        };

        Ok(lazy_decrypted_result(result, plaintext_len, range, decrypt))
    }

    /// Reads a whole object.
    async fn get_decrypted_object(
        &self,
        location: &Path,
        name: String,
        options: GetOptions,
    ) -> Result<GetResult> {
        let result = self.inner.get_opts(location, options).await?;
        let plaintext_len = sealing::plaintext_size(result.meta.size);
        let size = plaintext_len.unwrap_or(result.meta.size);

        let store = self.clone();
        let decrypt = move |ciphertext: Vec<u8>| async move {
            // Check the header before the size, to distinguish an unencrypted object from a corrupt
            // one.
            let key = store.key_from_header(&ciphertext, &name).await?;
            decrypt_segments(
                &key,
                0,
                plaintext_len.ok_or(EncryptionError::Corrupt)?,
                ciphertext,
                HEADER_BYTES,
            )
            .map_err(Error::from)
        };
        Ok(lazy_decrypted_result(result, size, 0..size, decrypt))
    }
}

/// Returns the index of the first segment that overlaps a plaintext range, and the stored byte
/// range of all overlapping segments.
pub(super) fn ciphertext_range_for(range: &Range<u64>) -> (u64, Range<u64>) {
    let segment_bytes = SEGMENT_BYTES as u64;
    let first_segment = range.start / segment_bytes;
    let end = range.end.div_ceil(segment_bytes).max(first_segment + 1);
    let position = |segment: u64| HEADER_BYTES as u64 + segment * SEALED_SEGMENT_BYTES as u64;
    (first_segment, position(first_segment)..position(end))
}

/// Returns an object's name relative to `prefix` and the path it is stored at, or `None` if objects
/// at this location are not encrypted.
fn encrypted_name_and_path(prefix: &Path, location: &Path) -> Option<(String, Path)> {
    let name: Path = location.prefix_match(prefix)?.collect();
    let mut parts = name.parts();
    let top_folder = parts.next()?;
    // The third component, such as `checkpoints` in `jobs/NAME/checkpoints`.
    let subfolder = parts.nth(1)?;
    let stored_path = match (top_folder.as_ref(), subfolder.as_ref()) {
        ("jobs", "artifacts" | "checkpoints" | "files" | "inputs" | "model" | "tokenizer")
        | ("pipelines", "cache")
        | ("images" | "prepared" | "runs", _)
        | ("features" | "logged-models" | "queues" | "source" | "records" | "triggers", _) => {
            location.clone()
        }
        ("jobs", "logs" | "metrics" | "flight") | ("audit" | "journal" | "monitors", _) => {
            Path::parse(format!("{location}{ENCRYPTED_SUFFIX}")).ok()?
        }
        _ => return None,
    };
    Some((name.to_string(), stored_path))
}

/// Converts stored metadata to the object's logical name and plaintext size.
fn plaintext_meta(prefix: &Path, meta: ObjectMeta) -> ObjectMeta {
    let stored_path = meta.location.clone();
    let without_suffix =
        stored_path.as_ref().strip_suffix(ENCRYPTED_SUFFIX).and_then(|it| Path::parse(it).ok());
    let is_stored_here = |location: &Path| {
        encrypted_name_and_path(prefix, location).is_some_and(|it| it.1 == stored_path)
    };
    match without_suffix.into_iter().chain([stored_path.clone()]).find(is_stored_here) {
        Some(location) => ObjectMeta {
            location,
            size: sealing::plaintext_size(meta.size).unwrap_or(meta.size),
            ..meta
        },
        None => meta,
    }
}

/// Wraps `result` so that its body is read and decrypted only when the caller consumes it.
fn lazy_decrypted_result<Decryption: Future<Output = Result<Bytes>> + Send + 'static>(
    result: GetResult,
    size: u64,
    range: Range<u64>,
    decrypt: impl FnOnce(Vec<u8>) -> Decryption + Send + 'static,
) -> GetResult {
    let meta = ObjectMeta { size, ..result.meta.clone() };
    let attributes = result.attributes.clone();
    let extensions = result.extensions.clone();
    let decryption = async move {
        let ciphertext = read_body(result).await?;
        decrypt(ciphertext).await
    };
    let payload = GetResultPayload::Stream(stream::once(decryption).boxed());
    GetResult { payload, meta, range, attributes, extensions }
}

/// Reads a response body. Fails if the body is truncated.
async fn read_body(result: GetResult) -> Result<Vec<u8>> {
    let expected_bytes = result.range.end - result.range.start;
    let content = result.bytes().await?;
    if content.len() as u64 != expected_bytes {
        let source = Box::new(std::io::Error::from(ErrorKind::UnexpectedEof));
        return Err(Error::Generic { store: "encryption", source });
    }
    Ok(content.into())
}

/// Decrypts consecutive segments of an object with `plaintext_len` bytes of plaintext. The segment
/// with index `first_segment` starts at `position` in `data`.
pub(super) fn decrypt_segments(
    key: &ObjectKey,
    first_segment: u64,
    plaintext_len: u64,
    mut data: Vec<u8>,
    mut position: usize,
) -> Result<Bytes, EncryptionError> {
    let last_segment = sealing::segment_count(plaintext_len) - 1;
    let mut length = 0;

    for segment_index in first_segment..=last_segment {
        if position == data.len() {
            break;
        }
        let end = data.len().min(position + SEALED_SEGMENT_BYTES);
        let decrypted_len =
            key.open(segment_index, segment_index == last_segment, &mut data[position..end])?.len();
        // Compact in place, because an object may take up half of the available memory.
        data.copy_within(position..position + decrypted_len, length);
        position = end;
        length += decrypted_len;
    }

    data.truncate(length);
    Ok(data.into())
}

/// Encrypts a byte stream. One segment is held back, because the last segment is encrypted
/// differently.
#[derive(Debug)]
pub(super) struct StreamEncryptor {
    key: ObjectKey,
    /// Bytes that are not encrypted yet, at most a segment.
    pending_plaintext: BytesMut,
    pub(super) ciphertext: BytesMut,
    next_segment: u64,
}

impl StreamEncryptor {
    pub(super) fn new(master_key: &MasterKey, name: &str) -> Result<Self, EncryptionError> {
        let (header, key) = master_key.new_object_key(name)?;
        Ok(Self {
            key,
            pending_plaintext: BytesMut::new(),
            ciphertext: BytesMut::from(&header[..]),
            next_segment: 0,
        })
    }

    pub(super) fn push(&mut self, payload: &PutPayload) -> Result<(), EncryptionError> {
        self.ciphertext.reserve(payload.content_length() + SEALED_SEGMENT_BYTES);
        for bytes in payload {
            self.pending_plaintext.extend_from_slice(bytes);
            // More bytes follow, so this segment is not the last one.
            while self.pending_plaintext.len() > SEGMENT_BYTES {
                let segment = self.pending_plaintext.split_to(SEGMENT_BYTES);
                self.encrypt_segment(&segment, false)?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(&mut self) -> Result<(), EncryptionError> {
        let segment = self.pending_plaintext.split();
        self.encrypt_segment(&segment, true)
    }

    fn encrypt_segment(&mut self, segment: &[u8], is_last: bool) -> Result<(), EncryptionError> {
        let mut data = Vec::with_capacity(SEALED_SEGMENT_BYTES);
        data.extend_from_slice(segment);
        self.key.seal(self.next_segment, is_last, &mut data)?;
        self.ciphertext.extend_from_slice(&data);
        self.next_segment += 1;
        Ok(())
    }
}

/// A multipart upload that re-splits the ciphertext, which is longer than the plaintext, into parts
/// of the caller's part size.
#[derive(Debug)]
struct EncryptedUpload {
    inner: Box<dyn MultipartUpload>,
    encryptor: StreamEncryptor,
    part_bytes: Option<usize>,
}

impl EncryptedUpload {
    /// Uploads buffered ciphertext while at least `min_bytes` remain.
    fn flush_parts(&mut self, min_bytes: usize) -> Vec<UploadPart> {
        let part_bytes = self.part_bytes.unwrap_or(usize::MAX);
        let ciphertext = &mut self.encryptor.ciphertext;
        let mut parts = Vec::new();
        while part_bytes > 0 && ciphertext.len() >= min_bytes.max(1) {
            let part = ciphertext.split_to(part_bytes.min(ciphertext.len())).freeze();
            parts.push(self.inner.put_part(part.into()));
        }
        parts
    }
}

#[async_trait]
impl MultipartUpload for EncryptedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part_bytes = *self.part_bytes.get_or_insert(data.content_length());
        if let Err(error) = self.encryptor.push(&data) {
            return Box::pin(async { Err(error.into()) });
        }
        let parts = self.flush_parts(part_bytes);
        Box::pin(async move { try_join_all(parts).await.map(drop) })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.encryptor.finish()?;
        try_join_all(self.flush_parts(1)).await?;
        self.inner.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}

#[async_trait]
impl ObjectStore for EncryptedStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let Some((name, stored_path)) = encrypted_name_and_path(&self.prefix, location) else {
            return self.inner.put_opts(location, payload, options).await;
        };

        let may_have_plaintext_copy = stored_path != *location;
        let is_create_only = matches!(options.mode, PutMode::Create);
        if may_have_plaintext_copy && is_create_only && self.inner.head(location).await.is_ok() {
            let source = "it is not encrypted".into();
            return Err(Error::AlreadyExists { path: location.to_string(), source });
        }

        let mut encryptor = self.new_encryptor(&name).await?;
        encryptor.push(&payload)?;
        drop(payload);
        encryptor.finish()?;

        lock(&self.object_keys).remove(&stored_path);
        let put_result = self
            .inner
            .put_opts(&stored_path, encryptor.ciphertext.freeze().into(), options)
            .await?;
        if may_have_plaintext_copy && !is_create_only {
            // Best effort: readers prefer the encrypted copy anyway.
            let _ = self.inner.delete(location).await;
        }
        Ok(put_result)
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let Some((name, stored_path)) = encrypted_name_and_path(&self.prefix, location) else {
            return self.inner.put_multipart_opts(location, options).await;
        };

        let encryptor = self.new_encryptor(&name).await?;
        let inner = self.inner.put_multipart_opts(&stored_path, options).await?;
        lock(&self.object_keys).remove(&stored_path);
        Ok(Box::new(EncryptedUpload { inner, encryptor, part_bytes: None }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        if let Some((name, stored_path)) = encrypted_name_and_path(&self.prefix, location) {
            match self.get_encrypted(&stored_path, name, options.clone()).await {
                // Fall back to an unencrypted copy from an earlier release.
                Err(Error::NotFound { .. }) if stored_path != *location => {}
                result => return result,
            }
        }
        self.inner.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let inner = Arc::clone(&self.inner);
        let prefix = self.prefix.clone();
        let delete_both_copies = async move {
            let locations: Vec<Path> = locations.try_collect().await?;
            let mut paths_to_delete = Vec::new();
            for location in &locations {
                let stored_path =
                    encrypted_name_and_path(&prefix, location).map(|(_, stored_path)| stored_path);
                paths_to_delete.push(Ok::<_, Error>(location.clone()));
                paths_to_delete
                    .extend(stored_path.filter(|stored_path| stored_path != location).map(Ok));
            }

            let mut results = inner.delete_stream(stream::iter(paths_to_delete).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok::<_, Error>(stream::iter(locations).map(Ok::<_, Error>))
        };
        stream::once(delete_both_copies).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let store_prefix = self.prefix.clone();
        self.inner.list(prefix).map_ok(move |meta| plaintext_meta(&store_prefix, meta)).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(unsupported_error("list_with_delimiter"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        // An object's encryption key depends on its name, so a copy could not be decrypted.
        Err(unsupported_error("copy"))
    }
}

/// Builds the error for operations that this crate never uses.
fn unsupported_error(operation: &str) -> Error {
    Error::NotImplemented { operation: operation.into(), implementer: "encryption".into() }
}
