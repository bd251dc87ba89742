//! The layout of a backup: `records`, a copy of the store in `store/`, and `backup.json` with the checksums of all of them.
//!
//! `backup.json` is written last, so a backup without it is incomplete. Objects are copied as they are stored, encrypted or not.
//! A scheduled backup has the same files inside a [`store::repository`].

use std::collections::BTreeMap;
use std::path::Path;

use api::config::{EncryptionSection, StoreSection};
use api::{Address, ExitClass};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};
use store::repository::Snapshot;
use store::{Store, StoreError};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use crate::error::{CliError, Context, Result};

pub(super) const RECORDS: &str = "records";
pub(super) const MANIFEST: &str = "backup.json";
pub(super) const OBJECTS: &str = "store";
/// The file in which a scheduled backup keeps the manifest's `buckets` field.
pub(super) const BUCKETS: &str = "buckets.json";
/// Lists the store's encryption keys, which can be rotated during a backup.
pub(super) const KEYS: &str = "encryption.json";
const FORMAT: u32 = 1;
/// The number of objects that are copied or verified concurrently.
const AT_ONCE: usize = 8;

/// Describes a backup's origin and contents.
#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) created_ms: u64,
    /// The Raft term at the time of the backup.
    pub(super) term: u64,
    /// The coordinator addresses of the original cluster.
    pub(super) coordinators: Vec<Address>,
    pub(super) store_uri: String,
    /// See [`store::signing::token_id`].
    pub(super) token_id: String,
    /// If `false`, `objects` lists only the archived records.
    pub(super) has_store: bool,
    pub(super) records: Sum,
    pub(super) objects: BTreeMap<String, Sum>,
    pub(super) buckets: super::buckets::Details,
}

impl Manifest {
    /// Returns the backup's id and the content of [`MANIFEST_FILE`].
    pub(super) fn pack(&self) -> Result<(String, Vec<u8>)> {
        let content = serde_json::value::to_raw_value(self).or_internal(MANIFEST)?;
        let sha256 = Sum::of(content.get().as_bytes()).sha256;
        let envelope = Envelope { format: FORMAT, sha256, content };
        Ok((envelope.id(), serde_json::to_vec(&envelope).or_internal(MANIFEST)?))
    }
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    format: u32,
    sha256: String,
    content: Box<RawValue>,
}

/// The size and the checksum of an object.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sum {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

impl Sum {
    pub(super) fn of(content: &[u8]) -> Self {
        Self { bytes: content.len() as u64, sha256: api::hex(Sha256::digest(content)) }
    }
}

/// Opens a store without encryption, so that objects are read and written exactly as stored.
pub(super) fn open_raw(section: &StoreSection, uri: &str) -> Result<Store> {
    let section = StoreSection { encryption: EncryptionSection::default(), ..section.clone() };
    Ok(Store::open(&section, uri)?)
}

/// A backup in a folder or in S3.
pub(super) struct Folder {
    /// The location as the user typed it.
    pub(super) name: String,
    pub(super) top: Store,
    uri: String,
    /// The repository snapshot with the files of a scheduled backup.
    snapshot: Option<Snapshot>,
}

impl Folder {
    /// Returns the path that `name` refers to, or `None` for a remote URI.
    pub(super) fn path(name: &str) -> Option<&Path> {
        let plain = || (!name.contains("://")).then_some(name);
        name.strip_prefix("file://").or_else(plain).map(Path::new)
    }

    pub(super) fn open(section: &StoreSection, name: &str) -> Result<Self> {
        let uri = match Self::path(name) {
            Some(path) => format!("file://{}", std::path::absolute(path).or_usage(name)?.display()),
            None => name.to_owned(),
        };
        let (name, top) = (name.to_owned(), open_raw(section, &uri)?);
        Ok(Self { name, top, uri, snapshot: None })
    }

    /// Selects one of the scheduled backups at this location.
    pub(super) fn of_snapshot(self, snapshot: Snapshot) -> Self {
        Self { top: snapshot.store(""), snapshot: Some(snapshot), ..self }
    }

    /// Opens `folder` in the backup's copy of the store, or the whole copy if `folder` is empty.
    pub(super) fn objects(&self, section: &StoreSection, folder: &str) -> Result<Store> {
        let folder = format!("{OBJECTS}/{folder}");
        let folder = folder.trim_end_matches('/');
        match &self.snapshot {
            Some(snapshot) => Ok(snapshot.store(folder)),
            None => open_raw(section, &format!("{}/{folder}", self.uri.trim_end_matches('/'))),
        }
    }

