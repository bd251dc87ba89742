//! A repository of encrypted, deduplicated backups.
//!
//! `repository.json` records the format and the key ID. `backups/NUMBER` is a backup's *head*,
//! which is written last and only if absent. The head lists the pages of the backup's index, and
//! the pages list the chunks of its files. Pages and chunks are stored at `data/NUMBER/HASH`, under
//! the number of the backup that wrote them. The hash is keyed, so it cannot be used to confirm
//! guessed content.
//!
//! There are no locks, because a previous leader may keep running for a while. Two rules make this
//! safe:
//!
//! - A backup reuses only chunks that its predecessor refers to, or that were written under its own
//!   number.
//! - Pruning after a backup deletes nothing written under a later number.
//!
//! An unreadable backup may need any chunk up to its number, so those chunks are retained as long
//! as it exists.

mod view;
mod writer;

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use api::Secret;
use api::config::EncryptionSection;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::view::BackupSnapshot;
pub use self::writer::BackupWriter;
use crate::encryption::sealing::{
    EncryptionError, HEADER_BYTES, KEY_BYTES, MasterKey, SEALED_SEGMENT_BYTES, SEGMENT_BYTES,
    format_key_id, segment_count,
};
use crate::encryption::store_key::StoreKey;
use crate::error::StoreError;
use crate::store::{Store, with_retries};

const METADATA_KEY: &str = "repository.json";
const HEADS_FOLDER: &str = "backups";
const DATA_FOLDER: &str = "data";
const FORMAT_VERSION: u64 = 1;
/// Precedes the encryption header, so that backup objects are not mistaken for encrypted store
/// objects.
const MAGIC: &[u8] = b"COHORT-B";
/// The size of every chunk of a file except the last. This is part of the format.
const CHUNK_BYTES: u64 = 4 << 20;
/// Maximum size of a chunk, page or head.
const MAX_OBJECT_BYTES: u64 = 256 << 20;
/// Objects that are read or written at the same time.
const IO_CONCURRENCY: usize = 8;

/// A backup's metadata, which is available without reading its index.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BackupHead {
    /// The sequence number, starting at 1.
    pub number: u64,
    /// The creation time.
    pub created_ms: u64,
    /// Identifies the cluster that was backed up.
    pub cluster: String,
    /// The ID of the cluster token that a restore needs.
    #[serde(default)]
    pub token_id: String,
    /// Items that are missing from the backup.
    pub missing: Vec<String>,
    /// The total size of the files.
    pub bytes: u64,
    pages: Vec<ChunkRef>,
}

/// The backups in a repository.
#[derive(Debug, Default)]
pub struct BackupList {
    /// The readable backups, oldest first.
    pub readable: Vec<BackupHead>,
    /// The errors of the unreadable backups, by number.
    pub damaged: BTreeMap<u64, StoreError>,
}

impl BackupList {
    /// Returns the highest backup number, readable or not.
    pub fn newest_number(&self) -> Option<u64> {
        self.readable.last().map(|it| it.number).max(self.damaged.keys().last().copied())
    }
}

/// The number of the backup that wrote a chunk, and the chunk's hash.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct ChunkRef(u64, String);

impl ChunkRef {
    fn key(&self) -> String {
        format!("{DATA_FOLDER}/{}/{}", self.0, self.1)
    }

    fn parse(key: &str) -> Option<Self> {
        let (number, hash) = key.strip_prefix(DATA_FOLDER)?.strip_prefix('/')?.split_once('/')?;
        Some(Self(number.parse().ok()?, hash.to_owned()))
    }
}

/// A file in a backup's index.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct BackupFile {
    bytes: u64,
    sha256: String,
    /// The source object's version. The source is not reread while this is unchanged.
    version: Option<String>,
    #[serde(rename = "pieces")]
    chunks: Vec<ChunkRef>,
}

type BackupIndex = BTreeMap<String, BackupFile>;

