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
use store::repository::BackupSnapshot;
use store::{Store, StoreError};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

use crate::error::{CliError, ErrorContext, Result};

pub(super) const RECORDS_FILE: &str = "records";
pub(super) const MANIFEST_FILE: &str = "backup.json";
pub(super) const OBJECTS_FOLDER: &str = "store";
/// The file in which a scheduled backup stores the bucket metadata, instead of in the manifest's
/// `buckets` field.
pub(super) const BUCKETS_FILE: &str = "buckets.json";
/// Lists the store's encryption keys, which can be rotated during a backup.
pub(super) const ENCRYPTION_KEYS_FILE: &str = "encryption.json";
const FORMAT_VERSION: u32 = 1;
/// The number of objects that are copied or verified concurrently.
const MAX_CONCURRENT_COPIES: usize = 8;

/// Describes a backup's origin and contents.
#[derive(Serialize, Deserialize)]
pub(super) struct BackupManifest {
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
    pub(super) records: ObjectChecksum,
    pub(super) objects: BTreeMap<String, ObjectChecksum>,
    pub(super) buckets: super::buckets::BucketMetadata,
}

impl BackupManifest {
    /// Returns the backup's id and the content of [`MANIFEST_FILE`].
    pub(super) fn encode(&self) -> Result<(String, Vec<u8>)> {
        let content = serde_json::value::to_raw_value(self).or_internal(MANIFEST_FILE)?;
        let sha256 = ObjectChecksum::from_content(content.get().as_bytes()).sha256;
        let envelope = ManifestEnvelope { format: FORMAT_VERSION, sha256, content };
        Ok((envelope.id(), serde_json::to_vec(&envelope).or_internal(MANIFEST_FILE)?))
    }
}

#[derive(Serialize, Deserialize)]
struct ManifestEnvelope {
    format: u32,
    sha256: String,
    content: Box<RawValue>,
}

/// The size and the checksum of an object.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectChecksum {
    pub(super) bytes: u64,
    pub(super) sha256: String,
}

impl ObjectChecksum {
    pub(super) fn from_content(content: &[u8]) -> Self {
        Self { bytes: content.len() as u64, sha256: api::hex(Sha256::digest(content)) }
    }
}

/// Opens a store without encryption, so that objects are read and written exactly as stored.
pub(super) fn open_raw_store(store_config: &StoreSection, uri: &str) -> Result<Store> {
    let store_config =
        StoreSection { encryption: EncryptionSection::default(), ..store_config.clone() };
    Ok(Store::open(&store_config, uri)?)
}

/// A backup in a folder or in S3.
pub(super) struct BackupFolder {
    /// The location as the user typed it.
    pub(super) name: String,
    pub(super) root: Store,
    uri: String,
    /// The repository snapshot with the files of a scheduled backup.
    snapshot: Option<BackupSnapshot>,
}

impl BackupFolder {
    /// Returns the path that `name` refers to, or `None` for a remote URI.
    pub(super) fn local_path(name: &str) -> Option<&Path> {
        let plain_path = || (!name.contains("://")).then_some(name);
        name.strip_prefix("file://").or_else(plain_path).map(Path::new)
    }

    pub(super) fn open(store_config: &StoreSection, name: &str) -> Result<Self> {
        let uri = match Self::local_path(name) {
            Some(path) => format!("file://{}", std::path::absolute(path).or_usage(name)?.display()),
            None => name.to_owned(),
        };
        let name = name.to_owned();
        let root = open_raw_store(store_config, &uri)?;
        Ok(Self { name, root, uri, snapshot: None })
    }

    /// Selects one of the scheduled backups at this location.
    pub(super) fn with_snapshot(self, snapshot: BackupSnapshot) -> Self {
        Self { root: snapshot.as_store(""), snapshot: Some(snapshot), ..self }
    }

    /// Opens `folder` in the backup's copy of the store, or the whole copy if `folder` is empty.
    pub(super) fn open_objects(&self, store_config: &StoreSection, folder: &str) -> Result<Store> {
        let folder = format!("{OBJECTS_FOLDER}/{folder}");
        let folder = folder.trim_end_matches('/');
        match &self.snapshot {
            Some(snapshot) => Ok(snapshot.as_store(folder)),
            None => open_raw_store(
                store_config,
                &format!("{}/{folder}", self.uri.trim_end_matches('/')),
            ),
        }
    }

