//! Deletes the blobs that no image and no workload needs, and old uploads. Every coordinator does so, beside the pushes.
//!
//! Invariant: an image that is recorded has all its blobs. A push writes its manifest to `pushes/`, waits until `sweeps/` is
//! empty, and only then looks for its blobs. A sweep writes to `sweeps/`, and only then reads `pushes/` and the records.
//! So at least one of them sees the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::protocol::command::{Command, Recorded};
use api::protocol::query::{Condition, Operator, Query};
use api::records::KIND_REPLICAS;
use api::spec::command::KIND_COMMAND;
use api::spec::image::Manifest;
use bytes::Bytes;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::image::Image;
use coordinator_core::moved::Base;
use serde_json::{Value, json};
use store::{Store, keys};
use tokio::time::{sleep, timeout};

use crate::blobs::{Blobs, Reached, digest_of};
use crate::error::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(3600);
/// The same after a failure.
const RETRY: Duration = Duration::from_secs(60);
/// A push may take so long from its first blob to its manifest.
const GRACE_MS: u64 = 6 * 3_600_000;
/// The time of a sweep between its mark and its last deletion. The next one continues.
const SWEEP_WAIT: Duration = Duration::from_secs(60);
/// An older mark is that of a coordinator that has died. It allows for clocks that differ.
const MARK_MS: u64 = 5 * 60_000;
const POLL: Duration = Duration::from_millis(200);

fn is_older(time_ms: u64, age_ms: u64) -> bool {
    api::now_ms().saturating_sub(time_ms) > age_ms
}

/// When this returns, no sweep deletes what the manifest names.
pub(crate) async fn announce(blobs: &Blobs, manifest: &Bytes) -> Result<()> {
    let (Blobs { store, folder }, began) = (blobs, tokio::time::Instant::now());
    store.put(&format!("{folder}/pushes/{}", store::nonce()), manifest.clone()).await?;
    while store.times(&format!("{folder}/sweeps")).await?.iter().any(|it| !is_older(it.1, MARK_MS))
    {
        if began.elapsed() > SWEEP_WAIT {
            return Err(Error::unavailable("old layers are being deleted: push again later"));
        }
        sleep(POLL).await;
    }
    Ok(())
}

/// Sweeps now, and then every hour. `client` has the cluster's token.
pub async fn sweep_forever(client: ClusterClient, store: Store) {
    loop {
        let swept = sweep(&client, &store).await;
        if let Err(error) = &swept {
            tracing::warn!(error = error.message, "cannot delete the layers of deleted images");
        }
        sleep(if swept.is_ok() { INTERVAL } else { RETRY }).await;
    }
}

async fn sweep(client: &ClusterClient, store: &Store) -> Result<()> {
    // The folder has the mark, because another cluster may use the same store.
    let list = Command::List { kind: "store".into(), id_prefix: String::new() };
    let bases = client.execute::<Vec<Recorded<Base>>>(&list).await.unwrap_or_default();
    let Some(own) = bases.first().map(|it| keys::images(&it.record.mark)) else { return Ok(()) };
    let mut old = store.times(&own).await?;
    old.retain(|(_, time)| is_older(*time, GRACE_MS));
    let (mut hashes, mut others) = (BTreeMap::<String, BTreeSet<String>>::new(), Vec::new());
    for (key, _) in old {
        match key.rsplit_once("/blobs/") {
            Some((folder, hash)) => {
                hashes.entry(folder.to_owned()).or_default().insert(format!("sha256:{hash}"));
            }
            None => others.push(key),
        }
    }
    store.delete_all(others).await?;
    for (folder, old) in hashes {
        let blobs = Blobs { store: store.clone(), folder };
        store.remove_empty_folders(&format!("{}/uploads", blobs.folder));
        sweep_project(client, &blobs, old).await?;
    }
    Ok(())
}

/// `old`: the digests of its blobs that may go.
async fn sweep_project(client: &ClusterClient, blobs: &Blobs, old: BTreeSet<String>) -> Result<()> {
    let (Blobs { store, folder }, mut used) = (blobs, Reached::default());
    // Most of the reading is done before pushes have to wait.
    add_used(client, blobs, &mut used).await?;
    if old.is_subset(&used.all) {
        return Ok(());
    }
    let mark = format!("{folder}/sweeps/{}", store::nonce());
    store.put(&mark, Bytes::new()).await?;
    let delete = async {
        add_used(client, blobs, &mut used).await?;
        let unused = old.difference(&used.all).filter_map(|digest| blobs.key(digest).ok());
        Ok::<_, Error>(store.delete_all(unused.collect()).await?)
    };
    // After a failure, deletions may still be on their way. So the mark stays until it is too old.
    let slow = |_| Error::unavailable("the store is too slow");
    timeout(SWEEP_WAIT, delete).await.map_err(slow)??;
    Ok(store.delete(&mark).await?)
}

/// Adds what pushes, images and workloads need.
async fn add_used(client: &ClusterClient, blobs: &Blobs, used: &mut Reached) -> Result<()> {
    let mut roots = Vec::new();
    for push in blobs.store.list(&format!("{}/pushes", blobs.folder)).await? {
        let text = blobs.read(&push.key).await?.unwrap_or_default();
        used.all.insert(digest_of(&text));
        roots.extend(serde_json::from_slice::<Manifest>(&text).iter().flat_map(|it| used.add(it)));
    }
    let is_here = |it: &RecordOf<Image>| blobs.folder.contains(&format!("/{}.", it.project()));
    let repositories = client.all::<Image>().await?.into_iter().filter(is_here);
    roots.extend(repositories.flat_map(|it| it.status.images.into_keys()));
    let ended = json!(["succeeded", "failed", "stopped"]);
    let filter = vec![Condition::new("state", Operator::NotIn, ended)];
    let kinds = vec![KIND_COMMAND.into(), KIND_REPLICAS.into()];
    let workloads = client.query_all::<Value>(Query { kinds, filter, ..Query::default() }).await?;
    workloads.iter().for_each(|it| add_pins(&it.record, &mut roots));
    blobs.reach(roots, used).await
}

/// Adds the digests of the images in the record of a workload.
fn add_pins(value: &Value, pins: &mut Vec<String>) {
    pins.extend(value["image"]["digest"].as_str().map(str::to_owned));
    let members = value.as_object().into_iter().flat_map(|members| members.values());
    members.chain(value.as_array().into_iter().flatten()).for_each(|inner| add_pins(inner, pins));
}
