//! Finds the shards that must not be deleted with their checkpoint, because another one refers to them,
//! and the objects that no checkpoint needs.
//!
//! Before anything is deleted, the manifests of all checkpoints that stay are read. If one of them
//! cannot be read, or is not the one that was recorded, nothing is deleted: the error may pass, and its
//! shards may be intact. An object that is not a manifest and was never recorded is ignored, since no
//! checkpoint can be restored from it.

use std::collections::{BTreeMap, BTreeSet};

use api::{Generation, Name};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::Deserialize;

use crate::format::manifest::{self, MANIFEST_BYTES_MAX, Manifest};
use store::{ObjectInfo, Store, StoreError, keys, with_retries};

/// Manifests read at once.
const READS_AT_ONCE: usize = 8;

/// The manifest of a checkpoint that is not to be deleted.
#[derive(Clone, Copy, Debug)]
pub struct Stays<'a> {
    /// Its key.
    pub manifest_key: &'a str,
    /// The digest on record, if there is one.
    pub digest: Option<&'a str>,
}

impl<'a> From<&'a str> for Stays<'a> {
    fn from(manifest_key: &'a str) -> Self {
        Self { manifest_key, digest: None }
    }
}

/// The former shards that manifests refer to, by the manifest's key. Manifests never change, so each is
/// read only once.
#[derive(Clone, Debug, Default)]
pub struct References(BTreeMap<String, BTreeSet<String>>);

impl References {
    /// Reads the references of exactly these manifests, and forgets those of others. After an error or
    /// a cancelled call, the next call reads only what is missing.
    ///
    /// # Errors
    /// If a manifest cannot be read, is newer than this release, or is not the one that was recorded.
    /// Nothing may be deleted then.
    pub async fn read(&mut self, store: &Store, manifests: &[Stays<'_>]) -> Result<(), StoreError> {
        self.0.retain(|key, _| manifests.iter().any(|stays| stays.manifest_key == key));
        let unknown = manifests.iter().filter(|stays| !self.0.contains_key(stays.manifest_key));
        let reads: Vec<_> = unknown
            .map(|stays| {
                let key = stays.manifest_key.to_owned();
                let read = read_references(store, *stays);
                async move { Ok::<_, StoreError>((key, read.await?)) }.boxed()
            })
            .collect();
        let mut found = stream::iter(reads).buffer_unordered(READS_AT_ONCE);
        let mut outcome = Ok(());
        while let Some(read) = found.next().await {
            match read {
                // Without references it was not a manifest. It is read again next time, in case that
                // was a passing error.
                Ok((key, references)) => self.0.extend(references.map(|found| (key, found))),
                // The other manifests are read anyway, for the next call.
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Reads the references of one more manifest.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn add(&mut self, store: &Store, manifest_key: &str) -> Result<(), StoreError> {
        let found = read_references(store, manifest_key.into()).await?;
        self.0.extend(found.map(|found| (manifest_key.to_owned(), found)));
        Ok(())
    }

    /// Whether a manifest refers to this object.
    pub fn contains(&self, key: &str) -> bool {
        self.0.values().any(|keys| keys.contains(key))
    }
}

/// The part of a manifest that is needed here. Errors in other parts must not prevent deletions.
#[derive(Deserialize)]
struct Outline {
    #[serde(default)]
    shards: Vec<OutlineShard>,
}

#[derive(Deserialize)]
struct OutlineShard {
    #[serde(default)]
    former: Vec<OutlineFormer>,
}

#[derive(Deserialize)]
struct OutlineFormer {
    key: String,
}

/// The former shards that a manifest refers to. `None` if there is no manifest.
async fn read_references(
    store: &Store,
    stays: Stays<'_>,
) -> Result<Option<BTreeSet<String>>, StoreError> {
    let Stays { manifest_key: key, digest } = stays;
    let bytes = match with_retries(|| store.get_bounded(key, MANIFEST_BYTES_MAX)).await {
        Err(error @ (StoreError::TooLarge { .. } | StoreError::Corrupt { .. }))
            if digest.is_none() =>
        {
            tracing::warn!(%error, "ignoring an unusable manifest that was never recorded");
            return Ok(None);
        }
        // Another process has deleted it.
        Err(StoreError::NotFound { .. }) if digest.is_some() => return Ok(None),
        bytes => bytes?,
    };
    let found = manifest::digest(&bytes);
    if let Some(expected) = digest.filter(|expected| *expected != found) {
        let problem = format!(
            "it is not the manifest that was recorded (BLAKE3 {found}, expected {expected}), so it \
             is not known which shards are needed, and none is deleted; restore it from a backup, or \
             delete it if there is none"
        );
        return Err(StoreError::corrupt(key, problem));
    }
    if !manifest::check_version(key, &bytes)? {
        tracing::warn!(key, "ignoring an object that is not a manifest");
        return Ok(None);
    }
    let outline: Outline = serde_json::from_slice(&bytes).map_err(|error| {
        StoreError::corrupt(key, format!("its references cannot be read: {error}"))
    })?;
    let former = outline.shards.into_iter().flat_map(|shard| shard.former);
    Ok(Some(former.map(|former| former.key).collect()))
}

/// Objects in a job's checkpoint folders that are in no manifest: killed writers and interrupted
/// deletions have left them. Also models, except those in the folders `models`. Generations after
/// `ended` are ignored, because their manifests may still be written.
///
/// # Errors
/// If a manifest cannot be read, because then it is not known which objects are needed.
pub async fn find_orphans(
    store: &Store,
    job: &Name,
    ended: Generation,
    models: &BTreeSet<String>,
) -> Result<Vec<ObjectInfo>, StoreError> {
    let objects = store.list(&keys::checkpoints(job)).await?;
    let is_manifest = |object: &&ObjectInfo| keys::parse_manifest(&object.key).is_some();
    let reads: Vec<_> = objects
        .iter()
        .filter(is_manifest)
        .map(|object| {
            let key = object.key.as_str();
            let read = with_retries(move || store.get_bounded(key, MANIFEST_BYTES_MAX));
            async move { Manifest::parse(key, &read.await?) }.boxed()
        })
        .collect();
    let manifests: Vec<Manifest> =
        stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
    let named: BTreeSet<String> =
        manifests.iter().flat_map(Manifest::objects).map(|shard| shard.key).collect();
    let is_orphan = |object: &ObjectInfo| {
        let place = keys::parse_object(job, &object.key);
        place.is_some_and(|(_, generation, file)| generation <= ended && file != keys::MANIFEST)
            && !named.contains(&object.key)
    };
    let is_left_model = |object: &ObjectInfo| {
        let generation =
            keys::parse_model(job, &object.key).filter(|generation| *generation <= ended);
        generation.is_some_and(|generation| !models.contains(&keys::model(job, generation)))
    };
    let left = store.list(&keys::models(job)).await?.into_iter().filter(is_left_model);
    Ok(objects.into_iter().filter(is_orphan).chain(left).collect())
}

/// Deletes objects that [`find_orphans`] has found. It is no error if some are gone.
///
/// # Errors
/// Those of the store. Some of the objects may be deleted nevertheless.
pub async fn delete_orphans(store: &Store, orphans: &[ObjectInfo]) -> Result<(), StoreError> {
    store.delete_all(orphans.iter().map(|orphan| orphan.key.clone()).collect()).await
}