/// Reads a backup encryption key from a file.
///
/// # Errors
/// Fails unless the file contains exactly one key.
pub fn read_key(path: &Path) -> Result<Secret, StoreError> {
    let config = EncryptionSection { key_file: path.to_owned(), key_command: Vec::new() };
    match StoreKey::load(&config).ok().flatten().as_ref().map(|it| &it.keys[..]) {
        Some([key]) => Ok(Secret::new(api::hex(key.bytes()))),
        _ => {
            let open_error = std::fs::File::open(path).err().map(|error| error.to_string());
            Err(StoreError::Settings(format!(
                "cannot read a key from `{}`: {}",
                path.display(),
                open_error
                    .unwrap_or_else(|| format!("expected {} hexadecimal digits", 2 * KEY_BYTES))
            )))
        }
    }
}

/// An open backup repository. Cheap to clone.
#[derive(Clone, Debug)]
pub struct BackupRepository {
    store: Store,
    key: MasterKey,
}

impl BackupRepository {
    /// Returns whether `store` holds a repository. Here and in the other constructors, `store` must
    /// not have its own encryption key.
    pub async fn exists_in(store: &Store) -> Result<bool, StoreError> {
        match with_retries(|| store.size(METADATA_KEY)).await {
            Err(StoreError::NotFound { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Creates a repository in an empty store. `key` comes from [`read_key`].
    pub async fn create(store: Store, key: &Secret) -> Result<Self, StoreError> {
        let metadata = json!({ "format": FORMAT_VERSION, "key_id": format_key_id(&parse_master_key(key)?.id()) });
        store.put_if_absent(METADATA_KEY, metadata.to_string().into()).await?;
        Self::open(store, key, "try again").await
    }

    /// Opens a repository. If `key` is wrong, the error message ends with `hint`.
    pub async fn open(store: Store, key: &Secret, hint: &str) -> Result<Self, StoreError> {
        let key = parse_master_key(key)?;
        let metadata: Value = parse_json(
            METADATA_KEY,
            &with_retries(|| store.get_bounded(METADATA_KEY, 1 << 16)).await?,
        )?;
        let format = &metadata["format"];
        let stored_key_id = &metadata["key_id"];
        let key_id = format_key_id(&key.id());

        if *format != FORMAT_VERSION {
            return Err(StoreError::Settings(format!(
                "these backups have format {format}, expected {FORMAT_VERSION}: run the release of `cluster` that wrote them"
            )));
        }
        if *stored_key_id != key_id {
            return Err(StoreError::Settings(format!(
                "these backups are encrypted under key {stored_key_id}, not under \"{key_id}\": {hint}"
            )));
        }

        Ok(Self { store, key })
    }

    /// Lists the backups.
    pub async fn list_backups(&self) -> Result<BackupList, StoreError> {
        let read = |number| async move { (number, self.read_head(number).await) };
        let mut results =
            stream::iter(self.backup_numbers().await?).map(read).buffered(IO_CONCURRENCY);

        let mut backups = BackupList::default();
        while let Some((number, head)) = results.next().await {
            match head {
                Ok(head) => backups.readable.push(head),
                Err(error @ (StoreError::Corrupt { .. } | StoreError::TooLarge { .. })) => {
                    backups.damaged.insert(number, error);
                }
                // Any other error may be an outage. Fail instead of skipping this backup, which
                // would make an older one look like the newest.
                Err(error) => return Err(error),
            }
        }

        // A backup that looks damaged may simply have been deleted since the listing.
        if !backups.damaged.is_empty() {
            let numbers = self.backup_numbers().await?;
            backups.damaged.retain(|number, _| numbers.contains(number));
        }
        Ok(backups)
    }

    /// Lists the backup numbers, oldest first.
    async fn backup_numbers(&self) -> Result<Vec<u64>, StoreError> {
        let objects = with_retries(|| self.store.list(HEADS_FOLDER)).await?;
        // Accept only zero-padded keys, so that a stray `backups/9` does not count as a second
        // backup 9.
        let parse_number = |key: &str| {
            key.rsplit('/').next()?.parse().ok().filter(|number| head_key(*number) == key)
        };
        Ok(objects.iter().filter_map(|it| parse_number(&it.key)).collect())
    }

    /// Reads one backup's head.
    async fn read_head(&self, number: u64) -> Result<BackupHead, StoreError> {
        let key = head_key(number);
        parse_json(&key, &self.read_decrypted(&key).await?)
    }

    /// Loads a backup's file index.
    pub async fn snapshot(&self, head: &BackupHead) -> Result<BackupSnapshot, StoreError> {
        let mut index = BackupIndex::new();
        let mut pages =
            stream::iter(&head.pages).map(|it| self.read_page(it)).buffered(IO_CONCURRENCY);
        while let Some(page) = pages.try_next().await? {
            index.extend(page);
        }
        Ok(BackupSnapshot { repository: self.clone(), index: Arc::new(index) })
    }

    /// Deletes the backups that `select_expired` returns, then the chunks that no remaining backup
    /// uses. Returns the remaining backups.
    ///
    /// `new_number` is the backup that was just created. `select_expired` is called again if a
    /// backup that it retained turns out to be damaged.
    pub async fn prune(
        &self,
        new_number: u64,
        select_expired: impl Fn(&BackupList) -> Vec<u64>,
    ) -> Result<BackupList, StoreError> {
        let mut backups = self.list_backups().await?;
        // If the new backup is gone, a later backup has superseded it and does its own pruning.
        if backups.readable.iter().all(|head| head.number != new_number) {
            return Ok(backups);
        }

        let (expired_numbers, needed_chunks) = loop {
            let mut expired_numbers = select_expired(&backups);
            expired_numbers
                .retain(|number| *number < new_number && !backups.damaged.contains_key(number));
            let retained_heads =
                backups.readable.iter().filter(|head| !expired_numbers.contains(&head.number));
            let (needed_chunks, damaged) = self.referenced_chunks(retained_heads.collect()).await?;
            if damaged.is_empty() {
                break (expired_numbers, needed_chunks);
            }
            backups.readable.retain(|head| !damaged.contains_key(&head.number));
            backups.damaged.extend(damaged);
        };

        self.store
            .delete_all(expired_numbers.iter().map(|number| head_key(*number)).collect())
            .await?;
        backups.readable.retain(|head| !expired_numbers.contains(&head.number));

        let newest_damaged = backups.damaged.keys().last().copied().unwrap_or(0);
        // `chunk.0` is the number of the backup that wrote the chunk.
        let is_needed = |chunk: ChunkRef| {
            chunk.0 > new_number || chunk.0 <= newest_damaged || needed_chunks.contains(&chunk)
        };
        let should_keep = |key: &str| ChunkRef::parse(key).is_none_or(is_needed);
        self.store.delete_prefix(DATA_FOLDER, should_keep).await?;

        self.store.folder().into_iter().for_each(crate::local::remove_old_staging_files);
        self.store.remove_empty_folders(DATA_FOLDER);
        Ok(backups)
    }

    /// Returns the chunks that these backups use, and the errors of those whose index is damaged.
    async fn referenced_chunks(
        &self,
        heads: Vec<&BackupHead>,
    ) -> Result<(HashSet<ChunkRef>, BTreeMap<u64, StoreError>), StoreError> {
        let mut needed_chunks =
            HashSet::<ChunkRef>::from_iter(heads.iter().flat_map(|it| it.pages.clone()));
        let read = |page: ChunkRef| async move { (self.read_page(&page).await, page) };
        let mut pages = stream::iter(needed_chunks.clone()).map(read).buffered(IO_CONCURRENCY);

        let mut damaged = BTreeMap::new();
        while let Some((index, page)) = pages.next().await {
            match index {
                Err(error @ StoreError::Corrupt { .. }) => {
                    let affected_heads = heads.iter().filter(|head| head.pages.contains(&page));
                    damaged.extend(affected_heads.map(|head| (head.number, error.clone())));
                }
                index => needed_chunks.extend(index?.into_values().flat_map(|entry| entry.chunks)),
            }
        }
        Ok((needed_chunks, damaged))
    }

    async fn read_page(&self, page: &ChunkRef) -> Result<BackupIndex, StoreError> {
        let key = page.key();
        parse_json(&key, &self.read_decrypted(&key).await?)
    }

    /// Reads and decrypts an object. A missing object counts as corruption.
    async fn read_decrypted(&self, key: &str) -> Result<Bytes, StoreError> {
        let ciphertext = match with_retries(|| self.store.get_bounded(key, MAX_OBJECT_BYTES)).await
        {
            Err(StoreError::NotFound { .. }) => {
                return Err(StoreError::corrupt(key, "it is missing from the backup"));
            }
            ciphertext => ciphertext?,
        };
        let problem = "its bytes in the backup are not those that were written";
        self.decrypt(key, ciphertext.into()).ok_or_else(|| StoreError::corrupt(key, problem))
    }

    fn decrypt(&self, name: &str, mut ciphertext: Vec<u8>) -> Option<Bytes> {
        let (header, body) = ciphertext.split_at_mut_checked(MAGIC.len() + HEADER_BYTES)?;
        let key = self.key.key_from_header(header.strip_prefix(MAGIC)?, name).ok()?;

        let last_segment = body.len().div_ceil(SEALED_SEGMENT_BYTES).checked_sub(1)?;
        let mut plaintext = Vec::with_capacity(body.len());
        for (number, segment) in body.chunks_mut(SEALED_SEGMENT_BYTES).enumerate() {
            plaintext
                .extend_from_slice(key.open(number as u64, number == last_segment, segment).ok()?);
        }
        Some(plaintext.into())
    }

    fn encrypt(&self, name: &str, plaintext: &[u8]) -> Result<Bytes, StoreError> {
        let to_store_error =
            |error: EncryptionError| StoreError::Settings(format!("`{name}`: {error}"));
        let (header, key) = self.key.new_object_key(name).map_err(to_store_error)?;
        let count = segment_count(plaintext.len() as u64);
        let mut ciphertext = Vec::with_capacity(encrypted_size(plaintext.len() as u64) as usize);
        ciphertext.extend_from_slice(&[MAGIC, &header[..]].concat());

        let mut parts = plaintext.chunks(SEGMENT_BYTES);
        for number in 0..count {
            let mut segment = parts.next().unwrap_or_default().to_vec();
            key.seal(number, number + 1 == count, &mut segment).map_err(to_store_error)?;
            ciphertext.extend_from_slice(&segment);
        }
        Ok(ciphertext.into())
    }

    fn chunk_hash(&self, content: &[u8]) -> String {
        let key = blake3::derive_key("cohort 2026-12 pieces of backups", &self.key.bytes());
        blake3::keyed_hash(&key, content).to_hex()[..32].to_owned()
    }
}

fn parse_master_key(key: &Secret) -> Result<MasterKey, StoreError> {
    let bytes = hex::decode(key.reveal()).ok().and_then(|bytes| bytes.try_into().ok());
    let invalid_key_error = || StoreError::Settings("the backup key is not a valid key".into());
    bytes.map(MasterKey::new).ok_or_else(invalid_key_error)
}

fn head_key(number: u64) -> String {
    format!("{HEADS_FOLDER}/{number:010}")
}

/// Returns the stored size for a plaintext size.
fn encrypted_size(plaintext_len: u64) -> u64 {
    let tag_bytes = (SEALED_SEGMENT_BYTES - SEGMENT_BYTES) as u64;
    (MAGIC.len() + HEADER_BYTES) as u64 + plaintext_len + segment_count(plaintext_len) * tag_bytes
}

fn parse_json<T: DeserializeOwned>(key: &str, json: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(json).map_err(|error| StoreError::corrupt(key, error.to_string()))
}
