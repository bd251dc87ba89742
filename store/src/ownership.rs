//! Bookkeeping objects that let several clusters share a store. The rules are in
//! `coordinator/core/src/ownership.rs`. Each cluster is identified by its *marker* (`MARK` below).
//!
//! ```text
//! clusters/MARK             one per cluster that has used the store
//! owners/first              the marker of the only cluster whose IDs have no cluster tag
//! owners/jobs/ID            the marker of the cluster that owns `jobs/ID`, if ID is a plain name
//! owners/kept/MARK/PROJECT  the cluster removed this project, but left its files in place
//! owners/upgraded/MARK      the cluster has IDs from an earlier release, which did not claim them
//! owners/heartbeats/MARK    rewritten periodically by the cluster's leader
//! owners/adoptions/ID/N     a cluster's claim to continue the run ID, written by its leader
//! ```
//!
//! A *claim* is a conditional write by which a cluster takes an ID. Claims are never deleted,
//! because a cluster that seemed dead may come back.

use std::time::Duration;

use api::Name;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys;
use crate::store::{Store, with_retries};

const MARKERS_FOLDER: &str = "clusters";
const FIRST_CLUSTER_KEY: &str = "owners/first";
const CLAIMS_FOLDER: &str = "owners/jobs";
const UPGRADED_FOLDER: &str = "owners/upgraded";
const HEARTBEATS_FOLDER: &str = "owners/heartbeats";
/// The folders in which two clusters could choose the same keys.
const CONTESTED_FOLDERS: [&str; 4] = ["jobs", "imported", "pipelines", keys::SOURCES_FOLDER];
/// Maximum size of a claim or heartbeat.
const MAX_OBJECT_BYTES: u64 = 64 << 10;

/// The heartbeat interval while a cluster has unfinished runs.
pub const BUSY_INTERVAL: Duration = Duration::from_secs(5);
/// The heartbeat interval of an idle cluster. It is long because every bucket request costs money.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(300);
/// A busy cluster is considered dead if its heartbeat is unchanged for this long. A leader election
/// takes much less time, so it does not make a cluster look dead.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A periodically written object that shows that a cluster is alive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// The write time on the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the cluster had unfinished runs.
    pub is_busy: bool,
    /// The cluster's randomly named folders, such as its archive folder.
    pub folders: Vec<String>,
}

