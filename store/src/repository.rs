//! A place with many encrypted backups, which share the pieces that they have in common.
//!
//! `repository.json` names the format and the key. `backups/NUMBER` is the head of a backup, and is written last, only if
//! absent. It names the pages of its index, and these name the pieces of its files. Pages and pieces are `data/NUMBER/HASH`,
//! with the number of the backup that has written them. The hash is keyed, so it confirms no guess.
//!
//! Nothing is locked, because a former leader may go on for a while. Two rules make that safe. A backup reuses only what its
//! predecessor refers to, and what was written under its own number. Pruning after a backup deletes nothing that was written
//! under a later number.
//!
//! A backup that cannot be read may need any piece up to its number, so these stay as long as it does.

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

pub use self::view::Snapshot;
pub use self::writer::Writer;
use crate::encryption::sealing::{
    HEADER_BYTES, KEY_BYTES, MasterKey, SEALED_SEGMENT_BYTES, SEGMENT_BYTES, SealError, id_text,
    segments,
};
use crate::encryption::secrets::from_hex;
use crate::encryption::store_key::StoreKey;
use crate::error::StoreError;
use crate::store::{Store, with_retries};

const MARK: &str = "repository.json";
const HEADS: &str = "backups";
const DATA: &str = "data";
const FORMAT: u64 = 1;
/// Before the header of an encrypted object, so that nobody takes it for one of a store.
const MAGIC: &[u8] = b"COHORT-B";
/// All pieces of a file but the last have this size. It is part of the format.
const PIECE_BYTES: u64 = 4 << 20;
/// No piece, page or head is larger.
const OBJECT_BYTES_MAX: u64 = 256 << 20;
/// Objects that are read or written at the same time.
const AT_ONCE: usize = 8;

/// What is known of a backup without its index.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Head {
    /// From 1.
    pub number: u64,
    /// When it was made.
    pub created_ms: u64,
    /// Tells clusters apart.
    pub cluster: String,
    /// That of the token which a restore needs.
    #[serde(default)]
    pub token_id: String,
    /// What a restore would miss.
    pub missing: Vec<String>,
    /// The size of all its files.
    pub bytes: u64,
    pages: Vec<Piece>,
}

/// The backups in a place.
#[derive(Debug, Default)]
pub struct Heads {
    /// The oldest first.
    pub readable: Vec<Head>,
    /// The numbers of the others, each with its reason.
    pub damaged: BTreeMap<u64, StoreError>,
}

impl Heads {
    /// The highest number.
    pub fn newest(&self) -> Option<u64> {
        self.readable.last().map(|it| it.number).max(self.damaged.keys().last().copied())
    }
}

/// The number under which it was written, and its hash.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Piece(u64, String);

impl Piece {
    fn key(&self) -> String {
        format!("{DATA}/{}/{}", self.0, self.1)
    }

    fn parse(key: &str) -> Option<Self> {
        let (number, hash) = key.strip_prefix(DATA)?.strip_prefix('/')?.split_once('/')?;
        Some(Self(number.parse().ok()?, hash.to_owned()))
    }
}

/// A file of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Entry {
    bytes: u64,
    sha256: String,
    /// That of the original. While it stays the same, the original is not read again.
    version: Option<String>,
    pieces: Vec<Piece>,
}

type Index = BTreeMap<String, Entry>;

/// Reads a key for backups from a file.
///
/// # Errors
/// Unless it has exactly one key.
pub fn read_key(path: &Path) -> Result<Secret, StoreError> {
    let section = EncryptionSection { key_file: path.to_owned(), key_command: Vec::new() };
    match StoreKey::load(&section).ok().flatten().as_ref().map(|it| &it.keys[..]) {
        Some([key]) => Ok(Secret::new(api::hex(key.bytes()))),
        _ => {
            let found = std::fs::File::open(path).err().map(|error| error.to_string());
            Err(StoreError::Settings(format!(
                "cannot read a key from `{}`: {}",
                path.display(),
                found.unwrap_or_else(|| format!("expected {} hexadecimal digits", 2 * KEY_BYTES))
            )))
        }
    }
}

/// An opened place; cheap to clone.
#[derive(Clone, Debug)]
pub struct Repository {
    store: Store,
    key: MasterKey,
}

