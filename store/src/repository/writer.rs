//! Adds one backup to a repository. A backup consists of file *chunks*, the *pages* of its file
//! index, and a *head* that lists the pages.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use api::lock;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    BackupFile, BackupHead, BackupIndex, BackupList, BackupRepository, BackupSnapshot, CHUNK_BYTES,
    ChunkRef, DATA_FOLDER, IO_CONCURRENCY, encrypted_size, head_key,
};
use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// Copies are retried, because an object may be replaced while it is being read.
const MAX_COPY_ATTEMPTS: u32 = 3;

/// A backup in progress. If it is dropped, the next backup reuses the chunks it wrote.
#[derive(Debug)]
pub struct BackupWriter {
    number: u64,
    files: BackupSnapshot,
    /// The files of the previous backup.
    previous_index: Arc<BackupIndex>,
    /// Maps each reusable chunk's hash to the number of the backup that wrote it and its stored
    /// size.
    reusable_chunks: Mutex<HashMap<String, (u64, u64)>>,
    bytes_written: AtomicU64,
}

impl BackupWriter {
    /// Starts the next backup after `backups`. If the newest backup is damaged, everything is
    /// copied again.
    pub async fn start(
        repository: &BackupRepository,
        backups: &BackupList,
    ) -> Result<Self, StoreError> {
        let number = backups.newest_number().unwrap_or(0) + 1;
        let mut previous_index = Arc::<BackupIndex>::default();
        let newest_head = backups.readable.last().filter(|it| it.number + 1 == number);
        if let Some(newest_head) = newest_head {
            match repository.snapshot(newest_head).await {
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%error, "the last backup is damaged, so everything is copied again");
                }
                result => previous_index = result?.index,
            }
        }

        let mut previous_chunks =
            HashSet::<&ChunkRef>::from_iter(previous_index.values().flat_map(|it| &it.chunks));
        previous_chunks.extend(
            newest_head.filter(|_| !previous_index.is_empty()).into_iter().flat_map(|it| &it.pages),
        );

        // Reuse only chunks that the store still lists, and record their sizes, so that a lost or
        // truncated chunk is written again.
        let mut reusable_chunks = HashMap::new();
        let listing = repository.store.for_each_object(DATA_FOLDER, |object, _| {
            let chunk = ChunkRef::parse(&object.key)
                .filter(|it| it.0 == number || previous_chunks.contains(it));
            reusable_chunks
                .extend(chunk.map(|ChunkRef(number, hash)| (hash, (number, object.bytes))));
            Ok(())
        });
        listing.await?;

        let files = BackupSnapshot { repository: repository.clone(), index: Arc::default() };
        Ok(Self {
            number,
            files,
            previous_index,
            reusable_chunks: Mutex::new(reusable_chunks),
            bytes_written: AtomicU64::new(0),
        })
    }

    /// Returns the files added so far.
    pub fn files(&self) -> &BackupSnapshot {
        &self.files
    }

    /// Copies objects from [`Store::list_versions`] into `folder` in the backup. Returns each
    /// object's size and SHA-256, or `None` if it does not exist.
    pub async fn copy_objects(
        &mut self,
        source: &Store,
        folder: &str,
        objects: Vec<(String, Option<String>)>,
    ) -> Result<BTreeMap<String, Option<(u64, String)>>, StoreError> {
        let writer = &*self;
        let copy_one = |(key, version): (String, Option<String>)| async move {
            let entry = match writer.reusable_entry(&format!("{folder}/{key}"), &version) {
                Some(entry) => Some(entry),
                None => writer
                    .copy_object(source, &key)
                    .await?
                    .map(|entry| BackupFile { version, ..entry }),
            };
            Ok::<_, StoreError>((key, entry))
        };
        let entries: Vec<_> = stream::iter(objects)
            .map(copy_one)
            .buffer_unordered(IO_CONCURRENCY)
            .try_collect()
            .await?;

        let index = Arc::make_mut(&mut self.files.index);
        let mut checksums = BTreeMap::new();
        for (key, entry) in entries {
            checksums.insert(key.clone(), entry.as_ref().map(|it| (it.bytes, it.sha256.clone())));
            index.extend(entry.map(|entry| (format!("{folder}/{key}"), entry)));
        }
        Ok(checksums)
    }

    /// Adds a file.
    pub async fn put(&mut self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let mut chunks = Vec::new();
        for chunk in content.chunks(CHUNK_BYTES as usize) {
            chunks.push(self.write_chunk(chunk).await?);
        }

        let bytes = content.len() as u64;
        let sha256 = api::hex(Sha256::digest(content));
        let entry = BackupFile { bytes, sha256, version: None, chunks };
        Arc::make_mut(&mut self.files.index).insert(name.to_owned(), entry);
        Ok(())
    }

    /// Completes the backup. Returns its head and the number of bytes written.
    pub async fn finish(
        self,
        cluster: String,
        token_id: String,
        missing: Vec<String>,
    ) -> Result<(BackupHead, u64), StoreError> {
        let BackupSnapshot { repository, index } = &self.files;
        let number = self.number;

        // End a page after each name whose hash starts with a zero byte, about one name in 256.
        // Adding or removing a file then leaves the other pages unchanged and reusable.
        let is_page_boundary = |name: &String| blake3::hash(name.as_bytes()).as_bytes()[0] == 0;
        let entries = Vec::from_iter(index.iter());
        let mut pages = Vec::new();
        for page in entries.split_inclusive(|(name, _)| is_page_boundary(name)) {
            let page = BTreeMap::from_iter(page.iter().copied());
            pages.push(self.write_chunk(json!(page).to_string().as_bytes()).await?);
        }

        let bytes = index.values().map(|entry| entry.bytes).sum();
        let head = BackupHead {
            number,
            created_ms: api::now_ms(),
            cluster,
            token_id,
            missing,
            bytes,
            pages,
        };
        let key = head_key(number);
        let ciphertext = repository.encrypt(&key, json!(head).to_string().as_bytes())?;
        let bytes_written = self.bytes_written.load(Ordering::Relaxed) + ciphertext.len() as u64;

        let conflict_error = || {
            let message = "this location has a newer backup, from another cluster or from before a \
                        restore: choose a new location with `cluster backup-schedule set PLACE`";
            Err(StoreError::Settings(message.into()))
        };
        let newest_number = async || Ok::<_, StoreError>(repository.backup_numbers().await?.pop());
        if newest_number().await? >= Some(number)
            || !repository.store.put_if_absent(&key, ciphertext).await?
        {
            return conflict_error();
        }

        // If this process stalled and a later backup has appeared, that backup may have pruned this
        // one's chunks. Delete this backup's head again.
        if newest_number().await? > Some(number) {
            repository.store.delete(&key).await?;
            return conflict_error();
        }
        Ok((head, bytes_written))
    }

    /// Returns the previous backup's entry if the file is unchanged and all its chunks are intact.
    fn reusable_entry(&self, name: &str, version: &Option<String>) -> Option<BackupFile> {
        let entry = self
            .previous_index
            .get(name)
            .filter(|it| version.is_some() && it.version == *version)?;
        let sizes =
            (0..).map(|index| CHUNK_BYTES.min(entry.bytes.saturating_sub(index * CHUNK_BYTES)));
        let chunks =
            entry.chunks.iter().zip(sizes).map(|(chunk, size)| self.find_chunk(&chunk.1, size));
        Some(BackupFile { chunks: chunks.collect::<Option<_>>()?, ..entry.clone() })
    }

    fn find_chunk(&self, hash: &str, bytes: u64) -> Option<ChunkRef> {
        let (number, stored_size) = lock(&self.reusable_chunks).get(hash).copied()?;
        (stored_size == encrypted_size(bytes)).then(|| ChunkRef(number, hash.to_owned()))
    }

    /// Copies one object. Returns `None` if it does not exist.
    async fn copy_object(
        &self,
        source: &Store,
        key: &str,
    ) -> Result<Option<BackupFile>, StoreError> {
        let mut attempts = 0;
        loop {
            let (bytes, version) = match with_retries(|| source.head(key)).await {
                Err(StoreError::NotFound { .. }) => return Ok(None),
                result => result?,
            };
            attempts += 1;
            match self.copy_version(source, key, bytes, &version).await {
                Err(_) if attempts < MAX_COPY_ATTEMPTS => {}
                result => return result.map(Some),
            }
        }
    }

    async fn copy_version(
        &self,
        source: &Store,
        key: &str,
        bytes: u64,
        version: &Option<String>,
    ) -> Result<BackupFile, StoreError> {
        let mut hasher = Sha256::new();
        let mut chunks = Vec::new();
        let read_chunk = |offset: u64| {
            let end = bytes.min(offset + CHUNK_BYTES);
            with_retries(move || {
                source.get_range_at_version(key, version.clone(), offset..end, bytes)
            })
        };

        let mut parts =
            stream::iter((0..bytes).step_by(CHUNK_BYTES as usize)).map(read_chunk).buffered(2);
        while let Some(part) = parts.try_next().await? {
            hasher.update(&part);
            chunks.push(self.write_chunk(&part).await?);
        }
        Ok(BackupFile { bytes, sha256: api::hex(hasher.finalize()), version: None, chunks })
    }

    /// Writes a chunk, unless an identical one can be reused.
    async fn write_chunk(&self, content: &[u8]) -> Result<ChunkRef, StoreError> {
        let repository = &self.files.repository;
        let hash = repository.chunk_hash(content);
        if let Some(chunk) = self.find_chunk(&hash, content.len() as u64) {
            return Ok(chunk);
        }

        let chunk = ChunkRef(self.number, hash.clone());
        let key = chunk.key();
        let ciphertext: Bytes = repository.encrypt(&key, content)?;
        with_retries(|| repository.store.put(&key, ciphertext.clone())).await?;

        self.bytes_written.fetch_add(ciphertext.len() as u64, Ordering::Relaxed);
        lock(&self.reusable_chunks).insert(hash, (self.number, ciphertext.len() as u64));
        Ok(chunk)
    }
}
