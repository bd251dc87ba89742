//! Finds shards that must outlive their checkpoint because another checkpoint reuses them, and
//! objects that no checkpoint needs.
//!
//! The manifests of all retained checkpoints are read before any deletion. If a manifest is
//! unreadable or does not match the digest that the leader recorded, nothing is deleted. The error
//! may be transient, and the checkpoint's shards may be intact.
//!
//! An invalid manifest that the leader never recorded is ignored, since nothing can be restored
//! from it.

use std::collections::{BTreeMap, BTreeSet};

use api::{Generation, Name};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::Deserialize;

use crate::format::manifest::{self, MAX_MANIFEST_BYTES, Manifest};
use store::{ObjectInfo, Store, StoreError, keys, with_retries};

const MAX_CONCURRENT_READS: usize = 8;

/// The manifest of a checkpoint that is not to be deleted.
#[derive(Clone, Copy, Debug)]
pub struct RetainedManifest<'a> {
    /// The manifest's object key.
    pub manifest_key: &'a str,
    /// The digest on record, if there is one.
    pub digest: Option<&'a str>,
}

impl<'a> From<&'a str> for RetainedManifest<'a> {
    fn from(manifest_key: &'a str) -> Self {
        Self { manifest_key, digest: None }
    }
}

/// Maps each manifest key to the earlier shards that it reuses. Manifests never change, so each is
/// read only once.
#[derive(Clone, Debug, Default)]
pub struct ShardReferences(BTreeMap<String, BTreeSet<String>>);