    /// Reads and verifies the manifest. Returns it with the backup's id.
    pub(super) async fn read_manifest(&self) -> Result<(String, BackupManifest)> {
        let json = self.read_file(MANIFEST_FILE).await?;
        let parse_error =
            |error| self.corruption_error(&format!("`{MANIFEST_FILE}` cannot be read ({error})"));
        let envelope: ManifestEnvelope = serde_json::from_slice(&json).map_err(parse_error)?;

        if envelope.format != FORMAT_VERSION {
            return Err(CliError::usage(format!(
                "backup `{}` has format {}, expected {FORMAT_VERSION}: run the release of `cluster` that wrote it",
                self.name, envelope.format
            )));
        }
        if ObjectChecksum::from_content(envelope.content.get().as_bytes()).sha256 != envelope.sha256
        {
            return Err(
                self.corruption_error(&format!("`{MANIFEST_FILE}` has a checksum mismatch"))
            );
        }

        let mut manifest: BackupManifest =
            serde_json::from_str(envelope.content.get()).map_err(parse_error)?;
        if let Some(snapshot) = &self.snapshot {
            let raw_checksums = snapshot.checksums(OBJECTS_FOLDER).into_iter();
            manifest.objects = raw_checksums
                .map(|(key, bytes, sha256)| (key, ObjectChecksum { bytes, sha256 }))
                .collect();
            manifest.buckets = serde_json::from_slice(&self.read_file(BUCKETS_FILE).await?)
                .map_err(parse_error)?;
        }

        Ok((envelope.id(), manifest))
    }

    pub(super) async fn read_file(&self, key: &str) -> Result<Vec<u8>> {
        match self.root.get(key).await {
            Err(error) if error.is_not_found() => {
                Err(self.corruption_error(&format!("`{key}` is missing")))
            }
            result => Ok(result?.to_vec()),
        }
    }

    /// Fails unless an object's size and checksum match the manifest.
    pub(super) fn verify_checksum(
        &self,
        key: &str,
        actual: Option<&ObjectChecksum>,
        expected: &ObjectChecksum,
    ) -> Result<()> {
        Err(self.corruption_error(&match actual {
            Some(actual) if actual == expected => return Ok(()),
            Some(actual) if actual.bytes == expected.bytes => {
                format!("`{key}` has a checksum mismatch")
            }
            Some(actual) => {
                format!("`{key}` has {} bytes, expected {}", actual.bytes, expected.bytes)
            }
            None => format!("`{key}` is missing"),
        }))
    }

    fn corruption_error(&self, problem: &str) -> CliError {
        let name = &self.name;
        let message =
            format!("backup `{name}` is damaged or incomplete: {problem}; use another copy");
        CliError::new(ExitClass::Corrupt, message)
    }
}

impl ManifestEnvelope {
    fn id(&self) -> String {
        self.sha256.chars().take(16).collect()
    }
}

/// Reads objects, and writes them to `destination` if there is one. Returns each object's checksum,
/// or `None` if it does not exist.
pub(super) async fn copy_all(
    source: &Store,
    destination: Option<&Store>,
    keys: Vec<String>,
) -> Result<BTreeMap<String, Option<ObjectChecksum>>> {
    let mut keys = keys.into_iter();
    let mut tasks = JoinSet::new();
    let mut checksums = BTreeMap::new();
    loop {
        while tasks.len() < MAX_CONCURRENT_COPIES
            && let Some(key) = keys.next()
        {
            let source = source.clone();
            let destination = destination.cloned();
            tasks.spawn(async move {
                let mut result = copy_object(&source, destination.as_ref(), &key).await;
                // Retry, because the object may have been replaced while it was read.
                for _ in 0..2 {
                    if result.as_ref().is_err_and(|error| !error.is_not_found()) {
                        result = copy_object(&source, destination.as_ref(), &key).await;
                    }
                }
                (key, result)
            });
        }

        let Some(task_result) = tasks.join_next().await else { return Ok(checksums) };
        match task_result.or_internal("cannot copy an object")? {
            (key, Err(error)) if error.is_not_found() => checksums.insert(key, None),
            (key, Ok(checksum)) => checksums.insert(key, Some(checksum)),
            (_, Err(error)) => {
                // Stop the other tasks first. They would otherwise mistake the process exit for a
                // store failure, and print warnings.
                tasks.shutdown().await;
                return Err(error.into());
            }
        };
    }
}

async fn copy_object(
    source: &Store,
    destination: Option<&Store>,
    key: &str,
) -> Result<ObjectChecksum, StoreError> {
    let object = source.open_object(key).await?;
    let mut hasher = Sha256::new();
    let bytes = object.bytes;
    let parts = object.read(0..object.bytes);

    {
        let mut parts = parts.map(|part| part.inspect(|part| hasher.update(part)));
        match destination {
            Some(destination) => destination.put_stream(key, Some(bytes), parts).await?,
            None => while parts.try_next().await?.is_some() {},
        }
    }

    Ok(ObjectChecksum { bytes, sha256: api::hex(hasher.finalize()) })
}
