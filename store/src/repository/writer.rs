//! Adds one backup to a repository.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use api::lock;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    AT_ONCE, DATA, Entry, Head, Heads, Index, PIECE_BYTES, Piece, Repository, Snapshot, head_key,
    stored_bytes,
};
use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// An object may be replaced while it is read.
const ATTEMPTS_MAX: u32 = 3;

/// A backup that is being made. If it is dropped, the next one uses the pieces that it has written.
#[derive(Debug)]
pub struct Writer {
    number: u64,
    files: Snapshot,
    /// The files of its predecessor.
    former: Arc<Index>,
    /// By their hashes, the pieces that it may use: the number under which each was written, and its size there.
    known: Mutex<HashMap<String, (u64, u64)>>,
    written: AtomicU64,
}

impl Writer {
    /// Begins the backup after these. If the newest is damaged, it copies all again.
    pub async fn begin(repository: &Repository, heads: &Heads) -> Result<Self, StoreError> {
        let (number, mut former) = (heads.newest().unwrap_or(0) + 1, Arc::<Index>::default());
        let newest = heads.readable.last().filter(|it| it.number + 1 == number);
        if let Some(newest) = newest {
            match repository.snapshot(newest).await {
                Err(error @ StoreError::Corrupt { .. }) => {
                    tracing::warn!(%error, "the last backup is damaged, so all is copied again");
                }
                found => former = found?.index,
            }
        }
        let mut used = HashSet::<&Piece>::from_iter(former.values().flat_map(|it| &it.pieces));
        used.extend(newest.filter(|_| !former.is_empty()).into_iter().flat_map(|it| &it.pages));
        // By the listing, so that a piece which was lost or cut off is written again.
        let mut known = HashMap::new();
        let listed = repository.store.visit(DATA, |object, _| {
            let piece = Piece::parse(&object.key).filter(|it| it.0 == number || used.contains(it));
            known.extend(piece.map(|Piece(number, hash)| (hash, (number, object.bytes))));
            Ok(())
        });
        listed.await?;
        let files = Snapshot { repository: repository.clone(), index: Arc::default() };
        Ok(Self { number, files, former, known: Mutex::new(known), written: AtomicU64::new(0) })
    }

    /// The files that it has so far.
    pub fn files(&self) -> &Snapshot {
        &self.files
    }

    /// Copies objects from [`Store::versions`] to the `folder` of the backup. Returns the size and the SHA-256 of each, or
    /// `None` if it does not exist.
    pub async fn copy(
        &mut self,
        from: &Store,
        folder: &str,
        objects: Vec<(String, Option<String>)>,
    ) -> Result<BTreeMap<String, Option<(u64, String)>>, StoreError> {
        let this = &*self;
        let copy = |(key, version): (String, Option<String>)| async move {
            let entry = match this.unchanged(&format!("{folder}/{key}"), &version) {
                Some(entry) => Some(entry),
                None => this.read(from, &key).await?.map(|entry| Entry { version, ..entry }),
            };
            Ok::<_, StoreError>((key, entry))
        };
        let copied: Vec<_> =
            stream::iter(objects).map(copy).buffer_unordered(AT_ONCE).try_collect().await?;
        let (index, mut sums) = (Arc::make_mut(&mut self.files.index), BTreeMap::new());
        for (key, entry) in copied {
            sums.insert(key.clone(), entry.as_ref().map(|it| (it.bytes, it.sha256.clone())));
            index.extend(entry.map(|entry| (format!("{folder}/{key}"), entry)));
        }
        Ok(sums)
    }

    /// Adds a file.
    pub async fn put(&mut self, name: &str, content: &[u8]) -> Result<(), StoreError> {
        let mut pieces = Vec::new();
        for piece in content.chunks(PIECE_BYTES as usize) {
            pieces.push(self.write(piece).await?);
        }
        let (bytes, sha256) = (content.len() as u64, api::hex(Sha256::digest(content)));
        let entry = Entry { bytes, sha256, version: None, pieces };
        Arc::make_mut(&mut self.files.index).insert(name.to_owned(), entry);
        Ok(())
    }