impl Repository {
    /// Whether a place is one. `store` must have no key of its own, here and below.
    pub async fn is_at(store: &Store) -> Result<bool, StoreError> {
        match with_retries(|| store.size(MARK)).await {
            Err(StoreError::NotFound { .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Makes one of an empty place. `key` is from [`read_key`].
    pub async fn create(store: Store, key: &Secret) -> Result<Self, StoreError> {
        let mark = json!({ "format": FORMAT, "key_id": id_text(&master(key)?.id()) });
        store.put_if_absent(MARK, mark.to_string().into()).await?;
        Self::open(store, key, "repeat this").await
    }

    /// Opens one, if this is its key. Otherwise the error ends with `advice`.
    pub async fn open(store: Store, key: &Secret, advice: &str) -> Result<Self, StoreError> {
        let key = master(key)?;
        let mark: Value = parse(MARK, &with_retries(|| store.get_bounded(MARK, 1 << 16)).await?)?;
        let (format, found, own) = (&mark["format"], &mark["key_id"], id_text(&key.id()));
        if *format != FORMAT {
            return Err(StoreError::Settings(format!(
                "these backups have format {format}, expected {FORMAT}: run the release of `cluster` that wrote them"
            )));
        }
        if *found != own {
            return Err(StoreError::Settings(format!(
                "these backups are encrypted under key {found}, not under \"{own}\": {advice}"
            )));
        }
        Ok(Self { store, key })
    }

    /// Its backups.
    pub async fn heads(&self) -> Result<Heads, StoreError> {
        let read = |number| async move { (number, self.head(number).await) };
        let mut all = stream::iter(self.numbers().await?).map(read).buffered(AT_ONCE);
        let mut heads = Heads::default();
        while let Some((number, head)) = all.next().await {
            match head {
                Ok(head) => heads.readable.push(head),
                Err(error @ (StoreError::Corrupt { .. } | StoreError::TooLarge { .. })) => {
                    heads.damaged.insert(number, error);
                }
                // An outage must not make an older backup the newest.
                Err(error) => return Err(error),
            }
        }
        // It may have been deleted meanwhile.
        if !heads.damaged.is_empty() {
            let numbers = self.numbers().await?;
            heads.damaged.retain(|number, _| numbers.contains(number));
        }
        Ok(heads)
    }

    /// The numbers of its backups, the oldest first.
    async fn numbers(&self) -> Result<Vec<u64>, StoreError> {
        let listed = with_retries(|| self.store.list(HEADS)).await?;
        // A stray `backups/9` must not count as a second backup 9.
        let number = |key: &str| {
            key.rsplit('/').next()?.parse().ok().filter(|number| head_key(*number) == key)
        };
        Ok(listed.iter().filter_map(|it| number(&it.key)).collect())
    }

    /// The head of one backup.
    async fn head(&self, number: u64) -> Result<Head, StoreError> {
        let key = head_key(number);
        parse(&key, &self.read(&key).await?)
    }

    /// The files of one backup.
    pub async fn snapshot(&self, head: &Head) -> Result<Snapshot, StoreError> {
        let mut index = Index::new();
        let mut pages = stream::iter(&head.pages).map(|it| self.page(it)).buffered(AT_ONCE);
        while let Some(page) = pages.try_next().await? {
            index.extend(page);
        }
        Ok(Snapshot { repository: self.clone(), index: Arc::new(index) })
    }

    /// Deletes the backups that `choose` names, and then the pieces that no other one has. `own`: the backup that was just made.
    /// Returns those that stay. `choose` is asked again if one that it has kept turns out to be damaged.
    pub async fn prune(
        &self,
        own: u64,
        choose: impl Fn(&Heads) -> Vec<u64>,
    ) -> Result<Heads, StoreError> {
        let mut heads = self.heads().await?;
        // A later backup has replaced it, and prunes by itself.
        if heads.readable.iter().all(|head| head.number != own) {
            return Ok(heads);
        }
        let (gone, needed) = loop {
            let mut gone = choose(&heads);
            gone.retain(|number| *number < own && !heads.damaged.contains_key(number));
            let staying = heads.readable.iter().filter(|head| !gone.contains(&head.number));
            let (needed, damaged) = self.pieces(staying.collect()).await?;
            if damaged.is_empty() {
                break (gone, needed);
            }
            heads.readable.retain(|head| !damaged.contains_key(&head.number));
            heads.damaged.extend(damaged);
        };
        self.store.delete_all(gone.iter().map(|number| head_key(*number)).collect()).await?;
        heads.readable.retain(|head| !gone.contains(&head.number));
        let unknown = heads.damaged.keys().last().copied().unwrap_or(0);
        let is_needed = |it: Piece| it.0 > own || it.0 <= unknown || needed.contains(&it);
        let stays = |key: &str| Piece::parse(key).is_none_or(is_needed);
        self.store.delete_below(DATA, stays).await?;
        self.store.folder().into_iter().for_each(crate::local::clean_old);
        self.store.remove_empty_folders(DATA);
        Ok(heads)
    }

    /// The pieces of some backups, and the numbers of those whose index is damaged.
    async fn pieces(
        &self,
        heads: Vec<&Head>,
    ) -> Result<(HashSet<Piece>, BTreeMap<u64, StoreError>), StoreError> {
        let mut needed = HashSet::<Piece>::from_iter(heads.iter().flat_map(|it| it.pages.clone()));
        let read = |page: Piece| async move { (self.page(&page).await, page) };
        let mut pages = stream::iter(needed.clone()).map(read).buffered(AT_ONCE);
        let mut damaged = BTreeMap::new();
        while let Some((index, page)) = pages.next().await {
            match index {
                Err(error @ StoreError::Corrupt { .. }) => {
                    let users = heads.iter().filter(|head| head.pages.contains(&page));
                    damaged.extend(users.map(|head| (head.number, error.clone())));
                }
                index => needed.extend(index?.into_values().flat_map(|entry| entry.pieces)),
            }
        }
        Ok((needed, damaged))
    }

    async fn page(&self, page: &Piece) -> Result<Index, StoreError> {
        let key = page.key();
        parse(&key, &self.read(&key).await?)
    }

    /// Reads and decrypts an object that must be there.
    async fn read(&self, key: &str) -> Result<Bytes, StoreError> {
        let stored = match with_retries(|| self.store.get_bounded(key, OBJECT_BYTES_MAX)).await {
            Err(StoreError::NotFound { .. }) => {
                return Err(StoreError::corrupt(key, "it is missing in the backup"));
            }
            stored => stored?,
        };
        let damaged = "its bytes in the backup are not those that were written";
        self.decrypt(key, stored.into()).ok_or_else(|| StoreError::corrupt(key, damaged))
    }

    fn decrypt(&self, name: &str, mut stored: Vec<u8>) -> Option<Bytes> {
        let (header, body) = stored.split_at_mut_checked(MAGIC.len() + HEADER_BYTES)?;
        let key = self.key.open(header.strip_prefix(MAGIC)?, name).ok()?;
        let last = body.len().div_ceil(SEALED_SEGMENT_BYTES).checked_sub(1)?;
        let mut plain = Vec::with_capacity(body.len());
        for (number, segment) in body.chunks_mut(SEALED_SEGMENT_BYTES).enumerate() {
            plain.extend_from_slice(key.open(number as u64, number == last, segment).ok()?);
        }
        Some(plain.into())
    }

    fn encrypt(&self, name: &str, plain: &[u8]) -> Result<Bytes, StoreError> {
        let failed = |error: SealError| StoreError::Settings(format!("`{name}`: {error}"));
        let (header, key) = self.key.seal(name).map_err(failed)?;
        let count = segments(plain.len() as u64);
        let mut stored = Vec::with_capacity(stored_bytes(plain.len() as u64) as usize);
        stored.extend_from_slice(&[MAGIC, &header[..]].concat());
        let mut parts = plain.chunks(SEGMENT_BYTES);
        for number in 0..count {
            let mut segment = parts.next().unwrap_or_default().to_vec();
            key.seal(number, number + 1 == count, &mut segment).map_err(failed)?;
            stored.extend_from_slice(&segment);
        }
        Ok(stored.into())
    }

    fn hash(&self, content: &[u8]) -> String {
        let key = blake3::derive_key("cohort 2026-12 pieces of backups", &self.key.bytes());
        blake3::keyed_hash(&key, content).to_hex()[..32].to_owned()
    }
}

fn master(key: &Secret) -> Result<MasterKey, StoreError> {
    let bytes = from_hex(key.reveal()).and_then(|bytes| bytes.try_into().ok());
    let wrong = || StoreError::Settings("the key of the backups is no key".into());
    bytes.map(MasterKey::new).ok_or_else(wrong)
}

fn head_key(number: u64) -> String {
    format!("{HEADS}/{number:010}")
}

/// The size of so many bytes after their encryption.
fn stored_bytes(plain: u64) -> u64 {
    let tag = (SEALED_SEGMENT_BYTES - SEGMENT_BYTES) as u64;
    (MAGIC.len() + HEADER_BYTES) as u64 + plain + segments(plain) * tag
}

fn parse<T: DeserializeOwned>(key: &str, json: &[u8]) -> Result<T, StoreError> {
    serde_json::from_slice(json).map_err(|error| StoreError::corrupt(key, error.to_string()))
}
