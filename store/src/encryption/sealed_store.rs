//! A store that encrypts objects when they are written, and decrypts them when they are read.
//!
//! The rest of this crate uses it like any other store and sees only plaintext and its sizes. Earlier releases did not
//! encrypt logs and metrics. A listing must tell those from encrypted ones, so these have the suffix [`SEALED`].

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

use crate::encryption::keyring::{Keyring, MARK};
use crate::encryption::sealing::{
    self, HEADER_BYTES, MasterKey, ObjectKey, SEALED_SEGMENT_BYTES, SEGMENT_BYTES, SealError,
};

/// Keys of objects that are kept in memory; when there are more, all are dropped. Each saves a request
/// per range.
const KEYS_MAX: usize = 4096;
/// Ends the name of an encrypted object in a folder that may have plain ones.
const SEALED: &str = ".sealed";
/// A writer waits so long for the mark, and then uses the key that it has.
const MARK_WAIT: Duration = Duration::from_secs(5);

/// The store.
#[derive(Clone, Debug)]
pub(crate) struct SealedStore {
    inner: Arc<dyn ObjectStore>,
    keys: Arc<Keyring>,
    /// The prefix of every key.
    prefix: Path,
    /// Keys of objects that were read before.
    object_keys: Arc<Mutex<HashMap<Path, ObjectKey>>>,
}

impl fmt::Display for SealedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "encrypted {}", self.inner)
    }
}

impl From<SealError> for Error {
    fn from(error: SealError) -> Self {
        Self::Generic { store: "encryption", source: Box::new(error) }
    }
}

impl SealedStore {
    pub fn new(inner: Arc<dyn ObjectStore>, prefix: Path, keys: Arc<Keyring>) -> Self {
        Self { inner, keys, prefix, object_keys: Arc::default() }
    }

    async fn mark(&self) -> Result<Option<Bytes>> {
        let location: Path = self.prefix.parts().chain([MARK.into()]).collect();
        match self.inner.get(&location).await {
            Err(Error::NotFound { .. }) => Ok(None),
            found => found?.bytes().await.map(Some),
        }
    }

    /// Begins an object under the current key.
    async fn begin(&self, name: &str) -> Result<Sealing> {
        if self.keys.is_stale() {
            let mark = tokio::time::timeout(MARK_WAIT, self.mark()).await;
            self.keys.refresh(mark.ok().and_then(Result::ok).flatten().as_deref());
        }
        Ok(Sealing::begin(&self.keys.current(), name)?)
    }

    /// The key of the object with this header. The store's key may have been renewed.
    async fn open(&self, header: &[u8], name: &str) -> Result<ObjectKey> {
        if let Err(SealError::OtherKey { .. }) = self.keys.open(header, name) {
            self.keys.refresh(self.mark().await?.as_deref());
        }
        Ok(self.keys.open(header, name)?)
    }

    /// Reads an object that is encrypted.
    async fn get_sealed(
        &self,
        location: &Path,
        name: String,
        mut options: GetOptions,
    ) -> Result<GetResult> {
        if options.head {
            let found = self.inner.get_opts(location, options).await?;
            let meta = plain_meta(&self.prefix, found.meta);
            return Ok(GetResult { range: 0..meta.size, meta, ..found });
        }
        match options.range.take() {
            None => self.get_whole(location, name, options).await,
            Some(GetRange::Bounded(range)) => self.get_part(location, &name, options, range).await,
            Some(_) => Err(unsupported("ranges without an end")),
        }
    }

    /// The key of an existing object, from its header.
    async fn object_key(&self, location: &Path, name: &str) -> Result<ObjectKey> {
        let known = lock(&self.object_keys).get(location).cloned();
        if let Some(key) = known {
            return Ok(key);
        }
        let range = GetRange::Bounded(0..HEADER_BYTES as u64);
        let options = GetOptions::new().with_range(Some(range));
        let header = content(self.inner.get_opts(location, options).await?).await?;
        let key = self.open(&header, name).await?;
        let mut keys = lock(&self.object_keys);
        if keys.len() >= KEYS_MAX {
            keys.clear();
        }
        keys.insert(location.clone(), key.clone());
        Ok(key)
    }