impl ShardReferences {
    /// Loads the references of these manifests and drops all others. After an error or
    /// cancellation, the next call reads only what is missing.
    ///
    /// # Errors
    /// Fails if a manifest is unreadable, is newer than this release, or does not match its
    /// recorded digest. The caller must then delete nothing.
    pub async fn read(
        &mut self,
        store: &Store,
        manifests: &[RetainedManifest<'_>],
    ) -> Result<(), StoreError> {
        self.0.retain(|key, _| manifests.iter().any(|retained| retained.manifest_key == key));
        let uncached =
            manifests.iter().filter(|retained| !self.0.contains_key(retained.manifest_key));
        let reads: Vec<_> = uncached
            .map(|retained| {
                let key = retained.manifest_key.to_owned();
                let read = read_references(store, *retained);
                async move { Ok::<_, StoreError>((key, read.await?)) }.boxed()
            })
            .collect();

        let mut results = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_READS);
        let mut outcome = Ok(());
        while let Some(result) = results.next().await {
            match result {
                // `None` means that the object was not a manifest. Do not cache that, in case the
                // error was transient.
                Ok((key, references)) => {
                    self.0.extend(references.map(|shard_keys| (key, shard_keys)))
                }
                // Keep reading the other manifests, so that they are cached for the next call.
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Reads the references of one more manifest.
    ///
    /// # Errors
    /// Fails for the same reasons as [`read`](Self::read).
    pub async fn add(&mut self, store: &Store, manifest_key: &str) -> Result<(), StoreError> {
        let references = read_references(store, manifest_key.into()).await?;
        self.0.extend(references.map(|shard_keys| (manifest_key.to_owned(), shard_keys)));
        Ok(())
    }

    /// Returns whether any manifest references this object.
    pub fn contains(&self, key: &str) -> bool {
        self.0.values().any(|keys| keys.contains(key))
    }
}

/// The part of a manifest that is needed here. Errors in other parts must not prevent deletions.
#[derive(Deserialize)]
struct ManifestOutline {
    #[serde(default)]
    shards: Vec<ShardOutline>,
}

#[derive(Deserialize)]
struct ShardOutline {
    #[serde(default)]
    #[serde(rename = "former")]
    reused_shards: Vec<ReusedShardOutline>,
}

#[derive(Deserialize)]
struct ReusedShardOutline {
    key: String,
}

/// Returns the keys of the shards that a manifest reuses, or `None` if there is no manifest.
async fn read_references(
    store: &Store,
    retained: RetainedManifest<'_>,
) -> Result<Option<BTreeSet<String>>, StoreError> {
    let RetainedManifest { manifest_key: key, digest } = retained;
    let bytes = match with_retries(|| store.get_bounded(key, MAX_MANIFEST_BYTES)).await {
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

    let actual_digest = manifest::digest(&bytes);
    if let Some(expected) = digest.filter(|expected| *expected != actual_digest) {
        let problem = format!(
            "it is not the manifest that was recorded (BLAKE3 {actual_digest}, expected {expected}), so it \
             is not known which shards are needed, and none is deleted; restore it from a backup, or \
             delete it if there is none"
        );
        return Err(StoreError::corrupt(key, problem));
    }
    if manifest::is_compressed(&bytes) {
        let outline = Manifest::parse_outline(key, &bytes)?;
        return Ok(Some(outline.referenced_keys().into_iter().map(str::to_owned).collect()));
    }
    if !manifest::check_version(key, &bytes)? {
        tracing::warn!(key, "ignoring an object that is not a manifest");
        return Ok(None);
    }

    let outline: ManifestOutline = serde_json::from_slice(&bytes).map_err(|error| {
        StoreError::corrupt(key, format!("its references cannot be read: {error}"))
    })?;
    let reused_shards = outline.shards.into_iter().flat_map(|shard| shard.reused_shards);
    Ok(Some(reused_shards.map(|shard| shard.key).collect()))
}

/// Finds objects in a job's checkpoint directories that no manifest lists. Killed writers and
/// interrupted deletions leave such objects. Also finds models outside the `retained_models`
/// directories.
///
/// Generations (launches of the job) after `last_finished_generation` are ignored, because they may
/// still write their manifests.
///
/// # Errors
/// Fails if a manifest is unreadable, since the set of needed objects is then unknown.
pub async fn find_orphans(
    store: &Store,
    job: &Name,
    last_finished_generation: Generation,
    retained_models: &BTreeSet<String>,
) -> Result<Vec<ObjectInfo>, StoreError> {
    let objects = store.list(&keys::checkpoints(job)).await?;
    let is_manifest = |object: &&ObjectInfo| keys::parse_manifest(&object.key).is_some();
    let reads: Vec<_> = objects
        .iter()
        .filter(is_manifest)
        .map(|object| {
            let key = object.key.as_str();
            let read = with_retries(move || store.get_bounded(key, MAX_MANIFEST_BYTES));
            async move { Manifest::parse_outline(key, &read.await?) }.boxed()
        })
        .collect();
    let manifests: Vec<Manifest> =
        stream::iter(reads).buffered(MAX_CONCURRENT_READS).try_collect().await?;

    let referenced_keys: BTreeSet<String> =
        manifests.iter().flat_map(Manifest::all_shards).map(|shard| shard.key).collect();
    let is_orphan = |object: &ObjectInfo| {
        let parsed_key = keys::parse_checkpoint_object(job, &object.key);
        parsed_key.is_some_and(|(_, generation, file)| {
            generation <= last_finished_generation && file != keys::MANIFEST
        }) && !referenced_keys.contains(&object.key)
    };

    let is_orphaned_model = |object: &ObjectInfo| {
        let generation = keys::parse_model_generation(job, &object.key)
            .filter(|generation| *generation <= last_finished_generation);
        generation
            .is_some_and(|generation| !retained_models.contains(&keys::model(job, generation)))
    };
    let orphaned_models =
        store.list(&keys::models(job)).await?.into_iter().filter(is_orphaned_model);
    Ok(objects.into_iter().filter(is_orphan).chain(orphaned_models).collect())
}

/// Deletes the objects returned by [`find_orphans`], ignoring any that are already gone.
///
/// # Errors
/// Returns store errors. Some objects may have been deleted even so.
pub async fn delete_orphans(store: &Store, orphans: &[ObjectInfo]) -> Result<(), StoreError> {
    store.delete_all(orphans.iter().map(|orphan| orphan.key.clone()).collect()).await
}
