//! Garbage-collects old uploads and the blobs that no image or workload needs. Every coordinator
//! sweeps, concurrently with pushes.
//!
//! Invariant: a recorded image has all its blobs. A push writes its manifest to `pushes/`, waits
//! until `sweeps/` is empty, and only then checks for its blobs. A sweep writes a marker to
//! `sweeps/`, and only then reads `pushes/` and the records. So at least one of them sees the
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::protocol::command::{Command, RecordWithVersion};
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_REPLICAS;
use api::spec::command::KIND_COMMAND;
use api::spec::image::Manifest;
use bytes::Bytes;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::Image;
use coordinator_core::store_move::StoreBase;
use serde_json::{Value, json};
use store::{Store, keys};
use tokio::time::{sleep, timeout};

use crate::blobs::{BlobStore, ReachableBlobs, digest_of};
use crate::error::{RegistryError, Result};

const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay before retrying a failed sweep.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The longest time a push may take from its first blob to its manifest.
const GRACE_PERIOD_MS: u64 = 6 * 3_600_000;
/// The time limit from writing a sweep's marker to its last deletion. The next sweep finishes the
/// rest.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(60);
/// An older marker is assumed to be from a dead coordinator. The value allows for clock skew.
const MARKER_TTL_MS: u64 = 5 * 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn is_older_than(time_ms: u64, age_ms: u64) -> bool {
    api::now_ms().saturating_sub(time_ms) > age_ms
}

/// Announces a push. Once this returns, no sweep deletes the blobs that `manifest` references.
pub(crate) async fn announce_push(blobs: &BlobStore, manifest: &Bytes) -> Result<()> {
    let BlobStore { store, folder } = blobs;
    let started_at = tokio::time::Instant::now();
    store.put(&format!("{folder}/pushes/{}", store::nonce()), manifest.clone()).await?;

    while store
        .list_modified_times(&format!("{folder}/sweeps"))
        .await?
        .iter()
        .any(|it| !is_older_than(it.1, MARKER_TTL_MS))
    {
        if started_at.elapsed() > SWEEP_TIMEOUT {
            return Err(RegistryError::unavailable(
                "old layers are being deleted: push again later",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Sweeps now and then every hour. `client` must hold the cluster token.
pub async fn sweep_forever(client: ClusterClient, store: Store) {
    loop {
        let result = sweep(&client, &store).await;
        if let Err(error) = &result {
            tracing::warn!(error = error.message, "cannot delete the layers of deleted images");
        }
        sleep(if result.is_ok() { SWEEP_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

async fn sweep(client: &ClusterClient, store: &Store) -> Result<()> {
    // Read the cluster's unique id from its `store` record. The images folder is named after this
    // id, because another cluster may share the store.
    let list = Command::List { kind: "store".into(), id_prefix: String::new() };
    let store_records =
        client.execute::<Vec<RecordWithVersion<StoreBase>>>(&list).await.unwrap_or_default();
    let Some(images_root) = store_records.first().map(|it| keys::images(&it.record.marker)) else {
        return Ok(());
    };

    let mut old_objects = store.list_modified_times(&images_root).await?;
    old_objects.retain(|(_, time)| is_older_than(*time, GRACE_PERIOD_MS));
    let mut digests_by_folder = BTreeMap::<String, BTreeSet<String>>::new();
    let mut stale_keys = Vec::new();
    for (key, _) in old_objects {
        match key.rsplit_once("/blobs/") {
            Some((folder, hash)) => {
                digests_by_folder
                    .entry(folder.to_owned())
                    .or_default()
                    .insert(format!("sha256:{hash}"));
            }
            None => stale_keys.push(key),
        }
    }

    store.delete_all(stale_keys).await?;
    for (folder, old_digests) in digests_by_folder {
        let blobs = BlobStore { store: store.clone(), folder };
        store.remove_empty_folders(&format!("{}/uploads", blobs.folder));
        sweep_project(client, &blobs, old_digests).await?;
    }
    Ok(())
}

/// Deletes the blobs in `old_digests` that are no longer used.
async fn sweep_project(
    client: &ClusterClient,
    blobs: &BlobStore,
    old_digests: BTreeSet<String>,
) -> Result<()> {
    let BlobStore { store, folder } = blobs;
    let mut reachable = ReachableBlobs::default();
    // Do most of the reading before the marker blocks pushes.
    collect_used_blobs(client, blobs, &mut reachable).await?;
    if old_digests.is_subset(&reachable.digests) {
        return Ok(());
    }

    let marker_key = format!("{folder}/sweeps/{}", store::nonce());
    store.put(&marker_key, Bytes::new()).await?;
    let delete = async {
        collect_used_blobs(client, blobs, &mut reachable).await?;
        let unused_keys =
            old_digests.difference(&reachable.digests).filter_map(|digest| blobs.key(digest).ok());
        Ok::<_, RegistryError>(store.delete_all(unused_keys.collect()).await?)
    };

    // After a failure, deletions may still be in flight, so the marker is left to expire.
    let timeout_error = |_| RegistryError::unavailable("the store is too slow");
    timeout(SWEEP_TIMEOUT, delete).await.map_err(timeout_error)??;
    Ok(store.delete(&marker_key).await?)
}

/// Adds the blobs needed by pushes in progress, stored images and active workloads.
async fn collect_used_blobs(
    client: &ClusterClient,
    blobs: &BlobStore,
    reachable: &mut ReachableBlobs,
) -> Result<()> {
    let mut roots = Vec::new();
    for push in blobs.store.list(&format!("{}/pushes", blobs.folder)).await? {
        let manifest_bytes = blobs.read(&push.key).await?.unwrap_or_default();
        reachable.digests.insert(digest_of(&manifest_bytes));
        roots.extend(
            serde_json::from_slice::<Manifest>(&manifest_bytes)
                .iter()
                .flat_map(|it| reachable.add(it)),
        );
    }

    // A project's folder is named `PROJECT.CREATION_TIME`.
    let is_in_project =
        |it: &RecordOf<Image>| blobs.folder.contains(&format!("/{}.", it.project()));
    let repositories = client.all_records::<Image>().await?.into_iter().filter(is_in_project);
    roots.extend(repositories.flat_map(|it| it.status.images.into_keys()));

    let terminal_states = json!(["succeeded", "failed", "stopped"]);
    let filter = vec![Condition::new("state", Operator::NotIn, terminal_states)];
    let kinds = vec![KIND_COMMAND.into(), KIND_REPLICAS.into()];
    let workloads = client.query_all::<Value>(Query { kinds, filter, ..Query::default() }).await?;
    workloads.iter().for_each(|it| collect_image_digests(&it.record, &mut roots));

    blobs.collect_reachable(roots, reachable).await
}

/// Collects the image digests found anywhere in a workload record.
fn collect_image_digests(value: &Value, digests: &mut Vec<String>) {
    digests.extend(value["image"]["digest"].as_str().map(str::to_owned));
    let members = value.as_object().into_iter().flat_map(|members| members.values());
    members
        .chain(value.as_array().into_iter().flatten())
        .for_each(|inner| collect_image_digests(inner, digests));
}
