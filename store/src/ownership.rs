//! The objects with which clusters share a store. `coordinator/core/src/ownership.rs` has the rules.
//!
//! ```text
//! clusters/MARK             one for each cluster that has used the store
//! owners/first              the mark of the only cluster whose ids have no tag
//! owners/jobs/ID            the mark of the cluster that owns `jobs/ID`, if that id is a plain name
//! owners/kept/MARK/PROJECT  says that the files of a project, which that cluster has removed, are still in place
//! owners/upgraded/MARK      says that this cluster has ids from an earlier release, which claimed none
//! owners/heartbeats/MARK    rewritten by the leader of that cluster
//! ```
//!
//! Claims are conditional writes. They are never deleted, because a cluster that seemed dead may come back.

use std::time::Duration;

use api::Name;
use serde::{Deserialize, Serialize};

use crate::error::StoreError;
use crate::keys;
use crate::store::{Store, with_retries};

const MARKS: &str = "clusters";
const FIRST_CLUSTER: &str = "owners/first";
const CLAIMS: &str = "owners/jobs";
const UPGRADED: &str = "owners/upgraded";
const HEARTBEATS: &str = "owners/heartbeats";
/// The folders in which two clusters could choose the same keys.
const CONTESTED_FOLDERS: [&str; 4] = ["jobs", "imported", "pipelines", keys::SOURCES];
/// Largest claim or heartbeat.
const OBJECT_BYTES_MAX: u64 = 64 << 10;

/// The interval of the heartbeat while a cluster has unfinished runs.
pub const BUSY_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at all other times, because every request to a bucket costs money.
pub const IDLE_INTERVAL: Duration = Duration::from_secs(300);
/// A busy cluster whose heartbeat stands still for this time is dead. An election takes much less.
pub const WATCH_TIME: Duration = Duration::from_secs(30);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster's sign of life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Heartbeat {
    /// When it was written, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the cluster had unfinished runs.
    pub is_busy: bool,
    /// The cluster's folders with random names, such as that of its archive.
    pub folders: Vec<String>,
}

/// Reads a small object, if it exists.
async fn read_text(store: &Store, key: &str) -> Result<Option<String>, StoreError> {
    match with_retries(|| store.get_bounded(key, OBJECT_BYTES_MAX)).await {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The names of the objects directly in a folder.
async fn list_names(store: &Store, folder: &str) -> Result<Vec<String>, StoreError> {
    let objects = with_retries(|| store.list(folder)).await?;
    let names = objects.iter().filter_map(|object| object.key.rsplit('/').next());
    Ok(names.map(str::to_owned).collect())
}

/// The marks of all clusters that have used the store, except `own_mark`.
pub async fn other_clusters(store: &Store, own_mark: &str) -> Result<Vec<String>, StoreError> {
    let mut marks = list_names(store, MARKS).await?;
    marks.retain(|mark| mark != own_mark);
    Ok(marks)
}

/// Whether any cluster has stored runs, models or code. Early releases left no mark.
pub async fn has_content(store: &Store) -> Result<bool, StoreError> {
    for folder in CONTESTED_FOLDERS {
        if store.list_any(folder).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The mark of the cluster that has used the store first, if one has claimed that.
pub async fn first_cluster(store: &Store) -> Result<Option<String>, StoreError> {
    read_text(store, FIRST_CLUSTER).await
}

/// Claims to be the first cluster. False if another one was faster.
pub async fn claim_first(store: &Store, mark: &str) -> Result<bool, StoreError> {
    store.put_if_absent(FIRST_CLUSTER, mark.to_owned().into()).await
}

/// Whether the store has any file of a workload with this id.
pub async fn has_files(store: &Store, id: &Name) -> Result<bool, StoreError> {
    store.list_any(&keys::workload(id)).await
}

/// Claims an id for a new workload. False if it has files already, or if another cluster has claimed it.
pub async fn claim_id(store: &Store, mark: &str, id: &Name) -> Result<bool, StoreError> {
    if has_files(store, id).await? {
        return Ok(false);
    }
    store.put_if_absent(&format!("{CLAIMS}/{id}"), mark.to_owned().into()).await
}

/// The mark of the cluster that has claimed an id.
pub async fn id_owner(store: &Store, id: &str) -> Result<Option<String>, StoreError> {
    read_text(store, &format!("{CLAIMS}/{id}")).await
}

/// The ids that any cluster has claimed.
pub async fn claimed_ids(store: &Store) -> Result<Vec<String>, StoreError> {
    list_names(store, CLAIMS).await
}

/// Notes that a cluster has written to the store with an earlier release.
pub async fn mark_upgraded(store: &Store, mark: &str) -> Result<(), StoreError> {
    store.put(&format!("{UPGRADED}/{mark}"), mark.to_owned().into()).await
}

/// Whether another cluster has called [`mark_upgraded`].
pub async fn has_other_upgraded(store: &Store, own_mark: &str) -> Result<bool, StoreError> {
    Ok(list_names(store, UPGRADED).await?.iter().any(|mark| mark != own_mark))
}

fn kept_project_key(mark: &str, project: &str) -> String {
    format!("owners/kept/{mark}/{project}")
}

/// Notes that the files of a removed project stay in place, because another cluster may use them.
pub async fn keep_project(store: &Store, mark: &str, project: &str) -> Result<(), StoreError> {
    store.put(&kept_project_key(mark, project), mark.to_owned().into()).await
}

/// Whether [`keep_project`] was called.
pub async fn is_project_kept(store: &Store, mark: &str, project: &str) -> Result<bool, StoreError> {
    Ok(read_text(store, &kept_project_key(mark, project)).await?.is_some())
}

/// Removes the mark and the heartbeat of a cluster whose objects were deleted.
pub async fn forget_cluster(store: &Store, mark: &str) -> Result<(), StoreError> {
    store.delete(&Heartbeat::key(mark)).await?;
    store.delete(&format!("{UPGRADED}/{mark}")).await?;
    store.delete(&format!("{MARKS}/{mark}")).await
}

impl Heartbeat {
    fn key(mark: &str) -> String {
        format!("{HEARTBEATS}/{mark}")
    }

    /// The last heartbeat of a cluster. Earlier releases wrote none.
    pub async fn read(store: &Store, mark: &str) -> Result<Option<Self>, StoreError> {
        let key = Self::key(mark);
        let text = read_text(store, &key).await?;
        let parsed = text.map(|text| serde_json::from_str(&text)).transpose();
        parsed.map_err(|error| StoreError::corrupt(&key, format!("it is no heartbeat: {error}")))
    }

    /// Replaces the heartbeat of a cluster.
    pub async fn write(&self, store: &Store, mark: &str) -> Result<(), StoreError> {
        store.put(&Self::key(mark), serde_json::json!(self).to_string().into()).await
    }

    /// Whether the heartbeat of a cluster changes within [`WATCH_TIME`]. This compares no clocks.
    pub async fn is_beating(store: &Store, mark: &str) -> Result<bool, StoreError> {
        let key = Self::key(mark);
        let first = read_text(store, &key).await?;
        let deadline = tokio::time::Instant::now() + WATCH_TIME;

        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if read_text(store, &key).await? != first {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