    /// Reads and verifies the manifest. Returns it with the backup's id.
    pub(super) async fn read(&self) -> Result<(String, Manifest)> {
        let json = self.get(MANIFEST).await?;
        let unreadable = |error| self.damaged(&format!("`{MANIFEST}` cannot be read ({error})"));
        let envelope: Envelope = serde_json::from_slice(&json).map_err(unreadable)?;

        if envelope.format != FORMAT {
            return Err(CliError::usage(format!(
                "backup `{}` has format {}, expected {FORMAT}: run the release of `cluster` that wrote it",
                self.name, envelope.format
            )));
        }
        if Sum::of(envelope.content.get().as_bytes()).sha256 != envelope.sha256 {
            return Err(self.damaged(&format!("`{MANIFEST}` has a wrong checksum")));
        }

        let mut manifest: Manifest =
            serde_json::from_str(envelope.content.get()).map_err(unreadable)?;
        if let Some(snapshot) = &self.snapshot {
            let sums = snapshot.sums(OBJECTS).into_iter();
            manifest.objects =
                sums.map(|(key, bytes, sha256)| (key, Sum { bytes, sha256 })).collect();
            manifest.buckets =
                serde_json::from_slice(&self.get(BUCKETS).await?).map_err(unreadable)?;
        }

        Ok((envelope.id(), manifest))
    }

    pub(super) async fn get(&self, key: &str) -> Result<Vec<u8>> {
        match self.top.get(key).await {
            Err(error) if error.is_not_found() => Err(self.damaged(&format!("`{key}` is missing"))),
            read => Ok(read?.to_vec()),
        }
    }

    /// Fails unless an object's size and checksum match the manifest.
    pub(super) fn compare(&self, key: &str, found: Option<&Sum>, expected: &Sum) -> Result<()> {
        Err(self.damaged(&match found {
            Some(found) if found == expected => return Ok(()),
            Some(found) if found.bytes == expected.bytes => format!("`{key}` has a wrong checksum"),
            Some(found) => {
                format!("`{key}` has {} bytes, expected {}", found.bytes, expected.bytes)
            }
            None => format!("`{key}` is missing"),
        }))
    }

    fn damaged(&self, what: &str) -> CliError {
        let name = &self.name;
        let text = format!("backup `{name}` is damaged or incomplete: {what}; use another copy");
        CliError::new(ExitClass::Corrupt, text)
    }
}

impl Envelope {
    fn id(&self) -> String {
        self.sha256.chars().take(16).collect()
    }
}

/// Reads objects, and writes them to `destination` if there is one. Returns each object's checksum,
/// or `None` if it does not exist.
pub(super) async fn copy_all(
    from: &Store,
    to: Option<&Store>,
    keys: Vec<String>,
) -> Result<BTreeMap<String, Option<Sum>>> {
    let (mut keys, mut running, mut done) = (keys.into_iter(), JoinSet::new(), BTreeMap::new());
    loop {
        while running.len() < AT_ONCE
            && let Some(key) = keys.next()
        {
            let (from, to) = (from.clone(), to.cloned());
            running.spawn(async move {
                let mut copied = copy(&from, to.as_ref(), &key).await;
                // Retry, because the object may have been replaced while it was read.
                for _ in 0..2 {
                    if copied.as_ref().is_err_and(|error| !error.is_not_found()) {
                        copied = copy(&from, to.as_ref(), &key).await;
                    }
                }
                (key, copied)
            });
        }

        let Some(ended) = running.join_next().await else { return Ok(done) };
        match ended.or_internal("cannot copy an object")? {
            (key, Err(error)) if error.is_not_found() => done.insert(key, None),
            (key, Ok(sum)) => done.insert(key, Some(sum)),
            (_, Err(error)) => {
                // Otherwise the other tasks would mistake the process exit for a store failure, and
                // warn.
                running.shutdown().await;
                return Err(error.into());
            }
        };
    }
}

async fn copy(from: &Store, to: Option<&Store>, key: &str) -> Result<Sum, StoreError> {
    let (opened, mut hash) = (from.open_object(key).await?, Sha256::new());
    let (bytes, parts) = (opened.bytes, opened.read(0..opened.bytes));

    {
        let mut parts = parts.map(|part| part.inspect(|part| hash.update(part)));
        match to {
            Some(to) => to.put_stream(key, Some(bytes), parts).await?,
            None => while parts.try_next().await?.is_some() {},
        }
    }

    Ok(Sum { bytes, sha256: api::hex(hash.finalize()) })
}