    /// Reads a range: all segments that contain a part of it.
    async fn get_part(
        &self,
        location: &Path,
        name: &str,
        options: GetOptions,
        range: Range<u64>,
    ) -> Result<GetResult> {
        if range.start == 0 {
            // Whoever reads the whole object in parts must notice damage to its header, too.
            lock(&self.object_keys).remove(location);
        }
        let is_known = lock(&self.object_keys).contains_key(location);
        let key = self.object_key(location, name).await?;
        let (first, sealed) = sealed_range(&range);
        let sealed = GetRange::Bounded(sealed);
        let found = self.inner.get_opts(location, options.with_range(Some(sealed))).await?;
        let plain = sealing::plain_bytes(found.meta.size).ok_or(SealError::Damaged)?;
        if range.start > plain {
            return Err(SealError::Short.into());
        }
        let range = range.start..range.end.min(plain);
        let begin = first * SEGMENT_BYTES as u64;
        let part = (range.start - begin) as usize..(range.end - begin) as usize;
        let (keys, location) = (self.object_keys.clone(), location.clone());
        let open = move |sealed| {
            let opened = open_all(&key, first, plain, sealed, 0);
            if opened.is_err() {
                lock(&keys).remove(&location);
                if is_known {
                    // It may have another key now. The next attempt reads its header again.
                    return ready(Err(SealError::Replaced.into()));
                }
            }
            ready(opened.map(|all| all.slice(part)).map_err(Error::from))
        };
        Ok(opened(found, plain, range, open))
    }

    /// Reads a whole object.
    async fn get_whole(
        &self,
        location: &Path,
        name: String,
        options: GetOptions,
    ) -> Result<GetResult> {
        let found = self.inner.get_opts(location, options).await?;
        let plain = sealing::plain_bytes(found.meta.size);
        let size = plain.unwrap_or(found.meta.size);
        let store = self.clone();
        let open = move |sealed: Vec<u8>| async move {
            // The header comes first: it tells an object that is not encrypted from a damaged one.
            let key = store.open(&sealed, &name).await?;
            open_all(&key, 0, plain.ok_or(SealError::Damaged)?, sealed, HEADER_BYTES)
                .map_err(Error::from)
        };
        Ok(opened(found, size, 0..size, open))
    }
}

/// The first of the segments that contain a range of plaintext, and where they are in the object.
pub(super) fn sealed_range(range: &Range<u64>) -> (u64, Range<u64>) {
    let segment = SEGMENT_BYTES as u64;
    let first = range.start / segment;
    let end = range.end.div_ceil(segment).max(first + 1);
    let position = |segment: u64| HEADER_BYTES as u64 + segment * SEALED_SEGMENT_BYTES as u64;
    (first, position(first)..position(end))
}

/// The name of an object that is encrypted, relative to the prefix, and where it is stored. `None` for all others.
fn name_of(prefix: &Path, location: &Path) -> Option<(String, Path)> {
    let name: Path = location.prefix_match(prefix)?.collect();
    let mut parts = name.parts();
    let (first, kind) = (parts.next()?, parts.nth(1)?);
    let stored = match (first.as_ref(), kind.as_ref()) {
        ("jobs", "artifacts" | "checkpoints" | "files" | "model")
        | ("pipelines", "cache")
        | ("images" | "runs", _)
        | ("features" | "logged-models" | "queues" | "source" | "records" | "triggers", _) => {
            location.clone()
        }
        ("jobs", "logs" | "metrics" | "flight") | ("audit" | "journal" | "monitors", _) => {
            Path::parse(format!("{location}{SEALED}")).ok()?
        }
        _ => return None,
    };
    Some((name.to_string(), stored))
}