    /// Completes the backup. Returns its head, and the bytes that were written for it.
    pub async fn finish(
        self,
        (cluster, token_id): (String, String),
        missing: Vec<String>,
    ) -> Result<(Head, u64), StoreError> {
        let (Snapshot { repository, index }, number) = (&self.files, self.number);
        // One name in 256 ends a page, so a change leaves the other pages as they are.
        let ends = |name: &String| blake3::hash(name.as_bytes()).as_bytes()[0] == 0;
        let (entries, mut pages) = (Vec::from_iter(index.iter()), Vec::new());
        for page in entries.split_inclusive(|(name, _)| ends(name)) {
            let page = BTreeMap::from_iter(page.iter().copied());
            pages.push(self.write(json!(page).to_string().as_bytes()).await?);
        }
        let bytes = index.values().map(|entry| entry.bytes).sum();
        let head =
            Head { number, created_ms: api::now_ms(), cluster, token_id, missing, bytes, pages };
        let key = head_key(number);
        let stored = repository.encrypt(&key, json!(head).to_string().as_bytes())?;
        let written = self.written.load(Ordering::Relaxed) + stored.len() as u64;
        let raced = || {
            let text = "this place has a newer backup, of another cluster or from before a restore: choose a new place with \
                        `cluster backup-schedule set PLACE`";
            Err(StoreError::Settings(text.into()))
        };
        let newest = async || Ok::<_, StoreError>(repository.numbers().await?.pop());
        if newest().await? >= Some(number) || !repository.store.put_if_absent(&key, stored).await? {
            return raced();
        }
        // This process has stood still, and later backups may have pruned its pieces.
        if newest().await? > Some(number) {
            repository.store.delete(&key).await?;
            return raced();
        }
        Ok((head, written))
    }

    /// The entry of the predecessor, if that still holds.
    fn unchanged(&self, name: &str, version: &Option<String>) -> Option<Entry> {
        let entry =
            self.former.get(name).filter(|it| version.is_some() && it.version == *version)?;
        let sizes = (0..).map(|at| PIECE_BYTES.min(entry.bytes.saturating_sub(at * PIECE_BYTES)));
        let pieces = entry.pieces.iter().zip(sizes).map(|(piece, size)| self.find(&piece.1, size));
        Some(Entry { pieces: pieces.collect::<Option<_>>()?, ..entry.clone() })
    }

    fn find(&self, hash: &str, bytes: u64) -> Option<Piece> {
        let (number, stored) = lock(&self.known).get(hash).copied()?;
        (stored == stored_bytes(bytes)).then(|| Piece(number, hash.to_owned()))
    }

    /// Copies one object, unless it does not exist.
    async fn read(&self, from: &Store, key: &str) -> Result<Option<Entry>, StoreError> {
        let mut attempts = 0;
        loop {
            let (bytes, version) = match with_retries(|| from.head(key)).await {
                Err(StoreError::NotFound { .. }) => return Ok(None),
                found => found?,
            };
            attempts += 1;
            match self.read_version(from, key, bytes, &version).await {
                Err(_) if attempts < ATTEMPTS_MAX => {}
                read => return read.map(Some),
            }
        }
    }

    async fn read_version(
        &self,
        from: &Store,
        key: &str,
        bytes: u64,
        version: &Option<String>,
    ) -> Result<Entry, StoreError> {
        let (mut hash, mut pieces) = (Sha256::new(), Vec::new());
        let read = |begin: u64| {
            let end = bytes.min(begin + PIECE_BYTES);
            with_retries(move || from.get_range_of(key, version.clone(), begin..end, bytes))
        };
        let mut parts =
            stream::iter((0..bytes).step_by(PIECE_BYTES as usize)).map(read).buffered(2);
        while let Some(part) = parts.try_next().await? {
            hash.update(&part);
            pieces.push(self.write(&part).await?);
        }
        Ok(Entry { bytes, sha256: api::hex(hash.finalize()), version: None, pieces })
    }

    /// Writes a piece, unless it may use an equal one.
    async fn write(&self, content: &[u8]) -> Result<Piece, StoreError> {
        let repository = &self.files.repository;
        let hash = repository.hash(content);
        if let Some(piece) = self.find(&hash, content.len() as u64) {
            return Ok(piece);
        }
        let piece = Piece(self.number, hash.clone());
        let key = piece.key();
        let stored: Bytes = repository.encrypt(&key, content)?;
        with_retries(|| repository.store.put(&key, stored.clone())).await?;
        self.written.fetch_add(stored.len() as u64, Ordering::Relaxed);
        lock(&self.known).insert(hash, (self.number, stored.len() as u64));
        Ok(piece)
    }
}