/// Reads a small object, if it exists.
async fn read_text(store: &Store, key: &str) -> Result<Option<String>, StoreError> {
    match with_retries(|| store.get_bounded(key, MAX_OBJECT_BYTES)).await {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists the names of the objects in a folder.
async fn list_names(store: &Store, folder: &str) -> Result<Vec<String>, StoreError> {
    let objects = with_retries(|| store.list(folder)).await?;
    let names = objects.iter().filter_map(|object| object.key.rsplit('/').next());
    Ok(names.map(str::to_owned).collect())
}

/// Returns the markers of all other clusters that have used the store.
pub async fn other_clusters(store: &Store, own_marker: &str) -> Result<Vec<String>, StoreError> {
    let mut markers = list_names(store, MARKERS_FOLDER).await?;
    markers.retain(|marker| marker != own_marker);
    Ok(markers)
}

/// Returns whether any cluster has stored runs, models or code. This detects early releases, which
/// wrote no marker.
pub async fn has_content(store: &Store) -> Result<bool, StoreError> {
    for folder in CONTESTED_FOLDERS {
        if store.has_objects(folder).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the marker of the cluster that claimed to be the store's first, if any.
pub async fn first_cluster(store: &Store) -> Result<Option<String>, StoreError> {
    read_text(store, FIRST_CLUSTER_KEY).await
}

/// Claims to be the first cluster. Returns false if another cluster already has.
pub async fn claim_first(store: &Store, marker: &str) -> Result<bool, StoreError> {
    store.put_if_absent(FIRST_CLUSTER_KEY, marker.to_owned().into()).await
}

/// Returns whether the store has any files for this workload ID.
pub async fn has_files(store: &Store, id: &Name) -> Result<bool, StoreError> {
    store.has_objects(&keys::workload(id)).await
}

/// Claims an ID for a new workload. Returns false if the ID already has files or another cluster
/// claimed it.
pub async fn claim_id(store: &Store, marker: &str, id: &Name) -> Result<bool, StoreError> {
    if has_files(store, id).await? {
        return Ok(false);
    }
    store.put_if_absent(&format!("{CLAIMS_FOLDER}/{id}"), marker.to_owned().into()).await
}

/// Returns the marker of the cluster that claimed an ID.
pub async fn id_owner(store: &Store, id: &str) -> Result<Option<String>, StoreError> {
    read_text(store, &format!("{CLAIMS_FOLDER}/{id}")).await
}

/// Lists the IDs claimed by any cluster.
pub async fn claimed_ids(store: &Store) -> Result<Vec<String>, StoreError> {
    list_names(store, CLAIMS_FOLDER).await
}

/// Records that a cluster wrote to the store with an earlier release.
pub async fn mark_upgraded(store: &Store, marker: &str) -> Result<(), StoreError> {
    store.put(&format!("{UPGRADED_FOLDER}/{marker}"), marker.to_owned().into()).await
}

/// Returns whether another cluster has called [`mark_upgraded`].
pub async fn has_other_upgraded(store: &Store, own_marker: &str) -> Result<bool, StoreError> {
    Ok(list_names(store, UPGRADED_FOLDER).await?.iter().any(|marker| marker != own_marker))
}

fn retained_project_key(marker: &str, project: &str) -> String {
    format!("owners/kept/{marker}/{project}")
}

/// Records that a removed project's files stay in place, because another cluster may use them.
pub async fn mark_project_retained(
    store: &Store,
    marker: &str,
    project: &str,
) -> Result<(), StoreError> {
    store.put(&retained_project_key(marker, project), marker.to_owned().into()).await
}

/// Returns whether [`mark_project_retained`] was called.
pub async fn is_project_retained(
    store: &Store,
    marker: &str,
    project: &str,
) -> Result<bool, StoreError> {
    Ok(read_text(store, &retained_project_key(marker, project)).await?.is_some())
}

/// Removes the marker and heartbeat of a cluster whose objects were deleted.
pub async fn forget_cluster(store: &Store, marker: &str) -> Result<(), StoreError> {
    store.delete(&Heartbeat::key(marker)).await?;
    store.delete(&format!("{UPGRADED_FOLDER}/{marker}")).await?;
    store.delete(&format!("{MARKERS_FOLDER}/{marker}")).await
}

impl Heartbeat {
    fn key(marker: &str) -> String {
        format!("{HEARTBEATS_FOLDER}/{marker}")
    }

    /// Reads a cluster's last heartbeat. Earlier releases wrote none.
    pub async fn read(store: &Store, marker: &str) -> Result<Option<Self>, StoreError> {
        let key = Self::key(marker);
        let text = read_text(store, &key).await?;
        let heartbeat = text.map(|text| serde_json::from_str(&text)).transpose();
        heartbeat.map_err(|error| {
            StoreError::corrupt(&key, format!("it is not a valid heartbeat: {error}"))
        })
    }

    /// Replaces the heartbeat of a cluster.
    pub async fn write(&self, store: &Store, marker: &str) -> Result<(), StoreError> {
        store.put(&Self::key(marker), serde_json::json!(self).to_string().into()).await
    }

    /// Returns whether a cluster's heartbeat changes within [`LIVENESS_TIMEOUT`]. This does not
    /// rely on synchronized clocks.
    pub async fn is_alive(store: &Store, marker: &str) -> Result<bool, StoreError> {
        let key = Self::key(marker);
        let initial_heartbeat = read_text(store, &key).await?;
        let deadline = tokio::time::Instant::now() + LIVENESS_TIMEOUT;

        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            if read_text(store, &key).await? != initial_heartbeat {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