/// An object with the name and the size of its plaintext.
fn plain_meta(prefix: &Path, meta: ObjectMeta) -> ObjectMeta {
    let stored = meta.location.clone();
    let short = stored.as_ref().strip_suffix(SEALED).and_then(|it| Path::parse(it).ok());
    let is_it = |location: &Path| name_of(prefix, location).is_some_and(|it| it.1 == stored);
    match short.into_iter().chain([stored.clone()]).find(is_it) {
        Some(location) => ObjectMeta {
            location,
            size: sealing::plain_bytes(meta.size).unwrap_or(meta.size),
            ..meta
        },
        None => meta,
    }
}

/// An answer with decrypted content, which is read only when the caller asks for it.
fn opened<Plain: Future<Output = Result<Bytes>> + Send + 'static>(
    found: GetResult,
    size: u64,
    range: Range<u64>,
    open: impl FnOnce(Vec<u8>) -> Plain + Send + 'static,
) -> GetResult {
    let meta = ObjectMeta { size, ..found.meta.clone() };
    let (attributes, extensions) = (found.attributes.clone(), found.extensions.clone());
    let opened = async move {
        let sealed = content(found).await?;
        open(sealed).await
    };
    let payload = GetResultPayload::Stream(stream::once(opened).boxed());
    GetResult { payload, meta, range, attributes, extensions }
}

/// The content of an answer. An error if the connection was cut off.
async fn content(found: GetResult) -> Result<Vec<u8>> {
    let expected = found.range.end - found.range.start;
    let content = found.bytes().await?;
    if content.len() as u64 != expected {
        let source = Box::new(std::io::Error::from(ErrorKind::UnexpectedEof));
        return Err(Error::Generic { store: "encryption", source });
    }
    Ok(content.into())
}

/// Decrypts consecutive segments of an object with `plain` bytes of plaintext. `first` is the number of
/// the first segment, which begins at `position` in `data`.
pub(super) fn open_all(
    key: &ObjectKey,
    first: u64,
    plain: u64,
    mut data: Vec<u8>,
    mut position: usize,
) -> Result<Bytes, SealError> {
    let last = sealing::segments(plain) - 1;
    let mut length = 0;
    for number in first..=last {
        if position == data.len() {
            break;
        }
        let end = data.len().min(position + SEALED_SEGMENT_BYTES);
        let opened = key.open(number, number == last, &mut data[position..end])?.len();
        // In place, since an object may be as large as half the memory.
        data.copy_within(position..position + opened, length);
        (position, length) = (end, length + opened);
    }
    data.truncate(length);
    Ok(data.into())
}

/// Encrypts a stream of bytes. Which segment is the last one is known only at the end.
#[derive(Debug)]
pub(super) struct Sealing {
    key: ObjectKey,
    /// Bytes that are not encrypted yet, at most a segment.
    plain: BytesMut,
    pub(super) sealed: BytesMut,
    next: u64,
}

impl Sealing {
    pub(super) fn begin(master: &MasterKey, name: &str) -> Result<Self, SealError> {
        let (header, key) = master.seal(name)?;
        Ok(Self { key, plain: BytesMut::new(), sealed: BytesMut::from(&header[..]), next: 0 })
    }

    pub(super) fn push(&mut self, payload: &PutPayload) -> Result<(), SealError> {
        self.sealed.reserve(payload.content_length() + SEALED_SEGMENT_BYTES);
        for bytes in payload {
            self.plain.extend_from_slice(bytes);
            // More bytes follow, so this segment is not the last one.
            while self.plain.len() > SEGMENT_BYTES {
                let segment = self.plain.split_to(SEGMENT_BYTES);
                self.seal(&segment, false)?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(&mut self) -> Result<(), SealError> {
        let segment = self.plain.split();
        self.seal(&segment, true)
    }

    fn seal(&mut self, segment: &[u8], is_last: bool) -> Result<(), SealError> {
        let mut data = Vec::with_capacity(SEALED_SEGMENT_BYTES);
        data.extend_from_slice(segment);
        self.key.seal(self.next, is_last, &mut data)?;
        self.sealed.extend_from_slice(&data);
        self.next += 1;
        Ok(())
    }
}

/// An upload in parts as large as the caller's. They contain other bytes, because encryption adds some.
#[derive(Debug)]
struct SealedUpload {
    inner: Box<dyn MultipartUpload>,
    sealing: Sealing,
    part_bytes: Option<usize>,
}

impl SealedUpload {
    /// Uploads what is encrypted, in parts of at least `least` bytes.
    fn send(&mut self, least: usize) -> Vec<UploadPart> {
        let part_bytes = self.part_bytes.unwrap_or(usize::MAX);
        let sealed = &mut self.sealing.sealed;
        let mut parts = Vec::new();
        while part_bytes > 0 && sealed.len() >= least.max(1) {
            let part = sealed.split_to(part_bytes.min(sealed.len())).freeze();
            parts.push(self.inner.put_part(part.into()));
        }
        parts
    }
}

#[async_trait]
impl MultipartUpload for SealedUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let part_bytes = *self.part_bytes.get_or_insert(data.content_length());
        if let Err(error) = self.sealing.push(&data) {
            return Box::pin(async { Err(error.into()) });
        }
        let parts = self.send(part_bytes);
        Box::pin(async move { try_join_all(parts).await.map(drop) })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.sealing.finish()?;
        try_join_all(self.send(1)).await?;
        self.inner.complete().await
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}

#[async_trait]
impl ObjectStore for SealedStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let Some((name, stored)) = name_of(&self.prefix, location) else {
            return self.inner.put_opts(location, payload, options).await;
        };
        let (may_be_plain, is_new) = (stored != *location, matches!(options.mode, PutMode::Create));
        if may_be_plain && is_new && self.inner.head(location).await.is_ok() {
            let source = "it is not encrypted".into();
            return Err(Error::AlreadyExists { path: location.to_string(), source });
        }
        let mut sealing = self.begin(&name).await?;
        sealing.push(&payload)?;
        drop(payload);
        sealing.finish()?;
        lock(&self.object_keys).remove(&stored);
        let written = self.inner.put_opts(&stored, sealing.sealed.freeze().into(), options).await?;
        if may_be_plain && !is_new {
            // Readers prefer the encrypted one.
            let _ = self.inner.delete(location).await;
        }
        Ok(written)
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let Some((name, stored)) = name_of(&self.prefix, location) else {
            return self.inner.put_multipart_opts(location, options).await;
        };
        let sealing = self.begin(&name).await?;
        let inner = self.inner.put_multipart_opts(&stored, options).await?;
        lock(&self.object_keys).remove(&stored);
        Ok(Box::new(SealedUpload { inner, sealing, part_bytes: None }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        if let Some((name, stored)) = name_of(&self.prefix, location) {
            match self.get_sealed(&stored, name, options.clone()).await {
                Err(Error::NotFound { .. }) if stored != *location => {}
                found => return found,
            }
        }
        self.inner.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let (inner, prefix) = (Arc::clone(&self.inner), self.prefix.clone());
        let delete_both = async move {
            let locations: Vec<Path> = locations.try_collect().await?;
            let mut both = Vec::new();
            for location in &locations {
                let stored = name_of(&prefix, location).map(|(_, stored)| stored);
                both.push(Ok::<_, Error>(location.clone()));
                both.extend(stored.filter(|stored| stored != location).map(Ok));
            }
            let mut results = inner.delete_stream(stream::iter(both).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok::<_, Error>(stream::iter(locations).map(Ok::<_, Error>))
        };
        stream::once(delete_both).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let own = self.prefix.clone();
        self.inner.list(prefix).map_ok(move |meta| plain_meta(&own, meta)).boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        Err(unsupported("list_with_delimiter"))
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        // An object's key depends on its name, so a copy could not be decrypted.
        Err(unsupported("copy"))
    }
}

/// For operations that this crate never uses.
fn unsupported(operation: &str) -> Error {
    Error::NotImplemented { operation: operation.into(), implementer: "encryption".into() }
}
